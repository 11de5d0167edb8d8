//! The transport's thread. All communication between members runs on it, and so does this member's
//! processing of their messages. So none of that waits for another thread to wake up.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::thread::JoinHandle;

use mainstay_connections::LocalTask;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

/// Sends tasks to the thread. The callers bound how many tasks wait.
#[derive(Clone)]
pub(crate) struct TransportThread(mpsc::UnboundedSender<LocalTask>);

/// A task of the thread, which ends when this handle is dropped.
pub(crate) struct Task(oneshot::Sender<Infallible>);

impl Task {
    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_closed()
    }
}

/// Handle that ends the thread when it is stopped or dropped.
pub(crate) struct ThreadHandle {
    stop: oneshot::Sender<()>,
    join: JoinHandle<()>,
}

impl TransportThread {
    pub(crate) fn start(name: &str) -> io::Result<(TransportThread, ThreadHandle)> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (local_tasks, mut waiting) = mpsc::unbounded_channel::<LocalTask>();
        let (stop, mut stopped) = oneshot::channel();
        let join = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let local = LocalSet::new();
            local.block_on(&runtime, async {
                loop {
                    tokio::select! {
                        biased;
                        // A dropped sender is a stop as well.
                        _ = &mut stopped => return,
                        Some(task) = waiting.recv() => drop(tokio::task::spawn_local(task())),
                    }
                }
            });
            drop(local);
            // Running reads of a file may take a moment, and nothing waits for them.
            runtime.shutdown_background();
        })?;
        Ok((TransportThread(local_tasks), ThreadHandle { stop, join }))
    }

    /// Runs a task on the thread, until the task or the thread ends.
    pub(crate) fn spawn_local(&self, task: LocalTask) {
        // An error means that the thread has ended, with all of its tasks.
        let _ = self.0.send(task);
    }

    /// Runs `future` on the thread, for as long as the returned task is kept.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> Task {
        let (task, dropped) = oneshot::channel();
        self.spawn_local(Box::new(move || {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    _ = dropped => {}
                    () = future => {}
                }
            })
        }));
        Task(task)
    }
}

impl ThreadHandle {
    /// Ends the thread and all its tasks.
    pub(crate) fn stop(self) {
        // The thread may have ended already.
        let _ = self.stop.send(());
        if self.join.join().is_err() {
            tracing::error!("the thread of the peer transport has panicked");
        }
    }
}
