//! Stages the first member of a cluster: empty, from a backup, or from a survivor.
//!
//! The supervisor calls these functions itself, and the `cluster` commands call them on a host. They
//! block, and need the member's user and environment.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mainstay_archive::{Archive, choose_newest_timeline};
use mainstay_config::{ArchiveConfig, ClusterState};
use mainstay_encryption::EncryptionKeys;
use mainstay_local_host::process::tool_command;
use mainstay_restore::{
    Backup, BackupSource, MemberDir, MemberSettings, Risk, StageOptions, StagedMember,
    stage_member, try_member,
};
use serde::{Deserialize, Serialize};

use super::recovery;

/// What to stage.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StageRequest {
    /// The data, or `None` for an empty cluster.
    pub(crate) source: Option<BackupSource>,
    /// The revision of the data that is being replaced, or 0 if that is unknown.
    pub(crate) current_revision: i64,
    pub(crate) root_password: Option<String>,
    pub(crate) accepted: Vec<Risk>,
    pub(crate) timeout: Duration,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StageResult {
    pub(crate) member: StagedMember,
    pub(crate) backup: Option<Backup>,
    /// For a survivor, a sentence with its revision and that of the archive.
    pub(crate) archive_comparison: Option<String>,
}

/// Prepares the first member of a new cluster next to the old data, without installing it.
pub(crate) fn stage(settings: &MemberSettings, request: &StageRequest) -> Result<StageResult> {
    let StageRequest { source, current_revision, root_password, accepted, timeout } = request;
    match source {
        None => check_may_be_empty(settings)?,
        Some(BackupSource::File(path)) => {
            ensure!(path.exists(), "waiting for the snapshot file {}", path.display());
        }
        Some(_) => {}
    }

    let staging_dir = settings.data_dir.create_staging_dir()?;
    let build_export = |url: &str| Ok(build_export_command(settings, url));
    let open = |source: &BackupSource| source.open(&staging_dir, build_export, accepted, *timeout);
    let backup = source.as_ref().map(open).transpose()?;
    let options = StageOptions {
        backup: backup.as_ref(),
        bump_revision: None,
        current_revision: *current_revision,
        root_password: root_password.as_deref(),
        accepted,
        timeout: *timeout,
    };

    let mut archive_comparison = None;
    let member = match (source, &backup) {
        (Some(BackupSource::Survivor { dir, .. }), Some(backup)) => {
            let revision = backup.facts.revision;
            archive_comparison = Some(compare_survivor_with_archive(settings, revision, accepted)?);
            let survivor = MemberDir::new(dir);
            recovery::build_member(&survivor, backup, &staging_dir.member(), *current_revision)
                .with_context(|| format!("cannot recover {}", dir.display()))
                .map_err(|error| staging_dir.clarify(&error))?;
            try_member(settings, &staging_dir, options)?
        }
        _ => stage_member(settings, &staging_dir, options)?,
    };
    Ok(StageResult { member, backup, archive_comparison })
}

fn build_export_command(settings: &MemberSettings, url: &str) -> Command {
    let mut export = tool_command("etcdutl");
    export.args(["archive", "export", url]);
    if let Some(ArchiveConfig { config, keys, .. }) = &settings.config.archive {
        export.envs(config.iter().map(|path| ("ETCD_ARCHIVE_CONFIG", path)));
        export.envs(keys.iter().map(|path| ("ETCD_ARCHIVE_KEYS", path)));
    }
    export
}

fn check_may_be_empty(settings: &MemberSettings) -> Result<()> {
    ensure!(
        settings.config.initial_cluster_state == ClusterState::New,
        "initial-cluster-state is existing, which forbids creating an empty cluster"
    );
    let Some(archive) = &settings.config.archive else { return Ok(()) };
    let url = &archive.url;
    // The member cannot apply its rule here, because it is created without its archive's flags.
    let has_data = open_archive(archive)
        .and_then(|archive| Ok(archive.has_data()?))
        .with_context(|| format!("cannot tell whether {url} contains a cluster's data"))?;
    ensure!(
        !has_data,
        "all volumes are empty, but {url} contains the data of a cluster. Restore it with the \
         chart's value restore.archive or `mainstay-operator cluster restore`, or archive to another URL"
    );
    Ok(())
}

fn open_archive(config: &ArchiveConfig) -> Result<Archive> {
    let keys = Arc::new(EncryptionKeys::new(config.keys.as_deref()));
    Ok(mainstay_archive_store::open(&config.url, config.config.as_deref(), keys, None)?)
}

/// Checks that a recovery from a survivor at `revision` loses no write that its archive has. Returns
/// a sentence with the revisions of both.
pub(super) fn compare_survivor_with_archive(
    settings: &MemberSettings,
    revision: i64,
    accepted: &[Risk],
) -> Result<String> {
    let survivor = format!("the survivor has revision {revision}");
    let Some(config) = &settings.config.archive else { return Ok(survivor) };

    let read_archive_revision = || {
        let newest = choose_newest_timeline(&open_archive(config)?)?;
        anyhow::Ok(newest.map_or(0, |(timeline, _)| timeline.last_object.bound.revision))
    };
    let problem = match read_archive_revision() {
        Ok(archived) if archived <= revision => {
            return Ok(format!("{survivor}, and the archive has {archived}"));
        }
        Ok(archived) => format!(
            "{survivor}, but the archive has {archived}. To keep those writes, restore the archive \
             instead"
        ),
        Err(error) => format!("{survivor}, but the archive cannot be compared: {error:#}"),
    };
    Risk::ArchiveAhead.require(accepted, &problem)?;
    Ok(problem)
}
