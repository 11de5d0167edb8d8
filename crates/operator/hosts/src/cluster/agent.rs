//! The agent, which serves the workstation's requests on a host, as root.
//!
//! If the session is lost, the agent finishes the current request, and holds the host's lock until
//! then. After [`SILENCE_MAX`] it gives up, so that a hung disk or a vanished workstation does not
//! block the next run. Every request is safe to interrupt.

mod change;
mod inspect;
mod preview;
mod system;

use std::fs::{File, TryLockError};
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use anyhow::Result;
use mainstay_local_host::process::block_on;
use mainstay_local_host::terminal::print_line;
use mainstay_restore::{DataFacts, MemberSettings, OldData, is_responding};
use rustix::process::{Signal, kill_current_process_group, setpgid};
use serde_json::{Value, to_value};

use super::protocol::{AgentRequest, AgentResponse, GREETING, SILENCE_MAX};
use super::spec::VERSION;
use crate::host_address::PEER_PORT;
use crate::supervisor;
use system::{data_dir, root_client};

const LOCK_FILE: &str = "/run/etcd-supervised.lock";

/// Serves requests until standard input closes.
pub(super) fn serve() -> Result<()> {
    // The member's user must be able to run the binaries, whatever root's login has set.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    std::env::set_current_dir("/")?;
    let lock = Arc::new(File::options().create(true).append(true).mode(0o600).open(LOCK_FILE)?);
    let activity = start_watchdog(Arc::clone(&lock));
    let mut input = BufReader::new(WatchedInput { activity });
    writeln!(io::stdout(), "{GREETING}{VERSION}")?;

    // Requests run on another thread, so that this one keeps reading keepalives.
    let mut worker: Option<JoinHandle<()>> = None;
    let mut line = String::new();
    while input.read_line(&mut line).is_ok_and(|len| len > 0) {
        if let Ok(request) = serde_json::from_str::<AgentRequest>(&line) {
            let payload_len = request.payload_len();
            let (payload, mut payload_writer) = io::pipe()?;
            let lock = Arc::clone(&lock);
            worker = Some(thread::spawn(move || respond(request, payload, &lock)));

            // A request that has failed no longer reads its payload.
            let mut remaining_payload = input.by_ref().take(payload_len);
            let _ = io::copy(&mut remaining_payload, &mut payload_writer);
            let _ = io::copy(&mut remaining_payload, &mut io::sink());
        }
        line.clear();
    }

    if let Some(worker) = worker {
        worker.join().expect("a request does not panic");
    }
    Ok(())
}

/// Kills the agent and its children once the returned sender has been silent for [`SILENCE_MAX`].
fn start_watchdog(lock: Arc<File>) -> Sender<()> {
    // This fails only for a session's leader, which already has its own process group.
    let _ = setpgid(None, None);
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        loop {
            match receiver.recv_timeout(SILENCE_MAX) {
                Ok(()) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                Err(mpsc::RecvTimeoutError::Timeout) => break,
            }
        }
        // A process that waits for a hung disk outlives SIGKILL, and would keep its lock.
        let _ = lock.unlock();
        let _ = kill_current_process_group(Signal::KILL);
    });
    sender
}

/// Standard input, which reports each read to the watchdog.
struct WatchedInput {
    activity: Sender<()>,
}

impl Read for WatchedInput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = io::stdin().read(buffer)?;
        let _ = self.activity.send(());
        Ok(len)
    }
}

fn respond(request: AgentRequest, mut payload: impl Read, lock: &File) {
    let response = match block_on(handle(request, &mut payload, lock)) {
        Ok(value) => AgentResponse::Done(value),
        Err(error) => AgentResponse::Failed(format!("{error:#}")),
    };
    // This fails only if the workstation is gone.
    let _ = send(&response, &[]);
}

fn send(response: &AgentResponse<Value>, chunk: &[u8]) -> io::Result<()> {
    let mut output = io::stdout().lock();
    writeln!(output, "{}", serde_json::to_string(response)?)?;
    output.write_all(chunk)?;
    output.flush()
}

async fn handle(request: AgentRequest, payload: &mut impl Read, lock: &File) -> Result<Value> {
    Ok(match request {
        AgentRequest::ReadFiles => to_value(inspect::read_files()?)?,
        AgentRequest::Lock => match lock.try_lock() {
            Err(TryLockError::Error(error)) => return Err(error.into()),
            result => result.is_ok().into(),
        },
        AgentRequest::Inspect { address, bin_dir } => {
            to_value(inspect::inspect_host(&address, &bin_dir).await?)?
        }
        AgentRequest::ProbePort { address, port } => {
            inspect::probe_port(&address, port).await.into()
        }
        AgentRequest::ProbeMember(address) => {
            is_responding(address.as_str(), PEER_PORT).await.into()
        }
        AgentRequest::ReadFacts(address) => {
            let endpoint = address.client_url();
            to_value(DataFacts::read_current(&root_client(), &endpoint, &data_dir()).await)?
        }
        AgentRequest::ObserveRestore(record) => to_value(record.observe(&data_dir())?)?,
        AgentRequest::ReadOldFacts(address, record) => match record.find_old_member(&data_dir()) {
            Some(dir) => to_value(
                DataFacts::read_current(&root_client(), &address.client_url(), &dir).await,
            )?,
            None => Value::Null,
        },
        AgentRequest::ReadSurvivor(address, record) => {
            to_value(inspect::read_survivor(&address, record.as_ref())?)?
        }
        AgentRequest::ReadOldData(name) => to_value(OldData::read(&data_dir(), &name))?,
        AgentRequest::PreviewBackup(request) => to_value(preview::preview_backup(&request).await?)?,
        AgentRequest::ReadRevision(address) => {
            let status = root_client().status(&address.client_url()).await?;
            status.header.unwrap_or_default().revision.into()
        }
        AgentRequest::CheckMember(address) => to_value(inspect::check_member(&address).await?)?,
        AgentRequest::CatchUp(address) => {
            root_client().members(&address.client_url()).await?;
            Value::Null
        }
        AgentRequest::DownloadSnapshot(address) => {
            let send_chunk = |chunk: &[u8]| send(&AgentResponse::Chunk(chunk.len() as u64), chunk);
            root_client().stream_snapshot(&address.client_url(), send_chunk).await?;
            Value::Null
        }
        AgentRequest::ReadJournal => inspect::read_journal()?.into(),
        AgentRequest::Change(change) => change::execute(change, payload).await?,
    })
}

/// Stages a member in this process, which has the member's user and environment, and prints the
/// [`AgentResponse`].
pub(super) fn stage(request_json: &str) -> Result<()> {
    let run = || {
        let etcd = std::env::current_exe()?.with_file_name("etcd");
        let settings = MemberSettings::load(supervisor::inherit_invocation(etcd, &[])?)?;
        supervisor::stage(&settings, &serde_json::from_str(request_json)?)
    };
    let response = match run() {
        Ok(value) => AgentResponse::Done(value),
        Err(error) => AgentResponse::Failed(format!("{error:#}")),
    };
    print_line(serde_json::to_string(&response)?);
    Ok(())
}
