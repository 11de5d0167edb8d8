//! Makes a lone member from the archive, in a data directory without a log.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use mainstay_archive::{
    Archive, ArchiveError, Progress, Replay, ReplayError, SILENCE, Target, Timeline, choose_newest,
    format_time, free_revision,
};
use mainstay_cli::standby::DIRECTORY;
use mainstay_config::{ArchiveRestore, ClusterState, Config};
use mainstay_env::{Clock as _, Disk, Rng as _};
use mainstay_env_os::{OsClock, OsDisk, OsRng};
use mainstay_snapshot_file::{InitialMembers, Restore};
use mainstay_types::DataDir;
use mainstay_wal::WalOptions;

use super::failures::{Failures, RETRY_INTERVAL};
use super::number_file;
use crate::options::texts;

/// File with the [`cluster_number`] of a restore that has begun.
const CLUSTER_FILE: &str = "cluster";

/// Creates the directory for the files of `--archive-restore` and `--archive-follow`.
pub(super) fn directory(config: &Config) -> anyhow::Result<PathBuf> {
    let path = config.data_dir.join(DIRECTORY);
    let made = mainstay_env_os::create_private_directory(&path);
    made.with_context(|| format!("{} cannot be created", path.display())).map(|()| path)
}

/// Refuses flags that describe more than one member.
pub(super) fn check_flags(config: &Config) -> anyhow::Result<()> {
    let own = format!("{}=", config.name);
    ensure!(
        config.initial_cluster_state == ClusterState::New
            && config.initial_cluster.split(',').all(|member| member.starts_with(&own)),
        "--archive-restore and --archive-follow create a new single-member cluster: remove other \
         members from --initial-cluster, and do not set --initial-cluster-state=existing"
    );
    Ok(())
}

/// Restores the newest state, unless the archive is empty. Waits while store or keys are away,
/// and while another member writes the archive.
pub(super) fn newest(
    archive: &Archive,
    config: &Config,
    (how, interval): (ArchiveRestore, Duration),
) -> anyhow::Result<()> {
    let (disk, silent): (Arc<dyn Disk>, Progress) = (Arc::new(OsDisk), Arc::new(|_, _| {}));
    let path = directory(config)?.join("db");
    let replay = || {
        let Some((timeline, highest)) = newest_at_rest(archive, interval + SILENCE)? else {
            return Ok(None);
        };
        tracing::info!("restoring from the archive: {}", timeline.describe());
        let mut replay =
            Replay::begin(archive, &timeline, Target::Latest, (&disk, &path), &silent)?;
        replay.run(Target::Latest, &mut |_, _| {}).map(|()| Some((replay, highest)))
    };
    let mut failures = Failures::new("waiting to restore from the archive");
    let replayed = loop {
        match replay() {
            Err(ReplayError::Archive(
                error @ (ArchiveError::Store { .. } | ArchiveError::Keys(_)),
            )) if !error.is_lasting() => failures.add(&error),
            replayed => break replayed,
        }
        std::thread::sleep(RETRY_INTERVAL);
    };
    let advice = "choose a state with etcdctl archive export, and restore that file";
    let replayed =
        replayed.map_err(|error| anyhow::anyhow!("--archive-restore: {error}; {advice}"))?;
    let Some((replay, highest)) = replayed else {
        ensure!(how == ArchiveRestore::IfEmpty, "--archive-restore=required: the archive is empty");
        tracing::info!("the archive is empty, so this member bootstraps a cluster");
        return Ok(());
    };
    let count = replay.machine().membership().members().count();
    ensure!(
        count == 1,
        "--archive-restore: the archived cluster has {count} members, and the others may still be \
         running: add this member to them, or {advice}"
    );
    make_member(replay, highest, config).map(drop)
}

/// Returns the result of [`choose_newest`], once its member has stopped or has been silent for a while.
fn newest_at_rest(
    archive: &Archive,
    silence: Duration,
) -> Result<Option<(Timeline, i64)>, ReplayError> {
    let mut waits = Failures::new("waiting for another member to stop writing the archive");
    let mut watched = None;
    loop {
        let Some((timeline, highest)) = choose_newest(archive)? else { return Ok(None) };
        let end = (timeline.listing.number, timeline.last.bound);
        watched.take_if(|(before, _)| *before != end);
        let since = watched.get_or_insert_with(|| (end, Instant::now())).1;
        if timeline.has_stopped() || since.elapsed() >= silence {
            return Ok(Some((timeline, highest)));
        }
        waits.add(&timeline.describe());
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Turns a replayed state into the only member of a new cluster. Returns a sentence about it.
pub(super) fn make_member(replay: Replay, highest: i64, config: &Config) -> anyhow::Result<String> {
    let urls = texts(&config.initial_advertise_peer_urls);
    let token = format!("{}-{:x}", config.initial_cluster_token, cluster_number(config)?);
    let members =
        InitialMembers::new(&BTreeMap::from([(config.name.clone(), urls)]), &token, &config.name)?;
    let reached = replay.reached();
    let revision = free_revision(highest, OsClock::new().wall());
    let db = replay.close()?;
    let wanted = Restore {
        snapshot: &db,
        data_dir: &config.data_dir,
        wal_dir: config.wal_dir.as_deref(),
        initial_members: &members,
        skip_hash_check: true,
        bump_revision: 0,
        revision_min: revision,
        drop_alarms: true,
        target_version: None,
        wal: WalOptions::default(),
    };
    mainstay_snapshot_file::restore(&(Arc::new(OsDisk) as Arc<dyn Disk>), &wanted, &mut |_| {})?;
    remove_replay(config);
    let old = reached.revision;
    let time = format_time(reached.time);
    let text = format!("restored revision {old} of {time}; new revisions begin after {revision}");
    tracing::info!("{text}");
    Ok(text)
}

/// Returns the random part of the new cluster's token, which keeps old members away. A restore
/// that is repeated after a crash needs the same ids, to recognize its log in `--wal-dir`.
fn cluster_number(config: &Config) -> anyhow::Result<u64> {
    let path = directory(config)?.join(CLUSTER_FILE);
    let number = number_file::read(&path)?.unwrap_or_else(|| OsRng::new().next_u64());
    number_file::write(&path, number).with_context(|| path.display().to_string())?;
    Ok(number)
}

/// Returns whether a restore has ended before it has named the directory of the member.
pub(super) fn is_interrupted(config: &Config) -> bool {
    config.data_dir.join(DIRECTORY).join(CLUSTER_FILE).exists()
        && !DataDir::new(&config.data_dir).snap.exists()
}

/// Removes the files of a replay from a data directory that has a member.
pub(super) fn remove_replay(config: &Config) {
    for name in ["place", "place.new", "db", "db.new", CLUSTER_FILE, mainstay_cli::standby::SOCKET]
    {
        // They only take room, and mostly do not exist.
        let _ = std::fs::remove_file(config.data_dir.join(DIRECTORY).join(name));
    }
}
