//! The state of a thread as the kernel reports it, for other threads of the process.

use std::path::PathBuf;

/// State of a thread, as the kernel reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadState {
    /// The thread computes, waits for a processor, or waits for a disk.
    Working,
    /// The thread waits for a lock, a signal or time.
    Sleeping,
    /// A debugger or a tracer holds the thread.
    Held,
}

/// Reads the state of one thread.
#[derive(Debug)]
pub struct ThreadProbe(Option<PathBuf>);

impl ThreadProbe {
    /// Returns the probe of the calling thread.
    pub fn of_current() -> ThreadProbe {
        let task = std::fs::read_link("/proc/thread-self").ok();
        ThreadProbe(task.map(|task| PathBuf::from("/proc").join(task).join("stat")))
    }

    /// Returns the state, or `None` without `/proc`.
    pub fn state(&self) -> Option<ThreadState> {
        let stat = std::fs::read_to_string(self.0.as_ref()?).ok()?;
        // The state is the letter behind the name in brackets (proc_pid_stat(5)).
        let (_, behind) = stat.rsplit_once(") ")?;
        Some(match behind.chars().next()? {
            'S' => ThreadState::Sleeping,
            't' | 'T' => ThreadState::Held,
            _ => ThreadState::Working,
        })
    }
}
