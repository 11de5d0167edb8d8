//! Runs a member: boots it, starts its threads, executes its effects, stops it.
//!
//! Shards of the server call a [`Handle`]. ARCHITECTURE.md has the table of all threads. No two
//! threads ever wait for each other's queues (see `consensus`).

mod apply;
mod consensus;
mod handle;
mod leader;
mod options;
pub mod peer_stats;
mod peers;
mod replies;
mod request;
mod shared;
mod startup;
pub mod stats;
mod storage;
mod threads;
mod watch;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use arc_swap::ArcSwap;
use mainstay_apply::Machine;
use mainstay_apply::quota::Quota;
use mainstay_credentials::SimpleTokens;
use mainstay_env::{Clock, Disk, Rng};
use mainstay_lease::TimerOptions;
use mainstay_member::MemberCore;
use mainstay_types::Index;
use mainstay_types::limits::PROPOSALS_WAITING_MAX;
use parking_lot::Mutex;

use apply::Applier;
use apply::compaction_hashes::CompactionHashes;
use apply::handle::{ApplyCommand, ApplyHandle};
use consensus::Consensus;
use consensus::combiner::Combiner;
use consensus::command::Command;
use consensus::events::EventQueue;
use leader::background::BackgroundTasks;
use leader::corruption::CorruptionChecker;
use leader::leases::LeaseTimers;
use leader::version_monitor::VersionMonitor;
use replies::pending_proposals::PendingProposals;
use shared::{AtomicStatus, RequestIds, Shared};
use stats::Stats;
use storage::committer::{Committer, OnlineDefrag};
use storage::committer_handle::{CommitQueue, CommitterHandle};
use storage::log_thread::{LogHandle, LogThread, LogWriter};
use storage::page_damage;
use storage::scrub::Scrub;
use storage::space_monitor::{MemberDirs, SpaceMonitor};
use threads::queue::{Receiver, Sender, bounded};
use threads::read_pool::ReadPool;
use threads::stop::StopSignal;
use watch::WatchDeps;
use watch::history::ViewHistory;

pub use handle::{Handle, RaftStatus};
pub use options::{AutoCompaction, Bootstrap, Options};
pub use peers::transport::{
    CallError, DbCopy, DbExport, DbRequest, FetchError, FetchedDb, NoPeers, PeerAnswer, PeerCall,
    PeerFeatures, PeerHash, PendingAnswer, TermQuery, TermReport, Transport,
};
pub use request::{Identity, LeaseTimes, RequestError, RequestField};
pub use startup::boot::{BootHooks, Booted, boot, refuse_without_log};
pub use startup::damage_marker;
pub use startup::error::BootError;
pub use startup::repair::{RepairCounts, boot_with_repair};
pub use storage::reserve;
pub use storage::snapshot_receiver::{SnapshotReceiver, received_db_path};
pub use threads::stop::StopReason;
pub use watch::{WatchCommand, WatchStream};

/// Fewest threads of the read pool, which has one for each processor.
const READ_THREADS_MIN: usize = 2;
/// Most threads of the read pool.
const READ_THREADS_MAX: usize = 8;

fn read_threads() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, |count| count.get());
    processors.clamp(READ_THREADS_MIN, READ_THREADS_MAX)
}

/// A running member.
pub struct Driver {
    handle: Handle,
    log: LogHandle,
    ready: tokio::sync::watch::Receiver<bool>,
    background: Option<Sender<()>>,
    consensus: Option<JoinHandle<()>>,
    joins: Vec<JoinHandle<()>>,
    /// Whether this start created the member.
    is_new: bool,
}

impl Driver {
    /// Boots the member in `options.data_dir` and starts its threads. Messages to other members go
    /// through `transport`, which may be called at once.
    ///
    /// # Errors
    /// When the directory cannot be used. The error says why, and what to do.
    pub fn start(
        options: Options,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        rng: &mut dyn Rng,
        transport: Arc<dyn Transport>,
    ) -> Result<Driver, BootError> {
        Driver::start_with_hooks(options, disk, clock, rng, transport, &mut ())
    }

    fn start_with_hooks(
        options: Options,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        rng: &mut dyn Rng,
        transport: Arc<dyn Transport>,
        tuning: &mut dyn BootHooks,
    ) -> Result<Driver, BootError> {
        let seed = rng.next_u64();
        let (booted, repairs) = boot_with_repair(&disk, &options, &*transport, seed, tuning)?;
        let threads = |source| BootError::Disk {
            doing: "start the threads of",
            path: options.data_dir.clone(),
            source,
        };
        let environment = Environment { disk, clock, transport };
        let driver = start_threads(options.clone(), environment, booted, seed).map_err(threads)?;
        driver.handle.stats().refetched_dbs.add(repairs.dbs);
        driver.handle.stats().restarted_logs.add(repairs.logs);
        Ok(driver)
    }

    /// Returns a handle for requests to the member.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Returns whether this start created the member.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Resolves once the member has published itself and can serve, or has stopped.
    pub async fn ready(&mut self) {
        // An error means that the member stopped. `Handle::stopped` gives the reason.
        let _ = self.ready.wait_for(|ready| *ready).await;
    }

    /// Stops all threads in the order in which work flows through them. At the end, everything
    /// applied is committed to the db.
    pub fn stop(mut self) {
        let shared = &self.handle.shared;
        self.log.stop_waiting_for_space();
        self.background = None;
        // A closed queue means that the thread has stopped already.
        let _ = shared.consensus.send(Command::Stop);
        if let Some(consensus) = self.consensus.take() {
            // The consensus thread gives its last work to the other threads before it ends.
            join(consensus);
        }
        self.log.stop();
        shared.apply.stop();
        shared.committer.stop();
        shared.watch.stop();
        shared.read_pool.stop();
        self.joins.drain(..).for_each(join);
    }
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a thread had panicked");
    }
}

/// A member's environment: disk, clock and network.
struct Environment {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    transport: Arc<dyn Transport>,
}

fn start_threads(
    options: Options,
    environment: Environment,
    booted: Booted,
    seed: u64,
) -> std::io::Result<Driver> {
    let Environment { disk, clock, transport } = environment;
    let Booted { identity, wal, backend, machine, member, applied, is_new } = booted;
    let stats = Arc::new(Stats::default());
    let (stop, space) = (StopSignal::default(), new_space_monitor(&options, &disk, identity));
    let (auth_changes, tokens) = new_auth_state(&options);
    let (consensus, commands) = bounded(PROPOSALS_WAITING_MAX);
    let consensus = Arc::new(Combiner::new(consensus));
    let (apply, apply_queue) = ApplyHandle::new();
    let (committer, commit_queue) = CommitterHandle::new(options.backend_batch_ops);
    let view = Arc::new(ArcSwap::new(machine.view()));
    let (read_pool, mut joins) = ReadPool::start(read_threads(), &disk)?;
    let (watch, watch_joins) = watch::start(WatchDeps {
        history: Arc::new(ViewHistory(Arc::clone(&view))),
        clock: Arc::clone(&clock),
        stats: Arc::clone(&stats),
        progress_interval: options.watch_progress_interval,
        seed,
    })?;
    joins.extend(watch_joins);
    let segments = (space.clone(), options.snap_path(), options.max_wals);
    let writer = LogWriter::new(wal, segments, Arc::clone(&disk), &clock, &stats);
    let (log, log_join) =
        LogThread::new(writer, stop.clone(), consensus.clone(), transport.clone()).start()?;
    joins.push(log_join);
    let shared = Arc::new(Shared {
        identity,
        status: AtomicStatus::default(),
        view,
        membership: ArcSwap::new(Arc::clone(machine.membership())),
        alarms: ArcSwap::new(Arc::clone(machine.alarms())),
        auth: ArcSwap::new(Arc::clone(machine.auth())),
        tokens,
        auth_changes,
        backend: backend.clone(),
        pending_proposals: PendingProposals::new(),
        consensus: consensus.clone(),
        log: log.clone(),
        apply,
        committer,
        leases: new_lease_timers(&options, &clock),
        read_pool,
        watch,
        stats: Arc::clone(&stats),
        stop: stop.clone(),
        space,
        request_ids: RequestIds::new(identity.member, clock.wall()),
        clock: Arc::clone(&clock),
        events: EventQueue::default(),
        hashes: CompactionHashes::default(),
        transport,
        disk,
        incompatible_peers: Mutex::default(),
        warned_peers: Mutex::default(),
        initial_members: if is_new { options.bootstrap.members().to_vec() } else { Vec::new() },
        options,
    });
    init_shared(&shared, applied);
    joins.push(start_committer(&shared, log.clone(), commit_queue)?);
    let consensus =
        start_core_threads(&shared, (machine, apply_queue), (member, commands), &log, &mut joins)?;
    let (ready, background) = start_background_threads(&shared, &mut joins)?;
    let (handle, background, consensus) = (Handle { shared }, Some(background), Some(consensus));
    Ok(Driver { handle, log, ready, background, consensus, joins, is_new })
}

/// Initializes the shared state before the first thread reads it.
fn init_shared(shared: &Arc<Shared>, applied: Index) {
    shared.status.applied.store(applied.0, Ordering::Release);
    shared.publish_auth(&shared.auth.load_full());
    shared.update_transport();
    page_damage::register_handler(shared);
}

/// Creates the counter of auth changes, and the table of simple tokens if they are in use.
fn new_auth_state(options: &Options) -> (tokio::sync::watch::Sender<u64>, Option<SimpleTokens>) {
    (tokio::sync::watch::channel(0).0, options.simple_token_ttl.map(SimpleTokens::new))
}

/// Starts the apply thread and the consensus thread, each with its state and its queue.
fn start_core_threads(
    shared: &Arc<Shared>,
    (machine, apply_queue): (Machine, Receiver<ApplyCommand>),
    (member, commands): (MemberCore, Receiver<Command>),
    log: &LogHandle,
    joins: &mut Vec<JoinHandle<()>>,
) -> std::io::Result<JoinHandle<()>> {
    let applier = Arc::new(Mutex::new(Applier::new(Arc::clone(shared), machine)));
    let (of_thread, theirs) = (Arc::clone(shared), Arc::clone(&applier));
    joins.push(spawn("apply", move || apply::run(&of_thread, &theirs, &apply_queue))?);
    let combiner = Arc::clone(&shared.consensus);
    let theirs = commands.clone();
    let work = Consensus::new(Arc::clone(shared), member, log.clone(), applier, theirs);
    combiner.install(Box::new(work));
    spawn("consensus", move || combiner.run(&commands))
}

/// Creates the monitor of free disk space, with the reserve file.
fn new_space_monitor(options: &Options, disk: &Arc<dyn Disk>, identity: Identity) -> SpaceMonitor {
    let bytes = options.disk_reserve_mib.saturating_mul(1 << 20);
    let reserve = reserve::Reserve::open(disk, &options.member_dir(), identity, bytes);
    let folder = options.snap_path();
    let log_folder = options.wal_dir.is_some().then(|| options.wal_path());
    SpaceMonitor::new(MemberDirs { disk: Arc::clone(disk), reserve, folder, log_folder })
}

fn new_lease_timers(options: &Options, clock: &Arc<dyn Clock>) -> LeaseTimers {
    let (retry, checkpoint_every) = (options.request_timeout(), options.lease_checkpoint_every);
    LeaseTimers::new(Arc::clone(clock), TimerOptions { retry, checkpoint_every })
}

fn start_committer(
    shared: &Arc<Shared>,
    log: LogHandle,
    commands: CommitQueue,
) -> std::io::Result<JoinHandle<()>> {
    let (notified, applier) = (Arc::clone(shared), shared.apply.clone());
    let committer = Committer {
        publish_view: Arc::new(move || applier.publish_view()),
        online_defrag: OnlineDefrag::default(),
        quota: Quota::from_flag(shared.options.quota_bytes).limit(),
        disk: Arc::clone(&shared.disk),
        notify: Arc::new(move |event| notified.report_event(event)),
        log,
        backend: shared.backend.clone(),
        clock: Arc::clone(&shared.clock),
        stats: Arc::clone(&shared.stats),
        stop: shared.stop.clone(),
        space: shared.space.clone(),
        requested_snapshot: None,
        snap_dir: shared.options.snap_path(),
        max_snapshots: shared.options.max_snapshots,
        interval: shared.options.backend_batch_interval,
        ops_limit: shared.options.backend_batch_ops,
    };
    spawn("committer", move || committer.run(&commands))
}

/// Starts the background threads, which end when the returned sender is dropped.
fn start_background_threads(
    shared: &Arc<Shared>,
    joins: &mut Vec<JoinHandle<()>>,
) -> std::io::Result<(tokio::sync::watch::Receiver<bool>, Sender<()>)> {
    let (ready_sender, ready) = tokio::sync::watch::channel(false);
    let (end, ended): (Sender<()>, Receiver<()>) = bounded(1);
    let (monitored, until, scrubbed) = (ended.clone(), ended.clone(), ended.clone());
    let background = BackgroundTasks { shared: Arc::clone(shared), ready: ready_sender };
    joins.push(spawn("background", move || background.run(&ended))?);
    let monitor = VersionMonitor { shared: Arc::clone(shared) };
    // Not joined at the end: the thread may be waiting for another member's reply.
    drop(spawn("version", move || monitor.run(&monitored))?);
    let options = &shared.options;
    if !options.scrub_period.is_zero() && options.scrub_bytes_per_second > 0 {
        let scrub = Scrub { shared: Arc::clone(shared) };
        joins.push(spawn("scrub", move || scrub.run(&scrubbed))?);
    }
    if options.corrupt_check_every.or(options.compact_hash_check_every).is_some() {
        let corruption = CorruptionChecker::new(Arc::clone(shared));
        // Not joined at the end: the thread may be waiting for another member's reply.
        drop(spawn("corruption", move || corruption.run(&until))?);
    }
    Ok((ready, end))
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}
