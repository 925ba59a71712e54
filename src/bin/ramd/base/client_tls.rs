//! The trusted authorities and the client certificate of HTTPS clients: `pgraftctl`, and ramd when
//! it asks the ramds of other nodes.

use std::fs;
use std::path::PathBuf;

use pgraft::tls::{Authority, Identity, TlsError, provider};
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

/// Files in PEM format.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// The trusted certificates. Default: those that the system trusts.
    pub ca: Option<PathBuf>,
    /// Whether those of the system count, too, if `ca` is set.
    pub with_system: bool,
    /// The certificate and the private key of the client.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The error has a hint.
pub fn config(files: &TlsFiles) -> Result<TlsConfig, String> {
    let mut roots: Vec<Certificate<'static>> = Vec::new();
    if let Some(file) = &files.ca {
        // Returns clearer errors than the parser below.
        Authority::load(file, None).map_err(unusable)?;
        let pem = fs::read(file).map_err(changed)?;
        let certificate = |item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            _ => None,
        };
        roots.extend(parse_pem(&pem).filter_map(certificate));
    }
    if files.ca.is_none() || files.with_system {
        let system = rustls_native_certs::load_native_certs().certs;
        roots.extend(system.iter().map(|der| Certificate::from_der(der).to_owned()));
    }
    let client = match &files.identity {
        Some((cert, key)) => {
            let before = fs::read(key);
            let identity = Identity::load(cert, key).map_err(unusable)?;
            // ureq panics if the key is not that of the certificate, as during a renewal.
            let pem = fs::read(key).map_err(changed)?;
            if before.ok().as_ref() != Some(&pem) {
                return Err(changed("it is being replaced"));
            }
            let chain = identity.chain().iter();
            let chain: Vec<_> = chain.map(|der| Certificate::from_der(der).to_owned()).collect();
            let key = PrivateKey::from_pem(&pem).map_err(changed)?;
            Some(ClientCert::new_with_certs(&chain, key))
        }
        None => None,
    };
    let config = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider())
        .root_certs(RootCerts::new_with_certs(&roots))
        .client_cert(client);
    Ok(config.build())
}

fn unusable(error: TlsError) -> String {
    format!("{error}\nhint: {}", error.hint())
}

/// The error for a file that became unusable after the first check.
fn changed(error: impl std::fmt::Display) -> String {
    format!("could not read a certificate or key: {error}")
}

/// The error of TLS, if that is the cause.
pub fn tls_error(error: &ureq::Error) -> Option<&rustls::Error> {
    match error {
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => error.get_ref()?.downcast_ref(),
        _ => None,
    }
}

/// A hint if one side has rejected the certificate of the other. Then the server has not received
/// the request, because it reads none before the handshake is complete.
pub fn hint(error: &rustls::Error) -> Option<&'static str> {
    use AlertDescription as Alert;
    Some(match error {
        // BadSignature: an authority has the same name, but another key.
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => {
            "Set --ca-file or PGRAFT_CA_FILE to the certificate of the authority that issued the \
             server's."
        }
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => "Use a host name in the URL that is in the server's certificate.",
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "This API does not use TLS: use a URL with http://."
        }
        rustls::Error::AlertReceived(Alert::CertificateRequired) => {
            "This API requires a client certificate: set --cert-file and --key-file, or \
             PGRAFT_CERT_FILE and PGRAFT_KEY_FILE."
        }
        rustls::Error::AlertReceived(
            Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::DecryptError
            | Alert::UnsupportedCertificate,
        ) => "The API does not accept the certificate in --cert-file.",
        _ => return None,
    })
}
