//! Thread pool for disk reads and long scans, so that a shard never blocks.

use std::sync::Arc;
use std::thread::JoinHandle;

use mainstay_env::Disk;
use mainstay_env_os::{lower_priority, yield_core};
use tokio::sync::oneshot;

use crate::request::RequestError;
use crate::threads::queue::{Receiver, Sender, TrySendError, bounded};

/// Work for the pool.
pub(crate) type Job = Box<dyn FnOnce() + Send>;

enum PoolCommand {
    Run(Job),
    Stop,
}

/// Returns the given work for the pool, and a receiver for its result.
pub(crate) fn with_reply<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Job, oneshot::Receiver<T>) {
    let (slot, answer) = oneshot::channel();
    let work = move || {
        // A cancelled caller has dropped its receiver.
        let _ = slot.send(work());
    };
    (Box::new(work), answer)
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

impl ReadPool {
    /// Starts `threads` threads and one of low priority. The caller joins the returned handles.
    pub(crate) fn start(
        threads: usize,
        disk: &Arc<dyn Disk>,
    ) -> std::io::Result<(ReadPool, Vec<JoinHandle<()>>)> {
        let (queue, work) = bounded(QUEUE_MAX);
        let (low_priority, low_priority_work) = bounded(QUEUE_MAX);
        let mut joins = Vec::new();
        for n in 0..threads {
            joins.push(spawn_worker(format!("read-{n}"), work.clone(), disk, || ())?);
        }
        joins.push(spawn_worker(
            "read-background".to_owned(),
            low_priority_work,
            disk,
            lower_priority,
        )?);
        Ok((ReadPool { queue, threads, low_priority }, joins))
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
