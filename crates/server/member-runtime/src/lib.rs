//! Runs a member: boots it, starts its threads, executes its effects, stops it.
//!
//! Shards of the server call a [`Handle`]. ARCHITECTURE.md has the table of all threads. No
//! thread waits for room in the queue of another one. The simulator runs the same parts
//! without threads, see [`simulation`].

mod apply;
mod archive;
mod assembly;
mod consensus;
mod delays;
mod handle;
mod hooks;
mod incompatible_peer;
mod leader;
mod options;
pub mod peer_stats;
mod peers;
mod proposal_window;
mod replies;
mod request;
mod shared;
pub mod simulation;
mod startup;
pub mod stats;
mod storage;
mod threads;
mod watch;

use std::sync::Arc;
use std::thread::JoinHandle;

use mainstay_env::{Clock, Disk, Rng};

use assembly::{Assembly, Environment, PartName};
use leader::corruption::CorruptionChecker;
use leader::version_monitor::VersionMonitor;
use shared::Shared;
use startup::divergence_marker;
use storage::scrub::Scrub;
use threads::part::{self, Part};
use threads::queue::{Receiver, RecvError, Sender};
use threads::read_pool::ReadPool;
use threads::watchdog::{REPORTS_WAITING_MAX, Report, SAMPLE_INTERVAL, Watchdog};

pub use archive::ArchiveLink;
pub use handle::{Handle, RaftStatus};
pub use options::{AutoCompaction, Bootstrap, ByteLimits, Options};
pub use peers::transport::{
    AUTHORIZED_HEADER, CallError, DbCopy, DbExport, DbRequest, FetchError, FetchedDb, NoPeers,
    PeerAnswer, PeerCall, PeerFeatures, PeerHash, PendingAnswer, TermQuery, TermReport, Transport,
};
pub use request::{DiskState, Identity, LeaseTimes, RequestError, RequestField};
pub use startup::boot::{BootHooks, Booted, boot, refuse_without_log};
pub use startup::damage_marker;
pub use startup::error::BootError;
pub use startup::lost_log_marker::write_lost_log_marker;
pub use startup::repair::{RepairCounts, boot_with_repair};
pub use storage::snapshot_receiver::{SnapshotReceiver, received_db_path};
pub use threads::stop::StopReason;
pub use watch::{WatchClient, WatchCommand, WatchStream, Watchers};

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
    ready: tokio::sync::watch::Receiver<bool>,
    background: Option<Sender<()>>,
    parts: Vec<(PartName, JoinHandle<()>)>,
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
        divergence_marker::check(&*disk, &options)?;
        let seed = rng.next_u64();
        let (booted, repairs) = boot_with_repair(&disk, &options, &*transport, seed, &mut ())?;
        let threads = |source| BootError::Disk {
            doing: "start the threads of",
            path: options.data_dir.clone(),
            source,
        };
        let environment = Environment { disk, clock, transport, hooks: Arc::new(()), seed };
        let driver = start_threads(options.clone(), environment, booted).map_err(threads)?;
        driver.handle.stats().refetched_dbs.inc_by(repairs.dbs);
        driver.handle.stats().restarted_logs.inc_by(repairs.logs);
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

    /// Resolves once the member has published itself and can serve. Returns `false` if the start
    /// has failed instead, for which [`Handle::stopped`] gives the reason.
    pub async fn ready(&mut self) -> bool {
        self.ready.wait_for(|ready| *ready).await.is_ok()
    }

    /// Stops the threads in the order in which work flows through them. At the end, everything
    /// applied is committed to the db, unless the disk is full. The log has those entries anyway.
    ///
    /// A thread that waits for a peer or computes a hash may keep the files open for longer.
    pub fn stop(mut self) {
        let shared = Arc::clone(&self.handle.shared);
        if matches!(shared.stop.reason(), Some(StopReason::Diverged { .. }))
            && let Err(error) = divergence_marker::write(&*shared.disk, &shared.options)
        {
            tracing::error!(%error, "copy the data directory before this member starts again");
        }

        shared.log.stop_waiting_for_space();
        self.background = None;
        shared.consensus.stop();
        // Each thread gives its last work to the next one before it ends.
        self.join_part(PartName::Consensus);
        shared.apply.stop();
        self.join_part(PartName::Apply);
        shared.committer.stop();
        self.join_part(PartName::Committer);
        shared.log.stop();
        shared.watch.stop();
        shared.read_pool.stop();
        self.parts.into_iter().map(|(_, thread)| thread).chain(self.joins).for_each(join);
    }

    fn join_part(&mut self, name: PartName) {
        self.parts.extract_if(.., |(part, _)| *part == name).for_each(|(_, thread)| join(thread));
    }
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a thread had panicked");
    }
}

fn start_threads(options: Options, env: Environment, booted: Booted) -> std::io::Result<Driver> {
    let is_new = booted.is_new;
    let (pool, workers) = ReadPool::new(read_threads());
    let mut joins = workers.start()?;
    let Assembly { shared, parts, ready, running, .. } = Assembly::new(options, env, booted, pool);
    let mut threads = Vec::new();
    for (name, part) in parts {
        let thread = spawn_part(name, part, &shared)?;
        // Not joined at the end: the hash of a large store takes seconds, and the reader of the log
        // ends with the last handle.
        if !matches!(name, PartName::CompactHash | PartName::LogRead) {
            threads.push((name, thread));
        }
    }
    joins.push(start_watchdog(&shared, &running.1, &ready)?);
    start_monitors(&shared, &running.1, &mut joins)?;
    let handle = Handle { shared };
    let background = Some(running.0);
    Ok(Driver { handle, ready, background, parts: threads, joins, is_new })
}

/// Starts the thread of a part.
fn spawn_part(
    name: PartName,
    mut part: Box<dyn Part>,
    shared: &Shared,
) -> std::io::Result<JoinHandle<()>> {
    let clock = Arc::clone(&shared.clock);
    let watched = Arc::clone(&shared.watched_threads);
    spawn(name.thread_name(), move || {
        let watch = || watched.add_current(part.inbox().wakeup_flag());
        // One turn of these reads the whole store or index, and no request waits for it.
        let activity = (!matches!(name, PartName::CompactHash | PartName::Index)).then(watch);
        part::run(&mut *part, &*clock, activity.as_deref());
    })
}

/// Starts the thread that publishes the stuck threads, until `running` closes.
fn start_watchdog(
    shared: &Arc<Shared>,
    running: &Receiver<()>,
    ready: &tokio::sync::watch::Receiver<bool>,
) -> std::io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    let running = running.clone();
    let ready = ready.clone();
    let (reports, to_log) = std::sync::mpsc::sync_channel::<Report>(REPORTS_WAITING_MAX);
    let events = shared.options.events.clone();
    // Not joined at the end: the logger may hang.
    drop(spawn("watchdog-log", move || to_log.iter().for_each(|report| report.log(&events)))?);
    spawn("watchdog", move || {
        let mut watchdog = Watchdog::default();
        while running.recv_timeout(SAMPLE_INTERVAL) == Err(RecvError::Timeout) {
            let mut threads = shared.watched_threads.all();
            // During the start, the background thread may wait for the hashes of other members.
            let background = PartName::Background.thread_name();
            threads.retain(|thread| *ready.borrow() || thread.name != background);
            let stuck = watchdog.sample(&threads, shared.clock.now());
            shared.stats.stuck.store(Arc::new(stuck));
            // A logger that hangs loses lines.
            watchdog.reports.drain(..).for_each(|report| _ = reports.try_send(report));
        }
    })
}

/// Starts the threads that check versions, pages and hashes, until `running` closes.
fn start_monitors(
    shared: &Arc<Shared>,
    running: &Receiver<()>,
    joins: &mut Vec<JoinHandle<()>>,
) -> std::io::Result<()> {
    let monitored = running.clone();
    let until = running.clone();
    let scrubbed = running.clone();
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
    Ok(())
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.into()).spawn(work)
}
