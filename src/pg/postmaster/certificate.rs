//! Turns TLS on in a server that other machines can reach, because the other members demand it
//! (`crate::protection`). It changes only defaults, so each value in a file stays in force.

use std::error::Error;
use std::ffi::CStr;
use std::fs;

use pgrx::pg_sys;

use crate::pg::{facts, guc};
use crate::protection::{CERTIFICATE_FILE, is_local};
use crate::storage::replace_file;
use crate::tls::Identity;

const NAMES: [&CStr; 2] = [c"ssl_cert_file", c"ssl_key_file"];

/// Must run in the postmaster while it preloads libraries. PostgreSQL sets TLS up after that.
pub(in crate::pg) fn provide() {
    let addresses = facts::setting_named(c"listen_addresses");
    let is_reachable = !addresses.split(',').all(|host| is_local(host.trim_matches([' ', '"'])));
    if (is_reachable || is_on())
        && let Err(why) = turn_on()
    {
        pgrx::warning!("pgraft: connections between the servers are not encrypted: {why}");
    }
}

/// The setting `ssl`.
pub(in crate::pg) fn is_on() -> bool {
    facts::setting_named(c"ssl") == "on"
}

/// Fails instead of letting PostgreSQL end because of a file that it has not needed until now.
fn turn_on() -> Result<(), Box<dyn Error>> {
    let may_turn_on = facts::is_default(c"ssl") && !facts::setting_named(c"ssl_library").is_empty();
    if !is_on() && !may_turn_on {
        return Err("ssl is off".into());
    }
    let path = |name| guc::data_directory().join(facts::setting_named(name));
    if NAMES.into_iter().all(|name| facts::is_default(name) && !path(name).exists()) {
        create()?;
        NAMES.into_iter().for_each(|name| set_default(name, CERTIFICATE_FILE));
    }
    if is_on() {
        return Ok(());
    }
    let others = [c"ssl_ca_file", c"ssl_crl_file", c"ssl_dh_params_file"].map(path);
    if let Some(missing) = others.iter().find(|file| !file.exists()) {
        return Err(format!("file {missing:?} does not exist").into());
    }
    let [cert, key] = NAMES.map(path);
    Identity::load(&cert, &key)?;
    set_default(c"ssl", c"on");
    Ok(())
}

/// Each start makes a new key. The certificate does not expire, however long the server runs.
fn create() -> Result<(), Box<dyn Error>> {
    // P-256 with SHA-256. Channel binding needs a signature with a separate hash function.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "pgraft");
    let text = params.self_signed(&key)?.pem() + &key.serialize_pem();
    let file = guc::data_directory().join(CERTIFICATE_FILE.to_str()?);
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    match replace_file(&file, text, 0o600) {
        // On a full disk, the key of the previous start serves again.
        Err(error) if !file.exists() => Err(error.into()),
        _ => Ok(()),
    }
}

fn set_default(name: &CStr, value: &CStr) {
    let (context, source) =
        (pg_sys::GucContext::PGC_POSTMASTER, pg_sys::GucSource::PGC_S_DYNAMIC_DEFAULT);
    // SAFETY: the postmaster's only thread. PostgreSQL copies both strings.
    unsafe { pg_sys::SetConfigOption(name.as_ptr(), value.as_ptr(), context, source) }
}
