//! The files beside postgresql.conf with which Debian's `pg_ctlcluster` starts a server.

use std::fs;
use std::path::Path;

use crate::base::program::Program;

/// Adds the variables in `environment` and the options in `pg_ctl.conf` to `pg_ctl start`.
pub fn configure(mut pg_ctl: Program, config_file: &Path) -> Program {
    let read = |name| {
        let bytes = fs::read(config_file.with_file_name(name)).unwrap_or_default();
        assignments(&String::from_utf8_lossy(&bytes))
    };
    for (name, value) in read("environment") {
        pg_ctl = pg_ctl.env(&name, &value);
    }
    let options = read("pg_ctl.conf").into_iter().rfind(|(name, _)| name == "pg_ctl_options");
    // pg_ctlcluster knows no quotes in them.
    pg_ctl.args(options.unwrap_or_default().1.split_whitespace())
}

/// The lines `name = value` and `name = 'value'`. Both files have the syntax of postgresql.conf.
fn assignments(text: &str) -> Vec<(String, String)> {
    let parse = |line: &str| {
        let line = line.trim_start_matches('\u{feff}').trim();
        let end = line.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')?;
        let (name, rest) = line.split_at(end);
        let rest = rest.trim_start_matches([' ', '\t', '=']);
        let value = match rest.strip_prefix('\'') {
            Some(quoted) => unquote(quoted)?,
            None => rest.split('#').next()?.trim().to_owned(),
        };
        (!name.is_empty()).then(|| (name.to_owned(), value))
    };
    text.lines().filter_map(parse).collect()
}

/// The text up to the closing quote.
fn unquote(text: &str) -> Option<String> {
    let (mut value, mut chars) = (String::new(), text.chars().peekable());
    loop {
        value.push(match chars.next()? {
            '\'' if chars.next_if_eq(&'\'').is_none() => return Some(value),
            '\\' => chars.next()?,
            other => other,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_may_be_quoted_and_followed_by_comments() {
        let text = "\u{feff}A = 1 # one\r\n# B = 2\n\n C='it''s # \\'x' # 'y'\nD = ''\nE = 'open\n";
        let expected = [("A", "1"), ("C", "it's # 'x"), ("D", "")];
        assert_eq!(assignments(text), expected.map(|(a, b)| (a.to_owned(), b.to_owned())));
    }
}
