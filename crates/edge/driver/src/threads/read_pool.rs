//! Thread pool for disk reads and long scans, so that a shard never blocks.

use std::sync::Arc;
use std::thread::JoinHandle;

use mainstay_env::Disk;
use mainstay_env_os::{lower_priority, yield_core};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::request::RequestError;
use crate::threads::queue::{Receiver, Sender, TrySendError, bounded};

/// Work for the pool.
pub(crate) type Job = Box<dyn FnOnce() + Send>;

enum PoolCommand {
    Run(Job),
    Stop,
}

/// Returns the given work for the pool, and a future of its result. Dropping the future drops work
/// that has not begun. Otherwise a stalled pool would keep the requests of callers that have left.
pub(crate) fn with_reply<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Job, impl Future<Output = Result<T, oneshot::error::RecvError>>) {
    let (slot, answer) = oneshot::channel();
    let work = Arc::new(Mutex::new(Some(work)));
    let queued = Arc::downgrade(&work);
    let job = move || {
        if let Some(work) = queued.upgrade().and_then(|work| work.lock().take()) {
            // A cancelled caller has dropped its receiver.
            let _ = slot.send(work());
        }
    };
    let answer = async move {
        let _work = work;
        answer.await
    };
    (Box::new(job), answer)
}

/// Most queued work; more is refused. The number is not from etcd.
const QUEUE_MAX: usize = 4096;

/// Threads for reads, with their queues.
pub(crate) struct ReadPool {
    queue: Sender<PoolCommand>,
    threads: usize,
    /// Queue of one more thread, which has a low priority.
    low_priority: Sender<PoolCommand>,
}

/// The threads of a [`ReadPool`], before they start.
pub(crate) struct ReadWorkers {
    threads: usize,
    work: Receiver<PoolCommand>,
    low_priority_work: Receiver<PoolCommand>,
}

impl ReadWorkers {
    /// Starts the threads. The caller joins the returned handles.
    pub(crate) fn start(self, disk: &Arc<dyn Disk>) -> std::io::Result<Vec<JoinHandle<()>>> {
        let name = "read-background".to_owned();
        let mut joins = vec![spawn_worker(name, self.low_priority_work, disk, lower_priority)?];
        for n in 0..self.threads {
            joins.push(spawn_worker(format!("read-{n}"), self.work.clone(), disk, || ())?);
        }
        Ok(joins)
    }
}

impl ReadPool {
    /// Creates a pool for `threads` threads and one of low priority.
    pub(crate) fn new(threads: usize) -> (ReadPool, ReadWorkers) {
        let (queue, work) = bounded(QUEUE_MAX);
        let (low_priority, low_priority_work) = bounded(QUEUE_MAX);
        (
            ReadPool { queue, threads, low_priority },
            ReadWorkers { threads, work, low_priority_work },
        )
    }

    /// Queues work.
    pub(crate) fn run(&self, work: Job) -> Result<(), RequestError> {
        enqueue(&self.queue, work)
    }

    /// Queues work for the thread of low priority. Other threads go first where all processors are
    /// busy.
    pub(crate) fn run_low_priority(&self, work: Job) -> Result<(), RequestError> {
        enqueue(&self.low_priority, work)
    }

    /// Ends the threads after all queued work.
    pub(crate) fn stop(&self) {
        for _ in 0..self.threads {
            // A closed queue means that the threads have ended.
            let _ = self.queue.send(PoolCommand::Stop);
        }
        let _ = self.low_priority.send(PoolCommand::Stop);
    }
}

fn spawn_worker(
    name: String,
    work: Receiver<PoolCommand>,
    disk: &Arc<dyn Disk>,
    on_start: fn(),
) -> std::io::Result<JoinHandle<()>> {
    let disk = Arc::clone(disk);
    std::thread::Builder::new().name(name).spawn(move || {
        on_start();
        disk.set_io_hook(yield_core);
        while let Ok(PoolCommand::Run(job)) = work.recv() {
            job();
        }
    })
}

fn enqueue(queue: &Sender<PoolCommand>, work: Job) -> Result<(), RequestError> {
    queue.try_send(PoolCommand::Run(work)).map_err(|error| match error {
        TrySendError::Full => RequestError::TooManyRequests,
        TrySendError::Closed => RequestError::Stopped,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_of_a_caller_that_has_left_is_freed_and_not_done() {
        let request = Arc::new(());
        let held = Arc::clone(&request);
        let (job, answer) = with_reply::<()>(move || panic!("{held:?} has no caller"));
        drop(answer);
        assert_eq!(Arc::strong_count(&request), 1);
        job();
    }
}
