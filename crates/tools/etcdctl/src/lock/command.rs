//! Runs the command of `lock`, and ends it when the lock is lost.
//!
//! The command stays in etcdctl's process group, so that it can use the terminal and receives
//! Ctrl-C. Its descendants must therefore be found in `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use mainstay_cli::quote::quote;
use mainstay_env_os::spawn_child;
use mainstay_proto::etcdserverpb as pb;
use procfs::process::all_processes;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use crate::error::EtcdctlError;
use crate::output::print_error;

/// How often to check whether the terminated processes have exited.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the user's command, and fails with its exit code if that is not 0.
///
/// If `loss` completes first, terminates the command, kills it after `grace_period`, and returns
/// `None`.
pub(super) async fn run_until(
    program: &OsStr,
    args: &[OsString],
    lock_response: &pb::RangeResponse,
    loss: impl Future<Output = ()>,
    grace_period: Duration,
) -> Option<Result<(), EtcdctlError>> {
    let key = lock_response.kvs.first().map_or(&[][..], |kv| &kv.key);
    let mut command = Command::new(program);
    command
        .args(args)
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", lock_response.header.map_or(0, |header| header.revision).to_string())
        .stdin(Stdio::null());
    let mut child = match spawn_child(&mut command) {
        Ok(child) => child,
        Err(error) => return Some(Err(exec_error(program, &error))),
    };

    let processes = ProcessTree(BTreeSet::from([child.id()]));
    let mut exit = tokio::task::spawn_blocking(move || child.wait());
    tokio::select! {
        // If etcdctl was suspended, the command may have finished without the lock.
        biased;
        () = loss => {}
        result = &mut exit => {
            let result = result.map_err(io::Error::other).flatten();
            return Some(result.map_err(|error| exec_error(program, &error)).and_then(check_status));
        }
    }

    // Printing can block, so it must not come first.
    let survivors = processes.terminate(grace_period).await;
    let outcome = match survivors.first() {
        None => "so the command was terminated".to_owned(),
        Some((id, error)) => format!("but process {id} cannot be terminated: {error}"),
    };
    print_error(&format!("The lock was lost or could not be renewed in time, {outcome}."));
    let _ = exit.await;
    None
}

fn exec_error(program: &OsStr, error: &io::Error) -> EtcdctlError {
    EtcdctlError::general(match error.kind() {
        io::ErrorKind::NotFound if !program.as_bytes().contains(&b'/') => {
            format!("exec: {}: executable file not found in $PATH", quote(program.as_bytes()))
        }
        _ => format!("fork/exec {}: {error}", program.display()),
    })
}

fn check_status(status: ExitStatus) -> Result<(), EtcdctlError> {
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(EtcdctlError::new(code as u8, format!("exit status {code}"))),
        None => Err(EtcdctlError::new(u8::MAX, status.to_string())),
    }
}

/// The IDs of a command and of its known descendants.
struct ProcessTree(BTreeSet<u32>);

impl ProcessTree {
    /// Asks all processes to exit, and kills those that remain after `grace_period`. Returns the
    /// processes that cannot be killed, such as those that `sudo` has started.
    async fn terminate(mut self, grace_period: Duration) -> Vec<(u32, Errno)> {
        let deadline = Instant::now() + grace_period;
        self.freeze();
        self.signal(Signal::TERM);
        self.signal(Signal::CONT);

        while !self.0.is_empty() && Instant::now() < deadline {
            tokio::time::sleep_until(deadline.min(Instant::now() + EXIT_CHECK_INTERVAL)).await;
            self.refresh();
        }
        self.freeze();
        self.signal(Signal::KILL)
    }

    /// Stops all processes. A child that they started later would be lost when its parent exits.
    fn freeze(&mut self) {
        self.signal(Signal::STOP);
        while self.refresh() {
            self.signal(Signal::STOP);
        }
    }

    /// Forgets the processes that have exited, and adds the children of the others. Returns whether
    /// there were new ones.
    fn refresh(&mut self) -> bool {
        // Without `/proc`, only the command itself is known.
        let Some(parents) = read_parents() else { return false };
        self.0.retain(|id| parents.contains_key(id));

        let known_count = self.0.len();
        for (&id, parent) in &parents {
            if self.0.contains(parent) {
                self.0.insert(id);
            }
        }
        self.0.len() > known_count
    }

    /// Returns the processes that exist, but did not get the signal.
    fn signal(&self, signal: Signal) -> Vec<(u32, Errno)> {
        let try_signal = |&id: &u32| {
            let error = kill_process(Pid::from_raw(id.cast_signed())?, signal).err()?;
            (error != Errno::SRCH).then_some((id, error))
        };
        self.0.iter().filter_map(try_signal).collect()
    }
}

/// Returns the parent of every process that has not exited.
fn read_parents() -> Option<BTreeMap<u32, u32>> {
    let stats = all_processes().ok()?.filter_map(|process| process.ok()?.stat().ok());
    let parents: BTreeMap<u32, u32> = stats
        .filter(|stat| stat.state != 'Z')
        .map(|stat| (stat.pid.cast_unsigned(), stat.ppid.cast_unsigned()))
        .collect();
    parents.contains_key(&std::process::id()).then_some(parents)
}
