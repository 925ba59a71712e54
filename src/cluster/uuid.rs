//! UUIDs, which identify clusters and data directories.

use std::fmt;

/// A random UUID (version 4), or one that begins with a time (version 7). The caller provides the
/// random bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Uuid([u8; 16]);

impl Uuid {
    /// A UUID that no directory and no cluster has.
    pub const NIL: Uuid = Uuid([0; 16]);

    /// A UUID of 16 random bytes.
    pub fn from_random(mut bytes: [u8; 16]) -> Uuid {
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        Uuid(bytes)
    }

    /// The UUID of a cluster that is recovered at this time, in milliseconds since 1970.
    pub fn of_recovery(unix_ms: u64, lineage: u64, random: [u8; 16]) -> Uuid {
        let Uuid(mut bytes) = Uuid::from_random(random);
        bytes[..6].copy_from_slice(&unix_ms.to_be_bytes()[2..]);
        bytes[6] |= 0x70;
        bytes[11..].copy_from_slice(&lineage.to_be_bytes()[3..]);
        Uuid(bytes)
    }

    /// The random number that tells clusters of the same name apart. A recovery keeps it.
    pub fn lineage(&self) -> u64 {
        self.0[11..].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// The time at which the cluster with this UUID was recovered; 0 if it never was.
    pub fn recovered_ms(&self) -> u64 {
        let time = self.0[..6].iter().fold(0, |time, byte| time << 8 | u64::from(*byte));
        if self.0[6] >> 4 == 7 { time } else { 0 }
    }

    /// The UUID with these bytes.
    pub fn from_bytes(bytes: [u8; 16]) -> Uuid {
        Uuid(bytes)
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Parses the format of `Display`; `None` for other texts.
    pub fn parse(text: &str) -> Option<Uuid> {
        let hyphens = [8, 13, 18, 23];
        if text.len() != 36 || !text.is_ascii() {
            return None;
        }
        let mut digits = Vec::with_capacity(32);
        for (at, byte) in text.bytes().enumerate() {
            match (hyphens.contains(&at), byte) {
                (true, b'-') => {}
                (false, byte) => digits.push((byte as char).to_digit(16)? as u8),
                (true, _) => return None,
            }
        }
        let mut bytes = [0; 16];
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
            *byte = pair[0] << 4 | pair[1];
        }
        Some(Uuid(bytes))
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, byte) in self.0.iter().enumerate() {
            if matches!(at, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_uuids_can_be_parsed() {
        let uuid = Uuid::from_random(*b"0123456789abcdef");
        assert_eq!(uuid.to_string(), "30313233-3435-4637-b839-616263646566");
        assert_eq!(Uuid::parse(&uuid.to_string()), Some(uuid));
    }

    #[test]
    fn random_uuids_are_not_nil() {
        assert_ne!(Uuid::from_random([0; 16]), Uuid::from_bytes([0; 16]));
    }

    #[test]
    fn other_texts_are_refused() {
        for text in ["", "30313233343546378b39616263646566", "30313233-3435-4637-b839-61626364656g"]
        {
            assert_eq!(Uuid::parse(text), None, "{text}");
        }
        assert_eq!(Uuid::parse("30313233-3435-4637-b839-6162636465é6"), None);
        assert_eq!(Uuid::parse("30313233+3435-4637-b839-616263646566"), None);
    }
}
