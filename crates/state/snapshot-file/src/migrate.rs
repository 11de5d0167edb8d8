//! Versions of the schema, and the changes between them (disk.md 9; etcd, `server/storage/schema`).

use mainstay_types::{ETCD_VERSION, Version};

/// The oldest schema that a restore writes, and the schema of a restored db without a version.
pub(crate) const OLDEST_SCHEMA: Version = Version::major_minor(3, 5);
/// The first schema whose version is stored in the db.
const STORED_SINCE: Version = Version::major_minor(3, 6);

/// Why the schema cannot be changed to the target version; etcd's texts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// Not `X.Y`.
    #[error("wrong target version format, expected \"X.Y\", got {0:?}")]
    Format(String),
    /// `X` or `Y` is not a number.
    #[error("failed to parse target version: {0}")]
    Number(String),
    /// Below 3.5.
    #[error("target version \"{}.{}\" not supported. Minimal \"3.5\"", .0.major, .0.minor)]
    TooOld(Version),
    /// Another major version.
    #[error("changing major storage version is not supported")]
    Major,
    /// The current or the target version is above the newest known one.
    #[error("version \"{0}\" is not supported")]
    Unknown(Version),
}

/// Parses the argument of `--target-version`.
///
/// # Errors
/// When it is not `X.Y`, or below 3.5.
pub fn target_version(text: &str) -> Result<Version, TargetError> {
    let Some((major, minor)) = text.split_once('.').filter(|(_, minor)| !minor.contains('.'))
    else {
        return Err(TargetError::Format(text.to_owned()));
    };
    let number = |text: &str| -> Result<u64, TargetError> {
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let number = is_number.then(|| text.parse::<i64>().ok()).flatten();
        number.map(i64::unsigned_abs).ok_or_else(|| TargetError::Number(format!("{text:?}")))
    };
    let version = Version::major_minor(number(major)?, number(minor)?);
    if version < OLDEST_SCHEMA { Err(TargetError::TooOld(version)) } else { Ok(version) }
}

/// Change of the row that holds the schema's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VersionRow {
    /// The row stays as it is.
    Keep,
    /// The row is set to this version.
    Set(Version),
    /// The row is removed, because schemas below 3.6 have none.
    Remove,
}

/// Plans the way from `current` to `target`, one minor version at a time as in etcd. No step
/// changes other rows.
pub(crate) fn plan(current: Version, target: Version) -> Result<VersionRow, TargetError> {
    let mut at = current.without_patch();
    let target = target.without_patch();
    if at.major != target.major {
        return Err(TargetError::Major);
    }
    let mut row = VersionRow::Keep;
    while at != target {
        // The higher version of a step defines its changes.
        let upper = Version::major_minor(at.major, at.minor.max(target.minor).min(at.minor + 1));
        if upper > ETCD_VERSION.without_patch() {
            return Err(TargetError::Unknown(upper));
        }
        at.minor = if at.minor < target.minor { at.minor + 1 } else { at.minor - 1 };
        row = if at < STORED_SINCE { VersionRow::Remove } else { VersionRow::Set(at) };
    }
    Ok(row)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V35: Version = Version::major_minor(3, 5);
    const V36: Version = Version::major_minor(3, 6);
    const V37: Version = Version::major_minor(3, 7);

    #[test]
    fn targets_are_read_as_etcds_migrate_reads_them() {
        assert_eq!(target_version("3.6"), Ok(V36));
        for (text, wanted) in [
            ("3", "wrong target version format, expected \"X.Y\", got \"3\""),
            ("3.6.0", "wrong target version format, expected \"X.Y\", got \"3.6.0\""),
            ("3.4", "target version \"3.4\" not supported. Minimal \"3.5\""),
            ("2.9", "target version \"2.9\" not supported. Minimal \"3.5\""),
        ] {
            assert_eq!(target_version(text).expect_err(text).to_string(), wanted);
        }
        for text in ["3.x", "3.", ".6", "3.-1", "3.99999999999999999999"] {
            assert!(matches!(target_version(text), Err(TargetError::Number(_))), "{text}");
        }
    }

    #[test]
    fn schemas_change_as_in_etcd() {
        assert_eq!(plan(V37, V37), Ok(VersionRow::Keep));
        assert_eq!(plan(V37, V36), Ok(VersionRow::Set(V36)));
        assert_eq!(plan(V37, V35), Ok(VersionRow::Remove));
        assert_eq!(plan(V35, V37), Ok(VersionRow::Set(V37)));
        assert_eq!(plan(V35, V35), Ok(VersionRow::Keep));
        let v38 = Version::major_minor(3, 8);
        let v40 = Version::major_minor(4, 0);
        assert_eq!(plan(v38, V37), Err(TargetError::Unknown(v38)));
        assert_eq!(plan(V37, v38), Err(TargetError::Unknown(v38)));
        assert_eq!(plan(V37, v40), Err(TargetError::Major));
    }
}
