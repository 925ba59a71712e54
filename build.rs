//! Takes the numbers that pgrx has no bindings for from PostgreSQL's headers. They become the
//! constants of `src/pg/internals/numbers.rs`. The build fails if a header lacks one.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    #[cfg(feature = "postgres")]
    headers::write_numbers();
}

#[cfg(feature = "postgres")]
mod headers {
    use std::path::Path;
    use std::{env, fs};

    pub fn write_numbers() {
        let has =
            |label: &&str| env::var(format!("CARGO_FEATURE_{}", label.to_uppercase())).is_ok();
        let label = ["pg17", "pg18", "pg19"].into_iter().find(has).expect("a major version");
        let directory = pgrx_pg_config::Pgrx::from_config()
            .and_then(|all| all.get(label)?.includedir_server())
            .expect("pg_config names the directory of the headers");
        println!("cargo::rerun-if-env-changed=PGRX_PG_CONFIG_PATH");
        let read = |name: &str| {
            let path = directory.join(name);
            println!("cargo::rerun-if-changed={}", path.display());
            fs::read_to_string(path).expect(name)
        };
        let [timeouts, locks, pid_file] =
            ["utils/timeout.h", "storage/lwlocklist.h", "utils/pidfile.h"].map(read);

        let timeout = |name| (name, "i32", position_in_enum(&timeouts, "TimeoutId", name));
        let lock = |name, in_list| (name, "u32", lock_number(&locks, in_list));
        let line = |name| (name, "usize", defined(&pid_file, name));
        let constants = [
            timeout("STATEMENT_TIMEOUT"),
            timeout("IDLE_IN_TRANSACTION_SESSION_TIMEOUT"),
            timeout("IDLE_SESSION_TIMEOUT"),
            lock("AUTO_FILE_LOCK", "AutoFile"),
            lock("CONTROL_FILE_LOCK", "ControlFile"),
            lock("WAL_BUF_MAPPING_LOCK", "WALBufMapping"),
            lock("WAL_WRITE_LOCK", "WALWrite"),
            line("LOCK_FILE_LINE_PM_STATUS"),
        ];
        let text = constants.map(|(name, kind, value)| {
            let value = value.unwrap_or_else(|| panic!("the headers do not define {name}"));
            format!("pub const {name}: {kind} = {value};\n")
        });
        let file = Path::new(&env::var_os("OUT_DIR").expect("set by Cargo")).join("numbers.rs");
        fs::write(file, text.concat()).expect("the constants are written");
    }

    /// `None` also if an earlier member has an explicit value.
    fn position_in_enum(header: &str, of: &str, name: &str) -> Option<usize> {
        let lines = header.split_once(&format!("typedef enum {of}"))?.1.lines().map(str::trim);
        let members = lines.filter(|it| it.starts_with(char::is_uppercase));
        let mut members = members.take_while(|it| !it.contains('='));
        members.position(|it| it.split(',').next() == Some(name))
    }

    fn lock_number(header: &str, name: &str) -> Option<usize> {
        let end = format!(", {name})");
        header
            .lines()
            .find_map(|it| it.strip_prefix("PG_LWLOCK(")?.strip_suffix(&end)?.parse().ok())
    }

    fn defined(header: &str, name: &str) -> Option<usize> {
        let start = format!("#define {name}");
        header.lines().find_map(|it| it.strip_prefix(&start)?.trim().parse().ok())
    }
}
