//! The *read pool*, which runs the reads that would block a shard for too long. It reads only from
//! memory and the page cache, and leaves the rest to the [disk threads](super::disk_threads).

use std::thread::JoinHandle;
use std::time::Duration;

use mainstay_env_os::{heap, never_wait_for_disk, threads};
use mainstay_sync::queue::RecvError;

use crate::threads::jobs::{JobCommand, JobQueue, JobRunner};

/// How often an idle thread checks whether it should collect its heap.
pub(super) const HEAP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Submits jobs to the read threads.
pub(crate) struct ReadPool {
    pub(crate) queue: JobQueue,
    thread_count: usize,
}

impl ReadPool {
    /// Starts `thread_count` threads. The caller joins the returned handles. A pool without threads
    /// rejects all jobs.
    pub(crate) fn start(thread_count: usize) -> std::io::Result<(ReadPool, Vec<JoinHandle<()>>)> {
        let (queue, runner) = JobQueue::new();
        let start_thread = |number| {
            let runner = runner.clone();
            threads::spawn(&format!("read-{number}"), move || run_jobs(&runner))
        };
        let handles = (0..thread_count).map(start_thread).collect::<Result<_, _>>()?;
        Ok((ReadPool { queue, thread_count }, handles))
    }

    /// Makes the threads exit once they have run all queued jobs.
    pub(crate) fn stop(&self) {
        for _ in 0..self.thread_count {
            self.queue.stop_one_thread();
        }
    }
}

fn run_jobs(runner: &JobRunner) {
    never_wait_for_disk();
    loop {
        match runner.receiver.recv_timeout(HEAP_POLL_INTERVAL) {
            Ok(JobCommand::Run(job)) => job(),
            Err(RecvError::Timeout) => {}
            Ok(JobCommand::Stop) | Err(RecvError::Closed) => return,
        }
        heap::collect_if_requested();
    }
}
