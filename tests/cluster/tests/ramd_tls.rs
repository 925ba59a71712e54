//! Servers that accept ramd only over TLS. The tests need a PostgreSQL with OpenSSL.

use std::fs;
use std::path::{Path, PathBuf};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{REPAIRED, SOON, await_did, equal, expect, ready};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, wait_for, with};
use rcgen::{DnType, SanType};

use crate::authority::Authority;

/// The role that docs/ramd.md describes, and one for replication.
const ROLES: &str = "\
    CREATE ROLE rep LOGIN REPLICATION PASSWORD 'rep-secret';
    CREATE ROLE ramd LOGIN REPLICATION PASSWORD 'ramd-secret';
    GRANT pg_monitor, pg_checkpoint TO ramd;
    GRANT EXECUTE ON FUNCTION pg_read_file(text) TO ramd;
    GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
        pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) TO ramd";

/// A file beside the node's configuration.
fn file(node: &Node, name: &str) -> PathBuf {
    node.place.folder.join(name)
}

/// Copies a PEM file for the server's user.
fn install(node: &Node, from: &Path, to: &Path) -> Result<()> {
    let text = fs::read_to_string(from).map_err(Failure::while_doing("read a PEM file"))?;
    node.account.write_private(to, &text)
}

/// Creates `TO.crt` and `TO.key` for the role `ramd` and for the address of the node.
fn certify(node: &Node, authority: &Authority, to: &Path) -> Result<()> {
    let address = node.place.host.parse().map_err(Failure::while_doing("read an address"))?;
    let files = authority.issue(node.id().into(), |params| {
        params.distinguished_name.push(DnType::CommonName, "ramd");
        params.subject_alt_names.push(SanType::IpAddress(address));
    });
    install(node, &files.cert, &to.with_extension("crt"))?;
    install(node, &files.key, &to.with_extension("key"))
}

/// Servers that accept the roles only over TLS. Node 1 is the primary, and its standbys verify its
/// certificate.
fn formed(name: &str, nodes: u32, authority: &Authority) -> Result<Cluster> {
    let options = Options {
        nodes,
        failover: true,
        postgresql: "ssl = on\nssl_ca_file = 'ca.crt'".to_owned(),
        ..Options::calm()
    };
    let mut cluster = Cluster::prepare(name, options)?;
    cluster.noting_while(|cluster| {
        for node in cluster.nodes() {
            certify(node, authority, &node.data().join("server"))?;
            install(node, &authority.cert(), &node.data().join("ca.crt"))?;
            install(node, &authority.cert(), &file(node, "ca.crt"))?;
        }
        cluster.start_all()?;
        cluster.init_and_start()?;
        ready(cluster)?;
        cluster.node(1).session()?.run(ROLES)?;
        cluster.await_streaming(1, REPAIRED)?;
        let peers = cluster.raft_addresses();
        for node in cluster.nodes() {
            let lines = "hostssl all,replication ramd all scram-sha-256\n\
                         hostssl replication rep all scram-sha-256\n\
                         host all,replication ramd all reject\n\
                         host replication all all reject\n";
            let passwords = "*:*:*:rep:rep-secret\n*:*:*:ramd:ramd-secret\n";
            let passfile = node.write_private("passfile", passwords)?;
            let conninfo = format!(
                "replication_conninfo = user=rep passfile={} sslmode=verify-full sslrootcert={} \
                 channel_binding=require\n",
                passfile.display(),
                file(node, "ca.crt").display()
            );
            node.configure_pgraft(&peers, true, &format!("{}{conninfo}", Options::calm().pgraft))?;
            allow_first(node, lines)?;
        }
        cluster.await_streaming(1, REPAIRED)
    })?;
    Ok(cluster)
}

/// Inserts lines at the beginning of pg_hba.conf, and reloads the configuration.
fn allow_first(node: &Node, lines: &str) -> Result<()> {
    let hba = node.data().join("pg_hba.conf");
    let doing = "change pg_hba.conf";
    let text = fs::read_to_string(&hba).map_err(Failure::while_doing(doing))?;
    fs::write(&hba, format!("{lines}{text}")).map_err(Failure::while_doing(doing))?;
    Ok(node.session()?.run("SELECT pg_reload_conf()")?)
}

#[test]
fn rewind_and_copy_use_verified_connections() {
    with(formed("ramd-tls", 3, &Authority::new()), |cluster| {
        // libpq looks for certificates in HOME, which is not accessible after `sudo -E`.
        let home = cluster.make_folder("home")?;
        cluster.node_mut(1).set_variable("HOME", &home);
        let node = cluster.node(1);
        node.account.run("/bin/chmod", &["600", &home.to_string_lossy()])?;
        // pg_rewind succeeds but reports a failure, so that ramd makes a copy as well.
        let programs = node.wrap_programs(|name, real, here| {
            let (real, here) = (real.display(), here.display());
            match name {
                "pg_rewind" => format!("{real} \"$@\" && echo done >>{here}/rewound\nexit 1\n"),
                _ => format!("exec {real} \"$@\"\n"),
            }
        })?;
        node.configure_ramd(&format!(
            "postgresql_user = ramd\npostgresql_host = {}\npostgresql_bin_directory = {}",
            node.place.host,
            programs.display()
        ))?;
        let mut ramd = node.start_ramd()?;
        await_did(node, "postgres", "-> running")?;
        cluster.kill_node(&mut ramd);
        let new = cluster.primary_after(1)?;
        wait_for("rows are written", SOON, || {
            let sql = "INSERT INTO t SELECT generate_series(1, 100)";
            Ok(cluster.node(new).session()?.run(sql).ok())
        })?;
        let _ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "\"ok")?;
        expect(programs.join("rewound").exists(), || "pg_rewind has failed".to_owned())?;
        cluster.await_streaming(new, REPAIRED)
    });
}

#[test]
fn a_new_key_is_reported_and_one_that_others_may_read_prevents_a_restart() {
    with(formed("ramd-key", 1, &Authority::new()), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        let key = node.data().join("server.key");
        node.account.run("/bin/chmod", &["644", &key.to_string_lossy()])?;
        node.await_output(&["doctor"], "server.key\" has changed")?;
        node.await_output(&["doctor"], "server.key\" has group or world access")?;
        let restart = ["restart", "1", "--dry-run"];
        node.await_output(&restart, "the server would not start")?;
        node.account.run("/bin/chmod", &["600", &key.to_string_lossy()])?;
        install(node, &Authority::new().cert(), &node.data().join("server.crt"))?;
        node.await_output(&restart, "key values mismatch")?;
        node.await_output(&["reload", "1", "--dry-run"], "key values mismatch")?;
        std::fs::remove_file(node.data().join("server.crt")).expect("a file");
        node.await_output(&restart, "server.crt\": No such file")
    });
}

#[test]
fn ramd_uses_the_tls_parameters_in_postgresql_conninfo() {
    let authority = Authority::new();
    with(formed("ramd-libpq", 1, &authority), |cluster| {
        let node = cluster.node(1);
        install(node, &Authority::new().cert(), &file(node, "other.crt"))?;
        certify(node, &authority, &file(node, "client"))?;
        let (ca, others) = (file(node, "ca.crt"), file(node, "other.crt"));
        let (ca, others) = (ca.display(), others.display());
        let client = file(node, "client");
        let certificate = format!("sslcert={0}.crt sslkey={0}.key", client.display());
        // Waits until ramd reports this state with these parameters.
        let assert_state = |conninfo: &str, wanted: &str| {
            node.configure_ramd(&format!(
                "postgresql_user = ramd\npostgresql_host = {}\npostgresql_conninfo = {conninfo}",
                node.place.host
            ))?;
            let _ramd = node.start_ramd()?;
            wait_for(&format!("{conninfo}: {wanted}"), SOON, || {
                let cluster = Api::of(node).get("/cluster")?;
                let found = cluster.body["reported_by"]["postgres"].to_string();
                match found.contains(wanted) {
                    true => Ok(Some(())),
                    false => Err(Failure::new(found)),
                }
            })
        };
        let running = "\"state\":\"running\"";
        assert_state("", running)?;
        assert_state(&format!("sslrootcert={others}"), "SSL error")?;
        assert_state("sslmode=disable", "pg_hba.conf rejects")?;
        assert_state(&format!("sslmode=verify-ca sslrootcert={ca}"), running)?;
        // ramd does not send the password in clear text.
        allow_first(node, "hostssl all ramd all password\n")?;
        assert_state("", "channel binding required")?;
        assert_state("channel_binding=prefer", running)?;
        allow_first(node, "hostssl all ramd all cert\n")?;
        assert_state("channel_binding=prefer", "requires a valid client certificate")?;
        assert_state(&format!("channel_binding=prefer {certificate}"), running)?;
        equal(node.ramd_did("start", ""), 0, "starts")
    });
}

#[test]
fn the_doctor_finds_that_the_certificate_of_the_server_has_expired() {
    let authority = Authority::new();
    with(formed("ramd-expiry", 1, &authority), |cluster| {
        let (_ramds, node) = (cluster.start_ramds("")?, cluster.node(1));
        let old = authority.issue(1, |params| params.not_after = rcgen::date_time_ymd(2021, 2, 3));
        install(node, &old.cert, &node.data().join("server.crt"))?;
        node.await_output(&["doctor"], "the certificate of PostgreSQL has expired")
    });
}

#[test]
fn ramd_ends_a_passphrase_command_that_hangs_in_a_reload_or_a_start() {
    with(formed("ramd-passphrase", 1, &Authority::new()), |cluster| {
        let (node, marker) = (cluster.node(1), file(cluster.node(1), "hangs"));
        let encrypt = "cd \"$0\"; openssl pkey -in server.key -aes256 -passout pass:secret \
                       -out new; chmod 600 new; mv new server.key";
        node.account.run("/bin/sh", &["-ec", encrypt, &node.data().to_string_lossy()])?;
        let command = format!("rm {} && sleep 900; echo secret", marker.display());
        node.session()?.run(&format!("ALTER SYSTEM SET ssl_passphrase_command = '{command}'"))?;
        node.session()?.run("ALTER SYSTEM SET ssl_passphrase_command_supports_reload = on")?;
        let limits = "hung_timeout_seconds = 3\npostgresql_start_timeout_seconds = 3";
        let ramds = cluster.start_healthy(limits)?;
        for (count, disturb) in (1..).zip([|it: &mut Node| it.reload(), Node::kill_all]) {
            cluster.node(1).account.write_file(&marker, "")?;
            disturb(cluster.node_mut(1));
            let ended = || ramds[0].log().matches("ending ssl_passphrase_command").count();
            wait_for("ramd ends the command", SOON, || Ok((ended() >= count).then_some(())))?;
            cluster.node(1).await_healthy_cluster()?;
        }
        Ok(())
    });
}
