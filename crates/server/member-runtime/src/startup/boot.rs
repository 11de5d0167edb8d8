//! Boots a member from its data directory.
//!
//! The member's identity, the membership and all acknowledged writes come from the log. As in
//! etcd, the bootstrap flags are ignored once the directory has a log.
//!
//! An *index checkpoint* is a saved copy of the in-memory key index, which saves startup from
//! reading the whole database. A *received database* is the `.snap.db` file that comes with a
//! leader's snapshot.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{IndexCheckpointError, StateLoadError, StateMachine};
use mainstay_backend::bolt::ChecksumState;
use mainstay_backend::{Backend, BackendError, BackendOptions, ChecksumConfig};
use mainstay_env::Disk;
use mainstay_membership as membership;
use mainstay_raft::{ConfState, Entry, HardState, InitialRaftLog, InitialVoter, Snapshot};
use mainstay_raft_node::{RaftNode, RaftNodeConfig};
use mainstay_types::{Index, MemberId, Term, format_bytes, shell_quote};
use mainstay_wal::{Wal, WalMetadata, WalOptions, WalReplay, snap};

use crate::apply::membership::complete_membership;
use crate::memory_warning::warn_while_loading;
use crate::peers::previous_run::is_blank;
use crate::request::MemberIdentity;
use crate::startup::error::{BootError, disk_error, is_backend_damage};
use crate::startup::log::{OpenedLog, detect_possible_loss, warn_about_lost_entries};
use crate::startup::log_trimmer::{LogTrimmer, is_v2_request};
use crate::startup::v2_keys::check_v2_keys;
use crate::startup::{force_new_cluster, lost_log_marker};
use crate::storage::disk_check::with_lock_check;
use crate::storage::snapshot_receiver::{list_received_dbs, may_be_in_log, received_db_path};
use crate::{Bootstrap, RuntimeOptions};

fn is_disk_full(error: &BackendError) -> bool {
    use mainstay_bolt::Error;
    match error {
        BackendError::Bolt(Error::Full { .. }) => true,
        BackendError::Bolt(Error::Disk { source, .. }) | BackendError::Disk { source, .. } => {
            source.kind() == io::ErrorKind::StorageFull
        }
        _ => false,
    }
}

/// A member that has been loaded from disk or newly created, but whose threads are not running.
pub struct BootedMember {
    /// IDs of the member and its cluster.
    pub identity: MemberIdentity,
    /// The log, open for writing.
    pub wal: Wal,
    /// The database, shared with the state machine.
    pub backend: Backend,
    /// The replicated state.
    pub state_machine: StateMachine,
    /// The Raft node, initialized from the log.
    pub raft_node: RaftNode,
    /// Index of the last entry applied to the state machine.
    pub applied_index: Index,
    /// Whether the member was created during this startup.
    pub is_new: bool,
    /// Whether the member has dropped v2 keys, or stopped after an upgrade from etcd 3.5 but before
    /// taking the snapshot that must follow the upgrade.
    pub needs_snapshot: bool,
    /// The members whose removal is committed, but not applied yet.
    pub unapplied_removals: BTreeSet<MemberId>,
    /// The last index of a log that has no entry from a leader yet, if the member has to ask its
    /// peers whether it has run before.
    pub blank_log_end: Option<Index>,
}

/// Hooks that let tests and the simulator adjust and observe [`boot`].
///
/// Production members use `()`, which changes nothing.
pub trait BootHooks {
    /// Adjusts the options with which the WAL is opened or created.
    fn adjust_wal_options(&mut self, _options: &mut WalOptions) {}

    /// Adjusts the configuration of the Raft node.
    fn adjust_raft_node_config(&mut self, _config: &mut RaftNodeConfig) {}

    /// Returns the number of unused bytes at which the database is defragmented during startup.
    /// 0 disables this defragmentation.
    fn defrag_threshold(&mut self, configured_bytes: u64) -> u64 {
        configured_bytes
    }

    /// Called with the log that follows the snapshot at `_snapshot_index`, before the log is used.
    /// `_broken_snap_count` is the number of damaged `.snap` files that were renamed.
    fn on_log_read(
        &mut self,
        _snapshot_index: Index,
        _broken_snap_count: usize,
        _replay: &mut WalReplay,
    ) {
    }

    /// Called with the state machine if it was loaded from an index checkpoint.
    fn on_index_checkpoint_loaded(&mut self, _state_machine: &StateMachine) {}
}

impl BootHooks for () {}

/// Boots a member from `options.data_dir`, creating the directory if it is missing.
///
/// [`crate::MemberRuntime::start`] boots the member before it spawns any threads. `seed` determines
/// the random values: the ID of the database's commit history (its lineage), Raft's election
/// timeouts, and the contexts of read index requests.
///
/// # Errors
/// Fails if the directory cannot be accessed, or if its files are damaged or inconsistent.
pub fn boot(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    seed: u64,
    hooks: &mut dyn BootHooks,
) -> Result<BootedMember, BootError> {
    mainstay_env_os::prepare_cached_reads();

    // The WAL and the database keep using this disk while the member runs.
    let disk = &with_lock_check(Arc::clone(disk));
    let wal_path = options.wal_path();
    let is_new = !mainstay_wal::exists(&**disk, &wal_path)?;
    prepare_directories(&**disk, options, is_new)?;

    let context = BootContext { disk, options, seed, hooks };
    if !is_new {
        return context.open_existing_member();
    }
    ensure_no_data_without_log(disk, options)?;
    context.create_new_member()
}

/// The arguments of [`boot`], which all startup steps share.
struct BootContext<'a> {
    disk: &'a Arc<dyn Disk>,
    options: &'a RuntimeOptions,
    seed: u64,
    hooks: &'a mut dyn BootHooks,
}

/// Creates the member's directories durably, and removes leftover temporary files.
fn prepare_directories(
    disk: &dyn Disk,
    options: &RuntimeOptions,
    is_new: bool,
) -> Result<(), BootError> {
    let data_dir = &options.data_dir;
    let mut parent_dirs = Vec::new();
    if is_new {
        for dir in [Some(data_dir), options.wal_dir.as_ref()].into_iter().flatten() {
            parent_dirs.extend(list_parent_dirs(disk, dir)?);
        }
    }

    if let Some(metadata) = disk.metadata(data_dir).map_err(disk_error("look at", data_dir))?
        && metadata.is_dir
        && metadata.mode & 0o777 != 0o700
    {
        tracing::warn!(
            dir = %data_dir.display(),
            mode = %format!("{:o}", metadata.mode & 0o777),
            "data directory has different file permission than the recommended 0700"
        );
    }

    let snap_dir = options.snap_path();
    disk.create_dir_all(&snap_dir).map_err(disk_error("create", &snap_dir))?;
    if let Some(wal_dir) = options.wal_dir.as_ref().filter(|_| is_new) {
        disk.create_dir_all(wal_dir).map_err(disk_error("create", wal_dir))?;
    }

    for ParentDir { dir, must_sync } in &parent_dirs {
        match disk.sync_dir(dir) {
            // This startup created nothing in the directory, so the sync is only a precaution.
            Err(error) if !must_sync => {
                tracing::warn!(dir = %dir.display(), %error, "cannot sync a directory above the data or log directory");
            }
            result => result.map_err(disk_error("sync", dir))?,
        }
    }

    // A killed process may not have synced the database's directory entry.
    for dir in [data_dir.as_path(), &options.member_dir(), &snap_dir] {
        disk.sync_dir(dir).map_err(disk_error("sync", dir))?;
    }

    // Remove the temporary files of an interrupted defragmentation or snapshot transfer.
    for name in disk.list(&snap_dir).map_err(disk_error("list", &snap_dir))? {
        if name.starts_with("tmp") || name.starts_with("db.tmp") {
            let path = snap_dir.join(&name);
            disk.remove_file(&path).map_err(disk_error("remove", &path))?;
        }
    }
    Ok(())
}

/// An ancestor of the data directory or the WAL directory.
struct ParentDir {
    dir: PathBuf,
    /// Whether a subdirectory is about to be created in `dir`, which makes a failed sync fatal.
    must_sync: bool,
}

/// Returns the ancestors of `new_dir`, outermost first.
///
/// All of them must be synced, or a power cut could unlink a directory that holds acknowledged
/// writes. That includes existing ones, which a killed process may have created without syncing.
fn list_parent_dirs(disk: &dyn Disk, new_dir: &Path) -> Result<Vec<ParentDir>, BootError> {
    let mut directories = Vec::new();
    let mut child = new_dir;
    for dir in new_dir.ancestors().skip(1) {
        let must_sync = disk.metadata(child).map_err(disk_error("look at", child))?.is_none();
        let parent = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        directories.push(ParentDir { dir: parent.to_owned(), must_sync });
        child = parent;
    }

    directories.reverse();
    Ok(directories)
}

/// Checks that a data directory without a log contains no data either.
///
/// A database with applied entries, or a `.snap` file, shows that there once was a log. Without
/// that log, the member would start and vote with old data under a new identity.
///
/// # Errors
/// Returns [`BootError::Directory`], with advice for the operator, if the directory contains data.
/// Also fails on an I/O error. The directory is left unchanged.
pub fn ensure_no_data_without_log(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
) -> Result<(), BootError> {
    let db_path = options.db_path();
    let snap_dir = options.snap_path();

    let metadata = disk.metadata(&db_path).map_err(disk_error("look at", &db_path))?;
    if metadata.is_some_and(|metadata| metadata.len > 0) {
        let db_options = BackendOptions { no_sync: options.no_fsync, ..BackendOptions::default() };
        let open_result = Backend::open(Arc::clone(disk), &db_path, db_options, &mut |_, _, _| {});
        let description = match open_result.and_then(|open_result| open_result.meta()) {
            // The first startup was interrupted before it created the log.
            Ok(meta) if meta.applied_index.0 == 0 => None,
            Ok(meta) => Some(format!("holds everything up to log entry {}", meta.applied_index)),
            Err(error) if is_backend_damage(&error) => Some(format!("is damaged ({error})")),
            Err(error) => return Err(error.into()),
        };
        if let Some(description) = description {
            return Err(missing_log_error(options, &db_path, &description));
        }
    }

    if disk.metadata(&snap_dir).map_err(disk_error("look at", &snap_dir))?.is_none() {
        return Ok(());
    }
    match snap::list(&**disk, &snap_dir)?.last() {
        Some(name) => {
            let description = format!("covers the log up to entry {}", name.index);
            Err(missing_log_error(options, &snap_dir.join(name.to_string()), &description))
        }
        None => Ok(()),
    }
}

fn missing_log_error(options: &RuntimeOptions, file: &Path, description: &str) -> BootError {
    let db = shell_quote(options.db_path());
    BootError::Directory(format!(
        "{} {description}, but {} has no log: the log was removed or --wal-dir points elsewhere. \
         Set the correct --wal-dir; or, if other members accept writes without this one, remove \
         this member, move its directory aside and add it again; or, if this is the last copy, run \
         `etcdutl snapshot restore {db} --skip-hash-check --data-dir NEW` with this member's name \
         and URLs (it would otherwise start as a new member with old data)",
        file.display(),
        options.wal_path().display(),
    ))
}

/// Defragments the database during startup if that frees at least `threshold_bytes`.
fn defragment_if_above_threshold(
    options: &RuntimeOptions,
    backend: &Backend,
    threshold_bytes: u64,
) -> Result<(), BootError> {
    if threshold_bytes == 0 {
        return Ok(());
    }

    let db_size = backend.size();
    let size_in_use = backend.size_in_use();
    if db_size.saturating_sub(size_in_use) < threshold_bytes {
        tracing::info!(
            "current-db-size-bytes" = db_size,
            "current-db-size" = format_bytes(db_size),
            "current-db-size-in-use-bytes" = size_in_use,
            "current-db-size-in-use" = format_bytes(size_in_use),
            "bootstrap-defrag-threshold-bytes" = threshold_bytes,
            "bootstrap-defrag-threshold" = format_bytes(threshold_bytes),
            "Skipping defragmentation"
        );
        return Ok(());
    }

    tracing::info!(
        path = %options.db_path().display(),
        "current-db-size-bytes" = db_size,
        "current-db-size" = format_bytes(db_size),
        "current-db-size-in-use-bytes" = size_in_use,
        "current-db-size-in-use" = format_bytes(size_in_use),
        "defragmenting"
    );
    match backend.defragment() {
        // Defragmenting needs space for a second file, but the member works fine without it.
        Err(error) if is_disk_full(&error) => {
            tracing::warn!(%error, "not enough disk space to defragment the database; the file is unchanged");
            return Ok(());
        }
        result => result?,
    }

    let new_db_size = backend.size();
    let new_size_in_use = backend.size_in_use();
    mainstay_events::emit!(
        options.events,
        Defragmentation,
        info,
        path = %options.db_path().display(),
        "current-db-size-bytes-diff" = new_db_size as i64 - db_size as i64,
        "current-db-size-bytes" = new_db_size,
        "current-db-size" = format_bytes(new_db_size),
        "current-db-size-in-use-bytes-diff" = new_size_in_use as i64 - size_in_use as i64,
        "current-db-size-in-use-bytes" = new_size_in_use,
        "current-db-size-in-use" = format_bytes(new_size_in_use),
        "finished defragmenting directory"
    );
    Ok(())
}

fn checksummed_db_options(
    options: &RuntimeOptions,
    MemberIdentity { cluster, member }: MemberIdentity,
    seed: u64,
) -> BackendOptions {
    let checksums = ChecksumConfig { path: options.checksums_path(), cluster, member, seed };
    BackendOptions { no_sync: options.no_fsync, checksums: Some(checksums) }
}

/// Loads the state machine from the index checkpoint. Returns `None` if there is no usable one.
fn load_from_index_checkpoint(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    identity: MemberIdentity,
    seed: u64,
) -> Result<Option<StateMachine>, BootError> {
    let db_path = options.db_path();
    let path = options.index_path();
    let Ok(Some(_)) = disk.metadata(&path) else { return Ok(None) };

    let db_options = checksummed_db_options(options, identity, seed);
    match StateMachine::resume(
        Arc::clone(disk),
        &db_path,
        &path,
        db_options,
        state_machine_options(options),
        &mut warn_while_loading(&**disk, &path, &options.memory),
    ) {
        Ok(state_machine) => {
            tracing::info!(path = %path.display(), "loaded the key index checkpoint");
            Ok(Some(state_machine))
        }
        // Do not fall back to opening the database normally. After a failed sync, a second one
        // would report success without writing the data that the first one lost.
        Err(IndexCheckpointError::Load(StateLoadError::Backend(error)))
            if is_failed_sync(&error) =>
        {
            Err(error.into())
        }
        Err(reason) => {
            tracing::info!(path = %path.display(), why = %reason, "ignoring the key index checkpoint; reading the whole database");
            // Remove the checkpoint, because a database that was replaced by an older copy could
            // later reach the checkpoint's index with a different history.
            let directory = path.parent().expect("the checkpoint is inside the member directory");
            if let Err(error) = disk.remove_file(&path).and_then(|()| disk.sync_dir(directory)) {
                tracing::warn!(path = %path.display(), %error, "failed to remove the key index checkpoint");
            }
            Ok(None)
        }
    }
}

fn is_failed_sync(error: &BackendError) -> bool {
    matches!(error, BackendError::Bolt(mainstay_bolt::Error::Disk { operation, .. }) if operation == "sync")
}

/// Opens the member's own database and verifies the checksum of every page.
pub(crate) fn open_state_machine(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    identity: MemberIdentity,
    seed: u64,
) -> Result<StateMachine, BootError> {
    let db_options = checksummed_db_options(options, identity, seed);
    let state_machine = StateMachine::open_with_progress(
        Arc::clone(disk),
        &options.db_path(),
        db_options,
        state_machine_options(options),
        &mut warn_while_loading(&**disk, &options.db_path(), &options.memory),
    )?;
    log_checksum_state(&state_machine.backend().checksum_state(), options);
    Ok(state_machine)
}

/// Logs a message if the database was opened without verifying its page checksums.
fn log_checksum_state(state: &ChecksumState, options: &RuntimeOptions) {
    match state {
        ChecksumState::Disabled | ChecksumState::Valid => {}
        ChecksumState::Missing => {
            tracing::info!(
                path = %options.checksums_path().display(),
                "accepted the database pages without verification: they have no checksums yet"
            );
        }
        ChecksumState::Discarded { reason, mismatched_pages } => {
            tracing::warn!(
                path = %options.checksums_path().display(),
                why = reason,
                "pages-that-differ" = mismatched_pages,
                "accepted the database pages without verification: the checksums do not belong to \
                 this database (another etcd wrote to it, it was replaced, the disk was full, or \
                 power was lost)"
            );
        }
    }
}

/// Opens the database at `db_path`, which has no page checksums.
pub(crate) fn open_state_machine_at(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    db_path: &Path,
) -> Result<StateMachine, BootError> {
    let db_options = BackendOptions { no_sync: options.no_fsync, ..BackendOptions::default() };
    Ok(StateMachine::open_with_progress(
        Arc::clone(disk),
        db_path,
        db_options,
        state_machine_options(options),
        &mut warn_while_loading(&**disk, db_path, &options.memory),
    )?)
}

impl BootContext<'_> {
    fn wal_options(&mut self) -> WalOptions {
        let mut options = WalOptions { sync: !self.options.no_fsync, ..WalOptions::default() };
        self.hooks.adjust_wal_options(&mut options);
        options
    }

    fn raft_node_config(&mut self, member_id: MemberId) -> RaftNodeConfig {
        let options = self.options;
        let election_ticks = u32::try_from(options.election_ticks()).unwrap_or(u32::MAX);
        let mut config = RaftNodeConfig::new(member_id);
        config.raft.election_tick = election_ticks.max(2);

        let to_ticks =
            |duration: Duration| duration.div_duration_f64(options.tick).round().max(1.0) as u64;
        // A queued proposal must expire before its caller's timer, which cannot tell whether it was
        // proposed. The margin allows for late ticks.
        config.proposal_timeout_ticks = to_ticks(options.request_timeout().mul_f64(0.93));
        // The defaults assume 100 ms ticks, so scale them to the configured tick.
        for default_ticks in [&mut config.read_retry_ticks, &mut config.compaction_pause_ticks] {
            *default_ticks = to_ticks(Duration::from_millis(100 * *default_ticks));
        }

        config.raft.pre_vote = options.pre_vote;
        config.raft.seed = self.seed;
        config.read_epoch = self.seed << 32;

        config.snapshot_count = options.snapshot_count;
        config.snapshot_bytes = options.limits.snapshot;
        config.catchup_entries = options.snapshot_catchup_entries;
        config.catchup_bytes = options.limits.catchup;
        config.is_maintenance = crate::request::is_maintenance;
        config.proposals_waiting_bytes = 2 * options.limits.proposals;
        config.raft.max_unapplied_bytes = options.limits.backlog;
        // Send no more than a follower can hold as unapplied entries, because it would drop
        // the rest.
        config.raft.max_inflight_bytes =
            options.limits.backlog.max(config.raft.max_size_per_message);

        self.hooks.adjust_raft_node_config(&mut config);
        config
    }

    /// Creates the database and the log of a new member.
    fn create_new_member(mut self) -> Result<BootedMember, BootError> {
        let options = self.options;
        let (member_id, cluster_id) = match &options.bootstrap {
            Bootstrap::New { local_id: member_id, members } => {
                (*member_id, membership::cluster_id(members.iter().map(|member| member.id)))
            }
            Bootstrap::Join { local_id: member_id, cluster: cluster_id, .. } => {
                (*member_id, *cluster_id)
            }
        };
        let identity = MemberIdentity { cluster: cluster_id, member: member_id };

        let state_machine = open_state_machine(self.disk, options, identity, self.seed)?;
        let backend = state_machine.backend().clone();
        defragment_if_above_threshold(
            options,
            &backend,
            options.bootstrap_defrag_threshold_mib.saturating_mul(1 << 20),
        )?;

        let wal_path = options.wal_path();
        let metadata = WalMetadata { member: member_id, cluster: cluster_id };
        let wal_options = self.wal_options();
        let mut wal = Wal::create_with(Arc::clone(self.disk), &wal_path, metadata, wal_options)?;

        let mut config = self.raft_node_config(member_id);
        let mut hard_state = HardState::default();
        if options.bootstrap.has_run_before() {
            config.raft.lost_promises_until = lost_log_marker::apply_marker(
                self.disk,
                options,
                identity,
                Term(0),
                &mut wal,
                &mut hard_state,
            )?;
        }
        let is_alone =
            matches!(&options.bootstrap, Bootstrap::New { members, .. } if members.len() == 1);
        let is_unchecked = !is_alone && config.raft.lost_promises_until == Term(0);
        let raft_node = match &options.bootstrap {
            Bootstrap::New { members, .. } => RaftNode::bootstrap(config, initial_voters(members))?,
            // A joining member learns everything from the leader.
            Bootstrap::Join { .. } => {
                RaftNode::new(config, hard_state, ConfState::default(), InitialRaftLog::default())?
            }
        };
        let blank_log_end = is_unchecked.then(|| raft_node.status().last);

        Ok(BootedMember {
            identity,
            wal,
            backend,
            state_machine,
            raft_node,
            applied_index: Index(0),
            is_new: true,
            needs_snapshot: false,
            unapplied_removals: BTreeSet::new(),
            blank_log_end,
        })
    }

    /// Loads an existing member from a directory that has a log.
    #[expect(clippy::too_many_lines, reason = "the order of the startup steps matters")]
    fn open_existing_member(mut self) -> Result<BootedMember, BootError> {
        let disk = self.disk;
        let options = self.options;
        let db_path = options.db_path();
        if disk.metadata(&db_path).map_err(disk_error("look at", &db_path))?.is_none() {
            return Err(BootError::DbMissing(db_path));
        }

        let mut trimmer = LogTrimmer::new(&**disk, options);
        let OpenedLog { snapshot, mut wal, mut replay, .. } = self.read_log(&mut trimmer)?;
        let identity =
            MemberIdentity { cluster: replay.metadata.cluster, member: replay.metadata.member };
        // Refuse before the database is opened, so that the old etcd finds it unchanged.
        let applicable_entries = check_v2_keys(options, snapshot.as_ref(), &replay.entries)?;
        let has_dropped_v2_keys = matches!(applicable_entries, Cow::Owned(_));

        let mut state_machine =
            match load_from_index_checkpoint(disk, options, identity, self.seed)? {
                Some(state_machine) => {
                    self.hooks.on_index_checkpoint_loaded(&state_machine);
                    state_machine
                }
                None => open_state_machine(disk, options, identity, self.seed)?,
            };
        finish_snapshot_install(disk, options, snapshot.as_ref(), &mut state_machine)?;
        complete_membership(&mut state_machine, snapshot.as_ref(), &applicable_entries)?;
        let backend = state_machine.backend().clone();

        let applied_index = check_applied_index(
            state_machine.last_applied(),
            snapshot.as_ref(),
            &replay,
            &db_path,
        )?;
        if applied_index < trimmer.last_trimmed_index {
            let message =
                format!("{} was replaced during startup: restart the member", db_path.display());
            return Err(BootError::Directory(message));
        }
        // A member that is joining a cluster may know only the member that founded it.
        if state_machine.membership().members().len() == 1
            && state_machine.membership().voters().contains(&identity.member)
            && let Some(loss) = detect_possible_loss(&**disk, options, &wal)?
        {
            // Upstream etcd can leave an intact log that looks the same, so the history must stay.
            warn_about_lost_entries(options, loss);
        }

        correct_applied_term(&mut state_machine, snapshot.as_ref(), &replay);
        remove_unused_received_dbs(&**disk, &options.snap_path(), applied_index)?;

        // Defragment only after the checks above. A database whose newest meta page is damaged
        // opens at an older state, and rewriting the file would make the newer data unrecoverable.
        let threshold_bytes = options.bootstrap_defrag_threshold_mib.saturating_mul(1 << 20);
        let threshold_bytes = self.hooks.defrag_threshold(threshold_bytes);
        defragment_if_above_threshold(options, &backend, threshold_bytes)?;

        let conf_state = initial_conf_state(&state_machine, snapshot.as_ref());
        let (snapshot_index, snapshot_term) =
            snapshot.as_ref().map(|snapshot| (snapshot.index, snapshot.term)).unwrap_or_default();
        // The log is not synced when only the commit index changes, so the stored commit index may
        // be stale. Raise it to the applied index, because only committed entries are applied.
        let commit_index = replay.hard_state.commit.max(applied_index);
        let mut hard_state = HardState { commit: commit_index, ..replay.hard_state };
        if options.force_new_cluster {
            snap::remove_after(&**disk, &options.snap_path(), snapshot_index)?;
            let mut log = force_new_cluster::LoadedLog {
                wal: &mut wal,
                entries: &mut replay.entries,
                snapshot_index,
            };
            hard_state = force_new_cluster::rewrite_log(
                &mut log,
                identity.member,
                &state_machine,
                &conf_state,
                hard_state,
            )?;
        }

        let last_entry_term = replay.entries.last().map_or(snapshot_term, |entry| entry.term);
        let lost_promises_until = lost_log_marker::apply_marker(
            disk,
            options,
            identity,
            last_entry_term,
            &mut wal,
            &mut hard_state,
        )?;

        let unapplied_removals =
            find_unapplied_removals(&state_machine, &replay.entries, hard_state.commit)?;

        let mut config = self.raft_node_config(identity.member);
        config.raft.lost_promises_until = lost_promises_until;
        config.raft.applied = applied_index;
        // The tools refuse a directory with v2 keys, so a recovery must not find dropped ones.
        let needs_snapshot =
            has_dropped_v2_keys || lacks_upgrade_snapshot(&state_machine, &replay.entries);
        config.last_snapshot = snapshot_index;
        let log = trimmer.remove_trimmed_entries(InitialRaftLog {
            snapshot_index,
            snapshot_term,
            entries: replay.entries,
        });
        let is_unchecked = is_blank(&log) && lost_promises_until == Term(0);
        let raft_node = restore_raft_node(options, identity, config, hard_state, conf_state, log)?;
        let blank_log_end = is_unchecked.then(|| raft_node.status().last);

        Ok(BootedMember {
            identity,
            wal,
            backend,
            state_machine,
            raft_node,
            applied_index,
            is_new: false,
            needs_snapshot,
            unapplied_removals,
            blank_log_end,
        })
    }

    fn read_log(&mut self, trimmer: &mut LogTrimmer) -> Result<OpenedLog, BootError> {
        let wal_options = self.wal_options();
        let mut log = OpenedLog::open(self.disk, self.options, wal_options, &mut |entry| {
            trimmer.trim_entry(entry)
        })?;

        for snap_file in &log.broken_snap_files {
            mainstay_events::emit!(
                self.options.events,
                Damage,
                warn,
                path = %snap_file.path.display(),
                why = %snap_file.error,
                "renamed a damaged snapshot file"
            );
        }
        if let Some(torn_tail) = &log.replay.torn_tail {
            tracing::warn!(tail = ?torn_tail, "the last write to the log is incomplete; it was never acknowledged, unless the disk has dropped synced data");
        }

        let snapshot_index =
            log.snapshot.as_ref().map(|snapshot| snapshot.index).unwrap_or_default();
        self.hooks.on_log_read(snapshot_index, log.broken_snap_files.len(), &mut log.replay);
        Ok(log)
    }
}

/// Creates the Raft node from its persisted state.
fn restore_raft_node(
    options: &RuntimeOptions,
    identity: MemberIdentity,
    config: RaftNodeConfig,
    hard_state: HardState,
    conf_state: ConfState,
    log: InitialRaftLog,
) -> Result<RaftNode, BootError> {
    if log.snapshot_index == Index(0) && log.entries.is_empty() && hard_state.is_empty() {
        if let Some(voters) = voters_for_interrupted_bootstrap(options, identity) {
            return Ok(RaftNode::bootstrap(config, voters)?);
        }
        tracing::warn!(
            "wal-dir" = %options.wal_path().display(),
            "the log is empty: waiting for a leader to fill it. If this is an initial member of a \
             new cluster, its first start was interrupted: move the directory aside and start it \
             again"
        );
    }

    Ok(RaftNode::new(config, hard_state, conf_state, log)?)
}

/// Returns the initial members as etcd writes them into the first log entries: sorted by ID, with
/// names but without client URLs, which are published later.
fn initial_voters(members: &[membership::Member]) -> Vec<InitialVoter> {
    let mut members: Vec<&membership::Member> = members.iter().collect();
    members.sort_by_key(|member| member.id);

    let to_voter = |member: &membership::Member| {
        let unpublished_member = membership::Member { client_urls: Vec::new(), ..member.clone() };
        InitialVoter { id: member.id, context: Bytes::from(unpublished_member.to_json()) }
    };
    members.into_iter().map(to_voter).collect()
}

/// Returns the initial voters for a member whose first startup was interrupted between creating the
/// log and writing to it. Returns `None` unless the flags still describe the same cluster.
fn voters_for_interrupted_bootstrap(
    options: &RuntimeOptions,
    identity: MemberIdentity,
) -> Option<Vec<InitialVoter>> {
    let Bootstrap::New { local_id: member_id, members } = &options.bootstrap else { return None };
    // A member's ID derives from its peer URLs, which change at every start with port 0. The stored
    // cluster ID proves that the member was created alone.
    if let [member] = &members[..]
        && options.initial_cluster.is_empty()
        && membership::cluster_id([identity.member]) == identity.cluster
    {
        return Some(initial_voters(&[membership::Member {
            id: identity.member,
            ..member.clone()
        }]));
    }

    let cluster_id = membership::cluster_id(members.iter().map(|member| member.id));
    let is_same_identity = MemberIdentity { cluster: cluster_id, member: *member_id } == identity;
    is_same_identity.then(|| initial_voters(members))
}

/// Finishes installing a leader's snapshot if the member crashed after recording it in the log,
/// but before moving the received database into place.
fn finish_snapshot_install(
    disk: &Arc<dyn Disk>,
    options: &RuntimeOptions,
    snapshot: Option<&Snapshot>,
    state_machine: &mut StateMachine,
) -> Result<(), BootError> {
    let Some(snapshot) =
        snapshot.filter(|snapshot| state_machine.last_applied().0 < snapshot.index)
    else {
        return Ok(());
    };

    let received_path = received_db_path(&options.snap_path(), snapshot.index);
    let metadata = disk.metadata(&received_path).map_err(disk_error("look at", &received_path))?;
    if metadata.is_none() {
        // `check_applied_index` will report that the database is older than the log.
        return Ok(());
    }

    tracing::info!("snapshot-index" = snapshot.index.0, "Recovering from snapshot backend");
    let mut on_progress = warn_while_loading(&**disk, &received_path, &options.memory);
    state_machine.install_snapshot(&received_path, &mut on_progress)?;
    tracing::info!(
        snapshot.index = snapshot.index.0,
        "finished installing a snapshot from the leader"
    );
    Ok(())
}

/// Removes received databases that can no longer be installed, to free space for the next one.
fn remove_unused_received_dbs(
    disk: &dyn Disk,
    snap_dir: &Path,
    applied_index: Index,
) -> Result<(), BootError> {
    for index in list_received_dbs(disk, snap_dir).map_err(disk_error("list", snap_dir))? {
        if index <= applied_index || !may_be_in_log(disk, snap_dir, index) {
            let path = received_db_path(snap_dir, index);
            disk.remove_file(&path).map_err(disk_error("remove", &path))?;
        }
    }
    Ok(())
}

/// Copies the term of the last applied entry from the log into the database.
///
/// etcd 3.4 leaves that term missing or outdated, and a member that received such a database would
/// start its log with the wrong term.
fn correct_applied_term(
    state_machine: &mut StateMachine,
    snapshot: Option<&Snapshot>,
    log: &WalReplay,
) {
    let entry_terms = log.entries.iter().map(|entry| (entry.index, entry.term));
    let mut known_terms =
        entry_terms.chain(snapshot.map(|snapshot| (snapshot.index, snapshot.term)));
    if let Some((_, term)) = known_terms.find(|(index, _)| *index == state_machine.last_applied().0)
        && let Some(batch) = state_machine.correct_applied_term(term)
    {
        state_machine.backend().append(batch);
    }
}

/// Returns the voters and learners with which Raft restarts.
fn initial_conf_state(state_machine: &StateMachine, snapshot: Option<&Snapshot>) -> ConfState {
    match snapshot {
        // The database predates the first configuration change, so it has no members yet.
        Some(snapshot) if state_machine.conf_state() == ConfState::default() => {
            snapshot.conf_state.clone()
        }
        _ => state_machine.conf_state(),
    }
}

/// Returns the members that applying `entries` up to `commit_index` will remove.
fn find_unapplied_removals(
    state_machine: &StateMachine,
    entries: &[Entry],
    commit_index: Index,
) -> Result<BTreeSet<MemberId>, BootError> {
    let committed_count = entries.partition_point(|entry| entry.index <= commit_index);
    let committed_membership = state_machine.membership_after(&entries[..committed_count])?;
    let is_unapplied = |id: &MemberId| !state_machine.membership().is_removed(*id);
    Ok(committed_membership.removed_ids().filter(is_unapplied).collect())
}

/// Returns whether the snapshot that must follow an upgrade from etcd 3.5 is still missing. It is
/// missing if `entries`, which follow the newest snapshot, include an applied v2 request.
fn lacks_upgrade_snapshot(state_machine: &StateMachine, entries: &[Entry]) -> bool {
    let (applied_index, _) = state_machine.last_applied();
    state_machine.storage_version().is_some()
        && entries.iter().any(|entry| entry.index <= applied_index && is_v2_request(entry))
}

/// Checks that the log covers the database's applied index, and returns that index.
fn check_applied_index(
    (applied_index, applied_term): (Index, Term),
    snapshot: Option<&Snapshot>,
    WalReplay { entries, hard_state, .. }: &WalReplay,
    db_path: &Path,
) -> Result<Index, BootError> {
    let snapshot_index = snapshot.map(|snapshot| snapshot.index).unwrap_or_default();
    // If the database applied an entry of a later term than the log has at that index, a leader has
    // replaced the log's uncommitted entries. The log is then valid only up to its commit index.
    let last_index = if mainstay_wal::has_stale_entry_at_applied_index(
        entries,
        hard_state.commit,
        (applied_index, applied_term),
    ) {
        hard_state.commit
    } else {
        entries.last().map_or(snapshot_index, |entry| entry.index)
    };

    if applied_index > last_index {
        return Err(BootError::LogTruncated {
            db_path: db_path.to_owned(),
            applied_index,
            last_index,
        });
    }
    if applied_index < snapshot_index {
        return Err(BootError::DbOutdated {
            db_path: db_path.to_owned(),
            applied_index,
            snapshot_index,
        });
    }
    Ok(applied_index)
}

/// Derives the state machine's options from the runtime options.
pub(crate) fn state_machine_options(
    options: &RuntimeOptions,
) -> mainstay_apply::StateMachineOptions {
    mainstay_apply::StateMachineOptions {
        lease_ttl_min: options.min_lease_ttl(),
        learners_max: options.learners_max,
        quota: mainstay_apply::quota::Quota::from_flag(options.quota_bytes),
        persist_lease_checkpoints: options.persist_lease_checkpoints,
        // The server authenticates clients, so a database with authentication enabled is allowed.
        allow_auth: true,
    }
}
