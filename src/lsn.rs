//! Positions in PostgreSQL's WAL, and their form as text.

use std::fmt;

/// A log sequence number: the offset of a byte in the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lsn(pub u64);

impl Lsn {
    /// Parses `16/B374D848`.
    pub fn parse(text: &str) -> Option<Lsn> {
        let part = |digits: &str| {
            let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
            u32::from_str_radix(digits, 16).ok().filter(|_| is_hex).map(u64::from)
        };
        let (high, low) = text.split_once('/')?;
        Some(Lsn(part(high)? << 32 | part(low)?))
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lsns_are_parsed_and_formatted() {
        assert_eq!(Lsn::parse("16/B374D848"), Some(Lsn(0x16_B374_D848)));
        assert_eq!(Lsn(0x16_B374_D848).to_string(), "16/B374D848");
        for invalid in ["", "16", "16/", "g/0", "+1/0", "1/123456789"] {
            assert_eq!(Lsn::parse(invalid), None, "{invalid}");
        }
    }
}
