//! Boots a member from its data directory.
//!
//! Identity, membership and everything acknowledged come from the log. If the directory has a log,
//! the start flags only describe how to run (as in etcd).

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mainstay_apply::{CheckpointError, LoadError, Machine};
use mainstay_backend::bolt::ChecksumState;
use mainstay_backend::{Backend, BackendError, ChecksumConfig, OpenOptions};
use mainstay_env::Disk;
use mainstay_membership as membership;
use mainstay_raft::{ConfState, Entry, HardState, InitialVoter, LogStart, Snapshot};
use mainstay_raft_node::{MemberConfig, MemberCore};
use mainstay_types::{Index, MemberId, Term, format_bytes};
use mainstay_wal::{Metadata, Replay, Wal, WalOptions, snap};

use crate::apply::membership::complete_membership;
use crate::request::Identity;
use crate::startup::error::{BootError, disk_error, is_damage};
use crate::startup::log::{OpenedLog, suspected_loss, warn_of_loss};
use crate::startup::log_trimmer::{LogTrimmer, is_v2_request};
use crate::startup::{force_new_cluster, lost_log_marker};
use crate::storage::snapshot_receiver::{list_received_dbs, may_be_in_log, received_db_path};
use crate::{Bootstrap, Options};

fn is_full(error: &BackendError) -> bool {
    use mainstay_bolt::Error;
    match error {
        BackendError::Bolt(Error::Full { .. }) => true,
        BackendError::Bolt(Error::Disk { source, .. }) | BackendError::Disk { source, .. } => {
            source.kind() == io::ErrorKind::StorageFull
        }
        _ => false,
    }
}

/// A member that was read from its directory or just created, before its threads run.
pub struct Booted {
    /// Ids of the member and its cluster.
    pub identity: Identity,
    /// The log, open for writing.
    pub wal: Wal,
    /// The db, which `machine` uses as well.
    pub backend: Backend,
    /// The replicated state.
    pub machine: Machine,
    /// The member state machine, with raft.
    pub member: MemberCore,
    /// Last entry applied to `machine`.
    pub applied: Index,
    /// Whether this start created the member.
    pub is_new: bool,
    /// Whether the member stopped between an upgrade from etcd 3.5 and the snapshot that follows it.
    pub needs_snapshot: bool,
}

/// Hooks that change and observe a start without threads. A member in service uses `()`, which
/// changes nothing. The simulator has its own.
pub trait BootHooks {
    /// Changes how the log is written.
    fn wal_options(&mut self, _options: &mut WalOptions) {}
    /// Changes how raft behaves.
    fn member_config(&mut self, _config: &mut MemberConfig) {}
    /// Returns how many unused bytes make a start rewrite the db before it serves; 0 means never.
    fn defrag_threshold(&mut self, bytes: u64) -> u64 {
        bytes
    }
    /// Receives the log behind the snapshot at `_from`, before it is used. `_damaged` is the number
    /// of `.snap` files that were set aside.
    fn log_read(&mut self, _from: Index, _damaged: usize, _replay: &mut Replay) {}
    /// Receives the state that a checkpoint of the key index has given.
    fn resumed(&mut self, _machine: &Machine) {}
}

impl BootHooks for () {}

/// Boots from `options.data_dir`, which is created if it is missing. [`crate::Driver::start`] calls
/// this function before it starts threads. `seed` is for the db's lineage, and for raft's election
/// timeouts and the contexts of its read rounds.
///
/// # Errors
/// When the directory cannot be used. The error says why, and what to do.
pub fn boot(
    disk: &Arc<dyn Disk>,
    options: &Options,
    seed: u64,
    tuning: &mut dyn BootHooks,
) -> Result<Booted, BootError> {
    let wal_path = options.wal_path();
    let is_new = !mainstay_wal::exists(&**disk, &wal_path)?;
    make_directories(&**disk, options, is_new)?;
    let start = Start { disk, options, seed, hooks: tuning };
    if !is_new {
        return start.open();
    }
    refuse_without_log(disk, options)?;
    start.create()
}

/// Arguments that every step of a start needs.
struct Start<'a> {
    disk: &'a Arc<dyn Disk>,
    options: &'a Options,
    seed: u64,
    hooks: &'a mut dyn BootHooks,
}

fn make_directories(disk: &dyn Disk, options: &Options, is_new: bool) -> Result<(), BootError> {
    let data_dir = &options.data_dir;
    let mut above = Vec::new();
    if is_new {
        for dir in [Some(data_dir), options.wal_dir.as_ref()].into_iter().flatten() {
            above.extend(parent_dirs(disk, dir)?);
        }
    }
    if let Some(found) = disk.metadata(data_dir).map_err(disk_error("look at", data_dir))?
        && found.is_dir
        && found.mode & 0o777 != 0o700
    {
        tracing::warn!(
            dir = %data_dir.display(),
            mode = %format!("{:o}", found.mode & 0o777),
            "data directory has different file permission than the recommended 0700"
        );
    }
    let snap_dir = options.snap_path();
    disk.create_dir_all(&snap_dir).map_err(disk_error("create", &snap_dir))?;
    if let Some(wal_dir) = options.wal_dir.as_ref().filter(|_| is_new) {
        disk.create_dir_all(wal_dir).map_err(disk_error("create", wal_dir))?;
    }
    for ParentDir { dir, must_sync: needed } in &above {
        match disk.sync_dir(dir) {
            // The directory existed before this start, which is not responsible for its durability.
            Err(error) if !needed => {
                tracing::warn!(dir = %dir.display(), %error, "cannot sync a directory above the data or log directory");
            }
            done => done.map_err(disk_error("sync", dir))?,
        }
    }
    // A killed process may not have synced the name of the db.
    for dir in [data_dir.as_path(), &options.member_dir(), &snap_dir] {
        disk.sync_dir(dir).map_err(disk_error("sync", dir))?;
    }
    // Temporary files of an interrupted defragmentation or snapshot transfer.
    for name in disk.list(&snap_dir).map_err(disk_error("list", &snap_dir))? {
        if name.starts_with("tmp") || name.starts_with("db.tmp") {
            let path = snap_dir.join(&name);
            disk.remove_file(&path).map_err(disk_error("remove", &path))?;
        }
    }
    Ok(())
}

/// A directory above the data or log directory.
struct ParentDir {
    dir: PathBuf,
    /// Whether the next directory on the way to the directory is missing.
    must_sync: bool,
}

/// Returns the directories above a new directory, the highest first. All must be synced, or a power
/// cut may take away the name of a directory with acknowledged writes. Existing directories are
/// included, because a start that was killed may have made them.
fn parent_dirs(disk: &dyn Disk, new: &Path) -> Result<Vec<ParentDir>, BootError> {
    let mut directories = Vec::new();
    let mut below = new;
    for dir in new.ancestors().skip(1) {
        let needed = disk.metadata(below).map_err(disk_error("look at", below))?.is_none();
        let here = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        directories.push(ParentDir { dir: here.to_owned(), must_sync: needed });
        below = here;
    }
    directories.reverse();
    Ok(directories)
}

/// Refuses a directory that has no log but is not new: a db with applied entries and `.snap` files
/// belong to a log. Without the log the member would start with old data and a new identity, and
/// vote.
///
/// # Errors
/// The directory has data but no log (with advice), or the error of the disk. Nothing is changed.
pub fn refuse_without_log(disk: &Arc<dyn Disk>, options: &Options) -> Result<(), BootError> {
    let path = options.db_path();
    let directory = options.snap_path();
    let found = disk.metadata(&path).map_err(disk_error("look at", &path))?;
    if found.is_some_and(|found| found.len > 0) {
        let file = OpenOptions { no_sync: options.no_fsync, ..OpenOptions::default() };
        let backend = Backend::open(Arc::clone(disk), &path, file, &mut |_, _, _| {});
        let holds = match backend.and_then(|backend| backend.meta()) {
            // A first start was cut short before it had created the log.
            Ok(meta) if meta.applied.0 == 0 => None,
            Ok(meta) => Some(format!("holds everything up to log entry {}", meta.applied)),
            Err(error) if is_damage(&error) => Some(format!("is damaged ({error})")),
            Err(error) => return Err(error.into()),
        };
        if let Some(holds) = holds {
            return Err(missing_log_error(options, &path, &holds));
        }
    }
    if disk.metadata(&directory).map_err(disk_error("look at", &directory))?.is_none() {
        return Ok(());
    }
    match snap::list(&**disk, &directory)?.last() {
        Some(name) => {
            let holds = format!("covers the log up to entry {}", name.index);
            Err(missing_log_error(options, &directory.join(name.to_string()), &holds))
        }
        None => Ok(()),
    }
}

fn missing_log_error(options: &Options, file: &Path, holds: &str) -> BootError {
    let db = options.db_path();
    let db = db.display();
    BootError::Directory(format!(
        "{} {holds}, but {} has no log: the log was removed or --wal-dir points elsewhere. Set \
         the correct --wal-dir; or, if other members accept writes without this one, remove this \
         member, move its directory aside and add it again; or, if this is the last copy, run \
         `etcdutl snapshot restore {db} --skip-hash-check --data-dir NEW` with this member's name \
         and URLs (it would otherwise start as a new member with old data)",
        file.display(),
        options.wal_path().display(),
    ))
}

/// Rewrites the db before the member serves, if that frees at least `threshold` bytes.
fn defragment(options: &Options, backend: &Backend, threshold: u64) -> Result<(), BootError> {
    if threshold == 0 {
        return Ok(());
    }
    let size = backend.size();
    let in_use = backend.size_in_use();
    if size.saturating_sub(in_use) < threshold {
        tracing::info!(
            "current-db-size-bytes" = size,
            "current-db-size" = format_bytes(size),
            "current-db-size-in-use-bytes" = in_use,
            "current-db-size-in-use" = format_bytes(in_use),
            "bootstrap-defrag-threshold-bytes" = threshold,
            "bootstrap-defrag-threshold" = format_bytes(threshold),
            "Skipping defragmentation"
        );
        return Ok(());
    }
    tracing::info!(
        path = %options.db_path().display(),
        "current-db-size-bytes" = size,
        "current-db-size" = format_bytes(size),
        "current-db-size-in-use-bytes" = in_use,
        "current-db-size-in-use" = format_bytes(in_use),
        "defragmenting"
    );
    match backend.defragment() {
        // The rewrite needs space for a second file. The member runs as well with the first one.
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, "not enough disk space to defragment the database; the file is unchanged");
            return Ok(());
        }
        done => done?,
    }
    let after = backend.size();
    let in_use_after = backend.size_in_use();
    mainstay_events::emit!(
        options.events,
        Defragmentation,
        info,
        path = %options.db_path().display(),
        "current-db-size-bytes-diff" = after as i64 - size as i64,
        "current-db-size-bytes" = after,
        "current-db-size" = format_bytes(after),
        "current-db-size-in-use-bytes-diff" = in_use_after as i64 - in_use as i64,
        "current-db-size-in-use-bytes" = in_use_after,
        "current-db-size-in-use" = format_bytes(in_use_after),
        "finished defragmenting directory"
    );
    Ok(())
}

fn own_db_options(
    options: &Options,
    Identity { cluster, member }: Identity,
    seed: u64,
) -> OpenOptions {
    let checksums = ChecksumConfig { path: options.checksums_path(), cluster, member, seed };
    OpenOptions { no_sync: options.no_fsync, checksums: Some(checksums) }
}

/// Opens the member's own db from the checkpoint of its key index, if there is one that fits.
fn resume_machine(
    disk: &Arc<dyn Disk>,
    options: &Options,
    identity: Identity,
    seed: u64,
) -> Result<Option<Machine>, BootError> {
    let db = options.db_path();
    let path = options.index_path();
    let Ok(Some(_)) = disk.metadata(&path) else { return Ok(None) };
    let file = own_db_options(options, identity, seed);
    match Machine::resume(Arc::clone(disk), (&db, &path), file, apply_options(options)) {
        Ok(machine) => {
            tracing::info!(path = %path.display(), "loaded the key index checkpoint");
            Ok(Some(machine))
        }
        // A second sync would succeed without writing what the first one has lost.
        Err(CheckpointError::Load(LoadError::Backend(error))) if is_failed_sync(&error) => {
            Err(error.into())
        }
        Err(why) => {
            tracing::info!(path = %path.display(), %why, "ignoring the key index checkpoint; reading the whole database");
            // A db that was put back could reach the checkpoint's index with another history.
            let directory = path.parent().expect("it lies in the member's directory");
            if let Err(error) = disk.remove_file(&path).and_then(|()| disk.sync_dir(directory)) {
                tracing::warn!(path = %path.display(), %error, "failed to remove the key index checkpoint");
            }
            Ok(None)
        }
    }
}

fn is_failed_sync(error: &BackendError) -> bool {
    matches!(error, BackendError::Bolt(mainstay_bolt::Error::Disk { doing, .. }) if doing == "sync")
}

/// Opens the member's own db, and compares every page with its checksum.
pub(crate) fn open_machine(
    disk: &Arc<dyn Disk>,
    options: &Options,
    identity: Identity,
    seed: u64,
) -> Result<Machine, BootError> {
    let file = own_db_options(options, identity, seed);
    let machine =
        Machine::open(Arc::clone(disk), &options.db_path(), file, apply_options(options))?;
    log_checksum_state(&machine.backend().checksum_state(), options);
    Ok(machine)
}

/// Logs what became of the checksums of the db's pages, unless they were as expected.
fn log_checksum_state(found: &ChecksumState, options: &Options) {
    match found {
        ChecksumState::Disabled | ChecksumState::Valid => {}
        ChecksumState::Missing => {
            tracing::info!(
                path = %options.checksums_path().display(),
                "accepted the database pages without verification: they have no checksums yet"
            );
        }
        ChecksumState::Discarded { why, differ } => {
            tracing::warn!(
                path = %options.checksums_path().display(),
                why,
                "pages-that-differ" = differ,
                "accepted the database pages without verification: the checksums do not belong to \
                 this database (another etcd wrote to it, it was replaced, the disk was full, or \
                 power was lost)"
            );
        }
    }
}

pub(crate) fn open_machine_at(
    disk: &Arc<dyn Disk>,
    options: &Options,
    db: &Path,
) -> Result<Machine, BootError> {
    let file = OpenOptions { no_sync: options.no_fsync, ..OpenOptions::default() };
    Ok(Machine::open(Arc::clone(disk), db, file, apply_options(options))?)
}

impl Start<'_> {
    fn wal_options(&mut self) -> WalOptions {
        let mut options = WalOptions { sync: !self.options.no_fsync, ..WalOptions::default() };
        self.hooks.wal_options(&mut options);
        options
    }

    fn member_config(&mut self, me: MemberId) -> MemberConfig {
        let options = self.options;
        let election_ticks = u32::try_from(options.election_ticks()).unwrap_or(u32::MAX);
        let mut config = MemberConfig::new(me);
        config.raft.election_tick = election_ticks.max(2);
        let ticks = |time: Duration| time.div_duration_f64(options.tick).round().max(1.0) as u64;
        config.proposal_timeout_ticks = ticks(options.request_timeout());
        // The defaults are for ticks of 100 ms.
        for default in [&mut config.read_retry_ticks, &mut config.compaction_hold_ticks] {
            *default = ticks(Duration::from_millis(100 * *default));
        }
        config.raft.pre_vote = options.pre_vote;
        config.raft.seed = self.seed;
        config.read_epoch = self.seed << 32;
        config.snapshot_count = options.snapshot_count;
        config.snapshot_bytes = options.limits.snapshot;
        config.catchup_entries = options.snapshot_catchup_entries;
        config.catchup_bytes = options.limits.catchup;
        config.proposals_waiting_bytes = 2 * options.limits.proposals;
        config.raft.max_unapplied_bytes = options.limits.backlog;
        // A follower with the same memory would drop what exceeds its backlog.
        config.raft.max_inflight_bytes =
            options.limits.backlog.max(config.raft.max_size_per_message);
        self.hooks.member_config(&mut config);
        config
    }

    /// Creates a new member.
    fn create(mut self) -> Result<Booted, BootError> {
        let options = self.options;
        let (me, cluster) = match &options.bootstrap {
            Bootstrap::New { me, members } => {
                (*me, membership::cluster_id(members.iter().map(|m| m.id)))
            }
            Bootstrap::Join { me, cluster, .. } => (*me, *cluster),
        };
        let identity = Identity { cluster, member: me };
        let machine = open_machine(self.disk, options, identity, self.seed)?;
        let backend = machine.backend().clone();
        defragment(
            options,
            &backend,
            options.bootstrap_defrag_threshold_mib.saturating_mul(1 << 20),
        )?;
        let wal_path = options.wal_path();
        let metadata = Metadata { member: me, cluster };
        let file = self.wal_options();
        let wal = Wal::create_with(Arc::clone(self.disk), &wal_path, metadata, file)?;
        let config = self.member_config(me);
        let member = match &options.bootstrap {
            Bootstrap::New { members, .. } => {
                MemberCore::bootstrap(config, bootstrap_peers(members))?
            }
            // A joining member learns everything from the leader.
            Bootstrap::Join { .. } => {
                let none = HardState::default();
                let no_members = ConfState::default();
                MemberCore::new(config, none, no_members, LogStart::default())?
            }
        };
        Ok(Booted {
            identity,
            wal,
            backend,
            machine,
            member,
            applied: Index(0),
            is_new: true,
            needs_snapshot: false,
        })
    }

    /// Starts a member from a directory that has a log.
    fn open(mut self) -> Result<Booted, BootError> {
        let disk = self.disk;
        let options = self.options;
        let db = options.db_path();
        if disk.metadata(&db).map_err(disk_error("look at", &db))?.is_none() {
            return Err(BootError::DbMissing(db));
        }
        let mut trimmer = LogTrimmer::new(&**disk, options);
        let OpenedLog { snapshot, mut wal, mut replay, .. } = self.read_log(&mut trimmer)?;
        let identity =
            Identity { cluster: replay.metadata.cluster, member: replay.metadata.member };
        let mut machine = resume_machine(disk, options, identity, self.seed)?
            .inspect(|machine| self.hooks.resumed(machine))
            .map_or_else(|| open_machine(disk, options, identity, self.seed), Ok)?;
        finish_install(disk, options, snapshot.as_ref(), &mut machine)?;
        complete_membership(&mut machine, snapshot.as_ref(), &replay.entries)?;
        let backend = machine.backend().clone();
        let applied = check_applied_index(machine.applied(), snapshot.as_ref(), &replay, &db)?;
        if applied < trimmer.trimmed {
            let text = format!("{} was replaced during startup: restart the member", db.display());
            return Err(BootError::Directory(text));
        }
        if machine.membership().members().len() == 1
            && let Some(loss) = suspected_loss(&**disk, options, &wal, &replay)?
        {
            warn_of_loss(options, loss);
        }
        correct_term(&mut machine, snapshot.as_ref(), &replay);
        remove_unused_received(&**disk, &options.snap_path(), applied)?;
        // The db is rewritten only after these checks. A db whose newest meta page is damaged opens
        // with an older state, and the newer data can be saved only while the file is not
        // rewritten.
        let unused = options.bootstrap_defrag_threshold_mib.saturating_mul(1 << 20);
        defragment(options, &backend, self.hooks.defrag_threshold(unused))?;

        let conf_state = initial_conf_state(&machine, snapshot.as_ref());
        let (snapshot_index, snapshot_term) =
            snapshot.as_ref().map(|s| (s.index, s.term)).unwrap_or_default();
        // The log is not synced for a commit index alone, so the index may be too old. Every
        // applied entry was committed.
        let commit = replay.hard_state.commit.max(applied);
        let mut hard_state = HardState { commit, ..replay.hard_state };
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
                (&machine, &conf_state),
                hard_state,
            )?;
        }
        let last = replay.entries.last().map_or(snapshot_term, |entry| entry.term);
        let log = (&mut wal, &mut hard_state);
        let forgotten = lost_log_marker::load(disk, options, identity, last, log)?;
        let mut config = self.member_config(identity.member);
        config.raft.lost_promises_until = forgotten;
        config.raft.applied = applied;
        let needs_snapshot = lacks_upgrade_snapshot(&machine, &replay.entries);
        config.last_snapshot = snapshot_index;
        let log =
            trimmer.compact(LogStart { snapshot_index, snapshot_term, entries: replay.entries });
        let member = restart_member(options, identity, config, (hard_state, conf_state, log))?;
        Ok(Booted {
            identity,
            wal,
            backend,
            machine,
            member,
            applied,
            is_new: false,
            needs_snapshot,
        })
    }

    fn read_log(&mut self, trimmer: &mut LogTrimmer) -> Result<OpenedLog, BootError> {
        let file = self.wal_options();
        let mut log =
            OpenedLog::open(self.disk, self.options, file, &mut |entry| trimmer.trim(entry))?;
        for one in &log.broken {
            mainstay_events::emit!(
                self.options.events,
                Damage,
                warn,
                path = %one.path.display(),
                why = %one.why,
                "renamed a damaged snapshot file"
            );
        }
        if let Some(torn) = &log.replay.torn_tail {
            tracing::warn!(tail = ?torn, "the last write to the log is incomplete; it was never acknowledged, unless the disk has dropped synced data");
        }
        let from = log.snapshot.as_ref().map(|snapshot| snapshot.index).unwrap_or_default();
        self.hooks.log_read(from, log.broken.len(), &mut log.replay);
        Ok(log)
    }
}

/// Creates the member state machine from the stored state of raft.
fn restart_member(
    options: &Options,
    identity: Identity,
    config: MemberConfig,
    (hard_state, conf_state, log): (HardState, ConfState, LogStart),
) -> Result<MemberCore, BootError> {
    if log.snapshot_index == Index(0) && log.entries.is_empty() && hard_state.is_empty() {
        if let Some(peers) = interrupted_bootstrap_peers(options, identity) {
            return Ok(MemberCore::bootstrap(config, peers)?);
        }
        tracing::warn!(
            "wal-dir" = %options.wal_path().display(),
            "the log is empty: waiting for a leader to fill it. If this is an initial member of a \
             new cluster, its first start was interrupted: move the directory aside and start it \
             again"
        );
    }
    Ok(MemberCore::new(config, hard_state, conf_state, log)?)
}

/// Returns the initial members in the form of etcd's first entries: sorted by id, with names, but
/// without client URLs, which are published later.
fn bootstrap_peers(members: &[membership::Member]) -> Vec<InitialVoter> {
    let mut members: Vec<&membership::Member> = members.iter().collect();
    members.sort_by_key(|member| member.id);
    let peer = |member: &membership::Member| {
        let bare = membership::Member { client_urls: Vec::new(), ..member.clone() };
        InitialVoter { id: member.id, context: Bytes::from(bare.to_json()) }
    };
    members.into_iter().map(peer).collect()
}

/// Returns the first entries of a new cluster whose first start was cut short between creating the
/// log and writing to it. Returns `None` unless the flags still describe exactly that cluster.
fn interrupted_bootstrap_peers(options: &Options, identity: Identity) -> Option<Vec<InitialVoter>> {
    let Bootstrap::New { me, members } = &options.bootstrap else { return None };
    let cluster = membership::cluster_id(members.iter().map(|member| member.id));
    let same = Identity { cluster, member: *me } == identity;
    same.then(|| bootstrap_peers(members))
}

/// Installs a leader's snapshot after a crash between the log's record of it and the renaming of
/// its db.
fn finish_install(
    disk: &Arc<dyn Disk>,
    options: &Options,
    snapshot: Option<&Snapshot>,
    machine: &mut Machine,
) -> Result<(), BootError> {
    let Some(snapshot) = snapshot.filter(|snapshot| machine.applied().0 < snapshot.index) else {
        return Ok(());
    };
    let received = received_db_path(&options.snap_path(), snapshot.index);
    let found = disk.metadata(&received).map_err(disk_error("look at", &received))?;
    if found.is_none() {
        // [`check_applied_index`] reports how db and log contradict each other.
        return Ok(());
    }
    machine.install(&received)?;
    tracing::info!(
        snapshot.index = snapshot.index.0,
        "finished installing a snapshot from the leader"
    );
    Ok(())
}

/// Removes received dbs that no start can need, because they take the space of the next one.
fn remove_unused_received(
    disk: &dyn Disk,
    directory: &Path,
    applied: Index,
) -> Result<(), BootError> {
    for index in list_received_dbs(disk, directory).map_err(disk_error("list", directory))? {
        if index <= applied || !may_be_in_log(disk, directory, index) {
            let path = received_db_path(directory, index);
            disk.remove_file(&path).map_err(disk_error("remove", &path))?;
        }
    }
    Ok(())
}

/// Gives the db the term of its last entry from the log. etcd 3.4 leaves that term missing or
/// outdated, and a member that got such a db would start its log with a wrong term.
fn correct_term(machine: &mut Machine, snapshot: Option<&Snapshot>, log: &Replay) {
    let entries = log.entries.iter().map(|it| (it.index, it.term));
    let mut known = entries.chain(snapshot.map(|it| (it.index, it.term)));
    if let Some((_, term)) = known.find(|(index, _)| *index == machine.applied().0)
        && let Some(batch) = machine.correct_term(term)
    {
        machine.backend().append(batch);
    }
}

/// Returns the voters and learners with which Raft restarts.
fn initial_conf_state(machine: &Machine, snapshot: Option<&Snapshot>) -> ConfState {
    match snapshot {
        // A db that is older than its own configuration has no members yet.
        Some(snapshot) if machine.conf_state() == ConfState::default() => {
            snapshot.conf_state.clone()
        }
        _ => machine.conf_state(),
    }
}

/// Returns whether the cluster has left version 3.5, but v2 requests follow the newest snapshot.
fn lacks_upgrade_snapshot(machine: &Machine, entries: &[Entry]) -> bool {
    let (applied, _) = machine.applied();
    machine.storage_version().is_some()
        && entries.iter().any(|entry| entry.index <= applied && is_v2_request(entry))
}

/// Returns the applied index, which must lie in the log.
fn check_applied_index(
    (applied, term): (Index, Term),
    snapshot: Option<&Snapshot>,
    Replay { entries, hard_state, .. }: &Replay,
    db: &Path,
) -> Result<Index, BootError> {
    let snapshot_index = snapshot.map(|s| s.index).unwrap_or_default();
    let last = match mainstay_wal::has_replaced_entry(entries, hard_state.commit, (applied, term)) {
        true => hard_state.commit,
        false => entries.last().map_or(snapshot_index, |entry| entry.index),
    };
    if applied > last {
        return Err(BootError::LogCut { db: db.to_owned(), applied, last });
    }
    if applied < snapshot_index {
        let db = db.to_owned();
        return Err(BootError::DbBehind { db, applied, snapshot: snapshot_index });
    }
    Ok(applied)
}

pub(crate) fn apply_options(options: &Options) -> mainstay_apply::Options {
    mainstay_apply::Options {
        lease_ttl_min: options.min_lease_ttl(),
        learners_max: options.learners_max,
        quota: mainstay_apply::quota::Quota::from_flag(options.quota_bytes),
        persist_checkpoints: options.persist_lease_checkpoints,
        // The server authenticates clients while authentication is on.
        allow_auth: true,
    }
}
