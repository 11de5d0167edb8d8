//! Finds the settings, certificates and data with which Mainstay would not start, or would behave
//! differently. The checks are those of the member itself. Files are only read.
//!
//! The running etcd is the way back, so no finding may suggest a change that it would reject.

use std::cell::Cell;
use std::io;
use std::path::Path;

use anyhow::{Result, ensure};
use mainstay_config::table::{self, Status};
use mainstay_config::{Config, Input, Loaded, Notice, load};
use mainstay_env_os::OsDisk;
use mainstay_etcd::CheckError;
use mainstay_etcdutl::v2store::{self, V2Content};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{DataDir, MIN_COMPATIBLE_VERSIONS, Version};

use super::member_config::MemberConfig;
use super::outcome::{Finding, Severity};

const FIX: &str = "Fix this in a way that your etcd also accepts, and run the trial again";

fn refused(subject: impl Into<String>, text: impl Into<String>) -> Finding {
    Finding { severity: Severity::Refused, subject: subject.into(), text: text.into() }
}

fn unknown(subject: impl Into<String>, reason: impl std::fmt::Display) -> Finding {
    Finding { severity: Severity::Unknown, ..refused(subject, format!("not checked: {reason}")) }
}

fn note(subject: impl Into<String>, text: impl Into<String>) -> Finding {
    Finding { severity: Severity::Note, ..refused(subject, text) }
}

/// Checks a member's settings, and the files and the data directory that they name.
pub(super) fn check_member(mut given: MemberConfig, status: &pb::StatusResponse) -> Vec<Finding> {
    let reason =
        "only the cluster knows its value. Pass a copy of the manifest with literal values";
    let mut findings: Vec<_> = given.unresolved.iter().map(|name| unknown(name, reason)).collect();
    let Some(config) = check_settings(&mut given, &mut findings) else { return findings };

    for (subject, result) in mainstay_etcd::check_files(&config, &|path| given.locate(path)) {
        match result {
            Ok(()) => {}
            Err(CheckError::Inaccessible(error)) => findings.push(unknown(subject, error)),
            Err(CheckError::Invalid(error)) => findings.push(refused(subject, error.to_string())),
        }
    }

    // A cluster of version 3.6 or later cannot write v2 keys.
    if status.storage_version.parse().ok() < Some(Version::major_minor(3, 6)) {
        match find_v2_keys(&given, &config, status) {
            Ok(None) => {}
            Ok(Some(content)) => findings.push(refused(
                "v2 keys",
                format!(
                    "found in {content}. Mainstay neither serves nor keeps them: see docs/v2.md \
                     for how to migrate them"
                ),
            )),
            Err(error) => findings.push(unknown("v2 keys", error)),
        }
    }
    findings
}

/// Loads the settings. Flags that cannot be parsed are reported and left out, so that one trial
/// finds all of them.
fn check_settings(given: &mut MemberConfig, findings: &mut Vec<Finding>) -> Option<Box<Config>> {
    given.flags.retain(|args| {
        let input =
            Input { args, env: &[], read_file: &|_| Ok(String::new()), default_host: &|| None };
        let Loaded::Print { stderr, .. } = load(&input) else { return true };
        let error = stderr.lines().next().unwrap_or("does not start a member");
        findings.push(refused(format!("--{}", name_of(&args[0])), format!("{error}. {FIX}")));
        false
    });

    let access_error = Cell::new(None);
    let read_file = &|path: &str| match given.locate(Path::new(path)) {
        Ok(path) => std::fs::read_to_string(path),
        Err(error) => {
            access_error.set(Some(error));
            Err(io::ErrorKind::Other.into())
        }
    };
    let args = &given.flags.concat();
    let error = match load(&Input { args, env: &given.env, read_file, default_host: &|| None }) {
        Loaded::Run { config, notices } => {
            findings.extend(notices.into_iter().filter_map(finding_of));
            findings
                .extend(given.flags.iter().filter_map(|flag| without_effect(name_of(&flag[0]))));
            return Some(config);
        }
        Loaded::Refused { invalid, .. } => invalid.to_string(),
        Loaded::Print { .. } => "these flags do not start a member".to_owned(),
    };
    findings.push(match access_error.take() {
        Some(error) => unknown("settings", error),
        None => refused("settings", format!("{error}. {FIX}")),
    });
    None
}

fn name_of(flag: &str) -> &str {
    flag.trim_start_matches('-').split('=').next().unwrap_or_default()
}

fn finding_of(notice: Notice) -> Option<Finding> {
    match notice {
        Notice::Warn(text) => Some(note("settings", text)),
        Notice::UnknownVariable { name, .. } => Some(note(name, "is ignored by Mainstay")),
        // The old name of a flag works in both programs, whereas etcd 3.5 rejects the new one.
        Notice::Renamed { .. }
        | Notice::Info(_)
        | Notice::UsedVariable { .. }
        | Notice::UsedFile { .. } => None,
    }
}

fn without_effect(name: &str) -> Option<Finding> {
    let Status::NotNeeded(why) = table::find(name)?.status else { return None };
    let text = format!("has no effect in Mainstay ({why}). Keep it while you may return to etcd");
    Some(note(format!("--{name}"), text))
}

/// Searches the data directory for keys of the v2 API, which a snapshot lacks.
fn find_v2_keys(
    given: &MemberConfig,
    config: &Config,
    status: &pb::StatusResponse,
) -> Result<Option<V2Content>> {
    let layout = DataDir::at(&config.data_dir, config.wal_dir.clone().unwrap_or_default());
    let snap_dir = given.locate(&layout.snap)?;
    let wal_dir = given.locate(&layout.wal)?;
    let owner = mainstay_wal::owner(&OsDisk, &wal_dir)?;
    ensure!(
        owner.cluster.0 == status.header.unwrap_or_default().cluster_id,
        "{} belongs to another cluster. Pass the settings of the running member to --config",
        wal_dir.display()
    );
    v2store::find(&OsDisk, &wal_dir, &snap_dir).map_err(|failure| anyhow::anyhow!(failure.message))
}

/// Checks the version and the alarms of a cluster. Whether it has authentication is taken from its
/// snapshot, because etcd answers `AuthStatus` through its log.
pub(super) fn check_cluster(
    status: &pb::StatusResponse,
    members: usize,
    has_auth: bool,
) -> Vec<Finding> {
    let alarms = status
        .errors
        .iter()
        .map(|alarm| note("alarm", format!("{alarm}: resolve its cause before you switch")));
    let mut findings: Vec<Finding> = alarms.collect();
    let version = status.version.split('-').next().and_then(|it| it.parse::<Version>().ok());
    let is_same_minor =
        |floor: &&Version| Some(floor.without_patch()) == version.map(Version::without_patch);
    let text = match MIN_COMPATIBLE_VERSIONS.iter().find(is_same_minor) {
        None => "Mainstay replaces etcd 3.5, 3.6 and 3.7: upgrade to one of them first".to_owned(),
        Some(floor) if has_auth && version < Some(*floor) && members > 1 => format!(
            "with authentication enabled, Mainstay cannot run in the same cluster as this \
             version. Upgrade to {floor} first, or stop all members and switch their \
             binaries together"
        ),
        Some(_) => return findings,
    };
    findings.push(refused(format!("etcd {}", status.version), text));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a file in which `/DIR` stands for its directory, which also has an invalid `bad.pem`.
    fn check(text: &str, storage_version: &str) -> Vec<Finding> {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("trial.service");
        let text = text.replace("/DIR", &directory.path().to_string_lossy());
        std::fs::write(&path, text).expect("a file");
        std::fs::write(directory.path().join("bad.pem"), "bad").expect("a file");

        let storage_version = storage_version.to_owned();
        let status = pb::StatusResponse { storage_version, ..Default::default() };
        check_member(MemberConfig::read(&path).expect("valid settings"), &status)
    }

    fn unit(flags: &str) -> String {
        format!(
            "[Service]\nWorkingDirectory=/DIR\nExecStart=/bin/etcd --name=a --data-dir=d {flags}"
        )
    }

    #[test]
    fn invalid_files_are_refused_and_inaccessible_files_are_unknown() {
        for flags in [
            "--peer-cert-file=FILE --peer-key-file=FILE",
            "--cert-file=FILE --key-file=FILE --listen-metrics-urls=https://127.0.0.1:1",
            "--auth-token=jwt,priv-key=FILE,sign-method=RS256",
            "--audit-log-path=log --audit-policy-file=FILE",
            "--config-file=FILE",
        ] {
            for (file, expected) in [("bad.pem", Severity::Refused), ("none", Severity::Unknown)] {
                let findings = check(&unit(&flags.replace("FILE", file)), "3.6.0");
                let severity = findings.last().map(|finding| finding.severity);
                assert_eq!(severity, Some(expected), "{flags}: {findings:?}");
            }
        }
    }

    #[test]
    fn incomplete_settings_are_unknown() {
        let pod = "{kind: Pod, spec: {containers: [{command: [etcd], env: \
                   [{name: ETCD_AUTH_TOKEN, valueFrom: {secretKeyRef: {}}}]}]}}";
        for (text, storage_version) in [("ETCD_ENABLE_V2=true", ""), (pod, "3.6.0")] {
            let findings = check(text, storage_version);
            assert!(findings.iter().any(|finding| finding.severity == Severity::Unknown), "{text}");
        }
    }

    #[test]
    fn findings_do_not_suggest_flags_that_etcd_3_5_rejects() {
        let flags = "--experimental-initial-corrupt-check --experimental-enable-lease-checkpoint \
                     --experimental-watch-progress-notify-interval=5s \
                     --experimental-txn-mode-write-with-shared-buffer=false";
        for finding in check(&unit(flags), "3.6.0") {
            assert!(!finding.text.replace("--experimental-", "").contains("--"), "{finding:?}");
        }
    }

    #[test]
    fn old_versions_are_refused_only_beside_other_members_with_authentication() {
        for (version, members, has_auth, is_refused) in [
            ("3.5.16", 3, true, true),
            ("3.5.16", 1, true, false),
            ("3.5.16", 3, false, false),
            ("3.6.14", 3, true, false),
            ("3.4.37", 1, false, true),
        ] {
            let status = pb::StatusResponse { version: version.to_owned(), ..Default::default() };
            let findings = check_cluster(&status, members, has_auth);
            assert_eq!(
                findings.iter().any(|finding| finding.severity == Severity::Refused),
                is_refused,
                "{version} {members}"
            );
        }
    }
}
