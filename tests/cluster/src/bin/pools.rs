//! `make test-pools`: pools behind PgBouncer get no error in a rolling restart and in switchovers.
//! pgraft has its default settings.
//!
//! Standard input has the name and the command of each writer, with `|` between them. The command
//! gets a statement as a further argument. It prepares the statement, and commits it repeatedly
//! until its standard input ends. Then it prints the number of its commits. Anything that it writes
//! to standard error is an error.

use std::fs::{self, File};
use std::io::{self, stdin};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use pgraft_cluster::check::{SOON, equal, expect};
use pgraft_cluster::{Cluster, Failure, Options, Pgbouncer, Result, wait_for};

const SWITCHOVERS: usize = 10;
/// The number of commits that each writer must add between two events.
const COMMITS: u64 = 20;
const TABLE: &str =
    "CREATE TABLE commits (writer text, prepared boolean); GRANT INSERT ON commits TO app";
/// PgBouncer would refuse pgjdbc, which sends `extra_float_digits`.
const SETTINGS: &str =
    "max_prepared_statements = 200\nignore_startup_parameters = extra_float_digits";

/// A running writer. It is killed when the value is dropped.
struct Writer {
    name: String,
    child: Child,
    errors: PathBuf,
}

impl Writer {
    /// Starts a writer. The address of PgBouncer replaces the word `PGBOUNCER` in its command.
    fn start(line: &str, address: &str, folder: &Path) -> Result<Writer> {
        let no_command = || Failure::new(format!("there is no command in \"{line}\""));
        let (name, command) = line.split_once(" | ").ok_or_else(no_command)?;
        let command = format!("exec {} \"$1\"", command.replace("PGBOUNCER", address));
        let statement = format!(
            "INSERT INTO commits SELECT '{name}', count(*) > 0 \
             FROM pg_prepared_statements WHERE statement = current_query()"
        );
        let errors = folder.join(format!("{name}.log"));
        let child = Command::new("/bin/sh")
            .args(["-c", &command, name, &statement])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&errors).map_err(Failure::while_doing("create a log"))?)
            .spawn()
            .map_err(Failure::while_doing(format!("start {name}")))?;
        Ok(Writer { name: name.to_owned(), child, errors })
    }

    /// The number of its rows on the primary that satisfy a condition.
    fn rows(&self, cluster: &Cluster, condition: &str) -> Result<u64> {
        let name = &self.name;
        let sql = format!("SELECT count(*) FROM commits WHERE writer = '{name}' AND {condition}");
        let count = cluster.node(cluster.await_primary(SOON)?).session()?.value(&sql)?;
        count.unwrap_or_default().parse().map_err(Failure::while_doing("count rows"))
    }

    /// Ends the writer, and returns the number of commits that it has counted.
    fn end(&mut self) -> Result<u64> {
        drop(self.child.stdin.take());
        let name = &self.name;
        let status = wait_for(&format!("{name} ends"), SOON, || {
            self.child.try_wait().map_err(Failure::while_doing("wait"))
        })?;
        expect(status.success(), || format!("{name} has ended with {status}"))?;
        let output = io::read_to_string(self.child.stdout.take().expect("a pipe"));
        let output = output.map_err(Failure::while_doing(format!("read the output of {name}")))?;
        output.trim().parse().map_err(Failure::while_doing(format!("read the count of {name}")))
    }

    fn expect_no_error(&self) -> Result<()> {
        let errors =
            fs::read_to_string(&self.errors).map_err(Failure::while_doing("read a log"))?;
        expect(errors.is_empty(), || format!("{} reports:\n{errors}", self.name))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may have ended already
        let _ = self.child.wait(); // the status is not needed
    }
}

fn await_commits(cluster: &Cluster, writers: &[Writer]) -> Result<()> {
    let before = writers.iter().map(|it| it.rows(cluster, "true")).collect::<Result<Vec<_>>>()?;
    writers.iter().zip(before).try_for_each(|(writer, before)| {
        let outcome = wait_for(&format!("{} commits", writer.name), SOON, || {
            Ok((writer.rows(cluster, "true")? >= before + COMMITS).then_some(()))
        });
        writer.expect_no_error().and(outcome)
    })
}

/// Runs the test, and returns the number of commits of each writer as a line of text.
fn test(cluster: &Cluster, writers: &mut [Writer]) -> Result<String> {
    let (node, switchover) = (cluster.node(1), ["switchover", "--yes"].as_slice());
    await_commits(cluster, writers)?;
    for command in
        [["restart", "--all", "--yes"].as_slice()].into_iter().chain([switchover; SWITCHOVERS])
    {
        node.change(command)?;
        node.await_healthy_cluster()?;
        await_commits(cluster, writers)?;
    }
    let mut report = String::new();
    for writer in writers {
        let commits = writer.end();
        let (commits, name) = (writer.expect_no_error().and(commits)?, &writer.name);
        equal(writer.rows(cluster, "true")?, commits, &format!("rows and commits of {name}"))?;
        equal(writer.rows(cluster, "NOT prepared")?, 0, &format!("unprepared writes of {name}"))?;
        report += &format!("{name}: {commits} commits, and no error\n");
    }
    Ok(report)
}

fn main() -> Result<()> {
    let lines = io::read_to_string(stdin()).map_err(Failure::while_doing("read the commands"))?;
    expect(!lines.is_empty(), || "standard input names no writer".to_owned())?;
    let options = Options { failover: true, ..Options::default() };
    let report = Cluster::form_with_table("pools", options)?.run(|cluster| {
        let _ramds = cluster.start_healthy("")?;
        let settings = format!("{}\n{SETTINGS}", Pgbouncer::secure(cluster)?);
        cluster.node(1).session()?.run(TABLE)?;
        let pgbouncer = Pgbouncer::start_following(cluster, 0, &settings)?;
        let address = format!("127.0.0.1:{}", pgbouncer.port);
        let writers = lines.lines().map(|line| Writer::start(line, &address, cluster.folder()));
        let mut writers = writers.collect::<Result<Vec<_>>>()?;
        test(cluster, &mut writers).inspect_err(|_| eprintln!("{}", pgbouncer.log()))
    })?;
    print!("{report}");
    Ok(())
}
