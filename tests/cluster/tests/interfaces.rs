//! Programs that follow the manual of the last release find everything that it shows: routes with
//! their fields, metrics, commands with their options, and SQL functions.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{SOON, expect};
use pgraft_cluster::{API_TOKEN, Cluster, Failure, Node, Options, Result, http, wait_for, with};
use serde_json::Value;

/// Three servers with their ramds have to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

const LAST_RELEASE: &str = "0fbad0d4";

/// The interfaces of a release in `tests/released`.
struct Samples(PathBuf);

/// Whether the manual of the last release shows this name of a field or a metric.
fn is_documented(name: &str) -> bool {
    static NAMES: LazyLock<String> =
        LazyLock::new(|| Samples::of(LAST_RELEASE).read("documented.txt").expect("the sample"));
    NAMES.lines().any(|line| line == name)
}

impl Samples {
    fn of(commit: &str) -> Samples {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        Samples(tests.join(format!("released/{commit}/interfaces")))
    }

    fn read(&self, name: &str) -> Result<String> {
        fs::read_to_string(self.0.join(name)).map_err(Failure::while_doing(format!("read {name}")))
    }

    /// The texts of the files `PREFIX*.txt`, each with the rest of its name.
    fn all(&self, prefix: &str) -> Result<Vec<(String, String)>> {
        let mut found = Vec::new();
        for file in fs::read_dir(&self.0).map_err(Failure::while_doing("list the samples"))? {
            let name = file.map_err(Failure::while_doing("list the samples"))?.file_name();
            let name = name.to_string_lossy();
            if let Some(rest) = name.strip_prefix(prefix).and_then(|n| n.strip_suffix(".txt")) {
                found.push((rest.to_owned(), self.read(&name)?));
            }
        }
        expect(!found.is_empty(), || format!("there is no sample {prefix}*")).map(|()| found)
    }
}

/// The documented fields of a JSON value with their types, such as `members[].name string`. Null
/// fits any type.
fn fields(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(object) => {
            for (name, value) in object.iter().filter(|(name, _)| is_documented(name)) {
                fields(value, &format!("{path}.{name}"), found);
            }
        }
        Value::Array(items) => {
            items.iter().for_each(|item| fields(item, &format!("{path}[]"), found));
        }
        Value::Null => drop(found.insert(format!("{path} "))),
        Value::Bool(_) => drop(found.insert(format!("{path} boolean"))),
        Value::Number(_) => drop(found.insert(format!("{path} number"))),
        Value::String(_) => drop(found.insert(format!("{path} string"))),
    }
}

/// Checks that `now` has all documented fields that `released` has.
fn has_fields(released: &str, now: &str, route: &str) -> Result<()> {
    let of = |text: &str| {
        let value: Value = serde_json::from_str(text)
            .map_err(Failure::while_doing(format!("read the JSON of {route}")))?;
        let mut found = BTreeSet::new();
        fields(&value, "", &mut found);
        Ok::<_, Failure>(found)
    };
    let now = of(now)?;
    for field in of(released)? {
        let (path, kind) = field.split_once(' ').unwrap_or((&field, ""));
        let fits = |other: &String| {
            other.split_once(' ').is_some_and(|(same, other)| {
                same == path && (other == kind || other.is_empty() || kind.is_empty())
            })
        };
        expect(now.iter().any(fits), || format!("{route} lacks {field}: {now:#?}"))?;
    }
    Ok(())
}

fn routes(samples: &Samples, node: &Node) -> Result<()> {
    for (route, released) in samples.all("GET-")? {
        let path = match route.strip_prefix("api_v1_") {
            Some(rest) => format!("/api/v1/{}", rest.replace('_', "/")),
            None => format!("/{route}"),
        };
        // The keys of these answers are the settings and rules of the cluster that gave them.
        if ["api_v1_doctor", "api_v1_settings"].contains(&&*route) {
            continue;
        }
        let now = Api::of(node).get_with(&path, Some(API_TOKEN))?.text;
        match route.as_str() {
            "metrics" => metrics(&released, &now)?,
            _ => has_fields(&released, &now, &path)?,
        }
    }
    Ok(())
}

fn metrics_of_extension(samples: &Samples, node: &Node) -> Result<()> {
    let port = node.place.metrics_port.unwrap_or_default();
    let now = http::get(&format!("{}:{port}", node.place.host), "/metrics")?;
    metrics(&samples.read("pgraft-metrics.txt")?, &now.body)
}

/// Checks that each documented metric is there with its type and its labels.
fn metrics(released: &str, now: &str) -> Result<()> {
    let of = |text: &str| {
        let (mut found, mut is_kept) = (BTreeSet::new(), false);
        for line in text.lines() {
            if let Some(metric) = line.strip_prefix("# TYPE ") {
                is_kept = metric.split(' ').next().is_some_and(is_documented);
                found.extend(is_kept.then(|| line.to_owned()));
            } else if is_kept && !line.starts_with('#') {
                let (name, labels) = line.split_once('{').unwrap_or((line, ""));
                let name = name.split(' ').next().unwrap_or_default();
                let labels = labels.split(',').filter_map(|pair| Some(pair.split_once('=')?.0));
                found.insert(format!("{name} {}", labels.collect::<Vec<_>>().join(" ")));
            }
        }
        found
    };
    let missing: Vec<String> = of(released).difference(&of(now)).cloned().collect();
    expect(missing.is_empty(), || format!("metrics are missing: {missing:#?}"))
}

/// The commands and options in the output of `--help`.
fn options(help: &str) -> BTreeSet<&str> {
    let is_indented = |line: &&str| line.starts_with("  ") && !line.starts_with("    --");
    let starts = help.lines().filter(is_indented).filter_map(|line| line.split("  ").nth(1));
    let words = starts.flat_map(|start| start.split([' ', ',']));
    let options = help.split([' ', ',']).filter(|word| word.starts_with('-') && word.len() > 1);
    words.chain(options).map(str::trim).filter(|word| !word.is_empty()).collect()
}

/// Checks that the help of a command has the options and exit statuses that it had.
fn has_options(released: &str, node: &Node, program: &str, command: &[&str]) -> Result<()> {
    let now = node.run_program(program, &[command, &["--help"]].concat())?;
    let missing: Vec<&str> = options(released).difference(&options(&now)).copied().collect();
    expect(missing.is_empty(), || format!("{program} {command:?} lacks {missing:?}:\n{now}"))?;
    let statuses = released.split("Exit status").nth(1).and_then(|rest| rest.split('.').next());
    expect(statuses.is_none_or(|statuses| now.contains(statuses)), || now.clone())
}

fn commands(samples: &Samples, node: &Node) -> Result<()> {
    for (command, released) in samples.all("pgraftctl-")? {
        let command: Vec<&str> = command.split('-').filter(|word| *word != "help").collect();
        has_options(&released, node, "pgraftctl", &command)?;
    }
    Ok(())
}

fn functions(samples: &Samples, node: &Node) -> Result<()> {
    // The samples have the result either as a type, or with its columns.
    let sql = "SELECT string_agg(p.oid::regprocedure || ' -> ' || result, chr(10))
                 FROM pg_proc p JOIN pg_depend d ON d.objid = p.oid AND d.deptype = 'e',
                      unnest(ARRAY[pg_get_function_result(p.oid),
                                   CASE WHEN p.proretset THEN 'SETOF ' ELSE '' END
                                   || p.prorettype::regtype]) AS result";
    let now = node.session()?.value(sql)?.unwrap_or_default();
    let now: BTreeSet<&str> = now.lines().collect();
    let released = samples.read("sql-functions.txt")?;
    let missing: Vec<&str> = released.lines().filter(|line| !now.contains(line)).collect();
    expect(missing.is_empty(), || format!("functions are missing: {missing:#?}, {now:#?}"))
}

#[test]
fn programs_find_everything_that_the_manual_of_the_last_release_shows() {
    let options = Options { failover: true, metrics: true, ..Options::default() };
    with(Cluster::form_with_table("interfaces", options), |cluster| {
        let _ramds = cluster.start_ramds("")?;
        let node = cluster.node(2);
        let is_ready = || {
            for path in ["/api/v1/cluster/health", "/replica"] {
                let answer = Api::of(node).get(path)?;
                expect(answer.status == 200, || answer.text)?;
            }
            Ok(Some(()))
        };
        wait_for("all servers and ramds run", START_TIMEOUT, is_ready)?;
        node.change(&["switchover", "--to", "node3", "--yes"])?;
        wait_for("the standbys follow node 3", START_TIMEOUT, is_ready)?;
        // The samples come from a cluster that had former primaries, and from a primary whose ramd
        // had executed a command and seen a setting.
        let primary = cluster.node(3);
        primary.change(&["config", "set", "work_mem=8MB"])?;
        primary.change(&["reload", "node3"])?;
        let samples = Samples::of(LAST_RELEASE);
        // Some values appear when the node has measured them.
        wait_for("the routes have all fields", SOON, || routes(&samples, primary).map(Some))?;
        commands(&samples, node)?;
        functions(&samples, primary)?;
        // There are no such samples of 1.3.
        let v1_2 = Samples::of("d7f967c");
        wait_for("all metrics", SOON, || metrics_of_extension(&v1_2, primary).map(Some))?;
        let ramd = v1_2.read("ramd-help.txt")?;
        // The manual shows the commands only as those of `pgraftctl`.
        let (_, ramd) = ramd.split_once("Options:").expect("a list of options");
        has_options(ramd, node, "ramd", &[])?;
        has_options(&v1_2.read("witness-help.txt")?, node, "pgraft-witness", &[])
    });
}
