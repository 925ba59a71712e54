//! `pgraftctl init` and `pgraft-witness init` on machines without systemd, by the commands of
//! docs/operations/install.md and witness.md. The commands use fixed paths and ports, so each
//! machine has its own namespaces. Needs root.

mod equal_servers;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use pgraft_cluster::check::{equal, expect};
use pgraft_cluster::network::Network;
use pgraft_cluster::{Account, Failure, Install, PortBlock, Result, wait_for};

const INSTALL: &str = include_str!("../../../docs/operations/install.md");
const WITNESS: &str = include_str!("../../../docs/operations/witness.md");
const TIMEOUT: Duration = Duration::from_secs(60);
const END_RAMD: &str = "pid=$(cat $PGDATA.ramd/ramd.lock); kill $pid; tail --pid=$pid -f /dev/null";

/// The first process of a machine. The machine changes /etc and /var/lib in its own memory, and an
/// empty /run hides systemd. The kernel ends all processes when standard input closes.
const BOOT: &str = r#"
    mount -t tmpfs -o mode=755 tmpfs /run
    mount -t tmpfs tmpfs /var/log
    for directory in /etc /var/lib; do
        mkdir -p /run/changes$directory /run/work$directory
        mount -t overlay overlay $directory \
            -o lowerdir=$directory,upperdir=/run/changes$directory,workdir=/run/work$directory
    done
    echo "$NAME" >/proc/sys/kernel/hostname
    echo "$HOSTS" >/run/hosts
    mount --bind /run/hosts /etc/hosts
    install -d -o "$OWNER" /run/postgresql /var/lib/shop
    echo ready
    read -r || true"#;

/// Starts a server that is fresh from initdb. Autovacuum visits it sooner than by default.
const START_SERVER: &str = r#"
    initdb --no-sync --auth-local=peer --auth-host=scram-sha-256
    printf '%s\n' "unix_socket_directories = '/run/postgresql'" 'fsync = off' \
        'shared_buffers = 16MB' 'autovacuum_naptime = 1' >>$PGDATA/postgresql.conf
    pg_ctl start --log=/var/lib/shop/log"#;

/// The machines db1, db2 and so on in one network.
struct Machines {
    all: Vec<Machine>,
    _network: Network,
    _ports: PortBlock,
}

struct Machine {
    /// `unshare`, the parent of the first process.
    parent: Child,
    install: Install,
    /// The user of PostgreSQL.
    owner: String,
}

impl Machines {
    fn start(count: u32) -> Result<Machines> {
        let ports = PortBlock::claim()?;
        let mut network = Network::make(ports.number())?;
        let hosts = (1..=count).map(|id| format!("{} db{id}\n", network.address(id)));
        let hosts = hosts.fold("127.0.0.1 localhost\n".to_owned(), |all, line| all + &line);
        let mut all = Vec::new();
        for id in 1..=count {
            network.add(id)?;
            all.push(network.namespace(id).enter(|| Machine::start(id, &hosts))??);
        }
        Ok(Machines { all, _network: network, _ports: ports })
    }

    fn db(&self, id: usize) -> &Machine {
        &self.all[id - 1]
    }
}

impl Machine {
    fn start(id: u32, hosts: &str) -> Result<Machine> {
        let account = Account::choose()?;
        let install = Install::find(&account)?;
        let mut parent = Command::new("unshare")
            .args(["--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc"])
            .args(["bash", "-euc", BOOT])
            .envs([("NAME", &*format!("db{id}")), ("HOSTS", hosts), ("OWNER", &account.name)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(Failure::while_doing("run unshare"))?;
        let line = parent.stdout.take().and_then(|out| BufReader::new(out).lines().next()?.ok());
        let machine = Machine { parent, install, owner: account.name };
        equal(line.as_deref(), Some("ready"), "the start of a machine")?;
        Ok(machine)
    }

    /// Runs shell commands as a user. Returns whether they succeed, and their output.
    fn run(&self, user: &str, commands: &str) -> Result<(bool, String)> {
        let pid = self.parent.id();
        let output = Command::new("nsenter")
            .args([format!("--target={pid}"), format!("--pid=/proc/{pid}/ns/pid_for_children")])
            .args(["--mount", "--uts", "--ipc", "--net", "runuser", "--user", user, "--", "env"])
            .arg(format!("PATH={}:/usr/sbin:/usr/bin:/sbin:/bin", self.install.bin.display()))
            .args(["PGDATA=/var/lib/shop/data", "PGHOST=/run/postgresql", "PGDATABASE=postgres"])
            .args(["bash", "-ec", &format!("exec 2>&1\n{commands}")])
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .stdin(Stdio::null())
            .output()
            .map_err(Failure::while_doing("run nsenter"))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok((output.status.success(), text.trim().to_owned()))
    }

    fn succeed(&self, user: &str, commands: &str) -> Result<String> {
        let (succeeded, output) = self.run(user, commands)?;
        expect(succeeded, || format!("{commands}\nfailed: {output}"))?;
        Ok(output)
    }

    fn as_root(&self, commands: &str) -> Result<String> {
        self.succeed("root", commands)
    }

    fn as_owner(&self, commands: &str) -> Result<String> {
        self.succeed(&self.owner, commands)
    }

    /// Checks that the commands fail with this reason.
    fn refuses(&self, user: &str, commands: &str, reason: &str) -> Result<()> {
        let (succeeded, output) = self.run(user, commands)?;
        expect(!succeeded && output.contains(reason), || format!("not \"{reason}\": {output}"))
    }

    fn sql(&self, database: &str, sql: &str) -> Result<String> {
        self.as_owner(&format!("psql -XAtq -v ON_ERROR_STOP=1 {database} <<'END'\n{sql}\nEND"))
    }

    fn await_true(&self, database: &str, sql: &str) -> Result<()> {
        wait_for(sql, TIMEOUT, || Ok((self.sql(database, sql)? == "t").then_some(())))
    }

    /// Waits as long as a person would before the next command: until autovacuum has stored
    /// statistics, which uses object IDs.
    fn await_autovacuum(&self) -> Result<()> {
        self.await_true("template1", "SELECT count(last_autoanalyze) > 0 FROM pg_stat_all_tables")
    }

    /// Creates a cluster, and returns a new join code in its quotes.
    fn init(&self) -> Result<String> {
        self.codes().map(|[code, ..]| code)
    }

    /// The same with all codes: two for servers, and one for a witness.
    fn codes(&self) -> Result<[String; 3]> {
        let output = self.as_root(&page(INSTALL, "2. Create the cluster", 1, ""))?;
        let code = |line: &str| Some(line.split_once("init --join ")?.1.to_owned());
        let codes = Vec::from_iter(output.lines().filter_map(code)).try_into();
        codes.map_err(|_| Failure::new(format!("not three commands in: {output}")))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Ok((_, logs)) = self.run("root", "tail /var/lib/shop/data.ramd/*.log") {
            eprintln!("{logs}"); // shown if the test fails
        }
        let _ = self.parent.wait(); // closes its standard input
    }
}

/// The commands in a console block of a section, counted from 1, without sudo and questions.
fn page(text: &str, section: &str, block: usize, join: &str) -> String {
    let (_, section) = text.split_once(&format!("# {section}\n")).expect("the section");
    let block = section.split("```console").nth(block).and_then(|rest| rest.split("```").next());
    let commands = block.expect("the block").lines().filter_map(|l| l.trim().strip_prefix("$ "));
    let commands = commands.collect::<Vec<_>>().join("\n").replace("sudo ", "");
    commands.replace("pgraftctl init", "pgraftctl init --yes").replace("'db1:5432/...'", join)
}

const IS_STREAMING: &str = "SELECT status = 'streaming' FROM pg_stat_wal_receiver";
/// Changes whenever a node is added or removed.
const LOG_INDEX: &str = "SELECT commit_index FROM pgraft_status()";

#[test]
fn two_servers_and_a_witness_are_installed_without_systemd() -> Result<()> {
    let machines = Machines::start(3)?;
    let [db1, db2, db3] = [1, 2, 3].map(|id| machines.db(id));
    db2.as_owner(START_SERVER)?;
    db1.as_owner(START_SERVER)?;
    let change = |sql| db1.sql("postgres", &format!("ALTER SYSTEM {sql}; SELECT pg_reload_conf()"));
    change("SET ssl = off")?;
    db1.await_true("postgres", "SELECT source <> 'default' FROM pg_settings WHERE name = 'ssl'")?;
    db1.refuses("root", "pgraftctl init --dry-run", "sets ssl = off")?;
    change("RESET ssl")?;
    change("SET log_statement = 'all'")?;
    db1.await_true("postgres", "SELECT current_setting('log_statement') = 'all'")?;
    let plan = db1.as_root("pgraftctl init --dry-run")?;
    expect(plan.contains("ramd --daemonize") && !plan.contains("/etc/systemd"), || plan.clone())?;
    db1.init()?;
    let again = db1.as_root("pgraftctl init --json --name other --network samenet 2>/dev/null")?;
    let again: serde_json::Value = serde_json::from_str(&again).unwrap_or_default();
    let answer = ["changed", "not_applied", "join_codes"].map(|field| again[field].to_string());
    equal(&*answer.join(" "), r#"false ["--name"] []"#, "the answer of a second init")?;

    // The administrator chooses other secrets. A repeated command sets the password of the role.
    db1.as_root(
        r#"printf '%s\r\n' 'Zm9v/YmFy+YmF6/cXV4+Zm9vYmFy/w==' >/etc/pgraft/token
        printf '%s\r\n' '# ramd' '*:*:*:pgraft:it'\''s \:a\\b/' >/etc/pgraft/passfile"#,
    )?;
    let join = db1.init()?;

    // The user of the server needs no root, but the directories.
    db2.await_autovacuum()?;
    let witness = page(WITNESS, "Without the package", 1, &db1.codes()?[2]);
    let index = db1.sql("postgres", LOG_INDEX)?;
    let command = page(INSTALL, "2. Create the cluster", 2, &join);
    db2.refuses(&db2.owner, &format!("{command} --dry-run"), "/etc/pgraft")?;
    db2.as_root(&page(INSTALL, "Without systemd", 3, "").replace("postgres", &db2.owner))?;
    db2.as_root("chmod a-w /var/lib/shop")?;
    db2.refuses(&db2.owner, &command, "/var/lib/shop")?;
    db2.as_root("chmod u+w /var/lib/shop")?;

    // A witness that cannot write its file leaves the cluster alone, too.
    let (create_user, witness) = witness.split_once('\n').expect("two commands");
    db3.refuses("root", witness, "user \"pgraft-witness\" does not exist")?;
    db3.as_root(create_user)?;
    db3.as_root("mkdir /etc/pgraft-witness; mount -t tmpfs -o ro tmpfs /etc/pgraft-witness")?;
    db3.refuses("root", witness, "/etc/pgraft-witness")?;
    db3.as_root("umount /etc/pgraft-witness; rmdir /etc/pgraft-witness")?;
    equal(db1.sql("postgres", LOG_INDEX)?, index, "the Raft log after the refusals")?;

    let output = db2.as_owner(&command)?;
    expect(output.contains("db2 is a member") && output.contains("reboot"), || output.clone())?;
    db2.await_true("postgres", IS_STREAMING)?;
    // The log has only a verifier. Each server has a key of its own, and has to prove itself.
    db1.as_owner(
        r"log=$PGDATA.ramd/postgres.log; grep -F 'SCRAM-SHA-256$' $log; ! grep -F ':a\' $log",
    )?;
    let key = |db: &Machine| db.as_owner("cd $PGDATA; cat $(psql -XAtc 'SHOW ssl_key_file')");
    expect(key(db1)? != key(db2)?, || "the copy has the key of the primary".to_owned())?;
    db2.await_true("postgres", "SELECT conninfo ~ 'binding=require' FROM pg_stat_wal_receiver")?;
    equal(db2.as_owner("cat /etc/pgraft/token")?, "Zm9v/YmFy+YmF6/cXV4+Zm9vYmFy/w==".into(), "")?;
    for _ in 0..2 {
        db3.as_root(&format!("umask 077; {witness}"))?;
    }

    // db1 shuts down, and starts again as a standby. It also gets a certificate if `ssl` is set.
    change("SET ssl = on")?;
    db1.as_root("pgraftctl restart db1 --dry-run")?;
    db1.as_root(&page(INSTALL, "Without systemd", 2, ""))?;
    db2.await_true("postgres", "SELECT pg_role = 'primary' AND NOT fenced FROM pgraft_status()")?;
    db1.as_root(&page(INSTALL, "Without systemd", 1, ""))?;
    db1.await_true("postgres", IS_STREAMING)
}

#[test]
fn secrets_go_only_to_a_machine_with_a_code_or_a_server_with_the_token() -> Result<()> {
    const TOKEN: &str = "the-administrator-has-chosen-it";
    let machines = Machines::start(3)?;
    let [db1, db2, db3] = [1, 2, 3].map(|id| machines.db(id));
    [db1, db2, db3].iter().try_for_each(|db| db.as_owner(START_SERVER).map(drop))?;
    let put = |name: &str, text: &str| {
        format!("install -d -o {} /etc/pgraft; echo {text} >/etc/pgraft/{name}", db1.owner)
    };
    db1.as_root(&format!("{}; {}", put("token", TOKEN), put("secret", "a-secret-of-my-own")))?;
    let plan = db1.as_root("pgraftctl init --dry-run")?;
    expect(plan.contains("Use /etc/pgraft/token") && !plan.contains(TOKEN), || plan.clone())?;
    let [code, late, witness] = db1.codes()?;

    // Refusals change nothing, and leave the code to the machine that has used it first.
    let join = |code: &str| format!("pgraftctl init --yes --join {code}");
    let index = db1.sql("postgres", LOG_INDEX)?;
    db2.as_root(&format!("echo {code} | pgraftctl init --dry-run --join -"))?;
    db3.refuses("root", &join(&code), "another machine or user has used this join code")?;
    db2.refuses(&db2.owner, &join(&code), "another machine or user has used this join code")?;
    db3.refuses("root", &join(&witness), "this join code is for a witness")?;
    let wrong = format!("db1:5432/8008/{}", "0".repeat(40));
    db3.refuses("root", &join(&wrong), "does not know this join code")?;
    let wrong_end = format!("{}00000000'", &code[..code.len() - 9]);
    db2.refuses("root", &join(&wrong_end), "this join code is wrong")?;
    let key = &late.rsplit('/').next().unwrap_or_default()[..32];
    let file = format!("$(grep -l {key} $PGDATA.ramd/join-codes/*)");
    db1.as_owner(&format!("sed -i 's/_ms\":[0-9]*/_ms\":0/' {file}"))?;
    db3.refuses("root", &join(&late), "this join code has expired")?;
    db2.as_root(&put("token", "not-the-token-of-the-cluster"))?;
    db2.refuses("root", &join(&code), "has another token than the cluster")?;
    equal(db1.sql("postgres", LOG_INDEX)?, index, "the Raft log after the refusals")?;
    db3.as_root("test ! -e /etc/pgraft/secret")?;
    db2.as_root(&format!("rm /etc/pgraft/token; {}", join(&code)))?;
    let files = db2.as_root("cat /etc/pgraft/{secret,token}")?;
    equal(files, format!("a-secret-of-my-own\n{TOKEN}"), "the secrets of db2")?;

    // A machine that has only the token verifies the servers, at any of their addresses.
    let address = db3.as_root("getent hosts db1 | cut -d' ' -f1")?;
    let remote = |token: &str, command: &str| {
        format!("PGRAFT_TOKEN={token} PGRAFT_URL=http://{address}:8008 pgraftctl {command}")
    };
    db3.as_root(&remote(TOKEN, "config set work_mem=7654kB"))?;
    db3.refuses("root", &remote("another-long-token", "pause"), "so it was not sent")?;
    db3.as_root(&remote("another-long-token", "status | grep db2"))?;
    db1.as_root("! grep 'invalid token\\|without encryption' $PGDATA.ramd/ramd.log")?;
    wait_for("the history", TIMEOUT, || {
        db2.as_root("pgraftctl history | grep 'db1: .*work_mem'").map(Some)
    })?;
    let curl = "curl --silent --show-error --fail-with-body";
    let open = "api/v1/{history,cluster/history,operations,cluster/status}";
    let open = db3.as_root(&format!("{curl} http://db1:8008/{open} http://db1:8008/primary"))?;
    expect(open.contains("set_settings") && !open.contains("7654kB"), || open.clone())?;
    db3.refuses("root", &format!("{curl} http://db1:8008/api/v1/config"), "token is required")?;
    let with_token = format!("{curl} -H 'Authorization: Bearer {TOKEN}'");
    db3.as_root(&format!("{} >/run/ca.crt", remote(TOKEN, "certificate")))?;
    for how in ["--cacert /run/ca.crt https", "http"] {
        db3.as_root(&format!("{with_token} {how}://db1:8008/api/v1/history | grep 7654kB"))?;
    }

    // During a change of the token, either one is enough.
    db1.as_root("echo the-next-token-of-the-cluster >>/etc/pgraft/token")?;
    db3.as_root(&remote("the-next-token-of-the-cluster", "pause"))?;
    db3.as_root(&remote(TOKEN, "resume"))?;

    // Without a token, a ramd has no TLS, like one of version 1.3.
    db2.as_root("mv /etc/pgraft/token /run")?;
    db1.as_root("pgraftctl status --url http://db2:8008 | grep db1")?;
    db1.refuses("root", "pgraftctl reload db2", "does not use TLS")
}

#[test]
fn a_server_is_empty_only_if_it_has_nothing_but_what_initdb_creates() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    let allow_prepared = "echo 'max_prepared_transactions = 1' >>$PGDATA/postgresql.conf; pg_ctl";
    db2.as_owner(&START_SERVER.replace("pg_ctl", allow_prepared))?;
    db2.as_owner("mkdir /var/lib/shop/space")?;
    db1.as_owner(START_SERVER)?;
    let dry_run = format!("pgraftctl init --dry-run --join {}", db1.init()?);
    db2.sql("template1", "ANALYZE")?;
    db2.sql("postgres", "ALTER ROLE CURRENT_USER PASSWORD 'new'; CREATE TEMP TABLE gone ()")?;

    let subscribe = "CREATE SUBSCRIPTION s CONNECTION '' PUBLICATION p \
                     WITH (connect = false, slot_name = NONE)";
    let allow = |database, yes| format!("ALTER DATABASE {database} ALLOW_CONNECTIONS {yes};");
    for (database, create, found, remove) in [
        // The message leaves out its row type, its index and its TOAST table.
        (
            "postgres",
            "CREATE TABLE t (a text PRIMARY KEY)",
            "data of its own, which joining the cluster would delete:\n  \
             table public.t in database postgres\nhint",
            "DROP TABLE t",
        ),
        ("template1", "CREATE SCHEMA s", "schema s in database template1", "DROP SCHEMA s"),
        ("postgres", "CREATE TYPE e AS ENUM ('a')", "type public.e", "DROP TYPE e"),
        (
            "postgres",
            "CREATE VIEW information_schema.v AS SELECT",
            "view information_schema.v",
            "DROP VIEW information_schema.v",
        ),
        ("postgres", "SELECT lo_create(7)", "large object 7", "SELECT lo_unlink(7)"),
        ("postgres", "CREATE EXTENSION pgraft", "extension pgraft", "DROP EXTENSION pgraft"),
        ("postgres", "CREATE ROLE r", "role r", "DROP ROLE r"),
        ("postgres", "CREATE DATABASE d ALLOW_CONNECTIONS false", "database d", "DROP DATABASE d"),
        (
            "postgres",
            "CREATE TABLESPACE s LOCATION '/var/lib/shop/space'",
            "tablespace s",
            "DROP TABLESPACE s",
        ),
        ("postgres", subscribe, "subscription s", "DROP SUBSCRIPTION s"),
        (
            "postgres",
            "SELECT pg_create_physical_replication_slot('s')",
            "replication slot s",
            "SELECT pg_drop_replication_slot('s')",
        ),
        (
            "postgres",
            "SELECT pg_replication_origin_create('o')",
            "pg_replication_origin",
            "SELECT pg_replication_origin_drop('o')",
        ),
        (
            "postgres",
            "BEGIN; CREATE TABLE t (); PREPARE TRANSACTION 'p'",
            "prepared transaction p",
            "ROLLBACK PREPARED 'p'",
        ),
        ("postgres", &allow("template1", false), "database template1", &allow("template1", true)),
    ] {
        db2.sql(database, create)?;
        db2.refuses("root", &dry_run, found)?;
        db2.sql(database, remove)?;
    }
    db2.as_root(&dry_run)?;

    db2.sql("postgres", &allow("template0", true))?;
    db2.sql("template0", "CREATE SCHEMA hidden")?;
    db2.sql("postgres", &allow("template0", false))?;
    db2.refuses("root", &dry_run, "database template0")
}

#[test]
fn a_server_that_joins_keeps_what_belongs_to_its_machine() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    // The port and the superuser's password are in the environment, and a comment is in Latin-1.
    let start = r#"echo secret >/var/lib/shop/password
        initdb --no-sync --auth=scram-sha-256 --pwfile=/var/lib/shop/password \
            --waldir=/var/lib/shop/wal
        printf '%b\n' "unix_socket_directories = '/run/postgresql'" '# Gr\xfc\xdfe' \
            "listen_addresses = 'localhost,$(uname -n)'" >>$PGDATA/postgresql.conf
        PGPORT=5433 pg_ctl start --log=/var/lib/shop/log"#;
    let with_login = |commands: &str| format!("export PGPORT=5433 PGPASSWORD=secret\n{commands}");
    db1.as_owner(start)?;
    db2.as_owner(start)?;
    db1.refuses("root", "pgraftctl init --yes", "Set PGPASSWORD")?;
    let output = db1.as_root(&with_login("pgraftctl init --yes"))?;
    let join = output.lines().find_map(|line| Some(line.split_once("init --join ")?.1));
    let join = with_login(&format!("pgraftctl init --yes --join {}", join.unwrap_or_default()));
    db2.refuses("root", &format!("{join} --name db1"), "has the name \"db1\" already")?;

    // A forgotten --join creates a second cluster, which the page says how to undo.
    db2.as_root(&with_login("pgraftctl init --yes"))?;
    db2.refuses("root", &join, "belongs to another cluster")?;
    db2.as_root(&page(INSTALL, "Without systemd", 2, ""))?;
    db2.as_root(&page(INSTALL, "Undo a cluster that was created by mistake", 1, ""))?;
    db2.as_owner("PGPORT=5433 pg_ctl start --log=/var/lib/shop/log")?;
    db2.refuses("root", &with_login("pgraftctl init --yes"), "belongs to a cluster")?;
    db2.as_owner(&format!("pg_ctl stop; rm -r $PGDATA /var/lib/shop/wal; {start}"))?;

    // A base backup skips links.
    db1.as_owner("cd $PGDATA; mv postgresql.conf ..; ln -s ../postgresql.conf .")?;
    db2.as_root(&join)?;
    let own = db2.as_owner(&with_login("psql -XAtc 'SHOW listen_addresses' -h db2"));
    expect(own.is_err_and(|refusal| refusal.to_string().contains("pg_hba.conf")), || {
        "db2 does not listen on its own address".to_owned()
    })?;
    let wal = db2.as_owner("readlink $PGDATA/pg_wal")?;
    expect(wal.starts_with("/var/lib/shop/wal/"), || wal.clone())?;
    let has_comment = r"grep -q $'Gr\xfc\xdfe' $PGDATA/postgresql.conf";
    [db1, db2].iter().try_for_each(|db| db.as_owner(has_comment).map(drop))
}

#[test]
fn a_server_joins_while_a_copied_one_is_the_primary() -> Result<()> {
    let machines = Machines::start(3)?;
    let [db1, db2, db3] = [1, 2, 3].map(|id| machines.db(id));
    let with = |line: &str| {
        START_SERVER
            .replace("pg_ctl", &format!("echo \"{line}\" >>$PGDATA/postgresql.conf; pg_ctl"))
    };
    let again = |start: String| format!("pg_ctl stop; rm -r $PGDATA; {start}");
    db1.as_owner(&with("hot_standby = off"))?;
    db1.refuses("root", "pgraftctl init --yes", "cannot have hot_standby = off")?;
    db1.as_owner(&again(with("listen_addresses = '127.0.0.1,::1'")))?;
    db1.refuses("root", "pgraftctl init --yes", "sets listen_addresses")?;
    db1.as_owner(&again(START_SERVER.to_owned()))?;
    db1.as_root(&format!("install -d -o {} /var/lib/space", db1.owner))?;
    db1.sql("postgres", "CREATE TABLESPACE s LOCATION '/var/lib/space'")?;
    let text = db1.init()?;
    let join = format!("pgraftctl init --yes --join {text}");
    db1.refuses("root", &format!("pgraftctl init --cluster west --follow {text}"), "belongs to")?;

    db2.as_owner(&with("listen_addresses = 'db2'"))?;
    db2.as_root(&join)?;
    db2.await_true("postgres", IS_STREAMING)?;
    wait_for("a switchover", TIMEOUT, || {
        db1.as_root("pgraftctl switchover -y --to db2").map(Some)
    })?;

    // The server finds its pg_hba.conf only by the option -D.
    let outside = r#"etc=/var/lib/shop/etc; mkdir $etc
        mv $PGDATA/{postgresql,pg_hba,pg_ident}.conf $etc
        printf '%s\n' "data_directory = '$PGDATA'" 'port = 5433' >>$etc/postgresql.conf
        pg_ctl -D $etc"#;
    db3.as_owner(&START_SERVER.replace("pg_ctl", outside))?;
    db3.as_root(&format!("pgraftctl init --yes --join {}", db2.init()?))?;
    let own = "psql -XAt -p 5433 -c 'SHOW listen_addresses' -c 'SHOW hba_file'";
    equal(db3.as_owner(own)?.as_str(), "*\n/var/lib/shop/etc/pg_hba.conf", "the settings of db3")
}

#[test]
fn an_interrupt_does_not_leave_the_server_stopped() -> Result<()> {
    let machines = Machines::start(1)?;
    let db = machines.db(1);
    db.as_owner(START_SERVER)?;
    // The stopped checkpointer holds the shutdown until the signal has arrived.
    let holds =
        db.sql("postgres", "SELECT pid FROM pg_stat_activity WHERE backend_type ~ '^che'")?;
    db.as_root(&format!(
        "set -m; kill -STOP {holds}; pgraftctl init --yes >/run/init.log 2>&1 &
        timeout 50 sh -c 'until grep -q stopping $PGDATA/postmaster.pid; do sleep 0.1; done'
        kill -INT -- -$!
        timeout 50 sh -c 'until grep -q \"second interrupt\" /run/init.log; do sleep 0.1; done'
        kill -CONT {holds}; ! wait -f $!"
    ))?;
    db.await_true("postgres", "SELECT current_setting('shared_preload_libraries') = 'pgraft'")?;
    db.init().map(drop)
}

#[test]
fn a_restart_is_refused_if_the_name_in_listen_addresses_is_only_local() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    [db1, db2].iter().try_for_each(|db| db.as_owner(START_SERVER).map(drop))?;
    db2.as_root(&format!("pgraftctl init --yes --join {}", db1.init()?))?;
    db2.sql("postgres", "ALTER SYSTEM SET listen_addresses = 'localhost, db2'")?;
    db2.as_root("pgraftctl restart db2 --dry-run")?;
    db2.as_root("hosts=$(sed 's/.*db2/127.0.1.1 db2/' /etc/hosts); echo \"$hosts\" >/etc/hosts")?;
    db2.refuses("root", "pgraftctl restart db2 --dry-run", "listen_addresses")
}

#[test]
fn a_server_joins_while_commits_wait_for_a_lost_standby() -> Result<()> {
    let machines = Machines::start(3)?;
    let [db1, db2, db3] = [1, 2, 3].map(|id| machines.db(id));
    [db1, db2, db3].iter().try_for_each(|db| db.as_owner(START_SERVER).map(drop))?;
    let [first, join, _] =
        db1.codes()?.map(|code| format!("timeout 150 pgraftctl init --yes --join {code}"));
    db2.as_root(&first)?;
    db1.as_root("pgraftctl config set synchronous_mode=quorum")?;
    db1.await_true("postgres", "SELECT current_setting('synchronous_standby_names') <> ''")?;
    db1.sql(
        "postgres",
        "CREATE TABLE logins ();
        CREATE FUNCTION record() RETURNS event_trigger SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
          IF NOT pg_is_in_recovery() THEN INSERT INTO public.logins SELECT; END IF; END $$;
        CREATE EVENT TRIGGER record ON login EXECUTE FUNCTION record()",
    )?;
    db1.as_root("pgraftctl stop --yes db2")?;
    db1.as_root("timeout 50 pgraftctl init | grep -e --join")?;
    db3.as_root(&join)?;
    db1.as_owner("timeout 50 psql -c 'CREATE TABLE t ()'").map(drop)
}

#[test]
fn a_synchronous_server_is_adopted_and_its_commits_go_on_waiting() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    for db in [db1, db2] {
        db.as_owner(START_SERVER)?;
        db.as_owner("echo \"synchronous_standby_names = 'spare'\" >>$PGDATA/postgresql.conf")?;
        db.as_owner("pg_ctl reload")?;
    }
    db2.as_root(&format!("timeout 150 pgraftctl init --yes --join {}", db1.init()?))?;
    db1.as_owner("timeout 50 psql -c 'CREATE TABLE t ()'")?;
    equal(&*db1.sql("postgres", "SHOW synchronous_standby_names")?, "ANY 1 (pgraft_2)", "names")?;
    db1.as_root("pgraftctl config show | grep 'synchronous_mode.*quorum'").map(drop)
}

#[test]
fn removed_machines_leave_or_join_again_in_quorum_mode() -> Result<()> {
    let machines = Machines::start(3)?;
    let [db1, db2, db3] = [1, 2, 3].map(|id| machines.db(id));
    [db1, db2, db3].iter().try_for_each(|db| db.as_owner(START_SERVER).map(drop))?;
    let [join, second, _] = db1.codes()?.map(|code| format!("pgraftctl init --yes --join {code}"));
    db2.as_root(&join)?;
    db3.as_root(&second)?;
    db1.as_root(
        "pgraftctl node db1 --zone a; pgraftctl node db2 --zone a; pgraftctl node db3 --zone b
        pgraftctl config set synchronous_mode=quorum synchronous_zones=2",
    )?;
    db1.await_true(
        "postgres",
        "SELECT current_setting('synchronous_standby_names') = 'ANY 1 (pgraft_3)'",
    )?;
    let plan = db3.as_root("pgraftctl leave --dry-run")?;
    expect(plan.contains("commits will wait"), || plan.clone())?;

    // Without its ramd, the former primary does not become a standby.
    db1.as_root(END_RAMD)?;
    wait_for("a switchover", TIMEOUT, || {
        db3.as_root("pgraftctl switchover -y --to db3").map(Some)
    })?;
    wait_for("the removal", TIMEOUT, || db3.as_root("pgraftctl remove -y db1").map(Some))?;
    db1.await_true("postgres", "SELECT state = 'removed' FROM pgraft_status()")?;
    db1.refuses("root", &join, "was removed from the cluster")?;
    let said = db1.as_root("pgraftctl leave -y --force")?;
    expect(said.contains("It accepts writes"), || said.clone())?;

    db3.as_root("pgraftctl remove -y db2")?;
    db2.as_root(END_RAMD)?;
    db2.sql("postgres", "SELECT pgraft_stop()")?;
    db2.as_root("rm -r /etc/pgraft/pgraft.conf /var/lib/pgraft/*")?;
    db2.as_root(&format!("pgraftctl init --yes --join {}", db3.init()?))?;
    db2.await_true("postgres", IS_STREAMING)
}

#[test]
fn a_standby_is_adopted_only_if_it_can_follow_and_stops_no_logical_replication() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    db1.as_owner(START_SERVER)?;
    db1.as_owner("sed -i '1i host replication all samenet trust' $PGDATA/pg_hba.conf")?;
    db1.sql("postgres", "ALTER SYSTEM SET listen_addresses = '*'")?;
    db1.as_owner("pg_ctl restart --log=/var/lib/shop/log")?;
    db2.as_owner(
        "pg_basebackup -h db1 -D $PGDATA -R -N -c fast -C -S old
        pg_ctl start --log=/var/lib/shop/log",
    )?;
    let list = |slots: &str| {
        let sql = format!("ALTER SYSTEM SET synchronized_standby_slots = '{slots}'");
        db1.sql("postgres", &format!("{sql}; SELECT pg_reload_conf()"))
    };
    db1.sql("postgres", "SELECT pg_create_physical_replication_slot('idle')")?;
    list("old, idle")?;
    let delay = |time: &str| {
        let sql = format!("ALTER SYSTEM SET recovery_min_apply_delay = '{time}'");
        db2.sql("postgres", &format!("{sql}; SELECT pg_reload_conf()"))
    };
    delay("1h")?;
    let join = format!("pgraftctl init --yes --join {}", db1.init()?);
    db2.refuses("root", &join, "names the slot \"old\"")?;
    db1.refuses("root", "pgraftctl doctor", "wait for slot idle")?;
    list("")?;
    db2.refuses("root", &join, "has not replayed the creation of the cluster")?;
    delay("0")?;
    db2.as_root(&join)?;

    let leave = "pgraftctl leave -y; rm -r /etc/pgraft/pgraft.conf /var/lib/pgraft/*";
    let is_delayed = "SELECT current_setting('recovery_min_apply_delay') <> '0'";
    db1.as_root("pgraftctl node db2 --apply-delay 1h")?;
    db2.await_true("postgres", is_delayed)?;
    db2.as_root(leave)?;
    db2.await_true("postgres", "SELECT current_setting('pgraft.hold_subscriptions')::bool")?;
    db2.as_root(&join)?;
    equal(&*db2.sql("postgres", "SHOW pgraft.hold_subscriptions")?, "off", "the hold")?;
    db2.await_true("postgres", &is_delayed.replace("<>", "="))?;

    db2.as_root(leave)?;
    db2.as_owner("pg_ctl promote; touch $PGDATA/standby.signal; pg_ctl restart -l $PGDATA.log")?;
    db2.refuses("root", &join, "has WAL of its own")
}

#[test]
fn a_clone_or_a_restored_server_does_not_give_up_a_member_that_answers() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    [db1, db2].iter().try_for_each(|db| db.as_owner(START_SERVER).map(drop))?;
    db2.as_root(&format!("pgraftctl init --yes --join {}", db1.init()?))?;
    // "db2" in hexadecimal digits
    wait_for("the copy of the state", TIMEOUT, || {
        db1.as_root("grep -q 646232 $PGDATA/pgraft.state").map(Some)
    })?;
    // A clone of db2 must not remove it.
    let id = |id: u32| format!("sed -i '/^raft_node_id/s/=.*/= {id}/' /etc/pgraft/pgraft.conf");
    db1.as_root(&id(2))?;
    db1.refuses("root", "pgraftctl leave --dry-run", "runs at db2, which is not this machine")?;
    db1.as_root(&id(1))?;
    db1.as_root(END_RAMD)?;
    db1.as_owner("pg_ctl stop; rm -r /var/lib/pgraft/* $PGDATA.ramd; ramd --daemonize")?;
    wait_for("the refusal", TIMEOUT, || {
        db1.refuses("root", "pgraftctl recover --give-up db2 --dry-run", "--url").map(Some)
    })
}

/// The first node does not know its address until another node connects.
#[test]
fn ramd_joins_a_first_node_that_advertises_no_address() -> Result<()> {
    let machines = Machines::start(2)?;
    let [db1, db2] = [1, 2].map(|id| machines.db(id));
    let configure = |id: u32, more: &str| {
        format!(
            "cd /var/lib/shop; printf '%s\n' raft_node_id={id} raft_cluster_id=shop \
               raft_data_dir=$PWD/raft replication_conninfo=user=$USER {more} >pgraft.conf"
        )
    };
    db1.as_owner(&configure(1, ""))?;
    let preload = r#"echo 'host all,replication all all trust' >$PGDATA/pg_hba.conf
        echo 'local all all trust' >>$PGDATA/pg_hba.conf
        printf '%s\n' "listen_addresses = '*'" "shared_preload_libraries = pgraft" \
            "pgraft.config_file = '/var/lib/shop/pgraft.conf'" >>$PGDATA/postgresql.conf
        pg_ctl"#;
    db1.as_owner(&START_SERVER.replace("pg_ctl", preload))?;
    db1.sql("postgres", "CREATE EXTENSION pgraft; SELECT pgraft_init(); SELECT pgraft_start()")?;
    db1.await_true("postgres", "SELECT address = 'localhost' FROM pgraft_get_nodes()")?;

    db2.as_owner(&configure(2, "raft_peer_addresses=db1:7400"))?;
    db2.as_owner(
        "cd /var/lib/shop; printf '%s\n' postgresql_data_directory=$PGDATA postgresql_user=$USER \
           pgraft_config_file=$PWD/pgraft.conf >ramd.conf
        ramd --daemonize --config=ramd.conf --join=db1:5432",
    )?;
    let both = "SELECT count(*) = 2 FROM pgraft_get_nodes() WHERE voter AND address <> 'localhost'";
    db1.await_true("postgres", both)?;
    db2.await_true("postgres", IS_STREAMING)
}
