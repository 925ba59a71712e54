//! The handshake on a new connection:
//!
//! 1. TLS.
//! 2. The dialler sends its `Proofs`.
//! 3. The listener checks them and sends a `ProofAnswer`: a refusal, or its own proof, which the
//!    dialler checks. Until then, neither node has introduced itself.
//! 4. The dialler sends its `Hello`.
//! 5. The listener checks it and sends a `HelloAnswer`: a refusal, or its own `Hello`.
//! 6. The dialler checks that and sends a `HelloAnswer`, so that both nodes know of a refusal.
//!
//! One deadline applies to all steps. Each frame has at most 4 KiB.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use super::authenticator::{Authenticator, Evidence, Proven, Side, Unproven, prove};
use super::frames::{Patience, ReadError, Session};
use super::gate::{Gate, Pass, why_other_version, why_refused, why_refused_there};
use super::inbounds::has_room;
use super::{ConnId, Inner, owner};
use crate::cluster::Address;
use crate::raft::NodeId;
use crate::sys::effective_uid;
use crate::wire::{
    self, DecodeError, HANDSHAKE_BYTES_MAX, Hello, HelloAnswer, ProofAnswer, Refusal,
};

/// Why a handshake failed.
#[derive(Debug)]
pub(super) enum Failed {
    /// One of the nodes refused.
    Refused {
        /// The reason.
        refusal: Refusal,
        /// Whether this node refused.
        by_us: bool,
        /// The peer's node id, if it is known.
        node: Option<NodeId>,
        /// The reason in words, for the log.
        why: String,
        /// The introduction of an authenticated peer that this node has refused.
        hello: Option<Box<Hello>>,
    },
    /// The peer sent invalid data.
    Bad(String),
    /// The connection was lost, or the deadline passed.
    Lost(String),
}

impl From<ReadError> for Failed {
    fn from(error: ReadError) -> Failed {
        let text = error.to_string();
        match error {
            ReadError::Frame(_) | ReadError::Tls(_) | ReadError::TooMuch => Failed::Bad(text),
            _ => Failed::Lost(text),
        }
    }
}

impl From<Unproven> for Failed {
    fn from(Unproven { refusal, why, node }: Unproven) -> Failed {
        Failed::Refused { refusal, by_us: true, node, why, hello: None }
    }
}

impl From<DecodeError> for Failed {
    fn from(error: DecodeError) -> Failed {
        Failed::Bad(error.to_string())
    }
}

/// A peer that has completed the handshake.
pub(super) struct Peer {
    pub(super) hello: Hello,
    pub(super) pass: Pass,
    pub(super) evidence: Evidence,
    pub(super) proven: Proven,
}

/// One side of a handshake.
pub(super) struct Handshake<'a, 'b> {
    pub(super) session: &'b mut Session<'a>,
    pub(super) authenticator: &'b Authenticator,
    pub(super) gate: &'b Arc<Gate>,
    pub(super) conn: ConnId,
    /// The peer's address.
    pub(super) ip: IpAddr,
    pub(super) deadline: Instant,
}

impl Handshake<'_, '_> {
    /// Performs the handshake as the listener.
    pub(super) fn listen(&mut self, net: &Inner) -> Result<Peer, Failed> {
        let mut evidence = self.begin()?;
        let exporter = self.session.exporter()?;
        let proofs = wire::decode::<wire::Proofs>(self.read()?)?;
        let secret = self.authenticator.common(Side::Dialler, &exporter, &proofs.0);
        evidence.secret = secret.cloned();
        if let Err(unproven) = self.authenticator.judge(&evidence) {
            let answer = ProofAnswer::Refused(unproven.refusal);
            // The peer is refused even if the answer does not arrive.
            let _ = self.write(|out| wire::encode(&answer, out));
            return Err(unproven.into());
        }
        let proof = secret.map(|secret| prove(secret, Side::Listener, &exporter));
        self.write(|out| wire::encode(&ProofAnswer::Accepted(proof), out))?;

        let hello = match wire::decode::<Hello>(self.read()?) {
            Ok(hello) => hello,
            Err(error) => return Err(self.undecodable(error)),
        };
        let proven = self.judge(&mut evidence, &hello)?;
        self.gate.judge(&hello).map_err(|refusal| self.refuse(refusal, &hello))?;
        if !has_room(&net.inbounds, self.gate.is_member(hello.node)) {
            return Err(self.refuse(Refusal::Full, &hello));
        }
        self.write_answer(&HelloAnswer::Accepted(self.gate.hello(None)))?;
        match wire::decode::<HelloAnswer>(self.read()?)? {
            HelloAnswer::Refused(refusal) => Err(self.refused(refusal, Some(hello.node))),
            HelloAnswer::Accepted(_) => match self.gate.enter(&hello, self.conn) {
                Ok(pass) => Ok(Peer { hello, pass, evidence, proven }),
                Err(refusal) => Err(self.refuse(refusal, &hello)),
            },
        }
    }

    /// Performs the handshake as the dialler. `before` is the node that was last reached at this
    /// address.
    pub(super) fn dial(
        &mut self,
        address: &Address,
        before: Option<NodeId>,
    ) -> Result<Peer, Failed> {
        let mut evidence = self.begin()?;
        let exporter = self.session.exporter()?;
        let proofs = self.authenticator.proofs(&exporter);
        self.write(|out| wire::encode(&proofs, out))?;
        let proof = match wire::decode::<ProofAnswer>(self.read()?)? {
            ProofAnswer::Accepted(proof) => proof,
            ProofAnswer::Refused(refusal) => return Err(self.refused(refusal, before)),
        };
        let secret = self.authenticator.common(Side::Listener, &exporter, proof.as_slice());
        evidence.secret = secret.cloned();
        self.authenticator.judge(&evidence)?;

        let own = self.gate.hello(Some(address));
        self.write(|out| wire::encode(&own, out))?;
        let hello = match wire::decode::<HelloAnswer>(self.read()?) {
            Ok(HelloAnswer::Accepted(hello)) => hello,
            Ok(HelloAnswer::Refused(refusal)) => return Err(self.refused(refusal, before)),
            Err(error) => return Err(self.undecodable(error)),
        };
        let proven = self.judge(&mut evidence, &hello)?;
        let pass =
            self.gate.enter(&hello, self.conn).map_err(|refusal| self.refuse(refusal, &hello))?;
        self.write_answer(&HelloAnswer::Accepted(own))?;
        Ok(Peer { hello, pass, evidence, proven })
    }

    /// Performs the TLS handshake. Returns the peer's address and certificates.
    fn begin(&mut self) -> Result<Evidence, Failed> {
        self.session.shake_hands(self.deadline)?;
        let chain = self.session.peer_chain().to_vec();
        let is_own_user = self.authenticator.may_trust(self.ip)
            && owner::of_peer(self.session.stream()) == Some(effective_uid());
        Ok(Evidence { ip: self.ip, is_own_user, secret: None, chain, node: None })
    }

    /// Checks the proofs again, now that the peer's node id is known.
    fn judge(&mut self, evidence: &mut Evidence, hello: &Hello) -> Result<Proven, Failed> {
        evidence.node = Some(hello.node);
        self.authenticator.judge(evidence).map_err(|unproven| {
            // As in `refuse`.
            let _ = self.write_answer(&HelloAnswer::Refused(unproven.refusal));
            unproven.into()
        })
    }

    fn read(&mut self) -> Result<&[u8], ReadError> {
        self.session.next(HANDSHAKE_BYTES_MAX, Patience::Until(self.deadline))
    }

    fn write(&mut self, body: impl FnOnce(&mut Vec<u8>)) -> Result<(), Failed> {
        let mut frame = Vec::new();
        wire::frame(body, &mut frame);
        self.session.write(&frame, self.deadline).map_err(|error| Failed::Lost(error.to_string()))
    }

    fn write_answer(&mut self, answer: &HelloAnswer) -> Result<(), Failed> {
        self.write(|out| wire::encode(answer, out))
    }

    /// Refuses the peer.
    fn refuse(&mut self, refusal: Refusal, hello: &Hello) -> Failed {
        // The peer is refused even if the answer does not arrive.
        let _ = self.write_answer(&HelloAnswer::Refused(refusal));
        let why = why_refused(refusal, hello, &self.gate.hello(None));
        Failed::Refused {
            refusal,
            by_us: true,
            node: Some(hello.node),
            why,
            hello: Some(Box::new(hello.clone())),
        }
    }

    /// The peer has refused.
    fn refused(&self, refusal: Refusal, node: Option<NodeId>) -> Failed {
        let why = why_refused_there(refusal, &self.gate.hello(None));
        Failed::Refused { refusal, by_us: false, node, why, hello: None }
    }

    /// Refuses an unsupported version. Any other error means invalid data.
    fn undecodable(&mut self, error: DecodeError) -> Failed {
        let DecodeError::Version(versions) = error else {
            return error.into();
        };
        let refusal = Refusal::Version;
        // As in `refuse`.
        let _ = self.write_answer(&HelloAnswer::Refused(refusal));
        let why = why_other_version(versions, self.gate.hello(None).versions);
        Failed::Refused { refusal, by_us: true, node: None, why, hello: None }
    }
}
