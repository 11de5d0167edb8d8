//! Starts etcd 3.5.16 with any flags and reads its log, and runs our bootstrap with equal flags.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use mainstay_bootstrap::bootstrap;
use mainstay_config::{Input, Loaded, load};
use mainstay_interop::{Directory, RealProgram, free_ports, real_program};
use mainstay_member_runtime::Bootstrap;
use mainstay_testing::{TIMEOUT, http};

use crate::patient;

/// Real etcd, which may have ended. Killed on drop.
pub(crate) struct Etcd {
    child: Child,
    log: PathBuf,
    pub(crate) client: u16,
    pub(crate) peer: u16,
    _directory: Directory,
}

impl Etcd {
    /// Starts a member on free ports. `None` when the real etcd is missing.
    pub(crate) fn start(name: &str, flags: &[String]) -> Option<Etcd> {
        let (client, peer) = free_ports();
        Etcd::start_at(name, (client, peer), flags)
    }

    /// Starts a member on these ports, which `flags` may override.
    pub(crate) fn start_at(
        name: &str,
        (client, port): (u16, u16),
        flags: &[String],
    ) -> Option<Etcd> {
        let program = real_program(RealProgram::Etcd)?;
        let directory = Directory::new("bootstrap");
        let log = directory.path().join("log");
        let file = File::create(&log).expect("our directory");
        let mut command = Command::new(program);
        command
            .env_clear()
            .envs(mainstay_testing::jitter_variables())
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={}", directory.path().join("data").display()))
            .arg(format!("--listen-client-urls=http://127.0.0.1:{client}"))
            .arg(format!("--advertise-client-urls=http://127.0.0.1:{client}"))
            .arg(format!("--listen-peer-urls=http://127.0.0.1:{port}"))
            .arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{port}"))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file);
        let child = command.spawn().expect("the peer starts");
        Some(Etcd { child, log, client, peer: port, _directory: directory })
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer)
    }

    /// Returns all log lines.
    pub(crate) fn lines(&self) -> Vec<serde_json::Value> {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for a log line with this message.
    pub(crate) fn wait(&self, message: &str) -> serde_json::Value {
        let begun = Instant::now();
        loop {
            let found = self.lines().into_iter().find(|line| line["msg"] == message);
            if let Some(line) = found {
                return line;
            }
            assert!(begun.elapsed() < TIMEOUT, "no {message:?} in {:#?}", self.lines());
            mainstay_testing::pause_since(begun);
        }
    }

    pub(crate) fn wait_ready(self) -> Etcd {
        self.wait("ready to serve client requests");
        self
    }

    /// Waits until the member ends by itself, and returns its last logged error.
    pub(crate) fn last_error(mut self) -> String {
        let until = Instant::now() + TIMEOUT;
        while self.child.try_wait().expect("our child").is_none() {
            assert!(Instant::now() < until, "it runs on: {:#?}", self.lines());
            std::thread::sleep(Duration::from_millis(10));
        }
        let lines = self.lines();
        let told = lines.iter().rev().find_map(|line| line["error"].as_str());
        told.unwrap_or_else(|| panic!("no error in {lines:#?}")).to_owned()
    }

    /// Sends one HTTP request to the client port, and returns the body.
    pub(crate) fn http(&self, method: &str, path: &str, form: &str) -> String {
        let address = format!("127.0.0.1:{}", self.client);
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        http::request(&address, method, path, &headers, form.as_bytes()).expect("it answers").text()
    }

    /// Runs the real etcdctl with this member, and returns its output.
    pub(crate) fn ctl(&self, words: &str) -> Option<String> {
        let endpoint = format!("--endpoints=127.0.0.1:{}", self.client);
        let mut command = patient::etcdctl(real_program(RealProgram::Etcdctl)?);
        command.env("ETCDCTL_API", "3").arg(endpoint).args(words.split(' '));
        let told = command.output().expect("it runs");
        assert!(told.status.success(), "{words}: {}", String::from_utf8_lossy(&told.stderr));
        Some(String::from_utf8_lossy(&told.stdout).into_owned())
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs our bootstrap with these flags.
pub(crate) fn our_bootstrap(flags: &[String]) -> anyhow::Result<Bootstrap> {
    let args = [&["--data-dir=/nowhere".to_owned()], flags].concat();
    let loaded = load(&Input {
        args: &args,
        env: &[],
        read_file: &|path| Err(std::io::Error::other(path.to_owned())),
        default_host: &|| None,
    });
    match loaded {
        Loaded::Run { config, .. } => Ok(bootstrap(&config)?.bootstrap),
        Loaded::Refused { invalid, .. } => Err(invalid.into()),
        Loaded::Print { .. } => panic!("{flags:?} print something"),
    }
}

/// Splits a text into flags.
pub(crate) fn flags(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
