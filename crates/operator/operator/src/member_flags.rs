//! Checks the flags of a new revision of etcd, before the running member is stopped for them.

use std::path::Path;

use mainstay_config::{Input, Loaded, load, table};

use crate::manifest;

/// Reason why a member would not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WrongFlag {
    /// The member's own error.
    #[error("etcd rejects its flags: {0}")]
    Refused(String),
    /// The name of a flag that upstream etcd lacks.
    #[error("only Mainstay has --{0}, and this member runs upstream etcd")]
    Extension(String),
}

/// Checks the flags of the manifest `new` with the code of our member.
///
/// # Errors
/// A flag is wrong. If this check also refuses `running`, it does not fit the member and accepts all.
pub(crate) fn check(
    root: &Path,
    running: &str,
    new: &str,
    is_mainstay: bool,
) -> Result<(), WrongFlag> {
    match check_one(root, running, is_mainstay) {
        Ok(()) => check_one(root, new, is_mainstay),
        Err(_) => Ok(()),
    }
}

fn check_one(root: &Path, text: &str, is_mainstay: bool) -> Result<(), WrongFlag> {
    let command = manifest::command(text);
    let args = command.get(1..).unwrap_or_default();
    let mut names = args.iter().filter_map(|arg| arg.trim_start_matches('-').split('=').next());
    if let Some(name) = names.find(|name| !is_mainstay && table::is_extension(name)) {
        return Err(WrongFlag::Extension(name.to_owned()));
    }
    let read_file = |path: &str| std::fs::read_to_string(root.join(path.trim_start_matches('/')));
    let error = match load(&Input { args, env: &[], read_file: &read_file, default_host: &|| None })
    {
        Loaded::Run { .. } => return Ok(()),
        Loaded::Refused { invalid, .. } => invalid.to_string(),
        Loaded::Print { code: 0, .. } => "it would print a message and exit".to_owned(),
        Loaded::Print { stderr, .. } => stderr.lines().next().unwrap_or_default().to_owned(),
    };
    Err(WrongFlag::Refused(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = include_str!("../../../../deploy/kubeadm-etcd.yaml");

    fn error(running: &str, name: &str, value: &str, is_mainstay: bool) -> String {
        let new = manifest::with_flag(running, name, value);
        let checked = check(Path::new("/"), running, &new, is_mainstay);
        checked.err().map(|wrong| wrong.to_string()).unwrap_or_default()
    }

    #[test]
    fn wrong_flags_have_the_error_of_the_member() {
        for (name, value, words) in [
            ("no-such-flag", "1", "flag provided but not defined: -no-such-flag"),
            ("quota-backend-bytes", "much", "invalid value \"much\""),
            ("heartbeat-interval", "900", "should be at least as 5 times"),
        ] {
            let error = error(MANIFEST, name, value, true);
            assert!(error.contains(words), "{name}: {error}");
        }
        assert_eq!(error(MANIFEST, "quota-backend-bytes", "8589934592", false), "");
        assert_eq!(error(MANIFEST, "repair-from-peers", "false", true), "");
        assert!(error(MANIFEST, "repair-from-peers", "false", false).contains("only Mainstay"));
    }

    #[test]
    fn a_member_with_flags_of_a_later_version_is_not_checked() {
        let running = manifest::with_flag(MANIFEST, "of-a-later-version", "1");
        assert_eq!(error(&running, "snapshot-count", "5", true), "");
    }
}
