//! Starts and stops the servers under test, with or without mutual TLS.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::SimulatedHosts;
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::measure::cgroup::Cgroup;
use crate::measure::grpc_client::{Connection, Endpoint};
use crate::measure::runner::LoadTarget;

/// A CA, and a single leaf certificate that both servers and clients use.
pub(crate) struct Certificates {
    directory: PathBuf,
    client_config: Arc<ClientConfig>,
}

impl Certificates {
    /// Generates the certificates and writes them to `directory`.
    pub(crate) fn generate(directory: &Path) -> anyhow::Result<Certificates> {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        write_certificates(directory).context("certificates")?;

        let [ca, cert, key] = ["ca.pem", "leaf.pem", "leaf.key"].map(|name| directory.join(name));
        let client_config = load_client_config(&ca, &cert, &key)?;
        Ok(Certificates { directory: directory.to_owned(), client_config })
    }

    fn server_flags(&self) -> Vec<String> {
        let file_path = |name: &str| self.directory.join(name).display().to_string();
        vec![
            format!("--cert-file={}", file_path("leaf.pem")),
            format!("--key-file={}", file_path("leaf.key")),
            format!("--trusted-ca-file={}", file_path("ca.pem")),
            "--client-cert-auth=true".into(),
        ]
    }
}

fn write_certificates(directory: &Path) -> anyhow::Result<()> {
    let ca_key = rcgen::KeyPair::generate()?;
    let mut ca_params = rcgen::CertificateParams::new(Vec::new())?;
    ca_params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca_params.distinguished_name.push(rcgen::DnType::CommonName, "bench-ca");
    let ca_cert = ca_params.self_signed(&ca_key)?;
    let issuer = rcgen::Issuer::new(ca_params, ca_key);

    let leaf_key = rcgen::KeyPair::generate()?;
    let mut leaf_params =
        rcgen::CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
    leaf_params.distinguished_name.push(rcgen::DnType::CommonName, "bench");
    leaf_params.extended_key_usages = vec![
        rcgen::ExtendedKeyUsagePurpose::ServerAuth,
        rcgen::ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let leaf_cert = leaf_params.signed_by(&leaf_key, &issuer)?;

    fs::write(directory.join("ca.pem"), ca_cert.pem())?;
    fs::write(directory.join("leaf.pem"), leaf_cert.pem())?;
    fs::write(directory.join("leaf.key"), leaf_key.serialize_pem())?;
    Ok(())
}

/// Loads a client configuration for mutual TLS from PEM files.
pub(crate) fn load_client_config(
    ca_path: &Path,
    cert_path: &Path,
    key_path: &Path,
) -> anyhow::Result<Arc<ClientConfig>> {
    let file_error =
        |path: &Path, error: &dyn std::fmt::Display| anyhow!("{}: {error}", path.display());

    let mut roots = rustls::RootCertStore::empty();
    for pem_item in
        CertificateDer::pem_file_iter(ca_path).map_err(|error| file_error(ca_path, &error))?
    {
        let ca_cert = pem_item.map_err(|error| file_error(ca_path, &error))?;
        roots.add(ca_cert).map_err(|error| file_error(ca_path, &error))?;
    }

    let chain = CertificateDer::pem_file_iter(cert_path)
        .and_then(|certs| certs.collect::<Result<Vec<_>, _>>())
        .map_err(|error| file_error(cert_path, &error))?;
    let private_key =
        PrivateKeyDer::from_pem_file(key_path).map_err(|error| file_error(key_path, &error))?;

    let mut config = ClientConfig::builder()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, private_key)
        .map_err(|error| file_error(cert_path, &error))?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// The backend quota, large enough for a million keys and everything that the workloads write.
const QUOTA_BYTES: u64 = 8 << 30;

/// A running server. Dropping it kills the process.
pub(crate) struct ServerProcess {
    child: Child,
    pub(crate) endpoint: Endpoint,
}

/// Returns the first line that `--version` prints.
pub(crate) fn binary_version(binary: &Path) -> anyhow::Result<String> {
    let output = Command::new(binary)
        .arg("--version")
        .output()
        .with_context(|| binary.display().to_string())?;
    Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or("").to_owned())
}

/// Removes a data directory if it exists.
pub(crate) fn remove_data_dir(directory: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(anyhow!("{}: {error}", directory.display()))
        }
        _ => Ok(()),
    }
}

/// The TCP ports on which a server listens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerPorts {
    pub(crate) client: u16,
    pub(crate) peer: u16,
}

impl ServerPorts {
    /// Picks two unused ports.
    pub(crate) fn allocate() -> ServerPorts {
        let mainstay_testing::MemberPorts { client, peer } = mainstay_testing::free_ports();
        ServerPorts { client, peer }
    }
}

/// Everything that is needed to start or restart a server.
#[derive(Clone)]
pub(crate) struct ServerSpec<'a> {
    pub(crate) name: &'a str,
    pub(crate) binary: &'a Path,
    pub(crate) data_dir: PathBuf,
    pub(crate) ports: ServerPorts,
    pub(crate) certificates: Option<&'a Certificates>,
    pub(crate) host: ServerHost<'a>,
    /// Names and peer addresses of the other members.
    pub(crate) peers: Vec<(String, String)>,
    /// Extra command-line flags. They are passed last, so they override the generated ones.
    pub(crate) flags: Vec<String>,
}

/// The network location at which a server runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ServerHost<'a> {
    Loopback,
    Simulated { hosts: &'a SimulatedHosts, index: usize },
}

impl ServerHost<'_> {
    pub(crate) fn address(&self) -> String {
        match *self {
            ServerHost::Loopback => "127.0.0.1".to_owned(),
            ServerHost::Simulated { hosts, index } => hosts.address(index),
        }
    }

    fn command(&self, binary: &Path) -> Command {
        match *self {
            ServerHost::Loopback => Command::new(binary),
            ServerHost::Simulated { hosts, index } => hosts.command(index, binary),
        }
    }
}

impl ServerSpec<'_> {
    /// Returns the path of the file that receives the server's stderr.
    pub(crate) fn log_path(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    fn initial_cluster(&self) -> String {
        let local_member = (self.name.to_owned(), self.peer_address());
        let format_member = |(name, address): &(String, String)| format!("{name}=http://{address}");
        let members: Vec<String> =
            std::iter::once(&local_member).chain(&self.peers).map(format_member).collect();
        members.join(",")
    }

    /// Returns the address of the peer listener.
    pub(crate) fn peer_address(&self) -> String {
        format!("{}:{}", self.host.address(), self.ports.peer)
    }
}

impl ServerProcess {
    /// Starts the server and waits until it serves a linearizable read. Also returns the time this
    /// took.
    pub(crate) async fn start(spec: &ServerSpec<'_>) -> anyhow::Result<(ServerProcess, Duration)> {
        let started_at = Instant::now();
        let mut server = ServerProcess::spawn(spec)?;
        server.wait_ready(started_at, &spec.log_path()).await?;
        Ok((server, started_at.elapsed()))
    }

    /// Starts the server without waiting.
    pub(crate) fn spawn(spec: &ServerSpec<'_>) -> anyhow::Result<ServerProcess> {
        ServerProcess::spawn_with(spec, spec.host.command(spec.binary))
    }

    /// Starts the server in a cgroup without waiting.
    pub(crate) fn spawn_in_cgroup(
        spec: &ServerSpec<'_>,
        cgroup: &Cgroup,
    ) -> anyhow::Result<ServerProcess> {
        ServerProcess::spawn_with(spec, cgroup.command(spec.binary))
    }

    fn spawn_with(spec: &ServerSpec<'_>, mut command: Command) -> anyhow::Result<ServerProcess> {
        let scheme = if spec.certificates.is_some() { "https" } else { "http" };
        let address = format!("{}:{}", spec.host.address(), spec.ports.client);
        let client_url = format!("{scheme}://{address}");
        let peer_url = format!("http://{}", spec.peer_address());
        let log_path = spec.log_path();
        let log_file =
            fs::File::create(&log_path).with_context(|| log_path.display().to_string())?;

        command
            .arg(format!("--name={}", spec.name))
            .arg(format!("--data-dir={}", spec.data_dir.display()))
            .arg(format!("--listen-client-urls={client_url}"))
            .arg(format!("--advertise-client-urls={client_url}"))
            .arg(format!("--listen-peer-urls={peer_url}"))
            .arg(format!("--initial-advertise-peer-urls={peer_url}"))
            .arg(format!("--initial-cluster={}", spec.initial_cluster()))
            .arg("--log-level=warn")
            .args(spec.certificates.map(Certificates::server_flags).unwrap_or_default())
            .arg(format!("--quota-backend-bytes={QUOTA_BYTES}"))
            .args(&spec.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file);
        let child = command.spawn().with_context(|| spec.binary.display().to_string())?;

        let tls = spec.certificates.map(|certificates| Arc::clone(&certificates.client_config));
        Ok(ServerProcess { child, endpoint: Endpoint { address, tls } })
    }

    /// Starts `binary` as a gRPC proxy in front of this server, and waits until it is ready.
    pub(crate) async fn start_proxy(
        &self,
        binary: &Path,
        log_path: &Path,
    ) -> anyhow::Result<ServerProcess> {
        let log_file_error = |error: std::io::Error| anyhow!("{}: {error}", log_path.display());
        let address = format!("127.0.0.1:{}", ServerPorts::allocate().client);

        let mut command = Command::new(binary);
        command
            .args(["grpc-proxy", "start"])
            .arg(format!("--listen-addr={address}"))
            .arg(format!("--advertise-client-url={address}"))
            .arg(format!("--endpoints={}", self.endpoint.address))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(log_path).map_err(log_file_error)?);
        let child = command.spawn().with_context(|| binary.display().to_string())?;

        let mut proxy = ServerProcess { child, endpoint: Endpoint { address, tls: None } };
        proxy.wait_ready(Instant::now(), log_path).await?;
        Ok(proxy)
    }

    /// Waits until the server serves a linearizable read, for up to 60 s after `started_at`.
    pub(crate) async fn wait_ready(
        &mut self,
        started_at: Instant,
        log_path: &Path,
    ) -> anyhow::Result<()> {
        loop {
            if let Ok(Some(status)) = self.child.try_wait() {
                bail!("the server exited with {status}; see {}", log_path.display());
            }
            if started_at.elapsed() > Duration::from_secs(60) {
                bail!("no response within 60 s; see {}", log_path.display());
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
        let result: Result<pb::RangeResponse, _> =
            connection.unary("/etcdserverpb.KV/Range", &request).await;
        result.is_ok()
    }

    /// Fails if the process has exited.
    pub(crate) fn ensure_running(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait() {
            Ok(Some(status)) => Err(anyhow!("the server exited with {status}")),
            _ => Ok(()),
        }
    }

    /// Returns a workload target that consists of this server only.
    pub(crate) fn target(&self) -> LoadTarget {
        LoadTarget {
            endpoints: vec![self.endpoint.clone()],
            pids: vec![self.pid()],
            leader_pid: None,
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Blocks until the process exits.
    pub(crate) fn wait_for_exit(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.wait();
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub(crate) fn kill(mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
