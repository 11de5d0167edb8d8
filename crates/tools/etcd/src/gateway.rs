//! `etcd gateway start`: a TCP proxy that connects each client to a reachable member of a cluster.
//!
//! The gateway forwards bytes without inspecting them, so TLS is end to end. Its flags, messages
//! and member selection follow upstream etcd (`server/etcdmain/gateway.go`,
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
use mainstay_cli::etcd::{ClusterDiscoveryArgs, GatewayArgs};
use mainstay_connections::bind_tcp;
use mainstay_dial::dns::{DnsClient, SrvRecord};
use mainstay_dial::{parse_host_and_port, resolve};
use mainstay_env_os::StopSignals;
use mainstay_logging::json_strings;
use tokio::net::TcpListener;

use crate::run::exit_with_signal;
use crate::{descriptors, print_output, startup_log};
use targets::Target;

/// Delay before redialing an unreachable member if `--retry-delay` is 0.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_mins(5);
/// The port used for endpoints that do not specify one.
const DEFAULT_PORT: &str = "2379";

/// Converts command-line arguments to strings for logging.
pub(crate) fn args_to_strings(args: &[OsString]) -> Vec<String> {
    args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect()
}

/// Runs the gateway until it receives a stop signal.
pub(crate) fn run(args: &GatewayArgs, raw_args: &[OsString]) -> ExitCode {
    if let Err(error) =
        mainstay_logging::init_for_server(&mainstay_logging::LoggerSettings::default())
    {
        return print_output(1, "", &format!("etcd: opening the log: {error}\n"));
    }
    startup_log::log_arguments(&args_to_strings(raw_args));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result =
        runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(serve_until_signal(args)));
    match result.and_then(|signal| Ok(exit_with_signal(signal)?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => print_output(1, "", &format!("{error}\n")),
    }
}

/// Serves until a signal arrives, and returns the signal's number.
async fn serve_until_signal(args: &GatewayArgs) -> anyhow::Result<i32> {
    let targets = find_targets(args).await?;
    let address = args.listen_addr.as_str();
    check_no_forwarding_loop(address, &targets).await?;
    let listener = listen(address).map_err(|error| anyhow!("--listen-addr: {address}: {error}"))?;

    descriptors::start_monitor()?;
    let mut signals = StopSignals::listen()?;
    let retry_delay = match args.retry_delay {
        Duration::ZERO => DEFAULT_RETRY_DELAY,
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

/// Opens a TCP listener for the gateway or the gRPC proxy.
pub(crate) fn listen(address: &str) -> std::io::Result<TcpListener> {
    let socket = bind_tcp(address, false)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

/// Returns the members discovered through `--discovery-srv`. Falls back to `--endpoints` if that
/// flag is not set or no discovered endpoint passes validation.
async fn find_targets(args: &GatewayArgs) -> anyhow::Result<Vec<Target>> {
    if !args.cluster.discovery_srv.is_empty() {
        let srv_endpoints =
            discover_endpoints(&args.cluster, args.trusted_ca_file.as_os_str()).await?;
        if !srv_endpoints.is_empty() {
            let to_target = |(endpoint, srv_record): (String, SrvRecord)| Target {
                priority: srv_record.priority,
                weight: srv_record.weight,
                ..Target::new(to_host_port(&endpoint))
            };
            return Ok(srv_endpoints.into_iter().map(to_target).collect());
        }
    }

    let endpoints = &args.cluster.endpoints;
    anyhow::ensure!(!endpoints.is_empty(), "no endpoints found");
    Ok(endpoints.iter().map(|endpoint| Target::new(to_host_port(endpoint))).collect())
}

/// Converts an endpoint, which may be a URL and may lack the port, to `host:port`.
fn to_host_port(endpoint: &str) -> String {
    let location = endpoint.split_once("://").map_or(endpoint, |(_, location)| location);
    let authority = location.split('/').next().unwrap_or(location);
    let port = authority.rsplit_once(':').map(|(_, port)| port);
    if port.is_some_and(|port| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit())) {
        return authority.to_owned();
    }
    format!("{authority}:{DEFAULT_PORT}")
}

/// Returns the endpoints in the domain's SRV records. Unless `--insecure-discovery` is set, those
/// that fail [`check_secure_endpoint`] are dropped. An empty `ca_file` means that none was given.
pub(crate) async fn discover_endpoints(
    args: &ClusterDiscoveryArgs,
    ca_file: &OsStr,
) -> anyhow::Result<Vec<(String, SrvRecord)>> {
    let dns = DnsClient::from_system().await;
    let domain = args.discovery_srv.as_str();
    let mut endpoints = dns.lookup_client_srv(domain, args.discovery_srv_name.as_str()).await?;

    let to_json =
        |endpoints: &[(String, _)]| json_strings(endpoints.iter().map(|(endpoint, _)| endpoint));
    let discovered_json = to_json(&endpoints);
    tracing::info!(
        "srv-server" = domain,
        "endpoints.json" = %discovered_json,
        "discovered cluster from SRV"
    );

    if !args.insecure_discovery {
        let ca_file = Some(ca_file).filter(|path| !path.is_empty());
        let mut valid_endpoints = Vec::new();
        let mut errors = Vec::new();
        for (endpoint, srv_record) in endpoints {
            match check_secure_endpoint(&endpoint, ca_file).await {
                Ok(()) => valid_endpoints.push((endpoint, srv_record)),
                Err(error) => errors.push(error.to_string()),
            }
        }
        endpoints = valid_endpoints;

        if errors.is_empty() {
            tracing::info!(
                "srv-server" = domain,
                "endpoints.json" = %discovered_json,
                "using validated discovered SRV endpoints"
            );
        } else {
            tracing::warn!(
                "srv-server" = domain,
                "endpoints.json" = %to_json(&endpoints),
                error = %errors.join(","),
                "failed to validate discovered endpoints"
            );
        }
    }
    Ok(endpoints)
}

/// Checks that an endpoint has an `https` URL and is reachable. With a `ca_file`, also verifies
/// its certificate in a TLS handshake. (Upstream reads that file but verifies no certificate.)
async fn check_secure_endpoint(endpoint: &str, ca_file: Option<&OsStr>) -> anyhow::Result<()> {
    let Some(address) = endpoint.strip_prefix("https://") else {
        bail!("{endpoint:?} is insecure");
    };

    let dial_result = match ca_file {
        None => proxy::dial(address).await.map(drop),
        Some(path) => {
            let ca_file = Some(PathBuf::from(path));
            let options = mainstay_client::ClientOptions { ca_file, ..Default::default() };
            mainstay_client::probe_endpoint(endpoint, &options).await
        }
    };
    dial_result.map_err(|error| anyhow!("{endpoint:?} failed to dial ({error})"))
}

/// Checks that no target resolves to the gateway itself, which would create an endless loop.
async fn check_no_forwarding_loop(listen_addr: &str, targets: &[Target]) -> anyhow::Result<()> {
    let Some((host, port)) = listen_addr.rsplit_once(':') else {
        bail!("failed to validate listen address: {listen_addr}");
    };

    let listen_ips = resolve_ips(listen_addr)
        .await
        .map_err(|error| anyhow!("failed to resolve listen host: {host} ({error})"))?;
    // A listener on the unspecified address also accepts loopback connections.
    let is_wildcard = listen_ips.iter().any(IpAddr::is_unspecified);
    let is_listen_ip = |ip: &&IpAddr| listen_ips.contains(*ip) || is_wildcard && ip.is_loopback();

    for target in targets {
        let address = &target.address;
        let target_ips = resolve_ips(address)
            .await
            .map_err(|error| anyhow!("failed to resolve endpoint host: {address} ({error})"))?;
        let is_same_port = port != "0"
            && address.rsplit_once(':').is_some_and(|(_, target_port)| target_port == port);
        if is_same_port && let Some(ip) = target_ips.iter().find(is_listen_ip) {
            bail!(
                "SRV or endpoint ({address}->{ip}:{port}) should not resolve to the gateway \
                 listen addr ({listen_addr})"
            );
        }
    }
    Ok(())
}

async fn resolve_ips(host_port: &str) -> std::io::Result<BTreeSet<IpAddr>> {
    let (host, port) = parse_host_and_port(host_port)?;
    Ok(resolve(host, port).await?.iter().map(|address| address.ip()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn to_host_port_strips_scheme_and_adds_default_port() {
        for (endpoint, expected) in [
            ("127.0.0.1:2379", "127.0.0.1:2379"),
            ("http://a:1", "a:1"),
            ("https://a.example/", "a.example:2379"),
            ("a", "a:2379"),
            ("[::1]", "[::1]:2379"),
            ("[::1]:7", "[::1]:7"),
            ("a:", "a::2379"),
        ] {
            assert_eq!(to_host_port(endpoint), expected);
        }
    }
}
