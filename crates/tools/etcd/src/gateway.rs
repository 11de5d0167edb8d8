//! `etcd gateway start`: a TCP proxy that connects each client to a reachable member of a cluster.
//!
//! The gateway passes bytes on without reading them, so TLS is between client and member. Flags,
//! texts and the choice of a member are those of etcd (`server/etcdmain/gateway.go`,
//! `server/proxy/tcpproxy`).

mod proxy;
mod targets;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use mainstay_cli::etcd::{Cluster, Gateway};
use mainstay_connections::bind_tcp;
use mainstay_dial::dns::{Dns, SrvRecord};
use mainstay_dial::{host_and_port, resolve};
use mainstay_env_os::StopSignals;
use mainstay_logging::json_strings;
use tokio::net::TcpListener;

use crate::run::end_by;
use crate::{descriptors, print_texts, startup_log};
use targets::Target;

/// Pause between two dials of an unreachable member, when `--retry-delay` is 0.
const RETRY_DELAY: Duration = Duration::from_secs(300);
/// Default port of an endpoint.
const PORT: &str = "2379";

/// Converts arguments to text for a log line.
pub(crate) fn shown(args: &[OsString]) -> Vec<String> {
    args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect()
}

/// Runs the gateway until a signal ends it.
pub(crate) fn run(line: &Gateway, args: &[OsString]) -> ExitCode {
    if let Err(e) = mainstay_logging::init(&mainstay_logging::Settings::default()) {
        return print_texts(1, "", &format!("etcd: opening the log: {e}\n"));
    }
    startup_log::running(&shown(args));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(start(line)));
    match ended.and_then(|signal| Ok(end_by(signal)?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => print_texts(1, "", &format!("{e}\n")),
    }
}

/// Serves until a signal arrives, and returns the signal's number.
async fn start(line: &Gateway) -> anyhow::Result<i32> {
    let targets = targets(line).await?;
    let address = line.listen_addr.as_str();
    check_no_loop(address, &targets).await?;
    let listener = listen(address).map_err(|e| anyhow!("--listen-addr: {address}: {e}"))?;
    descriptors::monitor()?;
    let mut signals = StopSignals::listen()?;
    let retry_delay = match line.retry_delay {
        Duration::ZERO => RETRY_DELAY,
        delay => delay,
    };
    tracing::info!(
        "endpoints.json" = %json_strings(targets.iter().map(|target| &target.address)),
        "listen-addr" = %listener.local_addr()?,
        "ready to proxy client requests"
    );
    mainstay_logging::notify_ready();
    tokio::select! {
        never = proxy::run(listener, targets, retry_delay) => match never {},
        signal = signals.recv() => Ok(signal),
    }
}

/// Opens a listener of the gateway or the gRPC proxy.
pub(crate) fn listen(address: &str) -> std::io::Result<TcpListener> {
    let socket = bind_tcp(address, false)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

/// Returns the members that `--discovery-srv` finds, or `--endpoints` if it is empty or finds no
/// trusted member.
async fn targets(line: &Gateway) -> anyhow::Result<Vec<Target>> {
    if !line.cluster.discovery_srv.is_empty() {
        let found = discovered(&line.cluster, line.trusted_ca_file.as_os_str()).await?;
        if !found.is_empty() {
            let target = |(endpoint, service): (String, SrvRecord)| Target {
                priority: service.priority,
                weight: service.weight,
                ..Target::new(address(&endpoint))
            };
            return Ok(found.into_iter().map(target).collect());
        }
    }
    Ok(line.cluster.endpoints.iter().map(|one| Target::new(address(one.trim()))).collect())
}

/// Converts an endpoint, which may be a URL and may lack the port, to `host:port`.
fn address(endpoint: &str) -> String {
    let rest = endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest);
    let host = rest.split('/').next().unwrap_or(rest);
    let port = host.rsplit_once(':').map(|(_, port)| port);
    if port.is_some_and(|port| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit())) {
        return host.to_owned();
    }
    format!("{host}:{PORT}")
}

/// Returns the endpoints in the domain's SRV records. Unless `ca_file` is empty, only endpoints
/// count whose certificate is from its CAs.
pub(crate) async fn discovered(
    line: &Cluster,
    ca_file: &OsStr,
) -> anyhow::Result<Vec<(String, SrvRecord)>> {
    let dns = Dns::from_machine();
    let domain = line.discovery_srv.as_str();
    let mut found = dns.lookup_client_srv(domain, line.discovery_srv_name.as_str()).await?;
    let to_json = |found: &[(String, _)]| json_strings(found.iter().map(|(endpoint, _)| endpoint));
    let endpoints = to_json(&found);
    tracing::info!(
        "srv-server" = domain,
        "endpoints.json" = %endpoints,
        "discovered cluster from SRV"
    );
    if !line.insecure_discovery {
        let ca_file = Some(ca_file).filter(|path| !path.is_empty());
        let mut good = Vec::new();
        let mut errors = Vec::new();
        for (endpoint, service) in found {
            match check_secure_endpoint(&endpoint, ca_file).await {
                Ok(()) => good.push((endpoint, service)),
                Err(error) => errors.push(error.to_string()),
            }
        }
        found = good;
        if errors.is_empty() {
            tracing::info!(
                "srv-server" = domain,
                "endpoints.json" = %endpoints,
                "using validated discovered SRV endpoints"
            );
        } else {
            tracing::warn!(
                "srv-server" = domain,
                "endpoints.json" = %to_json(&found),
                error = %errors.join(","),
                "failed to validate discovered endpoints"
            );
        }
    }
    Ok(found)
}

/// Checks that an endpoint completes a TLS handshake, with a certificate from the CAs of
/// `ca_file` if any are given. (etcd only reads the file and checks no certificate.)
async fn check_secure_endpoint(endpoint: &str, ca_file: Option<&OsStr>) -> anyhow::Result<()> {
    let Some(address) = endpoint.strip_prefix("https://") else {
        bail!("{endpoint:?} is insecure");
    };
    let reached = match ca_file {
        None => proxy::dial(address).await.map(drop),
        Some(path) => {
            let ca_file = Some(PathBuf::from(path));
            let options = mainstay_client::Options { ca_file, ..Default::default() };
            mainstay_client::probe(endpoint, &options).await
        }
    };
    reached.map_err(|error| anyhow!("{endpoint:?} failed to dial ({error})"))
}

/// Refuses a gateway that would connect to itself in an endless loop.
async fn check_no_loop(listens_on: &str, targets: &[Target]) -> anyhow::Result<()> {
    let Some((host, port)) = listens_on.rsplit_once(':') else {
        bail!("failed to validate listen address: {listens_on}");
    };
    let own = addresses(listens_on).await;
    let own = own.map_err(|e| anyhow!("failed to resolve listen host: {host} ({e})"))?;
    // A listener on the unspecified address also accepts loopback connections.
    let everywhere = own.iter().any(IpAddr::is_unspecified);
    let is_own = |ip: &&IpAddr| own.contains(*ip) || everywhere && ip.is_loopback();
    for target in targets {
        let address = &target.address;
        let theirs = addresses(address).await;
        let theirs =
            theirs.map_err(|e| anyhow!("failed to resolve endpoint host: {address} ({e})"))?;
        let same_port = port != "0" && address.rsplit_once(':').is_some_and(|(_, p)| p == port);
        if let Some(same) = theirs.iter().find(is_own).filter(|_| same_port) {
            bail!(
                "SRV or endpoint ({address}->{same}:{port}) should not resolve to the gateway \
                 listen addr ({listens_on})"
            );
        }
    }
    Ok(())
}

async fn addresses(host_port: &str) -> std::io::Result<BTreeSet<IpAddr>> {
    let (host, port) = host_and_port(host_port)?;
    Ok(resolve(host, port).await?.iter().map(|address| address.ip()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        for (endpoint, expected) in [
            ("127.0.0.1:2379", "127.0.0.1:2379"),
            ("http://a:1", "a:1"),
            ("https://a.example/", "a.example:2379"),
            ("a", "a:2379"),
            ("[::1]", "[::1]:2379"),
            ("[::1]:7", "[::1]:7"),
            ("a:", "a::2379"),
        ] {
            assert_eq!(address(endpoint), expected);
        }
    }
}
