//! The host names that requests may use. A foreign web page can make its own host name resolve to
//! this node's address (DNS rebinding). The browser then lets the page read this node's answers,
//! but sends the foreign name in the `Host` header.

use std::fs;
use std::net::IpAddr;

use pgraft::cluster::Address;
use pgraft::http::{Request, Response};

use super::Api;
use crate::model::answer::ApiError;

/// Refuses a request with an unknown host name.
pub fn check(api: &Api, request: &Request) -> Result<(), Response> {
    // Browsers always send the header. Over TLS they compare the name with the certificate.
    let Some(header) = request.header("host").filter(|_| !request.is_encrypted) else {
        return Ok(());
    };
    let name = without_port(header);
    if is_local(name) || own_names(api).iter().any(|own| own.eq_ignore_ascii_case(name)) {
        return Ok(());
    }
    let message = format!("unknown host name \"{name}\"");
    let error = ApiError::new(421, "unknown_host", message)
        .hint("Use an IP address, or add the name to http_host_names in ramd.conf.");
    Err(error.response())
}

/// The name in `name:port` or `[address]:port`.
fn without_port(header: &str) -> &str {
    if let Some((address, _)) = header.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address;
    }
    let name = header.split_once(':').map_or(header, |(name, _)| name);
    name.strip_suffix('.').unwrap_or(name)
}

/// Whether the name cannot come from a foreign name server. Browsers do not look up IP addresses
/// and names below `localhost`, and never send an empty name.
fn is_local(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or_default();
    name.is_empty() || last.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

/// The name of the host, the names in the addresses of the members, and `http_host_names`.
pub fn own_names(api: &Api) -> Vec<String> {
    let pgraft = api.daemon.current_pgraft_conf();
    let snapshot = api.monitor.latest();
    let members = snapshot.known_members.iter();
    let members = members.filter_map(|member| Address::parse(&member.pg_address).ok());
    let advertised = pgraft.advertise_address.iter().chain(&pgraft.peer_addresses).cloned();
    let mut names: Vec<String> =
        members.chain(advertised).map(|address| address.host().to_owned()).collect();
    names.extend(api.daemon.settings.http_host_names.iter().cloned());
    names.push(pgraft.node_name.clone());
    let hostname = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    names.push(hostname.trim_end().to_owned());
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_localhost_are_always_allowed() {
        for header in [
            "localhost",
            "LOCALHOST:8008",
            "pg.localhost",
            "localhost.:80",
            "127.0.0.1:8008",
            "10.1.2.3",
            "[::1]:8008",
            "[fe80::1]",
            "",
        ] {
            assert!(is_local(without_port(header)), "{header}");
        }
        for header in [
            "attacker.example",
            "attacker.example:8008",
            "localhost.attacker.example",
            "127.0.0.1.attacker.example",
            "notlocalhost",
            "db1",
        ] {
            assert!(!is_local(without_port(header)), "{header}");
        }
    }
}
