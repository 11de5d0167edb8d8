//! Finds the settings, certificates and data with which Mainstay would not start, or would behave
//! differently. It runs the same checks as a starting member, and never writes to a file.
//!
//! The user must be able to roll back, so no finding may suggest a change that their current etcd
//! would reject.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use mainstay_config::table::{self, FlagSupport};
use mainstay_config::{Config, ConfigNotice};
use mainstay_env_os::OsDisk;
use mainstay_etcdutl::v2store::{self, V2Content};
use mainstay_invocation::{LoadError, MemberInvocation, Remark};
use mainstay_proto::etcdserverpb as pb;
use mainstay_startup_files::{StartupCheckError, check_files};
use mainstay_types::{DataDir, MIN_COMPATIBLE_VERSIONS, Version};

use super::outcome::{CheckedMember, Severity, StartupFinding};

const FIX_HINT: &str = "Fix this in a way that your etcd also accepts, and run the trial again";
pub(super) const LITERAL_VALUES_HINT: &str =
    "Pass a file that has the member's flags or ETCD_ variables with literal values";
const ACCESS_HINT: &str = "Run the trial on the member's host, as root or as the member's user";

fn refusal_finding(subject: impl Into<String>, text: impl Into<String>) -> StartupFinding {
    StartupFinding { severity: Severity::Refused, subject: subject.into(), text: text.into() }
}

fn unchecked_finding(subject: impl Into<String>, reason: impl std::fmt::Display) -> StartupFinding {
    StartupFinding {
        severity: Severity::Unknown,
        ..refusal_finding(subject, format!("not checked: {reason}"))
    }
}

fn note_finding(subject: impl Into<String>, text: impl Into<String>) -> StartupFinding {
    StartupFinding { severity: Severity::Note, ..refusal_finding(subject, text) }
}

/// Checks a member's settings, and the files and data directory they refer to.
pub(super) fn check_member(
    mut invocation: MemberInvocation,
    status: &pb::StatusResponse,
) -> (Option<CheckedMember>, Vec<StartupFinding>) {
    let to_note = |Remark { subject, text }| note_finding(subject, text);
    let mut findings = Vec::from_iter(invocation.ignored.drain(..).map(to_note));
    let Some(config) = check_settings(&mut invocation, &mut findings) else {
        return (None, findings);
    };

    if config.cors.is_empty() {
        findings.push(note_finding(
            "--cors",
            "is not set, so Mainstay refuses requests from web pages, which etcd accepts. If a \
             page calls this member from a browser, list the page's origin",
        ));
    }

    for (subject, result) in check_files(&config, &|path| resolve_readable(&invocation, path)) {
        match result {
            Ok(()) => {}
            Err(StartupCheckError::Inaccessible(error)) => {
                findings.push(unchecked_finding(subject, error))
            }
            Err(StartupCheckError::Invalid(error)) => {
                findings.push(refusal_finding(subject, error.to_string()))
            }
        }
    }

    // A cluster of version 3.6 or later cannot write v2 keys.
    let may_have_v2_keys = status.storage_version.parse().ok() < Some(Version::major_minor(3, 6));
    if may_have_v2_keys && !config.drops_v2_keys {
        match find_v2_keys(&invocation, &config, status) {
            Ok(None) => {}
            Ok(Some(content)) => findings.push(refusal_finding(
                "v2 keys",
                format!(
                    "found in {content}. Mainstay does not start on them: migrate them \
                     (docs/reference/v2.md), or drop them with \
                     --v2-deprecation=write-only-drop-data"
                ),
            )),
            Err(error) => findings.push(unchecked_finding("v2 keys", error)),
        }
    }

    let data_dir = config.data_dir.display().to_string();
    (Some(CheckedMember { name: config.name, data_dir }), findings)
}

/// Loads the settings. Flags that cannot be parsed are reported and left out, so that one trial
/// finds all of them.
fn check_settings(
    invocation: &mut MemberInvocation,
    findings: &mut Vec<StartupFinding>,
) -> Option<Box<Config>> {
    // With a part missing, even a refusal could be wrong.
    if !invocation.unknown.is_empty() {
        for Remark { subject, text } in &invocation.unknown {
            findings.push(unchecked_finding(subject, format!("{text}. {LITERAL_VALUES_HINT}")));
        }
        return None;
    }

    for Remark { subject, text } in invocation.remove_rejected_flags() {
        findings.push(refusal_finding(subject, format!("{text}. {FIX_HINT}")));
    }

    let mut notices = Vec::new();
    let result = invocation.load(&mut notices);
    findings.extend(notices.into_iter().filter_map(notice_to_finding));
    findings.extend(invocation.flag_names().filter_map(check_ignored_flag));

    findings.push(match result {
        Ok(settings) => return Some(settings.config),
        Err(LoadError::Unknown(error)) => {
            unchecked_finding("settings", format!("{error}. {ACCESS_HINT}"))
        }
        Err(LoadError::Invalid(error)) => {
            refusal_finding("settings", format!("{error}. {FIX_HINT}"))
        }
    });
    None
}

/// Returns this host's path for a path in the member's settings, if it can be opened.
fn resolve_readable(invocation: &MemberInvocation, path: &Path) -> Result<PathBuf> {
    let path = invocation.resolve(path).map_err(|error| {
        anyhow!("{error}. Pass a copy of the settings with absolute paths of this host")
    })?;
    File::open(&path)
        .map_err(|error| anyhow!("cannot open {}: {error}. {ACCESS_HINT}", path.display()))?;
    Ok(path)
}

fn notice_to_finding(notice: ConfigNotice) -> Option<StartupFinding> {
    match notice {
        ConfigNotice::Warn(text) => Some(note_finding("settings", text)),
        ConfigNotice::UnknownVariable { name, .. } => {
            Some(note_finding(name, "is not a variable that Mainstay reads"))
        }
        // Do not suggest a flag's new name. Mainstay accepts the old name too, whereas etcd 3.5
        // rejects the new one, which would prevent a rollback.
        ConfigNotice::Renamed { .. }
        | ConfigNotice::Info(_)
        | ConfigNotice::UsedVariable { .. }
        | ConfigNotice::UsedFile { .. } => None,
    }
}

/// Returns a note if Mainstay accepts the flag but ignores it.
fn check_ignored_flag(name: &str) -> Option<StartupFinding> {
    let FlagSupport::NotNeeded(reason) = table::find(name)?.status else { return None };
    let text =
        format!("has no effect in Mainstay ({reason}). Keep it while you may return to etcd");
    Some(note_finding(format!("--{name}"), text))
}

/// Searches the data directory for keys of the v2 API, which a snapshot lacks.
fn find_v2_keys(
    invocation: &MemberInvocation,
    config: &Config,
    status: &pb::StatusResponse,
) -> Result<Option<V2Content>> {
    let layout =
        DataDir::with_wal_dir(&config.data_dir, config.wal_dir.clone().unwrap_or_default());
    let snap_dir = resolve_readable(invocation, &layout.snap)?;
    let wal_dir = resolve_readable(invocation, &layout.wal)?;

    let wal_owner = mainstay_wal::read_owner(&OsDisk, &wal_dir)?;
    ensure!(
        wal_owner.cluster.0 == status.header.unwrap_or_default().cluster_id,
        "{} belongs to another cluster. Pass the settings of the running member to --config",
        wal_dir.display()
    );

    v2store::find_v2_content(&OsDisk, &wal_dir, &snap_dir).map_err(|error| anyhow!(error.message))
}

/// Checks the version and alarms of a cluster. `has_auth` comes from the snapshot, because calling
/// `AuthStatus` would append an entry to etcd's Raft log.
pub(super) fn check_cluster_compatibility(
    status: &pb::StatusResponse,
    member_count: usize,
    has_auth: bool,
) -> Vec<StartupFinding> {
    let alarms = status.errors.iter().map(|alarm| {
        note_finding("alarm", format!("{alarm}: resolve its cause before you switch"))
    });
    let mut findings: Vec<StartupFinding> = alarms.collect();

    let version =
        status.version.split('-').next().and_then(|release| release.parse::<Version>().ok());
    let is_same_minor = |min_version: &&Version| {
        Some(min_version.without_patch()) == version.map(Version::without_patch)
    };
    let text = match MIN_COMPATIBLE_VERSIONS.iter().find(is_same_minor) {
        None => "Mainstay replaces etcd 3.5, 3.6 and 3.7: upgrade to one of them first".to_owned(),
        Some(min_version) if has_auth && version < Some(*min_version) && member_count > 1 => {
            format!(
                "with authentication enabled, Mainstay cannot run in the same cluster as this \
             version. Upgrade to {min_version} first, or stop all members and switch their \
             binaries together"
            )
        }
        Some(_) => return findings,
    };
    findings.push(refusal_finding(format!("etcd {}", status.version), text));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks `text` as a configuration file. `/DIR` in it is replaced with a temporary directory
    /// that contains an invalid `bad.pem`.
    fn check_config_text(text: &str, storage_version: &str) -> Vec<StartupFinding> {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("trial.service");
        let text = text.replace("/DIR", &directory.path().to_string_lossy());
        std::fs::write(&path, text).expect("write the configuration");
        std::fs::write(directory.path().join("bad.pem"), "bad").expect("write bad.pem");

        let storage_version = storage_version.to_owned();
        let status = pb::StatusResponse { storage_version, ..Default::default() };
        check_member(MemberInvocation::from_file(&path).expect("valid settings"), &status).1
    }

    fn systemd_unit_with_flags(flags: &str) -> String {
        format!(
            "[Service]\nWorkingDirectory=/DIR\nExecStart=/bin/etcd --name=a --data-dir=d {flags}"
        )
    }

    /// An invalid file would prevent the startup, whereas a missing file cannot be checked.
    #[test]
    fn trial_distinguishes_invalid_files_from_missing_files() {
        for flags in [
            "--peer-cert-file=FILE --peer-key-file=FILE",
            "--cert-file=FILE --key-file=FILE --listen-metrics-urls=https://127.0.0.1:1",
            "--auth-token=jwt,priv-key=FILE,sign-method=RS256",
            "--audit-log-path=log --audit-policy-file=FILE",
            "--config-file=FILE",
        ] {
            for (file, expected) in [("bad.pem", Severity::Refused), ("none", Severity::Unknown)] {
                let findings = check_config_text(
                    &systemd_unit_with_flags(&flags.replace("FILE", file)),
                    "3.6.0",
                );
                let severity = findings.last().map(|finding| finding.severity);
                assert_eq!(severity, Some(expected), "{flags}: {findings:?}");
            }
        }
    }

    #[test]
    fn trial_reports_that_web_pages_are_refused_unless_cors_is_set() {
        for (flags, is_reported) in [("", true), ("--cors=*", false)] {
            let findings = check_config_text(&systemd_unit_with_flags(flags), "3.6.0");
            let has_note = findings.iter().any(|finding| finding.subject == "--cors");
            assert_eq!(has_note, is_reported, "{findings:?}");
        }
    }

    #[test]
    fn trial_reports_client_certificates_that_would_not_be_checked() {
        for text in
            [&systemd_unit_with_flags("--client-cert-auth"), "name: a\nclient-cert-auth: true"]
        {
            let mut findings = check_config_text(text, "3.6.0");
            findings.retain(|finding| finding.severity != Severity::Note);
            let [finding] = &findings[..] else { panic!("{findings:?}") };
            assert_eq!(finding.severity, Severity::Refused);
            assert!(finding.text.contains("client-cert-auth"), "{finding:?}");
        }
    }

    #[test]
    fn trial_reports_unresolvable_settings_as_unknown() {
        let pod = "{kind: Pod, spec: {containers: [{command: [etcd], env: \
                   [{name: ETCD_AUTH_TOKEN, valueFrom: {secretKeyRef: {}}}]}]}}";
        for (text, storage_version) in [("ETCD_ENABLE_V2=true", ""), (pod, "3.6.0")] {
            let findings = check_config_text(text, storage_version);
            assert!(findings.iter().any(|finding| finding.severity == Severity::Unknown), "{text}");
        }
    }

    #[test]
    fn trial_shows_unknown_key_of_configuration_file() {
        let findings = check_config_text("name: a\ndata_dir: /d\n", "3.6.0");
        let is_shown = |finding: &StartupFinding| {
            finding.text.contains("data_dir") && finding.text.contains("line 2")
        };
        assert!(findings.iter().any(is_shown), "{findings:?}");
    }

    #[test]
    fn trial_names_member_whose_flags_continue_on_second_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("etcd.env");
        std::fs::write(&path, "ETCD_OPTS=\"--name=a \\\n  --data-dir=/d\"").unwrap();

        let invocation = MemberInvocation::from_file(&path).unwrap();
        let member = check_member(invocation, &pb::StatusResponse::default()).0.unwrap();
        assert_eq!([member.name, member.data_dir], ["a", "/d"]);
    }

    #[test]
    fn trial_never_suggests_flags_rejected_by_etcd_3_5() {
        let flags = "--experimental-initial-corrupt-check --experimental-enable-lease-checkpoint \
                     --experimental-watch-progress-notify-interval=5s \
                     --experimental-txn-mode-write-with-shared-buffer=false";
        for finding in check_config_text(&systemd_unit_with_flags(flags), "3.6.0") {
            assert!(!finding.text.replace("--experimental-", "").contains("--"), "{finding:?}");
        }
    }

    /// etcd 3.4 is always rejected. An old patch release of a supported version is rejected only
    /// if the cluster has several members and authentication is enabled.
    #[test]
    fn trial_rejects_incompatible_etcd_versions() {
        for (version, member_count, has_auth, is_refused) in [
            ("3.5.16", 3, true, true),
            ("3.5.16", 1, true, false),
            ("3.5.16", 3, false, false),
            ("3.6.14", 3, true, false),
            ("3.4.37", 1, false, true),
        ] {
            let status = pb::StatusResponse { version: version.to_owned(), ..Default::default() };
            let findings = check_cluster_compatibility(&status, member_count, has_auth);
            assert_eq!(
                findings.iter().any(|finding| finding.severity == Severity::Refused),
                is_refused,
                "{version} {member_count}"
            );
        }
    }
}
