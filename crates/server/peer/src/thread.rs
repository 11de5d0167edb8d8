//! The transport thread. It runs all communication with other members and also processes their
//! messages, so that a message never waits for another thread to wake up.

use std::future::Future;
use std::io;
use std::thread::JoinHandle;

use mainstay_connections::LocalTask;
use mainstay_env_os::threads;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

/// Spawns tasks on the transport thread. Callers must bound the number of pending tasks.
#[derive(Clone)]
pub(crate) struct TransportThread(mpsc::UnboundedSender<LocalTask>);

/// A handle to a task on the transport thread. Dropping it cancels the task.
pub(crate) struct TaskHandle(oneshot::Sender<!>);

impl TaskHandle {
    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_closed()
    }
}

/// A handle that shuts down the transport thread when stopped or dropped.
pub(crate) struct ThreadHandle {
    stop_sender: oneshot::Sender<()>,
    join_handle: JoinHandle<()>,
}

impl TransportThread {
    pub(crate) fn start(name: &str) -> io::Result<(TransportThread, ThreadHandle)> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.spawn(mainstay_env_os::heap::collect_on_request());
        let (task_sender, mut task_receiver) = mpsc::unbounded_channel::<LocalTask>();
        let (stop_sender, mut stop_receiver) = oneshot::channel();

        let join_handle = threads::spawn(name, move || {
            mainstay_env_os::never_wait_for_disk();
            let local_set = LocalSet::new();
            local_set.block_on(&runtime, async {
                loop {
                    tokio::select! {
                        biased;
                        // Dropping the sender also stops the thread.
                        _ = &mut stop_receiver => return,
                        Some(task) = task_receiver.recv() => {
                            threads::spawn_local(task());
                        }
                    }
                }
            });
        })?;

        Ok((TransportThread(task_sender), ThreadHandle { stop_sender, join_handle }))
    }

    /// Runs a task on the transport thread until it completes or the thread exits.
    pub(crate) fn spawn_local(&self, task: LocalTask) {
        // Sending fails only if the thread has exited, which cancels all tasks anyway.
        let _ = self.0.send(task);
    }

    /// Runs `future` on the transport thread until it completes or the handle is dropped.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> TaskHandle {
        let (cancel_sender, cancel_receiver) = oneshot::channel();
        self.spawn_local(Box::new(move || {
            Box::pin(async move {
                tokio::select! {
                    biased;
                    _ = cancel_receiver => {}
                    () = future => {}
                }
            })
        }));
        TaskHandle(cancel_sender)
    }
}

impl ThreadHandle {
    /// Cancels all tasks and waits for the thread to exit.
    pub(crate) fn stop(self) {
        // The thread may already have exited.
        let _ = self.stop_sender.send(());
        if self.join_handle.join().is_err() {
            tracing::error!("the thread of the peer transport has panicked");
        }
    }
}
