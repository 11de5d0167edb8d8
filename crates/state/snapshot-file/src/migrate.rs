//! Schema versions and the migrations between them (disk.md 9; etcd, `server/storage/schema`).

use mainstay_types::{ETCD_VERSION, Version};

/// The oldest schema that a restore writes. It is assumed if the database stores no version.
pub(crate) const OLDEST_SCHEMA: Version = Version::major_minor(3, 5);
/// The first schema whose version is stored in the database.
const FIRST_VERSIONED_SCHEMA: Version = Version::major_minor(3, 6);

/// The reason why the schema cannot be migrated to a version. The messages match upstream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetVersionError {
    /// The version does not have the form `X.Y`.
    #[error("wrong target version format, expected \"X.Y\", got {0:?}")]
    Format(String),
    /// The major or minor version is not a number.
    #[error("failed to parse target version: strconv.ParseInt: parsing {0:?}: invalid syntax")]
    Number(String),
    /// The target version is below 3.5.
    #[error("target version \"{}.{}\" not supported. Minimal \"3.5\"", .0.major, .0.minor)]
    TooOld(Version),
    /// The migration would change the major version.
    #[error("changing major storage version is not supported")]
    Major,
    /// The current or the target version is above the newest known one.
    #[error("version \"{0}\" is not supported")]
    Unknown(Version),
}

/// Parses the argument of `--target-version`.
///
/// # Errors
/// Fails if the version does not have the form `X.Y`, or is below 3.5.
pub fn parse_target_version(text: &str) -> Result<Version, TargetVersionError> {
    let Some((major, minor)) = text.split_once('.').filter(|(_, minor)| !minor.contains('.'))
    else {
        return Err(TargetVersionError::Format(text.to_owned()));
    };
    let parse_number = |text: &str| {
        let has_only_digits = text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse::<i64>() {
            Ok(number) if has_only_digits => Ok(number.unsigned_abs()),
            _ => Err(TargetVersionError::Number(text.to_owned())),
        }
    };

    let version = Version::major_minor(parse_number(major)?, parse_number(minor)?);
    if version < OLDEST_SCHEMA { Err(TargetVersionError::TooOld(version)) } else { Ok(version) }
}

/// The change that a migration makes to the `storageVersion` row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VersionRowChange {
    /// The row stays as it is.
    Keep,
    /// The row is set to this version.
    Set(Version),
    /// The row is removed, because schemas below 3.6 have none.
    Remove,
}

/// Plans the migration from `current` to `target`, one minor version at a time as upstream does. No
/// step changes any row other than `storageVersion`.
pub(crate) fn plan_migration(
    current: Version,
    target: Version,
) -> Result<VersionRowChange, TargetVersionError> {
    let mut version = current.without_patch();
    let target = target.without_patch();
    if version.major != target.major {
        return Err(TargetVersionError::Major);
    }

    let mut row_change = VersionRowChange::Keep;
    while version != target {
        // Each step is defined by the higher of its two versions, which must be a known one.
        let step_version = Version::major_minor(
            version.major,
            version.minor.max(target.minor).min(version.minor + 1),
        );
        if step_version > ETCD_VERSION.without_patch() {
            return Err(TargetVersionError::Unknown(step_version));
        }

        version.minor =
            if version.minor < target.minor { version.minor + 1 } else { version.minor - 1 };
        row_change = if version < FIRST_VERSIONED_SCHEMA {
            VersionRowChange::Remove
        } else {
            VersionRowChange::Set(version)
        };
    }
    Ok(row_change)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V35: Version = Version::major_minor(3, 5);
    const V36: Version = Version::major_minor(3, 6);
    const V37: Version = Version::major_minor(3, 7);

    #[test]
    fn target_version_parsing_matches_etcdutl_migrate() {
        assert_eq!(parse_target_version("3.6"), Ok(V36));

        for (text, expected_message) in [
            ("3", "wrong target version format, expected \"X.Y\", got \"3\""),
            ("3.6.0", "wrong target version format, expected \"X.Y\", got \"3.6.0\""),
            ("3.4", "target version \"3.4\" not supported. Minimal \"3.5\""),
            ("2.9", "target version \"2.9\" not supported. Minimal \"3.5\""),
        ] {
            assert_eq!(parse_target_version(text).expect_err(text).to_string(), expected_message);
        }

        for text in ["3.x", "3.", ".6", "3.-1", "3.99999999999999999999"] {
            assert!(
                matches!(parse_target_version(text), Err(TargetVersionError::Number(_))),
                "{text}"
            );
        }
    }

    #[test]
    fn migration_sets_or_removes_storage_version_row() {
        assert_eq!(plan_migration(V37, V37), Ok(VersionRowChange::Keep));
        assert_eq!(plan_migration(V37, V36), Ok(VersionRowChange::Set(V36)));
        assert_eq!(plan_migration(V37, V35), Ok(VersionRowChange::Remove));
        assert_eq!(plan_migration(V35, V37), Ok(VersionRowChange::Set(V37)));
        assert_eq!(plan_migration(V35, V35), Ok(VersionRowChange::Keep));
    }

    #[test]
    fn migration_rejects_unknown_version_and_major_change() {
        let v38 = Version::major_minor(3, 8);
        let v40 = Version::major_minor(4, 0);
        assert_eq!(plan_migration(v38, V37), Err(TargetVersionError::Unknown(v38)));
        assert_eq!(plan_migration(V37, v38), Err(TargetVersionError::Unknown(v38)));
        assert_eq!(plan_migration(V37, v40), Err(TargetVersionError::Major));
    }
}
