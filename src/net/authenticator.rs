//! How peers are authenticated: what they must prove, the proof of a shared secret, and the TLS
//! configurations. Any thread.
//!
//! TLS encrypts each connection and proves that the peer has the key of the certificate that it
//! shows. It accepts every certificate, because a node without a configured one makes its own.
//! [`Authenticator::judge`] decides afterwards.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ring::hmac;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256;
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, ClientConnection, Connection, DigitallySignedStruct, DistinguishedName,
    ServerConfig, ServerConnection, SignatureScheme,
};

use crate::raft::NodeId;
use crate::security::{Authentication, Secret, Security};
use crate::tls::{self, Authority, Identity};
use crate::wire::{Proof, Proofs, Refusal};

/// One end of a connection. It is part of each proof, so that a proof cannot be sent back to its
/// author.
#[derive(Clone, Copy)]
pub(super) enum Side {
    Dialler,
    Listener,
}

impl Side {
    /// What a proof signs; `exporter` binds it to one TLS session.
    fn message(self, exporter: &[u8; 32]) -> Vec<u8> {
        let name = match self {
            Side::Dialler => &b"dialler"[..],
            Side::Listener => b"listener",
        };
        [name, exporter].concat()
    }
}

/// How a peer was authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Proven {
    /// The peer knows one of this node's secrets.
    pub secret: bool,
    /// The peer has a valid certificate for its node id.
    pub certificate: bool,
}

/// What a peer has presented for its authentication.
#[derive(Clone, Debug)]
pub(super) struct Evidence {
    pub(super) ip: IpAddr,
    /// The peer is a process of this node's user on this machine.
    pub(super) is_own_user: bool,
    /// The secret that both nodes have.
    pub(super) secret: Option<Secret>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The peer's node id; `None` until it sends its `Hello`.
    pub(super) node: Option<NodeId>,
}

/// Why a peer is not authenticated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Unproven {
    pub(super) refusal: Refusal,
    /// The peer's node id, if it is known.
    pub(super) node: Option<NodeId>,
    /// The reason, for the log.
    pub(super) why: String,
}

/// Authenticates peers by the settings in force.
#[derive(Clone, Debug)]
pub struct Authenticator {
    authentication: Authentication,
    trusts_loopback: bool,
    secrets: Vec<Secret>,
    authority: Option<Authority>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl Authenticator {
    /// Without a configured certificate, the node makes one. That fails only if the system has no
    /// random numbers.
    pub fn new(settings: &Security) -> io::Result<Authenticator> {
        let identity = settings.certificate.clone().map_or_else(Identity::self_signed, Ok)?;
        let (server, client) = configurations(&identity);
        Ok(Authenticator {
            authentication: settings.authentication,
            trusts_loopback: settings.trusts_loopback,
            secrets: settings.secrets.clone(),
            authority: settings.authority.clone(),
            server: Arc::new(server),
            client: Arc::new(client),
        })
    }

    /// A new session on an accepted connection.
    pub fn listener(&self) -> Result<Connection, rustls::Error> {
        ServerConnection::new(self.server.clone()).map(Connection::from)
    }

    /// A new session on a dialled connection.
    pub fn dialler(&self, ip: IpAddr) -> Result<Connection, rustls::Error> {
        ClientConnection::new(self.client.clone(), ServerName::from(ip)).map(Connection::from)
    }

    /// This node's proofs as a dialler, one for each of its secrets.
    pub(super) fn proofs(&self, exporter: &[u8; 32]) -> Proofs {
        Proofs(self.secrets.iter().map(|secret| prove(secret, Side::Dialler, exporter)).collect())
    }

    /// The secret that a peer on `side` has proved to know.
    pub(super) fn common(
        &self,
        side: Side,
        exporter: &[u8; 32],
        proofs: &[Proof],
    ) -> Option<&Secret> {
        let message = side.message(exporter);
        self.secrets.iter().find(|secret| {
            let key = key(secret);
            proofs.iter().any(|proof| hmac::verify(&key, &message, proof).is_ok())
        })
    }

    /// Whether a peer at this address can be accepted at all.
    pub(super) fn admits(&self, ip: IpAddr) -> Result<(), Unproven> {
        self.can_accept(self.may_trust(ip), "is on another machine")
    }

    fn can_accept(&self, is_trusted: bool, otherwise: &str) -> Result<(), Unproven> {
        if self.authentication == Authentication::None || is_trusted || self.is_configured() {
            return Ok(());
        }
        let why = format!(
            "it {otherwise}, and this node has no secret: it lacks the file pgraft.token, and \
             authentication_token_file is not set"
        );
        Err(Unproven { refusal: Refusal::NotLocal, node: None, why })
    }

    /// Whether a peer at this address needs no proof if it runs as this node's user.
    pub(super) fn may_trust(&self, ip: IpAddr) -> bool {
        self.trusts_loopback && ip.to_canonical().is_loopback()
    }

    fn is_configured(&self) -> bool {
        !self.secrets.is_empty() || self.authority.is_some()
    }

    /// Whether a peer has proved enough, and what. Its node id is checked once it is known.
    pub(super) fn judge(&self, evidence: &Evidence) -> Result<Proven, Unproven> {
        self.admits(evidence.ip)?;
        let is_trusted = self.may_trust(evidence.ip) && evidence.is_own_user;
        self.can_accept(is_trusted, "runs as another user")?;
        let secret = evidence.secret.as_ref().is_some_and(|secret| self.secrets.contains(secret));
        let certificate = match &self.authority {
            Some(authority) => check_certificate(authority, evidence),
            None => Err(String::new()),
        };
        let proven = Proven { secret, certificate: certificate.is_ok() };
        let lacks_secret = !self.secrets.is_empty() && !secret;
        let lacks_certificate = self.authority.is_some() && !proven.certificate;
        let refused = match self.authentication {
            _ if is_trusted => false,
            Authentication::Required => lacks_secret || lacks_certificate,
            Authentication::Any => self.is_configured() && !secret && !proven.certificate,
            Authentication::None => false,
        };
        if !refused {
            return Ok(proven);
        }
        let (refusal, why) = match certificate {
            Err(why) if lacks_certificate => {
                (Refusal::Certificate, format!("its certificate {why}"))
            }
            _ => {
                let why = "it does not know the secret of authentication_token".to_owned();
                (Refusal::Secret, why)
            }
        };
        Err(Unproven { refusal, node: evidence.node, why })
    }
}

/// The TLS configurations of a listener and of a dialler.
fn configurations(identity: &Identity) -> (ServerConfig, ClientConfig) {
    const TLS13_SUITE: &str = "the provider has a cipher suite of TLS 1.3";
    // The keys of this cipher never have to be changed, which would need an answer from the
    // listener, and that does not write.
    let provider = Arc::new(CryptoProvider {
        cipher_suites: vec![TLS13_CHACHA20_POLY1305_SHA256],
        ..CryptoProvider::clone(&tls::provider())
    });
    let verifier = Arc::new(AnyCertificate(provider.clone()));
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .expect(TLS13_SUITE)
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(identity.resolver());
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(NoServerSessionStorage {});
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .expect(TLS13_SUITE)
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(identity.resolver());
    client.resumption = Resumption::disabled();
    client.enable_sni = false;
    (server, client)
}

fn key(secret: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.reveal().as_bytes())
}

/// This node's proof that it knows `secret`.
pub(super) fn prove(secret: &Secret, side: Side, exporter: &[u8; 32]) -> Proof {
    let tag = hmac::sign(&key(secret), &side.message(exporter));
    let mut proof = Proof::default();
    proof.copy_from_slice(tag.as_ref());
    proof
}

/// The error completes "its certificate ...".
fn check_certificate(authority: &Authority, evidence: &Evidence) -> Result<(), String> {
    authority.check(&evidence.chain).map_err(|error| tls::describe(&error))?;
    evidence.node.map_or(Ok(()), |node| tls::check_node_name(&evidence.chain, node.get()))
}

/// Accepts the certificate of every peer that has its private key.
#[derive(Debug)]
struct AnyCertificate(Arc<CryptoProvider>);

impl AnyCertificate {
    fn verify(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, cert, signature, algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// TLS 1.2 is not offered.
const TLS12: rustls::Error =
    rustls::Error::PeerIncompatible(rustls::PeerIncompatible::Tls12NotOffered);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl ClientCertVerifier for AnyCertificate {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "the first secret";
    const SECOND: &str = "the second secret";
    const EXPORTER: [u8; 32] = [7; 32];

    fn secrets(texts: &[&str]) -> Vec<Secret> {
        texts.iter().map(|text| Secret::new(text).unwrap()).collect()
    }

    fn authenticator(settings: Security) -> Authenticator {
        Authenticator::new(&settings).unwrap()
    }

    fn with_secrets(texts: &[&str]) -> Authenticator {
        let secrets = secrets(texts);
        authenticator(Security { trusts_loopback: false, secrets, ..Security::default() })
    }

    #[test]
    fn a_proof_is_valid_in_one_session_and_direction() {
        let (dialler, listener) = (with_secrets(&[SECOND, FIRST]), with_secrets(&[FIRST]));
        let proofs = dialler.proofs(&EXPORTER).0;
        let common = |side, exporter, proofs| listener.common(side, exporter, proofs).is_some();
        assert!(common(Side::Dialler, &EXPORTER, &proofs));
        assert!(!common(Side::Dialler, &[8; 32], &proofs), "another session");
        assert!(!common(Side::Listener, &EXPORTER, &proofs), "sent back to its author");
        assert!(!common(Side::Dialler, &EXPORTER, &proofs[..1]), "another secret");
        assert!(!common(Side::Dialler, &EXPORTER, &[]));
        assert!(with_secrets(&[]).common(Side::Dialler, &EXPORTER, &proofs).is_none());
    }

    #[test]
    fn settings_decide_which_peers_are_accepted() {
        use Authentication::{None as Nothing, Required};
        // Whether the node's own user, another user and another machine are accepted, each with
        // and without the secret.
        let cases = [
            (Required, true, &[][..], [true, true, false, false, false, false]),
            (Required, true, &[FIRST], [true, true, true, false, true, false]),
            (Required, false, &[FIRST], [true, false, true, false, true, false]),
            (Nothing, false, &[FIRST], [true; 6]),
            (Nothing, true, &[], [true; 6]),
        ];
        for (authentication, trusts_loopback, texts, expected) in cases {
            let secrets = secrets(texts);
            let settings =
                Security { authentication, trusts_loopback, secrets, ..Security::default() };
            let authenticator = authenticator(settings);
            let accepts = |(ip, is_own_user): (&str, bool), knows: bool| {
                let secret = knows.then(|| Secret::new(FIRST).unwrap());
                let (ip, chain) = (ip.parse().unwrap(), Vec::new());
                authenticator
                    .judge(&Evidence { ip, is_own_user, secret, chain, node: None })
                    .is_ok()
            };
            for (here, far) in [("127.0.0.1", "10.0.0.7"), ("::ffff:127.0.0.9", "2001:db8::1")] {
                let accepted = [(here, true), (here, false), (far, false)]
                    .map(|peer| [accepts(peer, true), accepts(peer, false)])
                    .concat();
                assert_eq!(accepted, expected, "{authentication:?} {trusts_loopback} {texts:?}");
            }
        }
    }
}
