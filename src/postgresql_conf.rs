//! The syntax of `postgresql.conf` (src/backend/utils/misc/guc-file.l). Unlike PostgreSQL, this
//! also accepts a line break in quotes, and spaces in a value without quotes.

/// The line `name = 'value'`.
pub fn line(name: &str, value: &str) -> String {
    format!("{name} = '{}'\n", value.replace('\\', "\\\\").replace('\'', "''"))
}

/// The name and the value of each setting in a text, or else the line that is no setting.
pub fn settings(text: &str) -> impl Iterator<Item = Result<(&str, String), &str>> {
    let mut rest = text.trim_start_matches('\u{feff}');
    std::iter::from_fn(move || {
        rest = rest.trim_start();
        while rest.starts_with('#') {
            rest = after_line(rest).trim_start();
        }
        let (first, setting) = (rest.lines().next()?, setting(rest));
        rest = after_line(setting.as_ref().map_or(rest, |(_, _, after)| after));
        Some(setting.map(|(name, value, _)| (name, value)).ok_or(first))
    })
}

/// The setting in one line, if it has one.
pub fn parse_line(line: &str) -> Option<(&str, String)> {
    settings(line).next()?.ok()
}

fn after_line(text: &str) -> &str {
    text.split_once('\n').map_or("", |(_, rest)| rest)
}

/// The setting with which a text begins, and the text after its value.
fn setting(text: &str) -> Option<(&str, String, &str)> {
    let is_in_name = |c: char| c.is_ascii_alphanumeric() || "_.$".contains(c) || !c.is_ascii();
    let (name, rest) = text.split_at(text.find(|c| !is_in_name(c)).filter(|end| *end > 0)?);
    let rest = rest.trim_start_matches([' ', '\t']);
    let after_sign = rest.strip_prefix('=').map(|rest| rest.trim_start_matches([' ', '\t']));
    let rest = after_sign.unwrap_or(rest);
    let before_comment = |text: &str| text.find(['#', '\n']).unwrap_or(text.len());
    if rest.starts_with('\'') {
        let (value, rest) = unquote(rest)?;
        return rest[..before_comment(rest)].trim().is_empty().then_some((name, value, rest));
    }
    let (value, rest) = rest.split_at(before_comment(rest));
    (after_sign.is_some() || !value.trim().is_empty()).then(|| (name, value.trim().into(), rest))
}

/// The value of the quoted string with which a text begins, and the text after it.
pub fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut value, mut rest) = (Vec::new(), text.strip_prefix('\'')?.as_bytes());
    loop {
        let (byte, length) = match *rest {
            [] => return None,
            [b'\'', b'\'', ..] => (b'\'', 2),
            [b'\'', ..] => break,
            [b'\\', b'0'..=b'7', ..] => {
                let digits = rest[1..].iter().take(3).take_while(|d| (b'0'..=b'7').contains(d));
                digits.fold((0_u8, 1), |(byte, length), digit| (byte << 3 | digit & 7, length + 1))
            }
            [b'\\', letter, ..] => {
                let control = b"bfnrt".iter().position(|known| *known == letter);
                (control.map_or(letter, |at| b"\x08\x0c\n\r\t"[at]), 2)
            }
            [byte, ..] => (byte, 1),
        };
        value.push(byte);
        rest = &rest[length..];
    }
    Some((String::from_utf8_lossy(&value).into_owned(), &text[text.len() - rest.len() + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn lines_mean_what_they_mean_to_postgresql() {
        for (text, value) in [
            ("\u{feff}a.b = 1 # one\r\n", Some("1")),
            (" a.b\t4MB", Some("4MB")),
            ("a.b='it''s # \\'x' # 'y'", Some("it's # 'x")),
            (r"a.b = 'c:\\x\ty\101\z\303\251'", Some("c:\\x\tyAzé")),
            ("a.b = ''", Some("")),
            ("# a.b = 2", None),
            ("a.b", None),
            ("a.b = 'open", None),
            ("a.b = 'x' y", None),
            ("= 1", None),
        ] {
            assert_eq!(parse_line(text), value.map(|value| ("a.b", value.to_owned())), "{text}");
        }
    }

    #[test]
    fn a_line_with_an_error_is_named_and_the_next_one_is_read() {
        let read: Vec<_> = settings("# it's\n\na\r\nb = 'x\ny'\n").collect();
        assert_eq!(read, [Err("a"), Ok(("b", "x\ny".to_owned()))]);
    }

    proptest! {
        #[test]
        fn each_value_is_read_as_it_was_written(value in "[a'\\\\#= \n\r0é]{0,12}") {
            prop_assert_eq!(parse_line(&line("a", &value)).map(|(_, read)| read), Some(value));
        }

        #[test]
        fn garbage_never_panics(text in "[a'\\\\#= \n7é]{0,30}") {
            prop_assert!(settings(&text).count() <= text.len());
        }
    }
}
