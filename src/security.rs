//! Settings for the authentication and encryption of connections between nodes. `config` reads them
//! from pgraft.conf and the files that it names; `net` applies them.
#![forbid(unsafe_code)]

use std::fmt;

use crate::numbered::numbered;
use crate::raft::NodeId;
use crate::tls::{self, Authority, Identity};

/// The shortest secret.
pub const SECRET_BYTES_MIN: usize = 16;
/// The longest secret.
pub const SECRET_BYTES_MAX: usize = 256;
/// How many secrets may be valid at the same time: two while the secret is changed, and as many
/// again for a change that was not completed.
pub const SECRETS_MAX: usize = 4;

/// The security settings in force, with the contents of all files.
#[derive(Clone, Debug)]
pub struct Security {
    /// Which proof a peer needs.
    pub authentication: Authentication,
    /// Peers of this node's user on this machine need no proof, because pgraft.conf configures
    /// none. All other peers need one: without `secrets` they are refused.
    pub trusts_loopback: bool,
    /// The secrets that all nodes share, the current one first. Empty: there is none. They are from
    /// pgraft.conf or, if that configures nothing, from the file that `pgraft_init()` creates.
    pub secrets: Vec<Secret>,
    /// This node's certificate. `None`: it makes a self-signed one at start.
    pub certificate: Option<Identity>,
    /// The authorities that sign the peers' certificates. `None`: a peer needs no certificate.
    pub authority: Option<Authority>,
}

impl Security {
    /// Why nodes with these settings would refuse `node` for its certificate.
    pub fn refuses_own_certificate(&self, node: NodeId) -> Option<String> {
        let is_needed = match self.authentication {
            Authentication::Required => true,
            Authentication::Any => self.secrets.is_empty(),
            Authentication::None => false,
        };
        let authority = self.authority.as_ref().filter(|_| is_needed)?;
        let chain = self.certificate.as_ref()?.chain();
        match authority.check(chain) {
            Err(error) => Some(tls::describe(&error)),
            Ok(()) => tls::check_node_name(chain, node.get()).err(),
        }
    }
}

impl Default for Security {
    /// Nothing is configured.
    fn default() -> Security {
        Security {
            authentication: Authentication::Required,
            trusts_loopback: true,
            secrets: Vec::new(),
            certificate: None,
            authority: None,
        }
    }
}

/// `authentication`: which proof a peer needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Authentication {
    /// Every configured method.
    #[default]
    Required,
    /// One of the configured methods.
    Any,
    /// No proof.
    None,
}

numbered! {
    /// How a connected node proved that it belongs to the cluster.
    pub enum Proof {
        /// No proof was required, because `authentication` is none.
        None = 1 "none",
        /// No proof was required, because the node is on this machine.
        Loopback = 2 "loopback",
        /// The secret.
        Token = 3 "token",
        /// A certificate.
        Certificate = 4 "certificate",
        /// Both.
        TokenAndCertificate = 5 "token+certificate",
    }
}

/// A text that is never shown in a message.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Returns `None` unless the text has 16 to 256 bytes.
    pub fn new(text: &str) -> Option<Secret> {
        let fits = (SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&text.len());
        fits.then(|| Secret(text.to_owned()))
    }

    /// The text itself.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
