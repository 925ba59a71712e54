//! Network addresses in the form `host:port`, as in SQL and pgraft.conf.

use std::fmt;

/// A network address. The host is a name or an IP address; names are resolved when connecting.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
pub struct Address {
    host: String,
    port: u16,
}

/// The longest host name that DNS allows.
pub const HOST_BYTES_MAX: usize = 253;

/// Why a text is not a valid address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AddressError {
    /// The text does not end with `:port`.
    PortMissing,
    /// The port is not a number from 1 to 65535.
    PortInvalid,
    /// The host is empty, too long, or has invalid characters.
    HostInvalid,
}

impl fmt::Display for AddressError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressError::PortMissing => f.write_str("the port is missing"),
            AddressError::PortInvalid => f.write_str("the port must be a number from 1 to 65535"),
            AddressError::HostInvalid => write!(
                f,
                "the host must be a name or an IP address of at most {HOST_BYTES_MAX} characters"
            ),
        }
    }
}

impl std::error::Error for AddressError {}

impl Address {
    /// The address of a host and a port. IPv6 addresses have no brackets.
    pub fn new(host: &str, port: u16) -> Result<Address, AddressError> {
        let known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '%');
        if host.is_empty() || host.len() > HOST_BYTES_MAX || !host.chars().all(known) {
            return Err(AddressError::HostInvalid);
        }
        if port == 0 {
            return Err(AddressError::PortInvalid);
        }
        Ok(Address { host: host.to_owned(), port })
    }

    /// Parses `host:port` or `[v6]:port`.
    pub fn parse(text: &str) -> Result<Address, AddressError> {
        let (host, port) = text.trim().rsplit_once(':').ok_or(AddressError::PortMissing)?;
        if !port.bytes().all(|b| b.is_ascii_digit()) {
            return Err(AddressError::PortInvalid);
        }
        let port = port.parse().map_err(|_| AddressError::PortInvalid)?;
        let host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(v6) => v6,
            // Without brackets the last colon could be part of the IPv6 address.
            None if host.contains(':') => return Err(AddressError::HostInvalid),
            None => host,
        };
        Address::new(host, port)
    }

    /// The host, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_addresses_can_be_parsed() {
        for text in ["localhost:7401", "10.0.0.1:1", "[::1]:65535", "db-1.example.net:7400"] {
            assert_eq!(Address::parse(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn errors_name_the_invalid_part() {
        for (text, error) in [
            ("", AddressError::PortMissing),
            ("localhost", AddressError::PortMissing),
            ("localhost:", AddressError::PortInvalid),
            ("localhost:0", AddressError::PortInvalid),
            ("localhost:+1", AddressError::PortInvalid),
            ("localhost:65536", AddressError::PortInvalid),
            (":7400", AddressError::HostInvalid),
            ("::1:7400", AddressError::HostInvalid),
            ("a b:7400", AddressError::HostInvalid),
            ("'; DROP TABLE x; --:7400", AddressError::HostInvalid),
            ("höst:7400", AddressError::HostInvalid),
        ] {
            assert_eq!(Address::parse(text), Err(error), "{text}");
        }
        assert_eq!(
            Address::parse(&format!("{}:1", "a".repeat(10_000))),
            Err(AddressError::HostInvalid)
        );
    }
}
