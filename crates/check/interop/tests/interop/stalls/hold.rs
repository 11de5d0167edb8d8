//! Holds one thread of a running member with ptrace, while its other threads go on.

use std::fs;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

/// Returns the names and ids of the threads of a process, sorted by name. The main thread is left
/// out, because the parent's wait for the process would take its stop.
pub(super) fn threads(pid: u32) -> Vec<(String, Pid)> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let named = tasks.filter_map(|task| {
        let id: i32 = task.file_name().to_str()?.parse().ok()?;
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        (id.unsigned_abs() != pid).then(|| (name.trim_end().to_owned(), Pid::from_raw(id)))
    });
    let mut threads: Vec<(String, Pid)> = named.collect();
    threads.sort();
    threads
}

/// A held thread, which goes on after its time or on drop. A killed process does not end before.
pub(super) struct Hold {
    release: Sender<()>,
    tracer: Option<JoinHandle<()>>,
}

impl Hold {
    /// Stops `thread` for `time`, and returns once it stands still.
    ///
    /// # Errors
    /// The thread has ended or is held already, or the right to trace it is missing.
    pub(super) fn start(thread: Pid, time: Duration) -> Result<Hold, Errno> {
        let (release, released) = channel();
        let (report, stopped) = channel();
        // Only the thread that has attached may detach, so each hold has a thread of its own.
        let tracer = std::thread::spawn(move || {
            let result = stop(thread);
            let _ = report.send(result);
            if result.is_ok() {
                let _ = released.recv_timeout(time);
                // The process may have ended meanwhile.
                let _ = ptrace::detach(thread, None);
            }
        });
        let hold = Hold { release, tracer: Some(tracer) };
        stopped.recv().expect("the tracer reports").map(|()| hold)
    }

    /// Returns whether the thread goes on again.
    pub(super) fn is_over(&self) -> bool {
        self.tracer.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

fn stop(thread: Pid) -> Result<(), Errno> {
    ptrace::seize(thread, ptrace::Options::empty())?;
    ptrace::interrupt(thread)?;
    waitpid(thread, Some(WaitPidFlag::__WALL)).map(drop)
}

impl Drop for Hold {
    fn drop(&mut self) {
        // The time may be over already.
        let _ = self.release.send(());
        if let Some(tracer) = self.tracer.take() {
            let _ = tracer.join();
        }
    }
}
