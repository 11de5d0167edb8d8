//! The *disk threads*, which wait for the disk on behalf of the threads that must not.
//!
//! All of them start with the member, because a host can run out of process IDs later. They are
//! divided into *lanes*, each with its own queue, so that one kind of work cannot starve another.
//! A job never waits for a client, a peer or memory.
//!
//! The watchdog ignores these threads. A client decides how long a job takes, and the `log` and
//! `committer` threads already reveal a disk that hangs.

use mainstay_env_os::{heap, threads};
use mainstay_sync::queue::RecvError;
use mainstay_types::limits::{
    DISK_READS_MAX, WATCH_LIVE_DISK_READS_MAX, WATCH_REPLAY_DISK_READS_MAX,
};

use crate::threads::jobs::{JobCommand, JobQueue, JobRunner};
use crate::threads::read_pool::HEAP_POLL_INTERVAL;

/// The name of every disk thread.
pub(crate) const THREAD_NAME: &str = "disk";

/// How often a thread checks its heap after its last job. It then sleeps until the next one, so
/// that the many idle threads cost no processor time.
const HEAP_POLLS_AFTER_JOB: u32 = 120;

/// A kind of work for the disk threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskLane {
    /// Ranges and hashes.
    ClientReads,
    /// The `Snapshot` call.
    ClientSnapshots,
    /// The previous values of new events.
    LiveWatchers,
    /// History for the other watchers.
    Replays,
    /// Work that no client controls, such as transfers of the database between members.
    Member,
}

impl DiskLane {
    /// All lanes.
    pub const ALL: [DiskLane; 5] = [
        DiskLane::ClientReads,
        DiskLane::ClientSnapshots,
        DiskLane::LiveWatchers,
        DiskLane::Replays,
        DiskLane::Member,
    ];

    fn thread_count(self) -> usize {
        match self {
            DiskLane::ClientReads => DISK_READS_MAX,
            // Computing a snapshot's checksum keeps a processor busy.
            DiskLane::ClientSnapshots => 1,
            DiskLane::LiveWatchers => WATCH_LIVE_DISK_READS_MAX,
            DiskLane::Replays => WATCH_REPLAY_DISK_READS_MAX,
            // The final sync of a received database must not hold up everything else.
            DiskLane::Member => 2,
        }
    }
}

/// The queues of the disk threads, which exit once all clones are dropped.
#[derive(Clone)]
pub(crate) struct DiskThreads {
    queues: Vec<JobQueue>,
}

impl DiskThreads {
    /// Creates the queues without threads, and returns a runner for each lane.
    pub(crate) fn new() -> (DiskThreads, Vec<(DiskLane, JobRunner)>) {
        let new_lane = |lane| {
            let (queue, runner) = JobQueue::new();
            (queue, (lane, runner))
        };
        let (queues, runners) = DiskLane::ALL.into_iter().map(new_lane).unzip();
        (DiskThreads { queues }, runners)
    }

    /// Starts the threads of all lanes.
    pub(crate) fn start() -> std::io::Result<DiskThreads> {
        let (disk_threads, runners) = DiskThreads::new();
        for (lane, runner) in runners {
            for _ in 0..lane.thread_count() {
                let runner = runner.clone();
                threads::spawn(THREAD_NAME, move || run_jobs(&runner))?;
            }
        }
        Ok(disk_threads)
    }

    pub(crate) fn lane(&self, lane: DiskLane) -> &JobQueue {
        &self.queues[lane as usize]
    }
}

fn run_jobs(runner: &JobRunner) {
    let mut remaining_polls = 0;
    loop {
        let command = if remaining_polls > 0 {
            runner.receiver.recv_timeout(HEAP_POLL_INTERVAL)
        } else {
            runner.receiver.recv()
        };

        match command {
            Ok(JobCommand::Run(job)) => {
                job();
                remaining_polls = HEAP_POLLS_AFTER_JOB;
            }
            Err(RecvError::Timeout) => remaining_polls -= 1,
            Ok(JobCommand::Stop) | Err(RecvError::Closed) => return,
        }
        heap::collect_if_requested();
    }
}
