//! Completions for shells, and man pages. The packages contain both.

use std::path::Path;

use clap::CommandFactory;
use clap_complete::Shell;

use super::options::{Options, Witness};
use super::{Ctl, Exit, Failure};

pub fn completions(shell: Shell) -> String {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Ctl::command(), "pgraftctl", &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

/// Writes a page for ramd, for the witness, for pgraftctl, and for each of its commands, such as
/// pgraftctl-status.
pub fn man_pages(directory: &Path) -> Result<Exit, Failure> {
    let written = clap_mangen::Man::new(Options::command()).generate_to(directory);
    let written = written.and_then(|_| clap_mangen::generate_to(Witness::command(), directory));
    let written = written.and_then(|()| clap_mangen::generate_to(Ctl::command(), directory));
    written.map_err(|error| {
        let message = format!("could not write to \"{}\": {error}", directory.display());
        Failure::new(Exit::Usage, message)
    })?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    #[test]
    fn bash_completes_commands_and_options() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), completions(Shell::Bash)).unwrap();
        let complete = |words: &str, last: &str| {
            let script = format!(
                "source {} && COMP_WORDS=({words} {last}) && COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
                 _pgraftctl pgraftctl '{last}' '' && echo \"${{COMPREPLY[@]}}\"",
                file.path().display()
            );
            let output = Command::new("bash").args(["-c", &script]).output().unwrap();
            assert!(output.stderr.is_empty(), "{output:?}");
            String::from_utf8(output.stdout).unwrap().trim().to_owned()
        };
        assert_eq!(complete("pgraftctl", "sw"), "switchover");
        assert_eq!(complete("pgraftctl restart", "--al"), "--all");
    }

    #[test]
    fn each_command_has_a_man_page() {
        let dir = tempfile::tempdir().unwrap();
        man_pages(dir.path()).unwrap();
        assert!(dir.path().join("ramd.1").exists());
        let page = std::fs::read_to_string(dir.path().join("pgraftctl-switchover.1")).unwrap();
        assert!(page.contains("without data loss"), "{page}");
    }
}
