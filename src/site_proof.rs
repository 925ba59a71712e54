//! The proof that a server has the same database cluster as this one. All its physical copies share
//! a secret: the random bytes in `pg_control` that PostgreSQL calls the mock authentication nonce.

use ring::hmac;

use crate::text::hex;

/// The proof for a challenge; it and the nonce are hexadecimal. It includes the addresses of the
/// site's servers, so whoever only passes it on cannot put another one in their place.
pub fn of(nonce: &str, challenge: &str, servers: &str) -> String {
    let message = format!("pgraft site\0{servers}\0{challenge}");
    hex(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, nonce.as_bytes()), message.as_bytes())
        .as_ref())
}
