//! The configuration of a server that joins, later edits, and a backup on a staging server.

use pgraft_cluster::check::{equal, expect};
use pgraft_cluster::{Result, wait_for};

use super::{LOG_INDEX, Machine, Machines, TIMEOUT, page};

const SETTINGS: &str = include_str!("../../../../docs/operations/settings.md");
const BACKUP: &str = include_str!("../../../../docs/operations/backup.md");

/// Starts a server whose configuration is outside its data directory, as on Debian.
const START_LIKE_DEBIAN: &str = r#"
    initdb --no-sync --auth-local=peer --auth-host=scram-sha-256
    mkdir -p /var/lib/shop/etc/conf.d; cd /var/lib/shop/etc
    mv $PGDATA/{postgresql,pg_hba,pg_ident}.conf .
    printf '%s\n' "data_directory = '$PGDATA'" "unix_socket_directories = '/run/postgresql'" \
        "cluster_name = $(uname -n)" 'fsync = off' "include_dir 'conf.d'" >>postgresql.conf
    pg_ctl -D $PWD start --log=/var/lib/shop/log"#;

/// Installs an extension, a library, a locale and a program on one machine.
const INSTALL_OWN: &str = r#"
    for directory in $(pg_config --sharedir)/extension /usr/lib/locale; do
        own=$(mktemp -d -p /run); cp -aL $directory/. $own; mount --bind $own $directory
    done
    cd $(pg_config --sharedir)/extension
    echo "default_version = '1'" >own.control; echo 'SELECT' >own--1.sql
    cp -a /usr/lib/locale/{C,xx_XX}.utf8
    cp $(pg_config --pkglibdir)/auth_delay.so /var/lib/own.so
    cp /bin/true /var/lib/archive"#;

#[test]
fn a_server_that_joins_is_the_same_server_and_no_edit_is_silently_without_effect() -> Result<()> {
    let machines = Machines::start(3)?;
    let [db1, db2, staging] = [1, 2, 3].map(|id| machines.db(id));
    let in_etc =
        |db: &Machine, commands: &str| db.as_owner(&format!("cd /var/lib/shop/etc; {commands}"));
    db1.as_root(INSTALL_OWN)?;
    [db1, db2].iter().try_for_each(|db| db.as_owner(START_LIKE_DEBIAN).map(drop))?;
    in_etc(
        db1,
        r#"printf '%s\n' "timezone = 'Asia/Tokyo'" 'max_connections = 150' >>postgresql.conf
        printf '%s\n' 'archive_mode = on' "archive_command = '/var/lib/archive SECRET'" \
            'auth_delay.milliseconds = 7' >conf.d/own.conf
        chmod 600 conf.d/own.conf
        echo 'host all @applications samenet trust' >>pg_hba.conf; echo app >applications
        echo 'staff ann app' >>pg_ident.conf
        psql -c "ALTER SYSTEM SET shared_preload_libraries = '/var/lib/own'" -c 'CREATE USER app'
        pg_ctl -D $PWD restart --log=/var/lib/shop/log
        createdb --template=template0 --locale=xx_XX.utf8 --encoding=UTF8 shop
        psql -c 'CREATE EXTENSION own' shop"#,
    )?;
    let command = format!("pgraftctl init --yes --join {}", db1.init()?);

    let index = db1.sql("postgres", LOG_INDEX)?;
    let lacks = "uses:\n  extension own\n  library /var/lib/own\n  locale xx_XX.utf8\n  \
                 program /var/lib/archive\nhint";
    db2.refuses("root", &command, lacks)?;
    equal(db1.sql("postgres", LOG_INDEX)?, index, "the Raft log after the refusal")?;
    db2.as_root(INSTALL_OWN)?;
    // `sudo tee` makes such a file, and the join has to edit it.
    db2.as_root("echo 'max_connections = 120' >/var/lib/shop/etc/conf.d/of_root.conf")?;
    in_etc(db2, "pg_ctl -D $PWD restart --log=/var/lib/shop/log")?;
    let plan = db2.as_root(&command)?;
    for line in ["+ timezone = 'Asia/Tokyo'", "+ archive_command = ...", "+ staff ann app"] {
        expect(plan.contains(line) && !plan.contains("SECRET"), || plan.clone())?;
    }
    let values = "SELECT string_agg(setting, ' ' ORDER BY lower(name)) FROM pg_settings \
        WHERE name ~ '^(archive_mode|auth_d.*|cluster_name|max_connections|TimeZone|work_mem)$'";
    equal(&*db2.sql("postgres", values)?, "on 7 db2 150 Asia/Tokyo 4096", "the settings of db2")?;
    equal(&*in_etc(db2, "stat -c %a conf.d/own.conf")?, "600", "the mode of a file with a secret")?;
    db1.as_root("psql -h db2 -U app -c SELECT shop")?;
    let doctor = || db1.run("root", "pgraftctl doctor").map(|(_, said)| said);
    let await_doctor = |text: &str, is_said: bool| {
        wait_for(text, TIMEOUT, || {
            let said = doctor()?;
            expect(said.contains(text) == is_said, || said.clone()).map(Some)
        })
    };
    await_doctor("differs", false)?;

    // An edit on one server is reported, and one command takes it to the others.
    in_etc(db1, "echo 'work_mem = 8MB' >>postgresql.conf; echo bob >>applications; pg_ctl reload")?;
    await_doctor("db2 differs from the primary in work_mem", true)?;
    await_doctor("pg_hba.conf differs", true)?;
    let copy = page(SETTINGS, "Edit files, and copy them", 1, "") + " --yes";
    db1.as_root(&copy)?;
    equal(&*db2.sql("postgres", "SHOW work_mem")?, "8MB", "the copied setting")?;
    await_doctor("differs", false)?;

    // A list of revoked certificates belongs to its machine, but must have the same contents.
    let revoke = |db, list: &str| {
        let setting = "ssl_crl_dir = '/var/lib/shop/etc/revoked'";
        in_etc(db, &format!("mkdir revoked; echo {list} >revoked/list"))?;
        in_etc(db, &format!("echo \"{setting}\" >conf.d/revoked.conf"))
    };
    revoke(db1, "new")?;
    revoke(db2, "old")?;
    await_doctor("the lists of revoked certificates differ", true)?;
    [db1, db2].iter().try_for_each(|db| in_etc(db, "rm conf.d/revoked.conf").map(drop))?;

    // Files that only db1 works with are taken back.
    let before = in_etc(db2, "cat *.conf conf.d/*")?;
    db1.as_root("cp /var/lib/own.so /var/lib/more.so")?;
    in_etc(db1, "sed -i 's,/var/lib/own,/var/lib/more,' conf.d/pgraft.conf")?;
    db1.refuses("root", &copy, "db2: the copy was taken back")?;
    in_etc(db1, "sed -i 's,/var/lib/more,/var/lib/own,' conf.d/pgraft.conf")?;
    in_etc(db1, "echo \"session_preload_libraries = '/var/lib/more'\" >conf.d/more.conf")?;
    db1.refuses("root", &copy, "taken back: a login")?;
    for (line, why) in
        [("hot_standby = off", "hot_standby"), ("shared_preload_libraries = ''", "pgraft")]
    {
        in_etc(db1, &format!("echo \"{line}\" >conf.d/z.conf; rm -f conf.d/more.conf"))?;
        let (_, said) = db1.run("root", &copy)?;
        let reason = said.split_once("the copy was taken back").map(|it| it.1);
        expect(reason.is_some_and(|it| it.contains(why)), || said.clone())?;
    }
    in_etc(db1, "rm conf.d/z.conf; pg_ctl reload")?;
    equal(in_etc(db2, "cat *.conf conf.d/*")?, before, "the files of db2")?;

    // The token alone lacks grants, and the refusal has a statement that gives all of them.
    let set = "config set work_mem=9MB archive_command=true pg_ident='staff bob app'";
    let remote = format!("PGRAFT_URL=http://db1:8008 pgraftctl {set}");
    let grant = "GRANT ALTER SYSTEM ON PARAMETER archive_command, ident_file TO pgraft;";
    db2.refuses("root", &remote, grant)?;
    db2.as_root(&format!("pgraftctl {set}"))?;
    db1.await_true("postgres", "SELECT current_setting('archive_command') = 'true'")?;
    db1.sql("postgres", grant)?;
    db2.as_root(&format!("{remote} --dry-run"))?;

    // Lines of init and of the cluster override these edits.
    await_doctor("has no effect", false)?;
    in_etc(
        db2,
        "sed -i -e '/^work_mem/s/8/7/' -e '1i shared_preload_libraries = a' postgresql.conf",
    )?;
    let said = db1.as_root("pgraftctl reload db2")?;
    for name in ["work_mem", "shared_preload_libraries"] {
        expect(said.contains(&format!("the edit of {name} in line")), || said.clone())?;
        await_doctor(&format!("the edit of {name} in line"), true)?;
    }

    // The backup has neither the limits of the cluster nor its configuration files.
    db1.as_root(
        "pgraftctl config set shared_preload_libraries=/var/lib/own,pgraft archive_mode=on",
    )?;
    let passfile = db1.as_root("cat /etc/pgraft/passfile")?;
    staging.as_owner(START_LIKE_DEBIAN)?;
    in_etc(
        staging,
        &format!(
            "pg_ctl stop; rm -r $PGDATA; (umask 077; echo '{passfile}' >passfile)
            PGPASSFILE=passfile pg_basebackup -h db1 -U pgraft -D $PGDATA --no-sync -c fast
            touch $PGDATA/recovery.signal; echo \"restore_command = 'false'\" >>postgresql.conf"
        ),
    )?;
    staging.as_root(&page(BACKUP, "Restore on a staging server", 2, ""))?;
    in_etc(staging, "pg_ctl -D $PWD start --log=/var/lib/shop/log")?;
    staging.await_true("postgres", "SELECT NOT pg_is_in_recovery()")?;
    staging.sql("postgres", "CREATE TABLE t (); DROP EXTENSION pgraft")?;
    equal(&*staging.sql("postgres", "SHOW archive_mode")?, "off", "archiving on the staging server")
}
