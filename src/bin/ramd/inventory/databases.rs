//! Opens the databases of this node's server in turn, and loads the libraries of their functions,
//! as clients would. Replication brings neither a library nor a locale to a standby.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use pgraft::cluster::Address;

use crate::act::next_start::items;
use crate::base::daemon::Daemon;
use crate::base::error::SqlError;
use crate::model::checks::LoginFailure;
use crate::model::problem::{Finding, found};
use crate::observe::page::Page;
use crate::observe::server::Server;
use crate::observe::sql::{Target, texts};

const TIMEOUT: Duration = Duration::from_secs(2);
/// A database or a library that works is tried again after this time at the earliest.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// No client uses a template, and a session would delay `CREATE DATABASE`.
const DATABASES: &str = "SELECT oid, datname FROM pg_database \
                         WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";
/// Each library with one of its functions, and its name for people.
const LIBRARIES: &str = "\
    SELECT probin, min(p.oid), coalesce('extension ' || min(extname), 'library ' || probin) \
    FROM pg_proc p LEFT JOIN pg_depend d \
            ON (d.classid, d.objid, d.deptype) = ('pg_proc'::regclass, p.oid, 'e') \
        LEFT JOIN pg_extension e ON e.oid = d.refobjid \
    WHERE p.oid >= 16384 AND probin IS NOT NULL AND has_function_privilege(p.oid, 'EXECUTE') \
        AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'c') \
        AND extname IS DISTINCT FROM 'pgraft' \
    GROUP BY probin";
const PACKAGES: &str = "SELECT name FROM pg_available_extensions";

#[derive(Default)]
pub struct Databases {
    /// By their OIDs.
    known: BTreeMap<String, Database>,
    /// When each library was last loaded.
    loaded: BTreeMap<String, Instant>,
    /// The extensions that this server lacks, if ramd may not open all databases.
    packages: Option<(Instant, Option<Finding>)>,
    /// A library of a role that this standby lacks.
    of_role: Option<(Instant, Option<Finding>)>,
}

struct Database {
    opened: Instant,
    is_forbidden: bool,
    finding: Option<Finding>,
}

impl Databases {
    pub fn findings(&self) -> Vec<Finding> {
        let of_databases = self.known.values().filter_map(|it| it.finding.clone());
        // A missing library concerns many databases alike.
        let mut all = Vec::from_iter(
            of_databases
                .chain(self.packages.iter().chain(&self.of_role).flat_map(|it| it.1.clone())),
        );
        all.sort_by(|one, other| one.problem.cmp(&other.problem));
        all.dedup();
        all
    }

    /// Opens the database that has waited longest, and further ones until the `budget` is used.
    /// One that has failed is tried, too, so that its finding ends with the fault.
    pub fn check(&mut self, daemon: &Daemon, page: &Page, budget: Duration) {
        let (began, Ok(own)) = (Instant::now(), Target::local(daemon)) else { return };
        let Ok(mut all) = texts::<2>(&own, DATABASES, TIMEOUT) else { return };
        self.known.retain(|oid, _| all.iter().any(|[other, _]| other == oid));
        if !budget.is_zero() {
            self.loaded.clear();
        }
        all.sort_by_key(|[oid, _]| self.known.get(oid).map(|it| it.opened));
        let has_failed =
            |[oid, _]: &&[String; 2]| self.known.get(oid).is_some_and(|it| it.finding.is_some());
        let is_due = |[oid, _]: &&[String; 2]| {
            self.known.get(oid).is_none_or(|it| it.opened.elapsed() >= AGAIN_AFTER)
        };
        let first =
            Vec::from_iter(all.iter().find(has_failed).into_iter().chain(all.iter().find(is_due)));
        let other = other_server(daemon, page);
        for database @ [oid, name] in &all {
            if first.contains(&database) || began.elapsed() < budget {
                let result = self.open(page, &own, other.as_ref(), (oid, name));
                self.known.insert(oid.clone(), result);
            }
        }
        for known in [&mut self.packages, &mut self.of_role] {
            known.take_if(|(at, it)| {
                it.is_some() || at.elapsed() >= AGAIN_AFTER || !budget.is_zero()
            });
        }
        match other.as_ref().filter(|_| page.primary_id != page.node_id) {
            Some(primary) => {
                let check = || (Instant::now(), missing_for_role(daemon, page, primary));
                self.of_role.get_or_insert_with(check);
            }
            None => self.of_role = None,
        }
        let other = other.filter(|_| {
            page.primary_id != page.node_id && self.known.values().any(|it| it.is_forbidden)
        });
        match other {
            Some(primary) if self.packages.is_none() => {
                self.packages = Some((Instant::now(), missing_packages(page, &own, &primary)));
            }
            Some(_) => {}
            None => self.packages = None,
        }
    }

    /// What also fails on the `other` server is no reason to prefer that one.
    fn open(
        &mut self,
        page: &Page,
        own: &Target,
        other: Option<&Target>,
        (oid, name): (&str, &str),
    ) -> Database {
        let run = |server: &Target, sql: &str| {
            texts::<3>(&server.clone().with_database(name), sql, TIMEOUT)
        };
        let fails_elsewhere =
            |sql: &str| other.is_none_or(|it| run(it, sql).is_err_and(|it| is_lasting(&it)));
        let (mut is_forbidden, mut finding) = (false, None);
        match run(own, LIBRARIES) {
            Ok(libraries) => {
                self.loaded.retain(|_, at| at.elapsed() < AGAIN_AFTER);
                for [file, function, what] in libraries {
                    // This loads the library and finds the function, but does not call it.
                    let sql = format!("SELECT FROM fmgr_c_validator({function})");
                    match (!self.loaded.contains_key(&file)).then(|| run(own, &sql)) {
                        Some(Ok(_)) => drop(self.loaded.insert(file, Instant::now())),
                        Some(Err(error)) if is_lasting(&error) && fails_elsewhere(&sql) => {
                            finding.get_or_insert(found::BrokenEverywhere(oid, error));
                        }
                        Some(Err(error)) if is_lasting(&error) => {
                            finding = Some(found::MissingLibrary(&page.node_name, what, error));
                        }
                        _ => {}
                    }
                }
            }
            // The message may name the database.
            Err(error) if is_lasting(&error) => {
                let why = error.to_string().replace(&format!("\"{name}\""), "...");
                finding = Some(match fails_elsewhere(LIBRARIES) {
                    true => found::BrokenEverywhere(oid, why),
                    false => found::UnusableDatabase(&page.node_name, oid, why),
                });
            }
            Err(error) => {
                is_forbidden =
                    error.failure().is_refusal() || error.failure() == LoginFailure::Forbidden
            }
        }
        Database { opened: Instant::now(), is_forbidden, finding }
    }
}

/// Whether any client would get this error. Class 3D is a database that has just been dropped, 55
/// one that is being changed, and P0 an error of a login trigger, which may depend on the role.
fn is_lasting(error: &SqlError) -> bool {
    let SqlError::Server { sqlstate, .. } = error else { return false };
    matches!(error.failure(), LoginFailure::Broken | LoginFailure::Other)
        && !matches!(sqlstate.get(..2), Some("3D" | "55" | "P0"))
}

/// The primary, or for the primary one of its standbys.
fn other_server(daemon: &Daemon, page: &Page) -> Option<Target> {
    let others = page.members.iter().filter(|it| it.id != page.node_id && it.pg_role.is_some());
    let other = others
        .filter(|it| it.reachable != Some(false))
        .max_by_key(|it| it.id == page.primary_id)?;
    Some(Target::member(daemon, &Address::parse(&other.pg_address).ok()?))
}

/// Any extension that the primary has may be in use in a database that ramd cannot open.
fn missing_packages(page: &Page, own: &Target, primary: &Target) -> Option<Finding> {
    let [own, all] =
        [own, primary].map(|it| texts::<1>(it, PACKAGES, TIMEOUT).map(BTreeSet::from_iter));
    let missing = Vec::from_iter(all.ok()?.difference(&own.ok()?).map(|[name]| name.clone()));
    (!missing.is_empty()).then(|| found::MissingPackages(&page.node_name, missing.join(", ")))
}

/// A library that the settings of a role or a database load at each login, and that this standby
/// lacks. It counts only while the role has a session on the `primary`, which shows that it works
/// there.
fn missing_for_role(daemon: &Daemon, page: &Page, primary: &Target) -> Option<Finding> {
    const SQL: &str = "\
        SELECT DISTINCT substr(line, strpos(line, '=') + 1) \
        FROM pg_db_role_setting, unnest(setconfig) line \
        WHERE line ~ '^session_preload_libraries=' \
        AND current_setting('dynamic_library_path') = '$libdir' \
        AND setrole IN (SELECT usesysid FROM pg_stat_activity WHERE setdatabase IN (0, datid))";
    let server = Server::new(daemon);
    let lists = texts::<1>(primary, SQL, TIMEOUT).ok()?;
    let name = lists.iter().find_map(|[list]| missing_library(&server, list))?;
    Some(found::MissingLibrary(
        &page.node_name,
        format!("library {name}"),
        "a role loads it at each login",
    ))
}

/// `$libdir` is where the running server has found pgraft, if PostgreSQL's libraries are there.
fn missing_library(server: &Server, libraries: &str) -> Option<String> {
    let maps = fs::read_to_string(format!("/proc/{}/maps", server.postmaster()?.pid)).ok()?;
    let line = maps.lines().find(|line| line.contains("/pgraft.so"))?;
    let libdir =
        Path::new(&line[line.find('/')?..]).parent().filter(|it| it.join("plpgsql.so").exists())?;
    let exists = |name: &str| match name.strip_prefix("$libdir/") {
        None if name.contains('/') => server.data().join(name).is_file(),
        inside => libdir.join(inside.unwrap_or(name)).is_file(),
    };
    items(libraries).into_iter().find(|name| !exists(name) && !exists(&format!("{name}.so")))
}
