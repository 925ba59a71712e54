//! Copies between two directories.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use pgraft::config_files::Syntax;
use tempfile::TempDir;

use super::*;

/// A directory with configuration files. Only its owner may read those named `private`.
struct Machine(TempDir);

impl Machine {
    fn with(files: &[(&str, &str)]) -> Machine {
        let machine = Machine(tempfile::tempdir().unwrap());
        for (name, text) in files {
            let mode = if name.contains("private") { 0o600 } else { 0o644 };
            machine.write(&machine.path(name), &File { contents: text.as_bytes().into(), mode });
        }
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, path: &Path, file: &File) {
        assert!(path.starts_with(self.0.path()), "{path:?}");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, &file.contents).unwrap();
        fs::set_permissions(path, Permissions::from_mode(file.mode)).unwrap();
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn source(&self) -> Source {
        let [settings, altered] =
            ["main", "auto"].map(|it| Tree::read(self.path(it), Syntax::Settings));
        let [hba, ident] = ["hba", "ident"].map(|it| Tree::read(self.path(it), Syntax::Rules));
        Source { settings, altered, hba, ident, in_log: ["shared".to_owned()].into() }
    }

    /// Makes the edits, checks that a second copy has none, and returns their summaries.
    fn copy(&self, from: &Machine, kept: &[&str]) -> Result<String> {
        let edits = || {
            let (source, own) = (from.source(), self.source());
            let mut edits = rules::edits(&source, &own.hba.main, &own.ident.main)?;
            edits.extend(settings::edits(&source, &own.settings, &own.altered, kept));
            Ok::<_, Error>(edits)
        };
        let first = edits()?;
        first.iter().for_each(|edit| self.write(&edit.path, &edit.file));
        assert!(edits()?.is_empty());
        Ok(first.into_iter().map(|edit| edit.summary).collect())
    }
}

#[test]
fn a_setting_changes_in_the_line_that_counts_unless_it_belongs_to_this_server() {
    // The file of the source, and that of this server before and after the copy.
    for (source, before, after) in [
        ("a = 1 # why", "b = 2", "#b = 2\na = 1 # why\n"),
        ("a = 0\nA = 1", "a = 2\na = 3\n# end", "a = 2\n#a = 3\nA = 1\n# end\n"),
        ("a = '1'", "a 1", "a 1"),
        ("a = 1", "#ab = 0\n#a = 0\n# end\n", "#ab = 0\n#a = 0\na = 1\n# end\n"),
        ("", "a = 1\na = 2\n", "#a = 1\n#a = 2\n"),
        ("port = 1\nssl = on\nssl_key_file = k\nprimary_conninfo = x", "port = 2", "port = 2"),
        ("basic_archive.archive_directory = a", "", "basic_archive.archive_directory = a\n"),
        ("", "restore_command = a", "restore_command = a"),
        (
            "restore_command = b",
            "restore_command = a",
            "#restore_command = a\nrestore_command = b\n",
        ),
        ("kept = 1", "kept = 2", "kept = 2"),
        ("kept = 1", "", "kept = 1\n"),
    ] {
        let own = Machine::with(&[("main", before)]);
        own.copy(&Machine::with(&[("main", source)]), &["kept"]).unwrap();
        assert_eq!(own.text("main"), after, "{source}");
    }
}

#[test]
fn values_of_alter_system_are_copied_but_not_those_that_pgraft_writes() {
    let auto = "a = 1\nshared = 1\nrestore_command = ''\nhot_standby_feedback = on\n";
    let source = Machine::with(&[("main", "a = 0\n"), ("auto", auto)]);
    let own = Machine::with(&[("main", ""), ("auto", "shared = 2\nb = 2\n")]);
    own.copy(&source, &[]).unwrap();
    assert_eq!([own.text("main"), own.text("auto")], ["a = 0\n", "shared = 2\n#b = 2\na = 1\n"]);
}

#[test]
fn a_secret_is_not_shown_and_gets_no_further_readers() {
    let source = Machine::with(&[
        ("main", "include_dir 'd'\ninclude 'private'"),
        ("d/private.conf", "archive_command = 'SECRET'"),
        ("private", "app.key = SECRET"),
        ("hba", "host all all all ldap ldapbindpasswd=\"a SECRET\""),
    ]);
    let own = Machine::with(&[("main", "include_dir 'd'\n")]);
    let summary = own.copy(&source, &[]).unwrap();
    assert_eq!(summary, "+ host all all all ldap ...\n+ archive_command = ...\n+ app.key = ...\n");
    for name in ["main", "d/private.conf"] {
        let file = File::read(&own.path(name)).unwrap();
        assert!(file.text().contains("SECRET") && file.mode == 0o600, "{name}");
    }
}

#[test]
fn rules_are_copied_with_their_included_files_and_former_ones_are_kept() {
    let hba = "include_dir d\nhost all @admins all trust\n";
    let source =
        Machine::with(&[("hba", hba), ("d/1.conf", "1"), ("admins", "ann"), ("ident", "a b")]);
    let own = Machine::with(&[("hba", "old"), ("d/2.conf", "2"), ("ident", "# mine\na\tb # c")]);
    own.copy(&source, &[]).unwrap();
    let names = ["hba", "hba.pgraft-old", "admins", "d/1.conf", "d/2.conf", "d/2.conf.pgraft-old"];
    assert_eq!(names.map(|name| own.text(name)), [hba, "old", "ann", "1", "", "2"]);
    assert!(own.text("ident").starts_with("# mine"), "it has the same rules");
}

#[test]
fn no_file_is_written_outside_the_directory_of_the_rules() {
    let (own, outside) = (Machine::with(&[]), Machine::with(&[("rules", "theirs")]));
    let path = outside.path("rules");
    let relative = Path::new("..").join(path.strip_prefix(own.0.path().parent().unwrap()).unwrap());
    for named in [&path, &relative] {
        fs::write(&path, "theirs").unwrap();
        let source = Machine::with(&[("hba", &format!("include {}", named.display()))]);
        let (source, hba) = (source.source(), own.path("hba"));
        let other = |text: &str| {
            fs::write(&path, text).unwrap();
            rules::edits(&source, &hba, &own.path("ident"))
        };
        assert!(other("ours").unwrap_err().to_string().contains("differs between the servers"));
        if named.is_absolute() {
            assert_eq!(other("theirs").unwrap().len(), 1);
        }
    }
}

#[test]
fn rules_that_ask_for_certificates_need_the_authority_and_the_revocations_of_the_source() {
    let (cert, password) = ("hostssl all app samenet cert\n", "host all cert samenet md5\n");
    let revokes = "ssl_crl_file = 'revoked'\n";
    for (hba, settings, own, lacked) in [
        (password, revokes, "", &[][..]),
        (cert, "", "", &["ssl_ca_file"]),
        (cert, "", "ssl_ca_file", &[]),
        (cert, revokes, "ssl_ca_file", &["ssl_crl_file"]),
        (cert, revokes, "ssl_ca_file ssl_crl_file", &[]),
    ] {
        let source = Machine::with(&[("main", settings), ("hba", hba)]).source();
        assert_eq!(source.lacked_by(|name| own.contains(name)), lacked, "{hba}{settings}{own}");
    }
}
