//! Validates the flags in a new etcd manifest before the running member is stopped.

use std::path::Path;

use mainstay_config::table;
use mainstay_invocation::MemberInvocation;

/// Reason why a member would not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberFlagError {
    /// The error message that the member would print.
    #[error("etcd rejects its flags: {0}")]
    Refused(String),
    /// The name of a flag that upstream etcd lacks.
    #[error("only Mainstay has --{0}, and this member runs upstream etcd")]
    Extension(String),
}

/// Validates the flags in `new_manifest` with Mainstay's configuration parser.
///
/// The check is skipped if the parser also rejects `running_manifest`. The member is running with
/// those flags, so it must be a version whose flags this parser does not know.
///
/// # Errors
/// Fails if the member would not start with the new flags.
pub(crate) fn check_new_flags(
    root: &Path,
    running_manifest: &str,
    new_manifest: &str,
    is_mainstay: bool,
) -> Result<(), MemberFlagError> {
    match check_manifest(root, running_manifest, is_mainstay) {
        Ok(()) => check_manifest(root, new_manifest, is_mainstay),
        Err(_) => Ok(()),
    }
}

fn check_manifest(root: &Path, yaml: &str, is_mainstay: bool) -> Result<(), MemberFlagError> {
    let mut invocation = MemberInvocation::from_manifest(yaml, root)
        .map_err(|error| MemberFlagError::Refused(format!("{error:#}")))?;
    let is_missing = |name: &&str| !is_mainstay && table::is_extension(name);
    if let Some(name) = invocation.flag_names().find(is_missing) {
        return Err(MemberFlagError::Extension(name.to_owned()));
    }

    // The values that the kubelet supplies are the same as for the running member.
    invocation.unknown.clear();
    match invocation.load(&mut Vec::new()) {
        Ok(_) => Ok(()),
        Err(error) => Err(MemberFlagError::Refused(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest;

    const MANIFEST: &str = include_str!("../../../../deploy/kubeadm-etcd.yaml");

    /// Returns the error message caused by setting a flag, or an empty string if it is accepted.
    fn validation_error(
        running_manifest: &str,
        name: &str,
        value: &str,
        is_mainstay: bool,
    ) -> String {
        let new_manifest = manifest::with_flag(running_manifest, name, value);
        let result = check_new_flags(Path::new("/"), running_manifest, &new_manifest, is_mainstay);
        result.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn invalid_manifest_flags_are_rejected_with_etcd_error_message() {
        for (name, value, expected_message) in [
            ("no-such-flag", "1", "flag provided but not defined: -no-such-flag"),
            ("quota-backend-bytes", "much", "invalid value \"much\""),
            ("heartbeat-interval", "900", "should be at least as 5 times"),
        ] {
            let error = validation_error(MANIFEST, name, value, true);
            assert!(error.contains(expected_message), "{name}: {error}");
        }

        assert_eq!(validation_error(MANIFEST, "quota-backend-bytes", "8589934592", false), "");
        assert_eq!(validation_error(MANIFEST, "repair-from-peers", "false", true), "");
        assert!(
            validation_error(MANIFEST, "repair-from-peers", "false", false)
                .contains("only Mainstay")
        );
    }

    #[test]
    fn flags_below_comment_and_variables_are_validated() {
        let yaml = MANIFEST
            .replace("    - --name=", "    # - --debug\n    - --name=")
            .replace("    ports:\n", "    env: [{name: ETCD_MAX_WALS, value: '9'}]\n    ports:\n");
        assert!(validation_error(&yaml, "snapshot-count", "x", true).contains("invalid value"));
        assert!(validation_error(&yaml, "max-wals", "5", true).contains("ETCD_MAX_WALS"));
    }

    #[test]
    fn flag_validation_is_skipped_if_running_member_has_unknown_flag() {
        let running_manifest = manifest::with_flag(MANIFEST, "of-a-later-version", "1");
        assert_eq!(validation_error(&running_manifest, "snapshot-count", "5", true), "");
    }
}
