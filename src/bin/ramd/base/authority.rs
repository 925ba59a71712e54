//! A certificate authority whose key is derived from a secret: the token of the API, or a join
//! code. A certificate of this authority proves that a server has the secret, so a client may send
//! the secret to it (docs/decisions/api-authority.md).

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pgraft::text::hex;
use pgraft::tls::{Identity, server_config};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING as P256, EcdsaKeyPair};
use ring::{digest, pbkdf2};
use rustls::ServerConfig;

use super::clock::unix_ms;

/// As many as SCRAM has in PostgreSQL. They slow down the guessing of a secret from a certificate.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();
/// A certificate is valid for this long before and after it is issued, so clocks may be wrong.
const VALIDITY: Duration = Duration::from_secs(365 * 86_400);

/// The kind of secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Token,
    Join,
}

impl Purpose {
    fn domain(self) -> &'static str {
        match self {
            Purpose::Token => ".token.pgraft.invalid",
            Purpose::Join => ".join.pgraft.invalid",
        }
    }

    /// The [`Authority::id`] in a server name of this purpose.
    pub fn id_in(self, server_name: &str) -> Option<&str> {
        server_name.strip_suffix(self.domain())
    }
}

pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    purpose: Purpose,
    /// The hash of the public key.
    pub id: String,
}

impl Authority {
    /// Fails only if the system has no random numbers.
    pub fn derive(purpose: Purpose, secret: &str) -> io::Result<Authority> {
        let key = derive_key(purpose, secret)?;
        let id = hex(&digest::digest(&digest::SHA256, key.public_key_raw()).as_ref()[..12]);
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("pgraft authority {id}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = CertifiedIssuer::self_signed(params, key).map_err(io::Error::other)?;
        Ok(Authority { issuer, purpose, id })
    }

    /// The name by which a client asks for a certificate of this authority. It is the same at all
    /// addresses of a server, and is never looked up.
    pub fn server_name(&self) -> String {
        format!("{}{}", self.id, self.purpose.domain())
    }

    /// The authority's own certificate.
    pub fn der(&self) -> &[u8] {
        self.issuer.der()
    }

    /// The same for curl and other clients.
    pub fn pem(&self) -> String {
        let line = |bytes| BASE64_STANDARD.encode(bytes) + "\n";
        let lines: String = self.der().chunks(48).map(line).collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }

    /// Configures a server with a new key, and a certificate for these names and IP addresses.
    pub fn issue(&self, names: &[String]) -> io::Result<Arc<ServerConfig>> {
        let issue = || {
            let (key, mut params) = (KeyPair::generate()?, CertificateParams::new(names)?);
            let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(unix_ms());
            (params.not_before, params.not_after) = (now - VALIDITY, now + VALIDITY);
            params.distinguished_name.push(DnType::CommonName, "ramd");
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            params.use_authority_key_identifier_extension = true;
            Ok((params.signed_by(&key, &self.issuer)?, key))
        };
        let (certificate, key) = issue().map_err(|error: rcgen::Error| io::Error::other(error))?;
        Ok(Arc::new(server_config(&Identity::of(&certificate, &key)?, None)))
    }
}

/// Browsers accept no Ed25519, and ring makes a key of P-256 only from a source of random bytes. So
/// it gets a source that returns the derived bytes, which become the private key.
#[expect(deprecated, reason = "ring has no other way; a test pins the resulting key")]
fn derive_key(purpose: Purpose, secret: &str) -> io::Result<KeyPair> {
    let (mut bytes, salt) = ([0; 32], purpose.domain().as_bytes());
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt, secret.as_bytes(), &mut bytes);
    // The key must be less than the order of the curve.
    bytes[0] &= 0x7f;
    let source = ring::test::rand::FixedSliceRandom { bytes: &bytes };
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&P256, &source);
    let pkcs8 = pkcs8.map_err(|error| io::Error::other(error.to_string()))?;
    KeyPair::try_from(pkcs8.as_ref()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other versions must derive the same key. The value is from Python's hashlib and OpenSSL.
    #[test]
    fn the_key_depends_only_on_the_secret_and_its_purpose() {
        let id = |purpose| Authority::derive(purpose, "0123456789abcdef").unwrap().id;
        assert_eq!(id(Purpose::Token), "b162adc3c5b7dd8bc643728f");
        assert_ne!(id(Purpose::Join), id(Purpose::Token));
    }
}
