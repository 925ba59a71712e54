//! Recognizes the messages of a client for which `pgraft.read` need not wait (PostgreSQL
//! documentation, "Message Formats").

/// The first words of statements for which `PlannedStmtRequiresSnapshot()` returns false.
/// Other statements take a snapshot even if they fail, and `REPEATABLE READ` keeps it.
const WITHOUT_DATA: [&str; 17] = [
    "abort",
    "begin",
    "commit",
    "end",
    "fetch",
    "move",
    "release",
    "reset",
    "rollback",
    "savepoint",
    "set local pgraft.",
    "set pgraft.",
    "set session pgraft.",
    "set transaction",
    "show",
    "start",
    "unlisten",
];

/// The type and the length of a message.
const HEADER_BYTES: u8 = 5;

/// A position in the input of a client. The default is between two messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The type of the present message.
    kind: u8,
    /// The number of bytes that were read of the present header.
    header_bytes: u8,
    /// The length field as far as it was read, and after the header, the unread bytes of the body.
    length: u32,
}

/// The part of the input that one read returns to PostgreSQL.
#[derive(Debug, PartialEq, Eq)]
pub struct Part {
    /// The length of the part.
    pub bytes: usize,
    /// Whether a statement begins in the part.
    pub has_statement: bool,
    /// The position after the part.
    pub end: Position,
}

impl Position {
    /// The messages of earlier statements at the beginning of `input`, or else all of it. A wait
    /// belongs after these, because they release portals and locks. But it belongs before the end
    /// of `Parse`, which takes locks. `None` if the input is encrypted or invalid.
    pub fn next_part(mut self, input: &[u8]) -> Option<Part> {
        let (is_in_parse, mut bytes, mut has_statement) = (self.kind == b'P', 0, false);
        while let Some(&byte) = input.get(bytes) {
            if self.header_bytes == HEADER_BYTES {
                let skipped = (input.len() - bytes).min(self.length as usize);
                (bytes, self.length) = (bytes + skipped, self.length - skipped as u32);
            } else {
                // Query, Parse, Bind and FunctionCall
                if self.header_bytes == 0 && !has_statement && b"QPBF".contains(&byte) {
                    if bytes > 0 && !is_in_parse {
                        break;
                    }
                    has_statement = true;
                }
                self.read_header(byte)?;
                bytes += 1;
            }
            if self.header_bytes == HEADER_BYTES && self.length == 0 {
                self = Position::default();
            }
        }
        Some(Part { bytes, has_statement, end: self })
    }

    fn read_header(&mut self, byte: u8) -> Option<()> {
        self.header_bytes += 1;
        let length = self.length << 8 | u32::from(byte);
        match self.header_bytes {
            1 => self.kind = Some(byte).filter(u8::is_ascii_alphabetic)?,
            // The length includes its own four bytes.
            HEADER_BYTES => self.length = length.checked_sub(4)?,
            _ => self.length = length,
        }
        Some(())
    }
}

/// Whether `input` consists of whole messages of which none takes a new snapshot. `prepared`
/// returns the text of a statement that was prepared earlier under a name. PostgreSQL takes a
/// snapshot to bind parameters, whatever the statement is.
pub fn need_no_data<'a>(mut input: &[u8], prepared: impl Fn(&[u8]) -> Option<&'a [u8]>) -> bool {
    let mut parsed = None;
    while let Some((kind, body)) = take_message(&mut input) {
        let mut strings = body.split(|byte| *byte == 0);
        let mut next = || strings.next().unwrap_or_default();
        let is_without_data = match kind {
            // Close, Execute, Flush, Sync and Terminate. Execute uses the snapshot that Bind took.
            b'C' | b'E' | b'H' | b'S' | b'X' => true,
            b'Q' => reads_nothing(next()),
            b'P' => {
                parsed = Some(next());
                // The number of parameters follows the text, and is zero.
                reads_nothing(next()) && strings.eq([b""; 3])
            }
            b'B' => {
                let (portal, statement) = (next(), next());
                let rest = body.get(portal.len() + statement.len() + 2..).unwrap_or_default();
                parameter_count(rest) == Some(0)
                    && (parsed == Some(statement) || prepared(statement).is_some_and(reads_nothing))
            }
            // Describe needs no data for a portal, or for the statement that was just parsed.
            b'D' => body.starts_with(b"P") || (parsed.is_some() && parsed == next().get(1..)),
            _ => false,
        };
        if !is_without_data {
            return false;
        }
    }
    input.is_empty()
}

fn take_message<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (kind, rest) = input.split_first()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_be_bytes(*length).checked_sub(4)? as _)?;
    *input = rest;
    Some((*kind, body))
}

/// `fields` are those of a `Bind` message after its two names.
fn parameter_count(fields: &[u8]) -> Option<u16> {
    let (formats, rest) = fields.split_first_chunk()?;
    let count = rest.get(2 * usize::from(u16::from_be_bytes(*formats))..)?.first_chunk()?;
    Some(u16::from_be_bytes(*count))
}

/// Whether no statement of this text takes a snapshot. Each begins after a semicolon; one in quotes
/// or in a comment only adds a part.
pub fn reads_nothing(sql: &[u8]) -> bool {
    let is_comment = sql.starts_with(b"--") && !sql.iter().any(|byte| b"\r\n".contains(byte));
    is_comment
        || sql.split(|byte| *byte == b';').map(<[u8]>::trim_ascii_start).all(|part| {
            let begins = |words: &str| {
                part.get(..words.len()).is_some_and(|it| it.eq_ignore_ascii_case(words.as_bytes()))
            };
            part.is_empty() || WITHOUT_DATA.into_iter().any(begins)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes messages that are separated by `|`. The first letter of each is its type.
    fn encode(messages: &str) -> Vec<u8> {
        let one = |text: &str| {
            let (kind, body) = text.as_bytes().split_at(1);
            [kind, &(body.len() as u32 + 4).to_be_bytes(), body].concat()
        };
        messages.split('|').flat_map(one).collect()
    }

    #[test]
    fn earlier_statements_end_first_wherever_the_input_is_split() {
        let parse = encode("P\0TABLE t\0\0\0");
        let rest = encode(&format!("B{}|DP\0|E\0|S|CPa\0", "Q".repeat(300)));
        let input = [&parse[..], &rest, &parse].concat();
        let second = parse.len() + rest.len();
        for split in 1..input.len() {
            let first = Position::default().next_part(&input[..split]).unwrap();
            assert_eq!((first.bytes, first.has_statement), (split, true));
            let until =
                if (parse.len() + 1..second).contains(&split) { second } else { input.len() };
            let has_statement = split <= parse.len() || split == second;
            let expected = Part { bytes: until - split, has_statement, end: Position::default() };
            assert_eq!(first.end.next_part(&input[split..]), Some(expected), "{split}");
        }
        // TLS, GSSAPI, and an invalid length
        for input in [&b"\x17\x03\x03"[..], b"\0\0\0\x40", b"S\0\0\0\x03"] {
            assert_eq!(Position::default().next_part(input), None);
        }
    }

    #[test]
    fn only_whole_messages_of_known_kinds_need_no_data() {
        let prepared = |name: &[u8]| match name {
            b"end" => Some(&b"COMMIT"[..]),
            b"query" => Some(&b"TABLE t"[..]),
            _ => None,
        };
        for (messages, expected) in [
            ("Q Fetch 10 FROM c;\n\0", true),
            ("QEND; UNLISTEN *; RESET ALL\0", true),
            ("Q\0|Q-- ping\0|X", true),
            ("E\0\0\0\0\x05|S", true),
            ("P\0BEGIN\0\0\0|DS\0|B\0\0\0\0\0\0|DP\0|E\0|S", true),
            ("B\0end\0\0\0\0\0|E\0|S", true),
            ("QCOMMIT; TABLE t\0", false),
            ("Q-- ; COMMIT\nTABLE t\0", false),
            ("QBEGIN; /* ; END */ TABLE t\0", false),
            ("QSET ROLE young\0", false),
            ("P\0BEGIN\0\0\0|B\0\0\0\0\0\0|E\0|B\0query\0\0\0\0\0", false),
            ("Pend\0TABLE t\0\0\0|B\0end\0\0\0\0\0", false),
            ("B\0\0\0\0\0\0|E\0|S", false),
            ("B\0end\0\0\x01\0\x01\0\0", true),
            ("B\0end\0\0\x01\0\0\0\x01", false),
            ("B\0end\0\0\x09\0\0", false),
            ("DSquery\0", false),
            ("F", false),
            ("QCLOSE ALL\0", false),
            ("QDISCARD ALL\0", false),
            ("P\0SHOW port\0\0\x01\0\0\0\0", false),
        ] {
            let input = encode(messages);
            assert_eq!(need_no_data(&input, prepared), expected, "{messages:?}");
            assert!(!need_no_data(&input[..input.len() - 1], prepared), "a part of {messages:?}");
        }
        assert!(!need_no_data(b"S\0\0\0\0", prepared), "an invalid length");
    }
}
