//! A session with a host's agent, through the system's `ssh`.
//!
//! Everything except the fixed startup script travels over standard input, so no secret appears on
//! a command line.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_local_host::crash;
use mainstay_local_host::wait::{DATA_TIMEOUT_FACTOR, retry};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::binaries::{Binaries, OPERATOR};
use super::protocol::{AgentRequest, AgentResponse, GREETING, HostChange, KEEPALIVE_INTERVAL};
use super::spec::VERSION;

/// The longest wait for a login, including any question of `ssh`. It is sshd's default limit too.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_mins(2);
/// A healthy agent needs up to 15 seconds to find that its member hangs.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(20);
/// What the startup script prints if the host lacks the agent's binary.
const UPLOAD_PROMPT: &str = "mainstay upload";
/// The exit code with which `ssh` reports its own errors.
const SSH_EXIT_CODE: i32 = 255;

/// A connection that could not be opened, was lost, or hangs.
#[derive(Debug, thiserror::Error)]
#[error("`ssh {destination}` failed: {reason}")]
pub(super) struct ConnectionError {
    destination: String,
    reason: String,
}

/// A session in which no read or write waits longer than its timeout. After a timeout, it is closed.
pub(super) struct AgentSession {
    destination: String,
    process: Child,
    /// Shared with the thread that sends keepalives.
    input: Arc<Mutex<UnixStream>>,
    output: BufReader<UnixStream>,
    stderr: File,
    timeout: Duration,
}

impl AgentSession {
    /// Starts the agent as root. This leaves nothing on the host.
    pub(super) fn open(
        destination: &str,
        binaries: &Binaries,
        timeout: Duration,
    ) -> Result<AgentSession> {
        let timeout = timeout.max(REQUEST_TIMEOUT_MIN);
        let mut binary = File::open(binaries.local_dir.join(OPERATOR))?;
        let script = render_startup_script(&binaries.host_dir, binary.metadata()?.len());

        // Unlike pipes, sockets have timeouts.
        let (input, ssh_input) = UnixStream::pair()?;
        let (output, ssh_output) = UnixStream::pair()?;
        input.set_write_timeout(Some(timeout))?;
        output.set_read_timeout(Some(timeout.min(LOGIN_TIMEOUT)))?;
        let stderr = tempfile::tempfile()?;
        let process = Command::new("ssh")
            .args(["-T", "-oConnectTimeout=20", "-oServerAliveInterval=15", "--"])
            .args([destination, &script])
            .stdin(OwnedFd::from(ssh_input))
            .stdout(OwnedFd::from(ssh_output))
            .stderr(stderr.try_clone()?)
            .spawn()
            .context("cannot run ssh")?;
        let mut session = AgentSession {
            destination: destination.to_owned(),
            process,
            input: Arc::new(Mutex::new(input)),
            output: BufReader::new(output),
            stderr,
            timeout,
        };

        // The user's shell may print other text first.
        loop {
            let line = session.read_line()?;
            if line.trim_end().ends_with(UPLOAD_PROMPT) {
                session.send(&mut binary)?;
            } else if let Some((_, version)) = line.trim_end().split_once(GREETING) {
                ensure!(version == VERSION, "--binaries has version {version}, not {VERSION}");
                let input = Arc::downgrade(&session.input);
                std::thread::spawn(move || send_keepalives(&input));
                return Ok(session);
            }
        }
    }

    pub(super) fn call<T: DeserializeOwned>(&mut self, request: &AgentRequest) -> Result<T> {
        self.exchange(request, &mut io::empty(), &mut io::sink())
    }

    pub(super) fn change(&mut self, change: HostChange) -> Result<()> {
        self.call(&AgentRequest::Change(change))
    }

    /// Sends a file after the request that `describe` builds from its length.
    pub(super) fn upload(
        &mut self,
        path: &Path,
        describe: impl FnOnce(u64) -> HostChange,
    ) -> Result<()> {
        let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
        let len = file.metadata()?.len();
        self.exchange(&AgentRequest::Change(describe(len)), &mut file.take(len), &mut io::sink())
    }

    /// Writes the chunks of the response to `file`.
    pub(super) fn download(
        &mut self,
        request: &AgentRequest,
        file: &mut impl io::Write,
    ) -> Result<()> {
        self.exchange(request, &mut io::empty(), file)
    }

    fn exchange<T: DeserializeOwned>(
        &mut self,
        request: &AgentRequest,
        payload: &mut impl io::Read,
        chunks: &mut impl io::Write,
    ) -> Result<T> {
        let line = serde_json::to_string(request)? + "\n";
        self.send(&mut line.as_bytes().chain(payload))?;
        if matches!(request, AgentRequest::Change(_)) {
            // Without its IDs, a request is the same in the next attempt.
            crash::inject_after((
                &self.destination,
                line.replace(|c: char| c.is_ascii_digit(), ""),
            ));
        }

        let factor = if request.handles_database() { DATA_TIMEOUT_FACTOR } else { 1 };
        self.output.get_ref().set_read_timeout(Some(self.timeout.saturating_mul(factor)))?;
        loop {
            match serde_json::from_str(&self.read_line()?)? {
                AgentResponse::Chunk(len) => {
                    let mut chunk = self.output.by_ref().take(len);
                    io::copy(&mut chunk, chunks).context("the download failed")?;
                }
                AgentResponse::Done(value) => return Ok(value),
                AgentResponse::Failed(message) => bail!(message),
            }
        }
    }

    fn send(&mut self, bytes: &mut impl io::Read) -> Result<()> {
        let result = io::copy(bytes, &mut *self.input.lock());
        result.map(drop).map_err(|error| self.close_after(&error))
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = Vec::new();
        match self.output.read_until(b'\n', &mut line) {
            Ok(0) => Err(self.close_after(&ErrorKind::UnexpectedEof.into())),
            Ok(_) => Ok(String::from_utf8_lossy(&line).into_owned()),
            Err(error) => Err(self.close_after(&error)),
        }
    }

    /// Closes the session after an error, and explains it.
    fn close_after(&mut self, error: &io::Error) -> anyhow::Error {
        let destination = self.destination.clone();
        let is_timeout = error.kind() == ErrorKind::WouldBlock;
        let exit_timeout = if is_timeout { Duration::ZERO } else { KEEPALIVE_INTERVAL };
        let Ok(status) = retry(exit_timeout, || self.process.try_wait()?.context("it is running"))
        else {
            // This fails only if the process has just exited.
            let _ = self.process.kill();
            let reason = if is_timeout {
                "the host has stopped responding (--timeout)".to_owned()
            } else {
                error.to_string()
            };
            return ConnectionError { destination, reason }.into();
        };

        let stderr = self.stderr.rewind().and_then(|()| io::read_to_string(&self.stderr));
        let stderr = stderr.unwrap_or_default().trim().to_owned();
        if status.code().is_none_or(|code| code == SSH_EXIT_CODE) {
            let reason = if stderr.is_empty() { status.to_string() } else { stderr };
            return ConnectionError { destination, reason }.into();
        }
        anyhow::anyhow!(
            "cannot run mainstay-operator through `ssh {destination}`. It needs root or sudo \
             without a password, space in /opt, and --binaries for the host's architecture: {stderr}"
        )
    }
}

/// Shows the agent that this process is alive, until the session is dropped.
fn send_keepalives(input: &Weak<Mutex<UnixStream>>) {
    while input.upgrade().is_some_and(|input| input.lock().write_all(b"\n").is_ok()) {
        std::thread::sleep(KEEPALIVE_INTERVAL);
    }
}

impl Drop for AgentSession {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns a command for any login shell. If the agent is not installed, the script receives its
/// `binary_len` bytes into a deleted file. That is in /opt, because /tmp often forbids programs.
fn render_startup_script(bin_dir: &str, binary_len: u64) -> String {
    let as_root =
        r#"if [ "$(id -u)" = 0 ]; then exec sh -ec "$1"; else exec sudo -n sh -ec "$1"; fi"#;
    let start_agent = [
        &format!(
            "if [ -x {bin_dir}/{OPERATOR} ]; then exec {bin_dir}/{OPERATOR} cluster agent; fi"
        ),
        "file=$(mktemp /opt/.mainstay.XXXXXX)",
        "chmod 700 $file",
        "exec 3<$file 4>$file",
        "rm $file",
        &format!("echo {UPLOAD_PROMPT}"),
        &format!("head -c {binary_len} >&4"),
        "exec 4>&-",
        "exec /proc/self/fd/3 cluster agent",
    ];
    format!("sh -c '{as_root}' sh '{}'", start_agent.join("; "))
}

#[cfg(test)]
impl AgentSession {
    /// Returns a session in which a thread takes the place of the agent.
    pub(super) fn simulate(
        respond: impl Fn(AgentRequest) -> AgentResponse<serde_json::Value> + Send + 'static,
    ) -> Result<AgentSession> {
        let (socket, agent_socket) = UnixStream::pair()?;
        std::thread::spawn(move || {
            for line in BufReader::new(&agent_socket).lines() {
                let response = respond(serde_json::from_str(&line?)?);
                writeln!(&agent_socket, "{}", serde_json::to_string(&response)?)?;
            }
            anyhow::Ok(())
        });
        Ok(AgentSession {
            destination: "simulated".to_owned(),
            process: Command::new("true").spawn()?,
            input: Arc::new(Mutex::new(socket.try_clone()?)),
            output: BufReader::new(socket),
            stderr: tempfile::tempfile()?,
            timeout: LOGIN_TIMEOUT,
        })
    }
}
