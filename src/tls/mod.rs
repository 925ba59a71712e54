//! Certificates, private keys, certificate authorities and revocation lists from PEM files, and the
//! rustls configurations made from them. Opens no socket; any thread.
#![forbid(unsafe_code)]

#[cfg(test)]
#[path = "../../tests/net_harness/authority.rs"]
pub(crate) mod authority;
mod error;
mod files;
#[cfg(test)]
mod tests;

pub use error::{Problem, TlsError};
pub use files::{FILE_BYTES_MAX, read, read_private};

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

/// The cryptography that all configurations use.
#[expect(deprecated, reason = "its successor, aws-lc-rs, needs more tools to build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// A certificate with its chain and private key.
#[derive(Clone, Debug)]
pub struct Identity(Arc<CertifiedKey>);

impl Identity {
    /// Reads the certificate, followed by its intermediate certificates, and the private key.
    pub fn load(cert: &Path, key: &Path) -> Result<Identity, TlsError> {
        let chain = files::all(cert, "certificate")?;
        let key_der = files::private_key(key)?;
        let certified = CertifiedKey::from_der(chain, key_der, &provider());
        certified.map(|certified| Identity(Arc::new(certified))).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                TlsError::of(key, Problem::WrongKey { cert: cert.to_owned() })
            }
            rustls::Error::InvalidCertificate(error) => {
                let error = error.to_string();
                TlsError::of(cert, Problem::Malformed { what: "certificate", error })
            }
            error => {
                let error = error.to_string();
                TlsError::of(key, Problem::Malformed { what: "private key", error })
            }
        })
    }

    /// Creates a private key and a self-signed certificate, which contains no name and does not
    /// expire. Fails only if the system cannot provide random numbers.
    pub fn self_signed() -> io::Result<Identity> {
        let make = || {
            let key = rcgen::KeyPair::generate()?;
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name = rcgen::DistinguishedName::new();
            Ok((params.self_signed(&key)?, key))
        };
        let (cert, key) = make().map_err(|error: rcgen::Error| io::Error::other(error))?;
        Identity::of(&cert, &key)
    }

    /// A certificate that was just made for this key.
    pub fn of(cert: &rcgen::Certificate, key: &rcgen::KeyPair) -> io::Result<Identity> {
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let certified = CertifiedKey::from_der(vec![cert.der().clone()], key.into(), &provider());
        certified.map(|certified| Identity(Arc::new(certified))).map_err(io::Error::other)
    }

    /// The certificate, then its intermediate certificates.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.cert
    }

    /// The earliest expiry time of a certificate in the chain, in seconds since 1970.
    pub fn not_after(&self) -> Option<u64> {
        self.chain().iter().filter_map(|cert| not_after(cert)).min()
    }

    /// Returns the certificate and key in the form that rustls configurations need.
    pub fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(self.0.clone().into())
    }
}

/// Certificate authorities, and the certificates that they have revoked.
#[derive(Clone, Debug)]
pub struct Authority {
    roots: Arc<RootCertStore>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Authority {
    /// Reads the authorities' certificates and, if `crl` is set, their revocation lists. As with
    /// PostgreSQL's `ssl_crl_file`, there must be a list for each authority in a chain. Unlike
    /// there, a list stays valid after its next update is due.
    pub fn load(ca: &Path, crl: Option<&Path>) -> Result<Authority, TlsError> {
        let mut roots = RootCertStore::empty();
        for cert in files::all::<CertificateDer<'static>>(ca, "certificate")? {
            roots.add(cert).map_err(|error| {
                let error = error.to_string();
                TlsError::of(ca, Problem::Malformed { what: "certificate", error })
            })?;
        }
        let roots = Arc::new(roots);
        let revoked = crl.map_or(Ok(Vec::new()), |crl| files::all(crl, "revocation list"))?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .with_crls(revoked.clone())
            .build()
            .map_err(|error| {
                let error = error.to_string();
                let what = "revocation list";
                TlsError::of(crl.unwrap_or(ca), Problem::Malformed { what, error })
            })?;
        Ok(Authority { roots, revoked, clients })
    }

    /// Whether the authority issued the first certificate of `chain`, and it is valid now, not
    /// revoked, and may authenticate a client. The caller checks the name.
    pub fn check(&self, chain: &[CertificateDer<'_>]) -> Result<(), CertificateError> {
        let (cert, intermediates) = chain.split_first().ok_or(CertificateError::BadEncoding)?;
        match self.clients.verify_client_cert(cert, intermediates, UnixTime::now()) {
            Ok(_) => Ok(()),
            Err(rustls::Error::InvalidCertificate(error)) => Err(error),
            Err(_) => Err(CertificateError::BadEncoding),
        }
    }
}

/// Whether the certificate has `name` as a DNS name in its subjectAltName.
pub fn has_name(cert: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(name) = ServerName::try_from(name) else { return false };
    ParsedCertificate::try_from(cert).is_ok_and(|cert| verify_server_name(&cert, &name).is_ok())
}

/// Fails unless the first certificate is for this node. The error completes "its certificate ...".
pub fn check_node_name(chain: &[CertificateDer<'_>], node: u32) -> Result<(), String> {
    let name = format!("node{node}");
    match chain.first() {
        Some(cert) if has_name(cert, &name) => Ok(()),
        _ => Err(format!("does not have the DNS name {name} in subjectAltName")),
    }
}

/// Returns the configuration of a server. If `clients` is set, each client must have a certificate
/// of that authority.
pub fn server_config(identity: &Identity, clients: Option<&Authority>) -> ServerConfig {
    let verifier =
        clients.map_or_else(WebPkiClientVerifier::no_client_auth, |ca| ca.clients.clone());
    ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has cipher suites of TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(identity.resolver())
}

/// The files of a server that does not check the names of its clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerFiles {
    /// The certificate, followed by its intermediate certificates.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The authorities that issue certificates to clients. `None`: clients need none.
    pub ca: Option<PathBuf>,
}

impl ServerFiles {
    /// Reads the files.
    pub fn load(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let identity = Identity::load(&self.cert, &self.key)?;
        let clients = self.ca.as_ref().map(|ca| Authority::load(ca, None)).transpose()?;
        let mut config = server_config(&identity, clients.as_ref());
        // A resumed session would skip the check of the client's certificate.
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }
}

/// Returns the configuration of a client that trusts the servers to which `servers` has issued
/// certificates. `identity` is the client's certificate, for servers that require one.
pub fn client_config(servers: &Authority, identity: Option<&Identity>) -> ClientConfig {
    let verifier = WebPkiServerVerifier::builder_with_provider(servers.roots.clone(), provider())
        .with_crls(servers.revoked.clone())
        .build()
        .expect("the same roots and lists were accepted by Authority::load");
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has cipher suites of TLS 1.3")
        .with_webpki_verifier(verifier);
    match identity {
        Some(identity) => config.with_client_cert_resolver(identity.resolver()),
        None => config.with_no_client_auth(),
    }
}

/// The expiry time of a certificate, in seconds since 1970.
pub fn not_after(cert: &CertificateDer<'_>) -> Option<u64> {
    use yasna::Tag;
    use yasna::tags::TAG_UTCTIME;
    // RFC 5280, section 4.1: Certificate { TBSCertificate { version, serialNumber, signature,
    // issuer, Validity { notBefore, notAfter }, ... }, signatureAlgorithm, signatureValue }.
    let time = yasna::parse_der(cert, |cert| {
        cert.read_sequence(|cert| {
            let time = cert.next().read_sequence(|tbs| {
                tbs.read_optional(|version| {
                    version.read_tagged(Tag::context(0), |version| version.read_der())
                })?;
                for _ in 0..3 {
                    tbs.next().read_der()?;
                }
                let time = tbs.next().read_sequence(|validity| {
                    validity.next().read_der()?;
                    let not_after = validity.next();
                    Ok(if not_after.lookahead_tag()? == TAG_UTCTIME {
                        not_after.read_utctime()?.datetime().unix_timestamp()
                    } else {
                        not_after.read_generalized_time()?.datetime().unix_timestamp()
                    })
                })?;
                while tbs.read_optional(|rest| rest.read_der())?.is_some() {}
                Ok(time)
            })?;
            cert.next().read_der()?;
            cert.next().read_der()?;
            Ok(time)
        })
    });
    time.ok().and_then(|seconds| u64::try_from(seconds).ok())
}

/// The reason why a certificate is refused. It continues a message after "its certificate".
pub fn describe(error: &CertificateError) -> String {
    use CertificateError as E;
    let date = |time: &UnixTime| {
        let (year, month, day) = crate::calendar::date(time.as_secs() / 86_400);
        format!("{year}-{month:02}-{day:02}")
    };
    match error {
        E::ExpiredContext { not_after, .. } => format!("expired on {}", date(not_after)),
        E::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}", date(not_before))
        }
        E::Revoked => "is revoked".to_owned(),
        // An authority that was replaced by one of the same name.
        E::UnknownIssuer | E::BadSignature => {
            "is not signed by an authority in ssl_ca_file".to_owned()
        }
        E::UnknownRevocationStatus => {
            "is signed by an authority without a list in ssl_crl_file".to_owned()
        }
        E::InvalidPurposeContext { .. } => "lacks clientAuth in extendedKeyUsage".to_owned(),
        error => format!("is not valid: {error}"),
    }
}
