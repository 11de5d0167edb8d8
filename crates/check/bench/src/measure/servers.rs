//! Starts and stops servers under test on loopback, without TLS or with mutual TLS.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::Hosts;
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::measure::cgroup::Cgroup;
use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::runner::Target;

/// Certificates of one comparison: a CA, and one certificate for server and clients.
pub(crate) struct Certificates {
    directory: PathBuf,
    client: Arc<ClientConfig>,
}

impl Certificates {
    /// Makes the certificates in `directory`.
    pub(crate) fn make(directory: &Path) -> anyhow::Result<Certificates> {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        write_certificates(directory).context("certificates")?;
        let [ca, cert, key] = ["ca.pem", "leaf.pem", "leaf.key"].map(|name| directory.join(name));
        let client = client_config(&ca, &cert, &key)?;
        Ok(Certificates { directory: directory.to_owned(), client })
    }

    fn flags(&self) -> Vec<String> {
        let path = |name: &str| self.directory.join(name).display().to_string();
        vec![
            format!("--cert-file={}", path("leaf.pem")),
            format!("--key-file={}", path("leaf.key")),
            format!("--trusted-ca-file={}", path("ca.pem")),
            "--client-cert-auth=true".into(),
        ]
    }
}

fn write_certificates(directory: &Path) -> anyhow::Result<()> {
    let ca_key = rcgen::KeyPair::generate()?;
    let mut ca = rcgen::CertificateParams::new(Vec::new())?;
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, "bench-ca");
    let ca_cert = ca.self_signed(&ca_key)?;
    let issuer = rcgen::Issuer::new(ca, ca_key);
    let leaf_key = rcgen::KeyPair::generate()?;
    let mut leaf =
        rcgen::CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
    leaf.distinguished_name.push(rcgen::DnType::CommonName, "bench");
    leaf.extended_key_usages = vec![
        rcgen::ExtendedKeyUsagePurpose::ServerAuth,
        rcgen::ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let leaf_cert = leaf.signed_by(&leaf_key, &issuer)?;
    fs::write(directory.join("ca.pem"), ca_cert.pem())?;
    fs::write(directory.join("leaf.pem"), leaf_cert.pem())?;
    fs::write(directory.join("leaf.key"), leaf_key.serialize_pem())?;
    Ok(())
}

/// Returns the client configuration for mutual TLS, from PEM files.
pub(crate) fn client_config(
    ca: &Path,
    cert: &Path,
    key: &Path,
) -> anyhow::Result<Arc<ClientConfig>> {
    let wrong = |path: &Path, e: &dyn std::fmt::Display| anyhow!("{}: {e}", path.display());
    let mut roots = rustls::RootCertStore::empty();
    for found in CertificateDer::pem_file_iter(ca).map_err(|e| wrong(ca, &e))? {
        roots.add(found.map_err(|e| wrong(ca, &e))?).map_err(|e| wrong(ca, &e))?;
    }
    let chain = CertificateDer::pem_file_iter(cert)
        .and_then(|found| found.collect::<Result<Vec<_>, _>>())
        .map_err(|e| wrong(cert, &e))?;
    let private = PrivateKeyDer::from_pem_file(key).map_err(|e| wrong(key, &e))?;
    let mut config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, private)
        .map_err(|e| wrong(cert, &e))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Quota in bytes, enough for a million keys and all writes of the loads.
const QUOTA: u64 = 8 << 30;

/// Running server under test.
pub(crate) struct Server {
    child: Child,
    pub(crate) endpoint: Endpoint,
}

/// Returns the first line that `--version` prints.
pub(crate) fn version(binary: &Path) -> anyhow::Result<String> {
    let output = Command::new(binary).arg("--version").output();
    let output = output.with_context(|| binary.display().to_string())?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or("").to_owned())
}

/// Removes a data directory if it exists.
pub(crate) fn remove(directory: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(anyhow!("{}: {e}", directory.display()))
        }
        _ => Ok(()),
    }
}

/// Settings to start a server.
#[derive(Clone)]
pub(crate) struct Recipe<'a> {
    pub(crate) name: &'a str,
    pub(crate) binary: &'a Path,
    pub(crate) data_dir: PathBuf,
    /// Ports for clients and for peers.
    pub(crate) ports: (u16, u16),
    pub(crate) certificates: Option<&'a Certificates>,
    /// Host of the server.
    pub(crate) host: ServerHost<'a>,
    /// Names and peer addresses of the other members.
    pub(crate) others: Vec<(String, String)>,
    /// Additional flags.
    pub(crate) flags: Vec<String>,
}

/// Loopback, or a simulated host.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ServerHost<'a>(pub(crate) Option<(&'a Hosts, usize)>);

impl ServerHost<'_> {
    pub(crate) fn address(&self) -> String {
        match self.0 {
            None => "127.0.0.1".to_owned(),
            Some((hosts, n)) => hosts.address(n),
        }
    }

    fn command(&self, binary: &Path) -> Command {
        match self.0 {
            None => Command::new(binary),
            Some((hosts, n)) => hosts.command(n, binary),
        }
    }
}

impl Recipe<'_> {
    /// Returns the path for the server's standard error.
    pub(crate) fn log(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    fn initial_cluster(&self) -> String {
        let me = (self.name.to_owned(), self.peer_address());
        let member = |(name, at): &(String, String)| format!("{name}=http://{at}");
        let all: Vec<String> = std::iter::once(&me).chain(&self.others).map(member).collect();
        all.join(",")
    }

    /// Returns the address of the peer listener.
    pub(crate) fn peer_address(&self) -> String {
        format!("{}:{}", self.host.address(), self.ports.1)
    }
}

impl Server {
    /// Starts the server, waits for the first linearizable reply, and returns the time it took.
    pub(crate) async fn start(recipe: &Recipe<'_>) -> anyhow::Result<(Server, Duration)> {
        let begun = Instant::now();
        let mut server = Server::spawn(recipe)?;
        server.wait_ready(begun, &recipe.log()).await?;
        Ok((server, begun.elapsed()))
    }

    /// Starts the server without waiting.
    pub(crate) fn spawn(recipe: &Recipe<'_>) -> anyhow::Result<Server> {
        Server::spawn_with(recipe, recipe.host.command(recipe.binary))
    }

    /// Starts the server in a cgroup without waiting.
    pub(crate) fn spawn_in(recipe: &Recipe<'_>, cgroup: &Cgroup) -> anyhow::Result<Server> {
        Server::spawn_with(recipe, cgroup.command(recipe.binary))
    }

    fn spawn_with(recipe: &Recipe<'_>, mut command: Command) -> anyhow::Result<Server> {
        let scheme = if recipe.certificates.is_some() { "https" } else { "http" };
        let address = format!("{}:{}", recipe.host.address(), recipe.ports.0);
        let client = format!("{scheme}://{address}");
        let peer = format!("http://{}", recipe.peer_address());
        let log_path = recipe.log();
        let log = fs::File::create(&log_path).with_context(|| log_path.display().to_string())?;
        command
            .arg(format!("--name={}", recipe.name))
            .arg(format!("--data-dir={}", recipe.data_dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={}", recipe.initial_cluster()))
            .arg("--log-level=warn")
            .args(recipe.certificates.map(Certificates::flags).unwrap_or_default())
            .arg(format!("--quota-backend-bytes={QUOTA}"))
            .args(&recipe.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let child = command.spawn().with_context(|| recipe.binary.display().to_string())?;
        let endpoint =
            Endpoint { address, tls: recipe.certificates.map(|c| Arc::clone(&c.client)) };
        Ok(Server { child, endpoint })
    }

    /// Starts the proxy of `binary` in front of this server, and waits until it replies.
    pub(crate) async fn start_proxy(&self, binary: &Path, log: &Path) -> anyhow::Result<Server> {
        let wrong = |e: std::io::Error| anyhow!("{}: {e}", log.display());
        let address = format!("127.0.0.1:{}", mainstay_testing::free_ports().0);
        let mut command = Command::new(binary);
        command
            .args(["grpc-proxy", "start"])
            .arg(format!("--listen-addr={address}"))
            .arg(format!("--advertise-client-url={address}"))
            .arg(format!("--endpoints={}", self.endpoint.address))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(log).map_err(wrong)?);
        let child = command.spawn().with_context(|| binary.display().to_string())?;
        let mut proxy = Server { child, endpoint: Endpoint { address, tls: None } };
        proxy.wait_ready(Instant::now(), log).await?;
        Ok(proxy)
    }

    /// Waits for the first linearizable reply.
    pub(crate) async fn wait_ready(&mut self, begun: Instant, log: &Path) -> anyhow::Result<()> {
        loop {
            if let Ok(Some(status)) = self.child.try_wait() {
                bail!("the server ended with {status}; see {}", log.display());
            }
            if begun.elapsed() > Duration::from_secs(60) {
                bail!("no answer within 60 s; see {}", log.display());
            }
            if self.is_ready().await {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn is_ready(&self) -> bool {
        let Ok(connection) = Connection::open(&self.endpoint).await else { return false };
        let request = pb::RangeRequest { key: "ready".into(), ..Default::default() };
        let answer: Result<pb::RangeResponse, _> =
            connection.unary("/etcdserverpb.KV/Range", &request).await;
        answer.is_ok()
    }

    /// Returns an error if the server has ended by itself.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait() {
            Ok(Some(status)) => Err(anyhow!("the server ended with {status}")),
            _ => Ok(()),
        }
    }

    /// Returns this server as the target of a load.
    pub(crate) fn target(&self) -> Target {
        Target { endpoints: vec![self.endpoint.clone()], pids: vec![self.pid()], leader: None }
    }

    /// Returns the process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the process has ended by itself.
    pub(crate) fn wait_end(&mut self) {
        // The process may have ended already.
        let _ = self.child.wait();
    }

    /// Kills the process with SIGKILL, and waits until it has ended.
    pub(crate) fn kill(mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
