//! Helpers that run upstream etcd 3.5.16 and Mainstay's bootstrap with arbitrary flags.

use std::process::Command;

use mainstay_bootstrap::bootstrap;
use mainstay_config::{ConfigOutcome, ConfigSources, load};
use mainstay_interop::{TestDirectory, UpstreamBinary, find_upstream_binary, free_ports};
use mainstay_member_runtime::Bootstrap;
use mainstay_testing::{EtcdProcess, MemberFlags, MemberPorts, http};

use crate::long_timeouts;

/// An upstream etcd process, which may already have exited. It is killed on drop.
pub(crate) struct UpstreamEtcd {
    process: EtcdProcess,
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
        let ports = MemberPorts { client: client_port, peer: peer_port };

        let mut command = Command::new(binary);
        command
            .env_clear()
            .envs(mainstay_testing::jitter_env_vars())
            .args(MemberFlags::loopback(name, &directory.path().join("data"), ports).to_args())
            .args(flags);

        let process = EtcdProcess::spawn_with_log_file(command, &directory.path().join("log"));
        Some(UpstreamEtcd { process, client_port, peer_port, _directory: directory })
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// Parses the JSON log that the member has written so far.
    pub(crate) fn read_log(&self) -> Vec<serde_json::Value> {
        self.process.log().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for a log line with this message.
    pub(crate) fn wait_for_log(&self, message: &str) -> serde_json::Value {
        self.process
            .wait_for(message, || self.read_log().into_iter().find(|line| line["msg"] == message))
    }

    pub(crate) fn wait_ready(self) -> UpstreamEtcd {
        self.wait_for_log("ready to serve client requests");
        self
    }

    /// Waits until the member exits, and returns the last error that it logged.
    pub(crate) fn wait_for_fatal_error(self) -> String {
        self.process.wait_for_exit();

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
