//! PostgreSQL's protocol for clients, without a driver.

use std::io::{Read, Write};
use std::net::TcpStream;

use pgraft_cluster::Node;
use pgraft_cluster::check::SOON;

/// Encodes messages. The first character of each string is the type of the message.
pub fn encode(messages: &[&str]) -> Vec<u8> {
    let one = |text: &&str| {
        let (kind, body) = text.as_bytes().split_at(1);
        [kind, &(body.len() as u32 + 4).to_be_bytes(), body].concat()
    };
    messages.iter().flat_map(one).collect()
}

/// A session without a driver, for tests that choose which bytes arrive together.
pub struct Wire {
    pub stream: TcpStream,
    /// The answers to the login.
    pub greeting: String,
}

impl Wire {
    pub fn connect(node: &Node) -> Wire {
        let address = format!("{}:{}", node.place.host, node.place.pg_port);
        let stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(SOON)).expect("an open connection");
        let mut wire = Wire { stream, greeting: String::new() };
        wire.greeting = wire.ask(&encode(&[" \0\x03\0\0user\0postgres\0\0"])[1..]);
        wire
    }

    /// Returns the answers up to `ReadyForQuery`.
    pub fn ask(&mut self, input: &[u8]) -> String {
        self.stream.write_all(input).expect("an open connection");
        let (mut output, mut byte) = (Vec::new(), [0]);
        while self.stream.read_exact(&mut byte).is_ok() && !output.ends_with(b"Z\0\0\0\x05") {
            output.extend(byte);
        }
        String::from_utf8_lossy(&output).into_owned()
    }

    /// Sends the input and a `Sync` message, and returns the answers.
    pub fn synchronize(&mut self, input: &[u8]) -> String {
        self.ask(&[input, &encode(&["S"])].concat())
    }
}
