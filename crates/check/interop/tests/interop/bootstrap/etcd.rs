//! Helpers that run upstream etcd 3.5.16 and Mainstay's bootstrap with arbitrary flags.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mainstay_bootstrap::bootstrap;
use mainstay_config::{ConfigOutcome, ConfigSources, load};
use mainstay_interop::{TestDirectory, UpstreamBinary, find_upstream_binary, free_ports};
use mainstay_member_runtime::Bootstrap;
use mainstay_testing::{MemberPorts, TIMEOUT, http};

use crate::long_timeouts;

/// An upstream etcd process, which may already have exited. It is killed on drop.
pub(crate) struct UpstreamEtcd {
    child: Child,
    log_path: PathBuf,
    pub(crate) client_port: u16,
    pub(crate) peer_port: u16,
    _directory: TestDirectory,
}

impl UpstreamEtcd {
    /// Starts a member on free ports. Returns `None` if upstream etcd is not installed.
    pub(crate) fn start(name: &str, flags: &[String]) -> Option<UpstreamEtcd> {
        let MemberPorts { client: client_port, peer: peer_port } = free_ports();
        UpstreamEtcd::start_on_ports(name, client_port, peer_port, flags)
    }

    /// Starts a member on these ports, which `flags` may override.
    pub(crate) fn start_on_ports(
        name: &str,
        client_port: u16,
        peer_port: u16,
        flags: &[String],
    ) -> Option<UpstreamEtcd> {
        let binary = find_upstream_binary(UpstreamBinary::Etcd)?;
        let directory = TestDirectory::new("bootstrap");
        let log_path = directory.path().join("log");
        let log_file = File::create(&log_path).expect("the log file is created");

        let mut command = Command::new(binary);
        command
            .env_clear()
            .envs(mainstay_testing::jitter_env_vars())
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={}", directory.path().join("data").display()))
            .arg(format!("--listen-client-urls=http://127.0.0.1:{client_port}"))
            .arg(format!("--advertise-client-urls=http://127.0.0.1:{client_port}"))
            .arg(format!("--listen-peer-urls=http://127.0.0.1:{peer_port}"))
            .arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer_port}"))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file);

        let child = command.spawn().expect("upstream etcd starts");
        Some(UpstreamEtcd { child, log_path, client_port, peer_port, _directory: directory })
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// Parses the JSON log that the member has written so far.
    pub(crate) fn read_log(&self) -> Vec<serde_json::Value> {
        let text = std::fs::read_to_string(&self.log_path).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for a log line with this message.
    pub(crate) fn wait_for_log(&self, message: &str) -> serde_json::Value {
        let start_time = Instant::now();
        loop {
            if let Some(line) = self.read_log().into_iter().find(|line| line["msg"] == message) {
                return line;
            }
            assert!(start_time.elapsed() < TIMEOUT, "no {message:?} in {:#?}", self.read_log());
            mainstay_testing::pause_with_backoff(start_time);
        }
    }

    pub(crate) fn wait_ready(self) -> UpstreamEtcd {
        self.wait_for_log("ready to serve client requests");
        self
    }

    /// Waits until the member exits, and returns the last error that it logged.
    pub(crate) fn wait_for_fatal_error(mut self) -> String {
        let deadline = Instant::now() + TIMEOUT;
        while self.child.try_wait().expect("the child process exists").is_none() {
            assert!(Instant::now() < deadline, "the member did not exit: {:#?}", self.read_log());
            std::thread::sleep(Duration::from_millis(10));
        }

        let lines = self.read_log();
        let error = lines.iter().rev().find_map(|line| line["error"].as_str());
        error.unwrap_or_else(|| panic!("no error in {lines:#?}")).to_owned()
    }

    /// Sends one HTTP request to the client port, and returns the body.
    pub(crate) fn send_http_request(&self, method: &str, path: &str, form: &str) -> String {
        let address = format!("127.0.0.1:{}", self.client_port);
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        http::request(&address, method, path, &headers, form.as_bytes())
            .expect("the member responds")
            .text()
    }

    /// Runs upstream etcdctl against this member, and returns its output.
    pub(crate) fn run_etcdctl(&self, args: &str) -> Option<String> {
        let endpoint = format!("--endpoints=127.0.0.1:{}", self.client_port);
        let mut command = long_timeouts::etcdctl(find_upstream_binary(UpstreamBinary::Etcdctl)?);
        command.env("ETCDCTL_API", "3").arg(endpoint).args(args.split(' '));
        let output = command.output().expect("the process runs");
        assert!(output.status.success(), "{args}: {}", String::from_utf8_lossy(&output.stderr));
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for UpstreamEtcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs Mainstay's bootstrap in this process, without starting a member.
pub(crate) fn bootstrap_mainstay(flags: &[String]) -> anyhow::Result<Bootstrap> {
    let args = [&["--data-dir=/nowhere".to_owned()], flags].concat();
    let load_result = load(&ConfigSources {
        args: &args,
        env: &[],
        read_file: &|path| Err(std::io::Error::other(path.to_owned())),
        default_host: &|| None,
    });

    match load_result {
        ConfigOutcome::Run { config, .. } => Ok(bootstrap(&config)?.bootstrap),
        ConfigOutcome::Refused { error, .. } => Err(error.into()),
        ConfigOutcome::Print { .. } => panic!("{flags:?} only print help or a version"),
    }
}

pub(crate) fn split_flags(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
