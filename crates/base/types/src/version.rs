//! etcd versions.

use std::{fmt, str::FromStr};

/// The etcd version that Mainstay is compatible with, and that all its binaries report.
pub const ETCD_VERSION: Version = Version { major: 3, minor: 7, patch: 5 };

/// For each minor version of etcd, the first release that applies log entries the same way as
/// 3.7.1. If authentication is enabled, Mainstay does not run in a cluster with older releases.
pub const MIN_COMPATIBLE_VERSIONS: [Version; 3] = [
    Version { major: 3, minor: 5, patch: 33 },
    Version { major: 3, minor: 6, patch: 14 },
    Version { major: 3, minor: 7, patch: 1 },
];

/// An etcd version: `major.minor.patch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// Major version, which is always 3.
    pub major: u64,
    /// Minor version.
    pub minor: u64,
    /// Patch version. 0 in cluster and storage versions.
    pub patch: u64,
}

impl Version {
    /// Returns the version `major.minor.0`, the form of cluster and storage versions.
    pub const fn major_minor(major: u64, minor: u64) -> Version {
        Version { major, minor, patch: 0 }
    }

    /// Returns the version with a patch version of 0.
    pub const fn without_patch(self) -> Version {
        Version::major_minor(self.major, self.minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The error for a version that does not have the form `X.Y` or `X.Y.Z`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a version of the form X.Y or X.Y.Z")]
pub struct ParseVersionError(pub String);

impl FromStr for Version {
    type Err = ParseVersionError;

    /// Parses `X.Y` or `X.Y.Z`. Ignores a suffix after `-` (a pre-release).
    fn from_str(text: &str) -> Result<Version, ParseVersionError> {
        let parse_error = || ParseVersionError(text.to_owned());
        let release = text.split_once('-').map_or(text, |(release, _)| release);
        let parts: Result<Vec<u64>, _> = release.split('.').map(str::parse).collect();
        match parts.map_err(|_| parse_error())?.as_slice() {
            [major, minor] => Ok(Version::major_minor(*major, *minor)),
            [major, minor, patch] => Ok(Version { major: *major, minor: *minor, patch: *patch }),
            _ => Err(parse_error()),
        }
    }
}

/// The version of a running server, which may be a pre-release such as `3.8.0-alpha.0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerVersion {
    /// The version without the suffix of a pre-release.
    pub version: Version,
    /// A pre-release precedes `version`, and may lack fixes that older minor versions have.
    pub is_prerelease: bool,
}

impl From<Version> for ServerVersion {
    fn from(version: Version) -> ServerVersion {
        ServerVersion { version, is_prerelease: false }
    }
}

impl fmt::Display for ServerVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_prerelease { " (a pre-release)" } else { "" };
        write!(f, "{}{suffix}", self.version)
    }
}

impl FromStr for ServerVersion {
    type Err = ParseVersionError;

    fn from_str(text: &str) -> Result<ServerVersion, ParseVersionError> {
        // Strip the build metadata after `+` first, because it may contain a `-`.
        let version_text = text.split_once('+').map_or(text, |(version_text, _)| version_text);
        Ok(ServerVersion {
            version: version_text.parse()?,
            is_prerelease: version_text.contains('-'),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_parse_accepts_optional_patch_and_prerelease_suffix() {
        assert_eq!("3.5.0".parse(), Ok(Version::major_minor(3, 5)));
        assert_eq!("3.5".parse(), Ok(Version::major_minor(3, 5)));
        assert_eq!("3.8.0-alpha.0".parse(), Ok(Version::major_minor(3, 8)));
        assert!("3".parse::<Version>().is_err());
        assert!("three.five".parse::<Version>().is_err());
        assert!(ETCD_VERSION > Version::major_minor(3, 7));
    }

    #[test]
    fn server_version_parse_detects_prerelease() {
        let version = Version::major_minor(3, 8);
        for (text, is_prerelease) in
            [("3.8.0-alpha.0", true), ("3.8.0", false), ("3.8.0+a-b", false)]
        {
            assert_eq!(text.parse(), Ok(ServerVersion { version, is_prerelease }), "{text}");
        }
    }
}
