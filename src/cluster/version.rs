//! The cluster version: which commands, fields and formats the members may write.
//!
//! A member that does not know a command cannot apply it, and would have another state than the
//! others. So the log records the latest version that all members support, and everything that a
//! release of pgraft adds is written only from its version on. The cluster version never falls.

use std::fmt;

/// A minor version of pgraft, such as 1.1. The number is on the wire and on disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Version(pub u16);

impl Version {
    /// pgraft 1.0. Logs and snapshots without a version have this one.
    pub const V1_0: Version = Version::of(1, 0);
    /// Adds [`super::Command::SetVersion`].
    pub const V1_1: Version = Version::of(1, 1);
    /// Adds nodes that vote without a server, [`super::Command::SetSettings`] and
    /// [`super::Command::SetSite`].
    pub const V1_2: Version = Version::of(1, 2);
    /// Adds the version to [`super::Command::Genesis`], [`super::ServerMessage`] and
    /// [`super::Trial`].
    pub const V1_3: Version = Version::of(1, 3);
    /// Adds `synchronous_mode = auto`, which becomes the default, [`super::History`] and
    /// [`super::UpgradeEntry`].
    pub const V1_4: Version = Version::of(1, 4);
    /// The latest version that this build supports.
    pub const LATEST: Version = Version::V1_4;
    /// The last release. Nodes that run an earlier one are refused. The cluster version may still
    /// be earlier, because it rises only when all members are connected.
    pub const LAST_RELEASE: Version = Version::V1_3;

    /// The version with this name. Older builds name later versions by the same rule.
    const fn of(major: u8, minor: u8) -> Version {
        Version((major as u16 - 1) * 256 + minor as u16 + 1)
    }

    /// The version with a name such as 1.1.
    pub fn parse(name: &str) -> Option<Version> {
        let (major, minor) = name.split_once('.')?;
        let major = major.parse().ok().filter(|major| *major > 0)?;
        Some(Version::of(major, minor.parse().ok()?))
    }
}

/// The advice for a node that is older than [`Version::LAST_RELEASE`].
pub const UPGRADE_ADVICE: &str =
    "from a version before 1.3, upgrade to 1.3 first, or stop all nodes for the upgrade";

impl Default for Version {
    fn default() -> Version {
        Version::V1_0
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.0.saturating_sub(1);
        write!(f, "{}.{}", 1 + number / 256, number % 256)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_named_like_releases() {
        assert_eq!(Version::V1_0, Version(1), "as in the handshake of pgraft 1.0");
        let named = |version: Version| version.to_string();
        assert_eq!([Version(1), Version(2), Version(256)].map(named), ["1.0", "1.1", "1.255"]);
        assert_eq!(named(Version::of(2, 3)), "2.3");
        assert_eq!(Version::parse("2.3"), Some(Version::of(2, 3)));
        assert_eq!(["", "1", "0.9", "1.x"].map(Version::parse), [None; 4]);
        assert!(Version::of(2, 0) > Version::of(1, 255));
    }

    #[test]
    fn the_advice_names_the_last_release() {
        assert!(UPGRADE_ADVICE.contains(&format!("upgrade to {} first", Version::LAST_RELEASE)));
    }

    #[test]
    fn the_latest_version_is_not_after_that_of_the_package() {
        let package = env!("CARGO_PKG_VERSION");
        let minor = package.rsplit_once('.').expect("three numbers").0;
        assert!(Some(Version::LATEST) <= Version::parse(minor), "{package}");
    }
}
