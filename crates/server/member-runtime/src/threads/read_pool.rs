//! Thread pool for disk reads and long scans, so that a shard never blocks.

use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::request::RequestError;
use crate::threads::queue::{Receiver, Sender, bounded};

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

/// Most queued work; further callers wait. The number is not from etcd.
const QUEUE_MAX: usize = 4096;

/// Threads for reads, with their queues.
pub(crate) struct ReadPool {
    queue: Queue,
    threads: usize,
    /// Queue of one more thread, for long work that must not delay reads.
    background: Queue,
}

/// A queue, and a permit for each of its free places.
struct Queue {
    sender: Sender<PoolCommand>,
    places: Arc<Semaphore>,
}

impl Queue {
    fn new() -> (Queue, Receiver<PoolCommand>) {
        let (sender, receiver) = bounded(usize::MAX);
        (Queue { sender, places: Arc::new(Semaphore::new(QUEUE_MAX)) }, receiver)
    }

    async fn push(&self, work: Job) -> Result<(), RequestError> {
        let place = Arc::clone(&self.places).acquire_owned().await;
        let job = move || {
            drop(place);
            work();
        };
        self.sender.try_send(PoolCommand::Run(Box::new(job))).map_err(|_| RequestError::Stopped)
    }
}

/// The threads of a [`ReadPool`], before they start.
pub(crate) struct ReadWorkers {
    threads: usize,
    work: Receiver<PoolCommand>,
    background_work: Receiver<PoolCommand>,
}

impl ReadWorkers {
    /// Starts the threads. The caller joins the returned handles.
    pub(crate) fn start(self) -> std::io::Result<Vec<JoinHandle<()>>> {
        let name = "read-background".to_owned();
        let mut joins = vec![spawn_worker(name, self.background_work)?];
        for n in 0..self.threads {
            joins.push(spawn_worker(format!("read-{n}"), self.work.clone())?);
        }
        Ok(joins)
    }
}

impl ReadPool {
    /// Creates a pool for `threads` threads and one for background work.
    pub(crate) fn new(threads: usize) -> (ReadPool, ReadWorkers) {
        let (queue, work) = Queue::new();
        let (background, background_work) = Queue::new();
        (ReadPool { queue, threads, background }, ReadWorkers { threads, work, background_work })
    }

    /// Queues work.
    pub(crate) async fn run(&self, work: Job) -> Result<(), RequestError> {
        self.queue.push(work).await
    }

    /// Queues work before all that waits. The caller limits such work, so that threads are left.
    pub(crate) fn run_first(&self, work: Job) {
        self.queue.sender.force_send_first(PoolCommand::Run(work));
    }

    /// Queues work for the thread `read-background`.
    pub(crate) async fn run_in_background(&self, work: Job) -> Result<(), RequestError> {
        self.background.push(work).await
    }

    /// Ends the threads after all queued work.
    pub(crate) fn stop(&self) {
        for _ in 0..self.threads {
            // A closed queue means that the threads have ended.
            let _ = self.queue.sender.send(PoolCommand::Stop);
        }
        let _ = self.background.sender.send(PoolCommand::Stop);
    }
}

fn spawn_worker(name: String, work: Receiver<PoolCommand>) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name).spawn(move || {
        while let Ok(PoolCommand::Run(job)) = work.recv() {
            job();
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn work_waits_for_a_full_queue() {
        let (pool, workers) = ReadPool::new(0);
        for _ in 0..QUEUE_MAX {
            pool.run(Box::new(|| ())).await.expect("there is room");
        }
        let (queued, ()) = tokio::join!(biased; pool.run(Box::new(|| ())), async {
            let Ok(PoolCommand::Run(job)) = workers.work.recv() else { panic!("work is queued") };
            job();
        });
        assert_eq!(queued, Ok(()));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn work_that_goes_first_overtakes_the_queue_and_takes_no_place_in_it() {
        let (pool, workers) = ReadPool::new(0);
        let (first, done) = with_reply(|| ());
        pool.run_first(first);
        for _ in 0..QUEUE_MAX {
            pool.run(Box::new(|| panic!("ran first"))).await.expect("there is room");
        }
        pool.run_first(Box::new(|| ()));
        for _ in 0..2 {
            let Ok(PoolCommand::Run(job)) = workers.work.recv() else { panic!("work is queued") };
            job();
        }
        assert_eq!(done.await, Ok(()));
    }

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
