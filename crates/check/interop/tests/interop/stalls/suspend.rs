//! Suspends one thread of a member with ptrace, while its other threads keep running.

use std::fs;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// The parts of a member that move between its `worker-N` threads. In debug builds, a worker has
/// the name of its part for the duration of a turn.
pub(super) const POOLED_PARTS: [&str; 3] = ["log", "apply", "watch"];
/// How often a tracer checks whether a worker has stopped at a system call.
const TRACE_POLL_INTERVAL: Duration = Duration::from_micros(100);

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

/// Returns the threads that run the [`POOLED_PARTS`].
pub(super) fn list_workers(pid: u32) -> Vec<Pid> {
    let is_worker = |name: &str| name.starts_with("worker-") || POOLED_PARTS.contains(&name);
    list_threads(pid).into_iter().filter(|(name, _)| is_worker(name)).map(|(_, id)| id).collect()
}

/// The point in the turns of a part at which to suspend its worker.
pub(super) struct TurnPosition {
    pub(super) part: String,
    /// How many entries to and exits from system calls to skip. With 0, the worker stops at the
    /// start of a turn, where it holds no lock.
    pub(super) skipped_stops: usize,
    /// How long to wait for the part to get there.
    pub(super) timeout: Duration,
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
        ThreadSuspension::start_tracer(duration, move || suspend_thread(thread))
    }

    /// Suspends the worker of process `pid` that reaches `position`.
    ///
    /// # Errors
    /// Fails if none reaches it in time, or if no worker can be traced.
    pub(super) fn start_in_turn(
        pid: u32,
        position: TurnPosition,
        duration: Duration,
    ) -> Result<ThreadSuspension, Errno> {
        ThreadSuspension::start_tracer(duration, move || suspend_in_turn(pid, &position))
    }

    fn start_tracer(
        duration: Duration,
        suspend: impl FnOnce() -> Result<Pid, Errno> + Send + 'static,
    ) -> Result<ThreadSuspension, Errno> {
        let (release_sender, release_receiver) = channel();
        let (result_sender, result_receiver) = channel();

        // Only the thread that has attached may detach, so each suspension has a thread of its own.
        let tracer = std::thread::spawn(move || {
            let result = suspend();
            let _ = result_sender.send(result);
            if let Ok(thread) = result {
                let _ = release_receiver.recv_timeout(duration);
                // The process may have exited in the meantime.
                let _ = ptrace::detach(thread, None);
            }
        });

        let suspension = ThreadSuspension { release_sender, tracer: Some(tracer) };
        result_receiver.recv().expect("the tracer reports").map(|_| suspension)
    }

    /// Returns whether the thread has resumed.
    pub(super) fn has_resumed(&self) -> bool {
        self.tracer.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

fn suspend_thread(thread: Pid) -> Result<Pid, Errno> {
    ptrace::seize(thread, ptrace::Options::PTRACE_O_TRACESYSGOOD)?;
    ptrace::interrupt(thread)?;
    waitpid(thread, Some(WaitPidFlag::__WALL))?;
    Ok(thread)
}

/// Runs the workers from one system call to the next, until one reaches `position`. That worker
/// stays stopped. If this function fails, the caller's exit releases the workers.
fn suspend_in_turn(pid: u32, position: &TurnPosition) -> Result<Pid, Errno> {
    let is_in_turn = |thread: Pid| {
        let name = fs::read_to_string(format!("/proc/{pid}/task/{thread}/comm"));
        name.is_ok_and(|name| name.trim_end() == position.part)
    };

    // A worker that is already suspended has another tracer.
    let mut workers = list_workers(pid);
    workers.retain(|thread| suspend_thread(*thread).is_ok());
    let mut worker_in_earlier_turn = workers.iter().copied().find(|thread| is_in_turn(*thread));
    for thread in &workers {
        ptrace::syscall(*thread, None)?;
    }

    let deadline = Instant::now() + position.timeout;
    let mut stop_count = 0;
    let suspended_worker = loop {
        let thread = wait_for_syscall_stop(deadline)?;
        if !is_in_turn(thread) {
            worker_in_earlier_turn.take_if(|worker| *worker == thread);
        } else if worker_in_earlier_turn != Some(thread) {
            stop_count += 1;
        }
        if stop_count > position.skipped_stops {
            break thread;
        }
        ptrace::syscall(thread, None)?;
    };

    for thread in workers.into_iter().filter(|thread| *thread != suspended_worker) {
        ptrace::interrupt(thread)?;
        waitpid(thread, Some(WaitPidFlag::__WALL))?;
        ptrace::detach(thread, None)?;
    }
    Ok(suspended_worker)
}

/// Returns the next thread, of those that the caller traces, that enters or leaves a system call.
fn wait_for_syscall_stop(deadline: Instant) -> Result<Pid, Errno> {
    let flags = WaitPidFlag::__WALL | WaitPidFlag::__WNOTHREAD | WaitPidFlag::WNOHANG;
    while Instant::now() < deadline {
        match waitpid(None, Some(flags))? {
            WaitStatus::PtraceSyscall(thread) => return Ok(thread),
            WaitStatus::StillAlive => std::thread::sleep(TRACE_POLL_INTERVAL),
            WaitStatus::Stopped(thread, signal) => ptrace::syscall(thread, signal)?,
            // The process has exited or is paused.
            _ => return Err(Errno::ESRCH),
        }
    }
    Err(Errno::ETIMEDOUT)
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
