//! What a connection to the PostgreSQL server of another machine demands of that server: for
//! standbys, ramd, `pg_basebackup`, `pg_rewind` and `pgraftctl init` alike
//! (docs/decisions/server-connections.md).

use std::env;
use std::ffi::CStr;
use std::net::IpAddr;
use std::sync::LazyLock;

use crate::cluster::Version;
use crate::conninfo::Conninfo;

/// The parameters that [`Protection::apply`] may add.
pub const KEYWORDS: [&str; 3] = ["require_auth", "sslmode", "channel_binding"];

/// The key and the certificate that pgraft makes at each start of a server without its own.
/// Backups, copies and rewinds leave this directory out, so the key never reaches another machine.
pub const CERTIFICATE_FILE: &CStr = c"pg_stat_tmp/pgraft.pem";

/// The facts on which the demands depend.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Protection {
    /// The servers of the cluster may be unable to use TLS.
    lacks_tls: bool,
    /// libpq may find a password although the connection string names none.
    has_default_password: bool,
}

impl Protection {
    /// `is_ssl_off` is about this node's server. Servers with pgraft 1.3 may have no certificate.
    pub fn new(cluster_version: Option<Version>, is_ssl_off: bool) -> Protection {
        static HAS_DEFAULT_PASSWORD: LazyLock<bool> = LazyLock::new(|| {
            ["PGPASSWORD", "PGPASSFILE"].iter().any(|name| env::var_os(name).is_some())
                || env::home_dir().is_some_and(|home| home.join(".pgpass").exists())
        });
        Protection {
            lacks_tls: is_ssl_off || cluster_version == Some(Version::V1_3),
            has_default_password: *HAS_DEFAULT_PASSWORD,
        }
    }

    /// Adds the demands to a connection string that names its hosts. Its own parameters stay.
    pub fn apply(self, info: Conninfo) -> Conninfo {
        if info.get("host").unwrap_or_default().split(',').all(is_local) {
            return info;
        }
        let or = |info: Conninfo, keyword, value| match info.get(keyword) {
            Some(_) => info,
            None => info.with(keyword, value),
        };
        let info = or(info, "require_auth", "!password");
        if self.lacks_tls || info.get("gssencmode") == Some("require") {
            return info;
        }
        let info = or(info, "sslmode", "require");
        let has_password =
            self.has_default_password || info.get("password").or(info.get("passfile")).is_some();
        let may_use_scram = info.get("sslcert").is_none()
            && matches!(info.get("require_auth"), Some("!password" | "scram-sha-256"));
        // With channel binding, the server proves that it knows the role's verifier, and that the
        // TLS session ends there. libpq then refuses each other method, also `trust`.
        match has_password && may_use_scram && info.get("sslmode") == Some("require") {
            true => or(info, "channel_binding", "require"),
            false => info,
        }
    }
}

/// Whether a host of libpq or `listen_addresses` is a Unix socket or the loopback interface.
pub fn is_local(host: &str) -> bool {
    host.starts_with(['/', '@'])
        || ["", "localhost"].contains(&host)
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "require_auth='!password' sslmode=require channel_binding=require";
    const NO_TEXT: &str = "require_auth='!password'";

    fn added(protection: Protection, text: &str) -> String {
        let protected = protection.apply(Conninfo::parse(text).unwrap());
        assert!(protection.apply(protected.clone()) == protected, "pgraft reads its own value");
        protected.to_string().strip_prefix(text).expect("the parameters stay").trim().to_owned()
    }

    #[test]
    fn the_server_of_another_machine_must_prove_itself_unless_the_administrator_has_chosen() {
        let cases = [
            ("host=db1 passfile=/p", ALL),
            ("host=10.0.0.1 password=p", ALL),
            ("host=127.0.0.1,db2 passfile=/p", ALL),
            ("host=127.0.0.2,::1,localhost,/run passfile=/p", ""),
            ("host=db1 passfile=/p sslmode=verify-full", NO_TEXT),
            ("host=db1 passfile=/p sslmode=disable", NO_TEXT),
            ("host=db1 passfile=/p gssencmode=require", NO_TEXT),
            ("host=db1 passfile=/p require_auth=md5", "sslmode=require"),
            ("host=db1 passfile=/p sslmode=require channel_binding=disable", NO_TEXT),
            (
                "host=db1 passfile=/p sslmode=require",
                "require_auth='!password' channel_binding=require",
            ),
            // Logins by a certificate, or by `trust`.
            ("host=db1 passfile=/p sslcert=/c", "require_auth='!password' sslmode=require"),
            ("host=db1 user=rep", "require_auth='!password' sslmode=require"),
        ];
        for (text, expected) in cases {
            assert_eq!(added(Protection::default(), text), expected, "{text}");
        }
        let with_pgpass = Protection { has_default_password: true, ..Protection::default() };
        assert_eq!(added(with_pgpass, "host=db1 user=rep"), ALL);
    }

    #[test]
    fn tls_is_demanded_unless_the_servers_are_known_to_lack_it() {
        let demands = |version, is_ssl_off| {
            added(Protection::new(version, is_ssl_off), "host=db1 passfile=/p")
        };
        assert_eq!(demands(None, false), ALL);
        assert_eq!(demands(Some(Version::V1_4), false), ALL);
        assert_eq!(demands(Some(Version::V1_3), false), NO_TEXT);
        assert_eq!(demands(Some(Version::V1_4), true), NO_TEXT);
    }
}
