//! Finds the settings, certificates and data with which Mainstay would not start, or would behave
//! differently. The checks are those of the member itself. Files are only read.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstay_config::table::{self, Status};
use mainstay_config::{Config, Input, Loaded, Notice, TlsFiles, load};
use mainstay_env_os::OsDisk;
use mainstay_proto::etcdserverpb as pb;
use mainstay_tls::{ClientTls, ServerTls, TlsSettings};
use mainstay_types::{MIN_COMPATIBLE_VERSIONS, Version};

use super::member_config::MemberConfig;
use super::outcome::{Finding, NOT_CHECKED};
use crate::error::Failure;

fn refused(subject: impl Into<String>, text: impl Into<String>) -> Finding {
    Finding { is_refused: true, subject: subject.into(), text: text.into() }
}

fn note(subject: impl Into<String>, text: impl Into<String>) -> Finding {
    Finding { is_refused: false, ..refused(subject, text) }
}

/// Checks the settings in a file, and the certificates and the data directory that they name.
pub(super) fn check_member(path: &Path) -> Result<Vec<Finding>, Failure> {
    let unreadable = |why| Failure::bad_args(format!("{}: {why:#}", path.display()));
    let (mut given, mut findings) = (MemberConfig::read(path).map_err(unreadable)?, Vec::new());
    let elsewhere =
        "its variables are stored in the cluster. Put them in a file and run a second trial";
    findings.extend(
        given.has_env_from().then(|| note("envFrom", format!("{NOT_CHECKED}: {elsewhere}"))),
    );
    if let Some(config) = check_settings(&mut given, &mut findings) {
        findings.extend(check_tls(&given, &config, "", &config.client_tls));
        findings.extend(check_tls(&given, &config, "peer-", &config.peer_tls));
        findings.extend(check_v2_keys(&given, &config));
    }
    Ok(findings)
}

/// Loads the settings. One that is refused is reported and left out, so that the next one shows.
fn check_settings(given: &mut MemberConfig, findings: &mut Vec<Finding>) -> Option<Box<Config>> {
    loop {
        let read_file = &|path: &str| std::fs::read_to_string(given.on_host(Path::new(path)));
        let input = Input {
            args: &given.flags.concat(),
            env: &given.env,
            read_file,
            default_host: &|| None,
        };
        let error = match load(&input) {
            Loaded::Run { config, notices } => {
                findings.extend(notices.into_iter().filter_map(finding_of));
                findings.extend(
                    given.flags.iter().filter_map(|flag| without_effect(name_of(&flag[0]))),
                );
                return Some(config);
            }
            Loaded::Refused { invalid, .. } => invalid.to_string(),
            Loaded::Print { stderr, .. } => {
                stderr.lines().next().unwrap_or("does not start a member").to_owned()
            }
        };
        let is_named = |name: &str| {
            let mut words = error.split(|it: char| !(it.is_alphanumeric() || "-_".contains(it)));
            words.any(|word| name_of(word) == name || table::variable_of(name_of(word)) == name)
        };
        let subject = if let Some(at) =
            given.flags.iter().position(|flag| is_named(name_of(&flag[0])))
        {
            format!("--{}", name_of(&given.flags.remove(at)[0]))
        } else if let Some(at) = given.env.iter().position(|(name, _)| is_named(name)) {
            given.env.remove(at).0
        } else {
            findings
                .push(refused("settings", format!("{error}. Fix this, and run the trial again")));
            return None;
        };
        findings.push(refused(subject, format!("{error}. Change or remove it")));
    }
}

fn name_of(flag: &str) -> &str {
    flag.trim_start_matches('-').split('=').next().unwrap_or_default()
}

fn finding_of(notice: Notice) -> Option<Finding> {
    match notice {
        Notice::Warn(text) => Some(note("settings", text)),
        Notice::UnknownVariable { name, advice } => {
            Some(note(name, advice.unwrap_or("is ignored and can be removed")))
        }
        _ => None,
    }
}

fn without_effect(name: &str) -> Option<Finding> {
    let Status::NotNeeded(why) = table::find(name)?.status else { return None };
    Some(note(format!("--{name}"), format!("has no effect and can be removed: {why}")))
}

/// Loads the certificates of a listener, and those with which the member dials.
fn check_tls(
    given: &MemberConfig,
    config: &Config,
    flag_prefix: &'static str,
    files: &TlsFiles,
) -> Vec<Finding> {
    let on_host = |path: &Option<PathBuf>| path.as_deref().map(|path| given.on_host(path));
    let settings = |cert, key| {
        Some(TlsSettings {
            flag_prefix,
            trusted_ca_file: on_host(&files.trusted_ca),
            client_cert_auth: files.requires_caller_cert(),
            crl_file: on_host(&files.crl),
            min_version: config.tls_min_version,
            max_version: config.tls_max_version,
            cipher_suites: config.cipher_suites.clone(),
            ..TlsSettings::new(on_host(cert)?, on_host(key)?)
        })
    };
    let listens = settings(&files.cert, &files.key).and_then(|it| ServerTls::load(it).err());
    let dials = settings(&files.client_cert, &files.client_key).filter(|_| !flag_prefix.is_empty());
    let errors = listens.into_iter().chain(dials.and_then(|it| ClientTls::load(it).err()));
    let paths = [&files.cert, &files.key, &files.trusted_ca].map(on_host);
    let unreadable = paths.into_iter().flatten().find(|path| std::fs::File::open(path).is_err());
    let subject = format!("{flag_prefix}certificates");
    let finding = |error| match &unreadable {
        Some(path) => note(
            &subject,
            format!("{NOT_CHECKED}: run the trial where it can read {}", path.display()),
        ),
        None => refused(&subject, format!("{error}")),
    };
    errors.map(finding).collect()
}

/// Looks for keys of the v2 API, which a snapshot lacks.
fn check_v2_keys(given: &MemberConfig, config: &Config) -> Option<Finding> {
    let mut args: Vec<OsString> = vec![
        "check".into(),
        "v2store".into(),
        "--data-dir".into(),
        given.on_host(&config.data_dir).into(),
    ];
    args.extend(
        config.wal_dir.iter().flat_map(|it| ["--wal-dir".into(), given.on_host(it).into()]),
    );
    let (mut out, mut log) = (std::io::sink(), std::io::sink());
    let mut run = mainstay_etcdutl::Context::new(Arc::new(OsDisk), &mut out, &mut log);
    let why = mainstay_etcdutl::run(OsStr::new("etcdutl"), &args, &mut run).err()?.message;
    Some(match why.contains("custom content") {
        true => refused("v2 keys", format!("{why}. See docs/v2.md for how to migrate them")),
        false => {
            note("v2 keys", format!("{NOT_CHECKED}, which matters only up to etcd 3.5: {why}"))
        }
    })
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
        .map(|alarm| note("alarm", format!("{alarm}: disarm it before you switch")));
    let mut findings: Vec<Finding> = alarms.collect();
    let version = status.version.split('-').next().and_then(|it| it.parse::<Version>().ok());
    let is_same_minor =
        |floor: &&Version| Some(floor.without_patch()) == version.map(Version::without_patch);
    let text = match MIN_COMPATIBLE_VERSIONS.iter().find(is_same_minor) {
        None => "Mainstay replaces etcd 3.5, 3.6 and 3.7: upgrade to one of them first".to_owned(),
        Some(floor) if has_auth && version < Some(*floor) && members > 1 => format!(
            "with authentication enabled, Mainstay cannot run in the same cluster as this \
             version. Upgrade to {floor} first, or replace all members at once"
        ),
        Some(_) => return findings,
    };
    findings.push(refused(format!("etcd {}", status.version), text));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(findings.iter().any(|it| it.is_refused), is_refused, "{version} {members}");
        }
    }
}
