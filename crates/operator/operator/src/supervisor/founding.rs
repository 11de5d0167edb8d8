//! Founds a cluster of one member, empty, from a backup, or from the database of a copied volume.
//!
//! The member first runs in the staging directory, where no client reaches it. So a cluster with a
//! root password is never open, and an interrupted founding leaves nothing behind.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_client::Options;
use mainstay_config::ArchiveConfig;
use mainstay_encryption::Keys;
use tracing::info;

use super::data_dir::DataDir;
use super::process::{Process, run, tool};
use super::settings::Settings;
use crate::etcd::Etcd;

pub(super) async fn found(settings: &Settings<'_>, data: &DataDir) -> Result<()> {
    let staging = data.staging()?;
    let prepared = staging.join("data");
    let own = &settings.hosts[settings.own];
    let mut identity: Vec<OsString> = vec![
        format!("--name={}", own.name).into(),
        format!("--initial-advertise-peer-urls={}", own.peer_url).into(),
        format!("--initial-cluster={0}={1}", own.name, own.peer_url).into(),
        // The ids differ from those of every earlier cluster on these hosts.
        format!("--initial-cluster-token={}", jiff::Timestamp::now().as_nanosecond()).into(),
    ];
    identity.extend(["--data-dir".into(), prepared.clone().into()]);
    let is_copy = data.has_member()?;
    let source = if is_copy { Some(data.db()) } else { snapshot(settings, &staging).await? };
    if let Some(snapshot) = source {
        let mut restore = tool("etcdutl")?;
        restore.args(["snapshot", "restore"]).arg(&snapshot).args(&identity);
        // Unlike a snapshot file, a member's database does not end with a hash.
        restore.args(is_copy.then_some("--skip-hash-check"));
        run(&mut restore)
            .await
            .with_context(|| format!("cannot restore {}", snapshot.display()))?;
    }
    run_privately(settings, &staging, &identity).await?;
    data.install(&prepared)?;
    info!("bootstrapped a cluster");
    Ok(())
}

/// Returns the snapshot file that the cluster begins with, if any.
async fn snapshot(settings: &Settings<'_>, staging: &Path) -> Result<Option<PathBuf>> {
    let flags = settings.flags;
    let archive = settings.member.archive.as_ref();
    if let Some(file) = &flags.restore_snapshot {
        ensure!(file.exists(), "waiting for the snapshot file {}", file.display());
        return Ok(Some(file.clone()));
    }
    let mut etcdctl = tool("etcdctl")?;
    etcdctl.envs(archive.and_then(|it| Some(("ETCD_ARCHIVE_CONFIG", it.config.as_ref()?))));
    etcdctl.envs(archive.and_then(|it| Some(("ETCD_ARCHIVE_KEYS", it.keys.as_ref()?))));
    if let Some(url) = &flags.restore_archive {
        let file = staging.join("exported.db");
        let moment = flags.restore_time.as_ref().map(|time| format!("--to-time={time}"));
        etcdctl.args(["archive", "export", &moment.unwrap_or("--latest".into()), url]).arg(&file);
        run(&mut etcdctl).await.with_context(|| format!("cannot restore from {url}"))?;
        return Ok(Some(file));
    }
    let Some(archive) = archive.cloned() else { return Ok(None) };
    let url = archive.url.clone();
    let is_empty = tokio::task::spawn_blocking(move || is_archive_empty(&archive))
        .await?
        .with_context(|| format!("cannot tell whether {url} contains a cluster's data"))?;
    ensure!(
        is_empty,
        "all volumes are empty, but {url} contains the data of a cluster. Restore it with the \
         chart's value restore.archive or with --restore-archive, or archive to another URL"
    );
    Ok(None)
}

/// Returns whether an archive has no objects. Damaged and encrypted objects count as data.
fn is_archive_empty(config: &ArchiveConfig) -> Result<bool> {
    let keys = Arc::new(Keys::new(config.keys.as_deref()));
    let archive = mainstay_archive_store::open(&config.url, config.config.as_deref(), keys, None)?;
    for timeline in archive.timelines()? {
        if !archive.objects(timeline)?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Runs the member on sockets in the staging directory until it serves, and sets the password.
async fn run_privately(
    settings: &Settings<'_>,
    staging: &Path,
    identity: &[OsString],
) -> Result<()> {
    let [clients, peers] =
        ["c", "p"].map(|name| format!("unix://{}", staging.join(name).display()));
    let mut etcd = Command::new(&settings.flags.command[0]);
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_for_member(name)) {
        etcd.env_remove(name);
    }
    let version = settings.member.initial_cluster_version;
    etcd.args(identity)
        .arg(format!("--initial-cluster-version={}.{}", version.major, version.minor));
    etcd.arg(format!("--bcrypt-cost={}", settings.member.auth.bcrypt_cost));
    etcd.args(["--log-level=error", "--listen-peer-urls", &peers]);
    etcd.args(["--listen-client-urls", &clients, "--advertise-client-urls"]);
    let mut member = Process::start(etcd.arg(settings.hosts[settings.own].client_url.as_str()))?;
    while mainstay_client::http_get(&clients, &Options::default(), "/version").await.is_err() {
        ensure!(member.runs(), "the new member has exited");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if let Some(password) = settings.root_password()? {
        Etcd::new(Options::default()).enable_auth(&clients, &password).await?;
    }
    member.stop().await.map(drop)
}

fn is_for_member(variable: &OsString) -> bool {
    variable.as_encoded_bytes().starts_with(b"ETCD_") || variable == "NOTIFY_SOCKET"
}
