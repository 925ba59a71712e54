//! Numbers of bytes with PostgreSQL's units.

/// The units with their bytes.
pub const UNITS: &[(&str, i64)] =
    &[("B", 1), ("kB", 1 << 10), ("MB", 1 << 20), ("GB", 1 << 30), ("TB", 1 << 40)];

/// A size for people, such as `1.5 MB`.
pub fn format(bytes: u64) -> String {
    match UNITS[1..].iter().rfind(|(_, unit)| bytes >= unit.unsigned_abs()) {
        Some((name, unit)) => format!("{:.1} {name}", bytes as f64 / *unit as f64),
        None => format!("{bytes} B"),
    }
}

/// Parses `10MB`, `1.5 GB`, `16KiB`, `2m`, or a number of bytes. A negative number counts as 0.
pub fn parse(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[number.len()..];
    let prefix = unit.strip_suffix("ib").or(unit.strip_suffix('b')).unwrap_or(unit);
    let (_, unit) =
        UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(&format!("{prefix}b")))?;
    let number: f64 = number.trim_end().parse().ok()?;
    number.is_finite().then(|| (number * *unit as f64).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_with_their_units() {
        for (text, bytes) in [
            ("0", 0),
            ("-1", 0),
            ("1e6", 1_000_000),
            ("10MB", 10 << 20),
            ("16 kB", 16 << 10),
            ("1.5MB", 3 << 19),
            ("1GiB", 1 << 30),
            ("9999999999TB", u64::MAX),
        ] {
            assert_eq!(parse(text), Some(bytes), "{text}");
        }
        for invalid in ["", "MB", "10 apples", "1,5MB", "inf", "nan B", "10 µB"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn sizes_have_units() {
        for (number, shown) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (2048, "2.0 kB"),
            (10 << 20, "10.0 MB"),
            (3 << 41, "6.0 TB"),
        ] {
            assert_eq!(format(number), shown);
        }
    }
}
