//! The checks that `kubeadm-archive` makes before it changes anything.

use std::path::{Component, Path};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_client::ClientOptions;
use mainstay_etcd_admin::EtcdClientPool;
use mainstay_local_host::process::{block_on, run_with_timeout};
use mainstay_restore::MemberSettings;

use super::fetch_metrics;
use crate::files::HostFiles;
use crate::kinds::ARCHIVE_VOLUME;
use crate::manifest;
use crate::runbooks::archive_access::ArchiveAccess;
use crate::runbooks::host::{EtcdctlTarget, RunbookHost};
use crate::runbooks::restore_plan::read_if_exists;

/// The longest time for reading an archive's newest base and the log after it.
const STORE_TIMEOUT: Duration = Duration::from_hours(1);

/// Fails if somebody else is in charge of the member's manifest.
pub(super) fn check_host(host: &RunbookHost) -> Result<()> {
    let files = HostFiles::new(&host.root);
    ensure!(!files.has_unfinished_restore()?, "finish or abort the unfinished restore first");
    ensure!(
        !(files.is_operator_installed() && files.is_archive_managed()?),
        "the operator manages this archive: change spec.archive of the object etcd instead"
    );
    Ok(())
}

/// Fails for a directory that is not on the archive's volume.
pub(super) fn check_url(url: &str) -> Result<()> {
    let Some(path) = url.strip_prefix("file://").map(Path::new) else {
        let scheme = url.split_once("://").map(|(scheme, _)| scheme);
        ensure!(
            matches!(scheme, Some("s3" | "gs" | "az")),
            "the URL must begin with s3://, gs:// or az://, or be file://{ARCHIVE_VOLUME}"
        );
        return Ok(());
    };
    let leaves_volume = path.components().any(|part| part == Component::ParentDir);
    ensure!(
        path.starts_with(ARCHIVE_VOLUME) && !leaves_volume,
        "a directory must be {ARCHIVE_VOLUME} or below it. Mount your disk there"
    );
    Ok(())
}

/// Fails unless the member is known to accept the archive's flags.
pub(super) fn check_member_is_mainstay(yaml: &str) -> Result<()> {
    let metrics = fetch_metrics(yaml).context("the member must be running")?;
    ensure!(
        metrics.contains("\nmainstay_"),
        "the member runs upstream etcd, which has no archive: change its image first"
    );
    Ok(())
}

/// Fails unless the store responds to the new settings, and their keys open what it already has.
pub(super) fn check_store(host: &RunbookHost, member: &MemberSettings, url: &str) -> Result<()> {
    let mut access = ArchiveAccess::new(host, member, url);
    if let Some(config_path) = &access.config {
        check_named_files_are_in_pod(host, member, config_path)?;
    }
    let temp_dir = tempfile::tempdir()?;
    if access.keys.as_ref().is_some_and(|path| !path.exists()) {
        access.add_derived_key(host, &temp_dir.path().join("keys.yaml"))?;
    }
    if let Some(dir) = access.url.strip_prefix("file://")
        && !Path::new(dir).try_exists().with_context(|| dir.to_owned())?
    {
        return Ok(());
    }

    let _spinner = start_spinner("Checking the store");
    let mut status = access.check_command("status");
    status.stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = run_with_timeout(&mut status, STORE_TIMEOUT)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The command also fails for an archive that is only old, but then it has printed its table.
    ensure!(
        !output.stdout.is_empty() || stderr.contains("has no archive"),
        "cannot open the archive: {}\nAll hosts need the same settings and keys",
        stderr.trim().trim_start_matches("Error: ")
    );
    Ok(())
}

/// Fails if a setting names a file, such as a CA, that the member would not find under that path.
fn check_named_files_are_in_pod(
    host: &RunbookHost,
    member: &MemberSettings,
    config_path: &Path,
) -> Result<()> {
    let config = read_if_exists(config_path)?.unwrap_or_default();
    let settings = config.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    for (name, value) in settings.filter_map(|line| line.split_once('=')) {
        let value = shlex::Shlex::new(value).next().unwrap_or_default();
        let path = Path::new(&value);
        let host_path = if path.is_absolute() { host.path(&value) } else { path.to_owned() };
        // Only the value's existence as a file shows that it is a path, and not a secret.
        if !host_path.is_file() {
            continue;
        }

        // The target of a link must be in the pod too.
        let target = host_path.canonicalize().with_context(|| value.clone())?;
        let mounts = member.invocation.mounts.iter().flatten();
        let mut host_dirs = mounts.filter_map(|(_, dir)| dir.as_ref());
        let is_target_mounted =
            host_dirs.any(|dir| dir.canonicalize().is_ok_and(|dir| target.starts_with(dir)));
        let is_same_file = member.invocation.resolve(path).is_ok_and(|path| path == host_path);
        ensure!(
            is_same_file && is_target_mounted,
            "{name} in {} names {value}, which the member cannot see in its pod. Copy that file to \
             /etc/kubernetes/pki/etcd, and use its full path there",
            config_path.display()
        );
    }
    Ok(())
}

/// Fails if the member's restart would cost a quorum that the cluster could keep.
pub(super) fn check_member_can_restart(host: &RunbookHost, yaml: &str) -> Result<()> {
    let endpoint = &manifest::client_url(yaml).context("etcd.yaml has no client URL")?;
    let [ca_file, cert, key] = EtcdctlTarget::tls_files_from_manifest(host, yaml);
    let etcd = EtcdClientPool::new(ClientOptions {
        ca_file,
        cert_and_key_files: cert.zip(key),
        ..ClientOptions::default()
    });

    block_on(async {
        let list = match etcd.member_list(endpoint).await {
            Ok(list) => list,
            // A member that is down has no part in a quorum.
            Err(_) if !is_listening(endpoint).await => return Ok(()),
            Err(error) => bail!("the member has not reached a quorum: {error}"),
        };
        let local_id = list.header.unwrap_or_default().member_id;
        let voters = Vec::from_iter(list.members.iter().filter(|member| !member.is_learner));
        let mut failed_names = Vec::new();
        for voter in voters.iter().filter(|voter| voter.id != local_id) {
            let is_healthy = match voter.client_ur_ls.first() {
                Some(url) => etcd.members(url).await.is_ok(),
                None => false,
            };
            if !is_healthy {
                failed_names.push(voter.name.escape_debug().to_string());
            }
        }

        // One or two members never have a quorum during a restart.
        let remaining_count = voters.len().saturating_sub(1 + failed_names.len());
        ensure!(
            failed_names.is_empty() || remaining_count > voters.len() / 2,
            "restarting this member would stop the cluster, because these do not respond: {}",
            failed_names.join(", ")
        );
        Ok(())
    })
}

async fn is_listening(endpoint: &str) -> bool {
    match mainstay_config::Url::parse(endpoint) {
        Ok(url) => mainstay_restore::is_responding(url.host(), url.port()).await,
        Err(_) => true,
    }
}
