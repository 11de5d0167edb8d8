//! Threads for the work that would block a shard.
//!
//! The *read pool* runs long reads, but only from memory and the page cache. *Disk threads* wait for
//! the disk, so however many reads they have, they delay none that needs no disk.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use mainstay_env_os::{heap, never_wait_for_disk, threads};
use mainstay_sync::queue::{Receiver, RecvError, Sender, bounded};
use mainstay_types::limits::DISK_READS_MAX;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::request::RequestError;

/// How often an idle thread checks whether it should collect its heap.
const HEAP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A unit of work that runs on a pool thread.
pub(crate) type Job = Box<dyn FnOnce() + Send>;

enum PoolCommand {
    Run(Job),
    Stop,
}

/// Wraps `work` in a job, and returns the job and a future for its result.
///
/// Dropping the future frees the work if it has not started. Otherwise a stalled pool would hold
/// on to the requests of cancelled callers.
pub(crate) fn cancellable_job<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Job, impl Future<Output = Result<T, oneshot::error::RecvError>>) {
    let (sender, receiver) = oneshot::channel();
    let work = Arc::new(Mutex::new(Some(work)));
    let weak_work = Arc::downgrade(&work);

    let job = move || {
        if let Some(work) = weak_work.upgrade().and_then(|work| work.lock().take()) {
            // A cancelled caller has dropped its receiver.
            let _ = sender.send(work());
        }
    };

    let result_future = async move {
        // The future owns the only strong reference to the work.
        let _work = work;
        receiver.await
    };
    (Box::new(job), result_future)
}

/// Maximum number of queued jobs, beyond which callers wait. etcd has no equivalent limit.
const QUEUED_JOBS_MAX: usize = 4096;

/// Submits jobs to the read threads.
pub(crate) struct ReadPool {
    queue: JobQueue,
    thread_count: usize,
    /// Feeds a separate thread, for long jobs that must not delay reads.
    background_queue: JobQueue,
    disk_permits: Arc<Semaphore>,
}

/// A job queue that is bounded by a semaphore, so that callers can wait asynchronously.
struct JobQueue {
    sender: Sender<PoolCommand>,
    permits: Arc<Semaphore>,
}

impl JobQueue {
    fn new() -> (JobQueue, Receiver<PoolCommand>) {
        let (sender, receiver) = bounded(usize::MAX);
        (JobQueue { sender, permits: Arc::new(Semaphore::new(QUEUED_JOBS_MAX)) }, receiver)
    }

    async fn push(&self, job: Job) -> Result<(), RequestError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let job_with_permit = move || {
            drop(permit);
            job();
        };
        self.sender
            .try_send(PoolCommand::Run(Box::new(job_with_permit)))
            .map_err(|_| RequestError::Stopped)
    }
}

/// The threads of a [`ReadPool`], before they start.
pub(crate) struct ReadWorkers {
    thread_count: usize,
    receiver: Receiver<PoolCommand>,
    background_receiver: Receiver<PoolCommand>,
}

impl ReadWorkers {
    /// Starts the threads. The caller joins the returned handles.
    pub(crate) fn start(self) -> std::io::Result<Vec<JoinHandle<()>>> {
        let background_receiver = self.background_receiver;
        let mut handles =
            vec![threads::spawn("read-background", move || run_jobs(&background_receiver))?];
        for n in 0..self.thread_count {
            let receiver = self.receiver.clone();
            handles.push(threads::spawn(&format!("read-{n}"), move || {
                never_wait_for_disk();
                run_jobs(&receiver);
            })?);
        }
        Ok(handles)
    }
}

impl ReadPool {
    /// Creates a pool with `thread_count` read threads and one background thread.
    pub(crate) fn new(thread_count: usize) -> (ReadPool, ReadWorkers) {
        let (queue, receiver) = JobQueue::new();
        let (background_queue, background_receiver) = JobQueue::new();
        let disk_permits = Arc::new(Semaphore::new(DISK_READS_MAX));
        let pool = ReadPool { queue, thread_count, background_queue, disk_permits };
        let workers = ReadWorkers { thread_count, receiver, background_receiver };
        (pool, workers)
    }

    /// Queues a job, waiting if the queue is full.
    pub(crate) async fn run(&self, job: Job) -> Result<(), RequestError> {
        self.queue.push(job).await
    }

    /// Puts a job at the front of the queue. The caller must limit such jobs, so that they do
    /// not occupy every thread.
    pub(crate) fn run_with_priority(&self, job: Job) {
        self.queue.sender.force_send_first(PoolCommand::Run(job));
    }

    /// Queues a job for the `read-background` thread.
    pub(crate) async fn run_in_background(&self, job: Job) -> Result<(), RequestError> {
        self.background_queue.push(job).await
    }

    /// Runs `work` on a disk thread, which the caller's runtime starts on demand.
    pub(crate) async fn run_on_disk_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        // The thread owns the permit, because it keeps waiting if the caller is canceled.
        let permit = Arc::clone(&self.disk_permits).acquire_owned().await;
        let work_with_permit = move || {
            let _permit = permit;
            work()
        };
        threads::spawn_blocking(work_with_permit).await.map_err(|_| RequestError::Stopped)
    }

    /// Makes the threads exit once they have run all queued jobs.
    pub(crate) fn stop(&self) {
        for _ in 0..self.thread_count {
            self.queue.sender.force_send(PoolCommand::Stop);
        }
        self.background_queue.sender.force_send(PoolCommand::Stop);
    }
}

fn run_jobs(receiver: &Receiver<PoolCommand>) {
    loop {
        match receiver.recv_timeout(HEAP_POLL_INTERVAL) {
            Ok(PoolCommand::Run(job)) => job(),
            Err(RecvError::Timeout) => {}
            Ok(PoolCommand::Stop) | Err(RecvError::Closed) => return,
        }
        heap::collect_if_requested();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_next_job(workers: &ReadWorkers) {
        let Ok(PoolCommand::Run(job)) = workers.receiver.recv() else {
            panic!("expected a queued job")
        };
        job();
    }

    #[tokio::test(flavor = "current_thread")]
    async fn read_pool_waits_for_capacity_when_queue_is_full() {
        let (pool, workers) = ReadPool::new(0);
        for _ in 0..QUEUED_JOBS_MAX {
            pool.run(Box::new(|| ())).await.expect("queue has capacity");
        }

        let run_one_job = async { run_next_job(&workers) };
        let (result, ()) = tokio::join!(biased; pool.run(Box::new(|| ())), run_one_job);
        assert_eq!(result, Ok(()));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn priority_job_runs_first_and_uses_no_queue_capacity() {
        let (pool, workers) = ReadPool::new(0);
        let (priority_job, result_future) = cancellable_job(|| ());
        pool.run_with_priority(priority_job);
        for _ in 0..QUEUED_JOBS_MAX {
            pool.run(Box::new(|| panic!("a normal job ran before a priority job")))
                .await
                .expect("queue has capacity");
        }
        pool.run_with_priority(Box::new(|| ()));

        for _ in 0..2 {
            run_next_job(&workers);
        }
        assert_eq!(result_future.await, Ok(()));
    }

    #[test]
    fn cancelled_job_is_freed_without_running() {
        let request = Arc::new(());
        let captured_request = Arc::clone(&request);
        let (job, result_future) =
            cancellable_job::<()>(move || panic!("cancelled job ran with {captured_request:?}"));

        drop(result_future);
        assert_eq!(Arc::strong_count(&request), 1);
        job();
    }
}
