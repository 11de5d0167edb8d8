//! Validates the flags in a new etcd manifest before the running member is stopped.

use std::path::Path;

use mainstay_config::{ConfigOutcome, ConfigSources, load, table};

use crate::manifest;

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
    let command = manifest::container_command(yaml);
    let args = command.get(1..).unwrap_or_default();
    let mut flag_names =
        args.iter().filter_map(|arg| arg.trim_start_matches('-').split('=').next());
    if let Some(name) = flag_names.find(|name| !is_mainstay && table::is_extension(name)) {
        return Err(MemberFlagError::Extension(name.to_owned()));
    }

    let read_file = |path: &str| std::fs::read_to_string(root.join(path.trim_start_matches('/')));
    let sources = ConfigSources { args, env: &[], read_file: &read_file, default_host: &|| None };
    let error = match load(&sources) {
        ConfigOutcome::Run { .. } => return Ok(()),
        ConfigOutcome::Refused { error, .. } => error.to_string(),
        ConfigOutcome::Print { code: 0, .. } => "it would print a message and exit".to_owned(),
        ConfigOutcome::Print { stderr, .. } => stderr.lines().next().unwrap_or_default().to_owned(),
    };
    Err(MemberFlagError::Refused(error))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn flag_validation_is_skipped_if_running_member_has_unknown_flag() {
        let running_manifest = manifest::with_flag(MANIFEST, "of-a-later-version", "1");
        assert_eq!(validation_error(&running_manifest, "snapshot-count", "5", true), "");
    }
}
