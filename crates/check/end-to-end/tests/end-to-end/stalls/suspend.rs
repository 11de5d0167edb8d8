//! Suspends one thread of a member with ptrace, while its other threads keep running.

use std::fs;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

/// Returns the names and IDs of a process's threads, sorted by name. The main thread is omitted,
/// because the parent's `wait` on the process would consume its stop notification.
pub(super) fn list_threads(pid: u32) -> Vec<(String, Pid)> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let named_threads = tasks.filter_map(|task| {
        let id: i32 = task.file_name().to_str()?.parse().ok()?;
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        (id.unsigned_abs() != pid).then(|| (name.trim_end().to_owned(), Pid::from_raw(id)))
    });
    let mut threads: Vec<(String, Pid)> = named_threads.collect();
    threads.sort();
    threads
}

/// A suspended thread, which resumes when the suspension expires or is dropped. Until then, its
/// process cannot finish exiting, even if it is killed.
pub(super) struct ThreadSuspension {
    release_sender: Sender<()>,
    tracer: Option<JoinHandle<()>>,
}

impl ThreadSuspension {
    /// Suspends `thread` for `duration`, and returns once it has stopped.
    ///
    /// # Errors
    /// Fails if the thread has exited or is already suspended, or if ptrace is not permitted.
    pub(super) fn start(thread: Pid, duration: Duration) -> Result<ThreadSuspension, Errno> {
        let (release_sender, release_receiver) = channel();
        let (result_sender, result_receiver) = channel();

        // Only the thread that has attached may detach, so each suspension has a thread of its own.
        let tracer = std::thread::spawn(move || {
            let result = suspend_thread(thread);
            let _ = result_sender.send(result);
            if result.is_ok() {
                let _ = release_receiver.recv_timeout(duration);
                // The process may have exited in the meantime.
                let _ = ptrace::detach(thread, None);
            }
        });

        let suspension = ThreadSuspension { release_sender, tracer: Some(tracer) };
        result_receiver.recv().expect("the tracer reports").map(|()| suspension)
    }

    /// Returns whether the thread has resumed.
    pub(super) fn has_resumed(&self) -> bool {
        self.tracer.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

fn suspend_thread(thread: Pid) -> Result<(), Errno> {
    ptrace::seize(thread, ptrace::Options::empty())?;
    ptrace::interrupt(thread)?;
    waitpid(thread, Some(WaitPidFlag::__WALL)).map(drop)
}

impl Drop for ThreadSuspension {
    fn drop(&mut self) {
        // The suspension may have expired already.
        let _ = self.release_sender.send(());
        if let Some(tracer) = self.tracer.take() {
            let _ = tracer.join();
        }
    }
}
