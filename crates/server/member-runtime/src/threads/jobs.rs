//! Queues of jobs, for threads that do whatever they are given.

use std::sync::Arc;

use mainstay_sync::queue::{Inbox, Receiver, Sender, bounded};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::request::RequestError;
use crate::threads::part::{NextTurn, Part};

/// Maximum number of queued jobs, beyond which callers wait. etcd has no equivalent limit.
const QUEUED_JOBS_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

/// An item of a [`JobQueue`].
pub(super) enum JobCommand {
    Run(Job),
    /// Makes one thread exit.
    Stop,
}

/// A job queue that is bounded by a semaphore, so that callers can wait asynchronously. Its threads
/// exit once all clones are dropped.
#[derive(Clone)]
pub(crate) struct JobQueue {
    sender: Sender<JobCommand>,
    permits: Arc<Semaphore>,
}

impl JobQueue {
    pub(crate) fn new() -> (JobQueue, JobRunner) {
        let (sender, receiver) = bounded(usize::MAX);
        let permits = Arc::new(Semaphore::new(QUEUED_JOBS_MAX));
        (JobQueue { sender, permits }, JobRunner { receiver })
    }

    /// Runs `work`, after waiting for space in the queue.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (job, result) = cancellable_job(work);
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        self.spawn(move || {
            drop(permit);
            job();
        });
        result.await
    }

    /// Runs `work` ahead of all queued jobs. The caller must limit such jobs, so that they do not
    /// occupy every thread.
    pub(crate) async fn run_first<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (job, result) = cancellable_job(work);
        self.sender.force_send_first(JobCommand::Run(job));
        result.await
    }

    /// Queues a job even if the queue is full. The caller must limit the number of such jobs.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        self.sender.force_send(JobCommand::Run(Box::new(job)));
    }

    /// Makes one thread exit, once all jobs that are queued now have started.
    pub(super) fn stop_one_thread(&self) {
        self.sender.force_send(JobCommand::Stop);
    }
}

/// Wraps `work` in a job, and returns the job and a future for its result.
///
/// Dropping the future frees the work if it has not started. Otherwise a stalled thread would hold
/// on to the requests of cancelled callers.
fn cancellable_job<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Job, impl Future<Output = Result<T, RequestError>>) {
    let (sender, receiver) = oneshot::channel();
    let work = Arc::new(Mutex::new(Some(work)));
    let weak_work = Arc::downgrade(&work);

    let job = move || {
        if let Some(work) = weak_work.upgrade().and_then(|work| work.lock().take()) {
            // A cancelled caller has dropped its receiver.
            let _ = sender.send(work());
        }
    };

    let result = async move {
        // The future owns the only strong reference to the work.
        let _work = work;
        // A queue without threads drops its jobs.
        receiver.await.map_err(|_| RequestError::Stopped)
    };
    (Box::new(job), result)
}

/// The receiving end of a [`JobQueue`]. As a [`Part`], it runs one job per turn.
#[derive(Clone)]
pub(crate) struct JobRunner {
    pub(super) receiver: Receiver<JobCommand>,
}

impl Part for JobRunner {
    fn turn(&mut self) -> NextTurn {
        match self.receiver.try_recv() {
            Some(JobCommand::Run(job)) => job(),
            Some(JobCommand::Stop) => return NextTurn::Never,
            None => {}
        }
        NextTurn::OnInput(None)
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.receiver
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn fill(queue: &JobQueue) -> Vec<impl Future> {
        let mut calls: Vec<_> = (0..QUEUED_JOBS_MAX).map(|_| Box::pin(queue.run(|| ()))).collect();
        assert!(calls.iter_mut().all(|call| poll_once(call).is_pending()));
        calls
    }

    #[test]
    fn job_waits_for_capacity_when_queue_is_full() {
        let (queue, mut runner) = JobQueue::new();
        let _calls = fill(&queue);
        let count_queued_jobs = || queue.sender.count(|_| true);

        let mut call = Box::pin(queue.run(|| ()));
        assert!(poll_once(&mut call).is_pending());
        assert_eq!(count_queued_jobs(), QUEUED_JOBS_MAX);

        runner.turn();
        assert!(poll_once(&mut call).is_pending());
        assert_eq!(count_queued_jobs(), QUEUED_JOBS_MAX);
    }

    #[test]
    fn priority_job_runs_first_and_uses_no_queue_capacity() {
        let (queue, mut runner) = JobQueue::new();
        let _calls = fill(&queue);

        let mut call = Box::pin(queue.run_first(|| "done"));
        assert!(poll_once(&mut call).is_pending());
        runner.turn();
        assert_eq!(poll_once(&mut call), Poll::Ready(Ok("done")));
    }

    #[test]
    fn cancelled_job_is_freed_without_running() {
        let request = Arc::new(());
        let captured_request = Arc::clone(&request);
        let (job, result) =
            cancellable_job::<()>(move || panic!("cancelled job ran with {captured_request:?}"));

        drop(result);
        assert_eq!(Arc::strong_count(&request), 1);
        job();
    }

    #[test]
    fn job_fails_once_threads_have_exited() {
        let (queue, _) = JobQueue::new();
        let mut call = Box::pin(queue.run(|| ()));
        assert_eq!(poll_once(&mut call), Poll::Ready(Err(RequestError::Stopped)));
    }
}
