//! `etcd grpc-proxy start`: the flags of the proxy. The crate `mainstay-grpc-proxy` implements it.
//!
//! Flags, texts and defaults are those of etcd (`server/etcdmain/grpc_proxy.go`).

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use mainstay_cli::etcd::GrpcProxy;
use mainstay_client::Options;
use mainstay_config::{Invalid, tls12_suites};
use mainstay_connections::Keepalive;
use mainstay_env_os::StopSignals;
use mainstay_grpc_proxy::{ConnectionSettings, Listener, Proxy, Resolver, Settings};
use mainstay_logging::{json_strings, level_named};
use mainstay_tls::{ReloadThread, ServerTls, TlsSettings, TlsVersion};
use signal_hook::consts::SIGTERM;
use tokio::task::LocalSet;

use crate::auto_tls::{YEAR, find_or_make};
use crate::gateway::{discovered, listen, shown};
use crate::run::end_by;
use crate::{descriptors, print_texts, startup_log};

/// Runs the proxy until a signal ends it.
pub(crate) fn run(line: &GrpcProxy, args: &[OsString]) -> ExitCode {
    if let Err(wrong) = check(line) {
        return print_texts(1, "", &format!("{wrong}\n"));
    }
    let mut log = mainstay_logging::Settings::default();
    if line.debug {
        log.level = level_named("debug").unwrap_or(log.level);
    }
    if let Err(e) = mainstay_logging::init(&log) {
        return print_texts(1, "", &format!("etcd: opening the log: {e}\n"));
    }
    startup_log::running(&shown(args));
    // The blocking pool only reads certificate files.
    let runtime =
        tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build();
    let ended = runtime.map_err(Into::into).and_then(|runtime| {
        let ended = LocalSet::new().block_on(&runtime, start(line));
        // A file that hangs must not delay the end.
        runtime.shutdown_background();
        ended
    });
    match ended.and_then(|signal| Ok(end_by(signal)?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => print_texts(1, "", &format!("{e}\n")),
    }
}

/// Refuses unusable flags in etcd's words, and flags that this proxy does not support.
fn check(line: &GrpcProxy) -> anyhow::Result<()> {
    let prefix = line.resolver_prefix.as_str();
    let ttl = line.resolver_ttl;
    if !prefix.is_empty() && ttl < 1 {
        bail!("invalid resolver-ttl {ttl}");
    }
    if prefix.is_empty() && ttl > 0 {
        bail!("invalid resolver-prefix {prefix:?}");
    }
    if !prefix.is_empty() && line.advertise_client_url.is_empty() {
        bail!("invalid advertise-client-url \"\"");
    }
    if line.auto_tls && line.self_signed_cert_validity == 0 {
        bail!("selfSignedCertValidity is invalid,it should be greater than 0");
    }
    let lowest = tls_version("tls-min-version", &line.tls_min_version)?;
    let highest = tls_version("tls-max-version", &line.tls_max_version)?;
    if let Some((min, max)) = lowest.zip(highest)
        && min > max
    {
        let min = line.tls_min_version.as_str();
        let max = line.tls_max_version.as_str();
        bail!("min version ({min}) is greater than max version ({max})");
    }
    if lowest == Some(TlsVersion::Tls13) && !list(&line.listen_cipher_suites).is_empty() {
        bail!("cipher suites cannot be configured when only TLS1.3 is enabled");
    }
    if !line.experimental_leasing_prefix.is_empty() {
        bail!("--experimental-leasing-prefix is not supported in this release");
    }
    Ok(())
}

fn tls_version(flag: &str, name: &str) -> anyhow::Result<Option<TlsVersion>> {
    match name {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        other => Err(anyhow!("{flag} is invalid: unexpected TLS version {other:?}")),
    }
}

/// Serves until a signal arrives, and returns its number.
async fn start(line: &GrpcProxy) -> anyhow::Result<i32> {
    let limits = line.limits.parse::<mainstay_limits::Overrides>();
    limits.map_err(|e| anyhow!("--limits: {e}"))?.apply();
    let address = line.listen_addr.as_str();
    let files = listener_files(line)?;
    let tls = files.clone().map(ServerTls::load).transpose()?.map(Arc::new);
    let socket = listen(address).map_err(|e| anyhow!("--listen-addr: {address}: {e}"))?;
    let address = socket.local_addr()?;
    tracing::info!(%address, "listening for gRPC proxy client requests");
    let mut listeners = vec![Listener { socket, tls: tls.clone(), metrics_only: false }];
    listeners.extend(metrics_listener(line, tls)?);

    let settings = settings(line, files.as_ref()).await?;
    let endpoints = json_strings(&settings.endpoints);
    let proxy = Proxy::start(settings, Arc::clone(&crate::memory::BUDGET))?;
    let keepalive = Keepalive {
        interval: Some(line.grpc_keepalive_interval).filter(|time| !time.is_zero()),
        timeout: keepalive_timeout(line.grpc_keepalive_timeout),
        min_time: line.grpc_keepalive_min_time,
    };
    let streams = u32::try_from(line.max_concurrent_streams).ok();
    let streams = streams.filter(|streams| *streams > 0).unwrap_or(u32::MAX);
    let serving = ConnectionSettings { keepalive, max_concurrent_streams: streams };
    if line.enable_pprof {
        tracing::warn!("--enable-pprof has no effect: there are no profiles");
    }

    descriptors::monitor()?;
    let _reload = ReloadThread::start(listeners.iter().filter_map(|it| it.tls.as_ref()))?;
    let mut signals = StopSignals::listen()?;
    let ended = std::cell::Cell::new(SIGTERM);
    let stop = async { ended.set(signals.recv().await) };
    tracing::info!(%address, "endpoints.json" = %endpoints, "started gRPC proxy");
    mainstay_logging::notify_ready();
    proxy.serve(listeners, serving, stop).await;
    Ok(ended.get())
}

/// Returns the supported suites of `--listen-cipher-suites`, by the rules of a member's list.
fn cipher_suites(line: &GrpcProxy) -> Result<Option<Vec<String>>, Invalid> {
    let flag = "listen-cipher-suites";
    let names = list(&line.listen_cipher_suites);
    let mut notices = Vec::new();
    let suites = tls12_suites(flag, &names, &mut notices)?;
    startup_log::notices(&notices);
    Ok((!names.is_empty()).then_some(suites))
}

/// Timeout for a reply to a keepalive ping. 0 means gRPC's default of 20 s.
fn keepalive_timeout(given: Duration) -> Duration {
    Some(given).filter(|time| !time.is_zero()).unwrap_or(Duration::from_secs(20))
}

fn path(given: &Path) -> Option<PathBuf> {
    Some(given.as_os_str()).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn list(given: &[String]) -> Vec<String> {
    let items = given.iter().map(|item| item.trim());
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Returns the certificate files of the client listener, if its connections are encrypted.
fn listener_files(line: &GrpcProxy) -> anyhow::Result<Option<TlsSettings>> {
    let named = (path(&line.cert_file), path(&line.key_file));
    let (cert, key) = match named {
        (Some(cert), Some(key)) => (cert, key),
        (None, None) if path(&line.trusted_ca_file).is_some() => {
            bail!("--trusted-ca-file needs --cert-file and --key-file");
        }
        (None, None) if !line.auto_tls => return Ok(None),
        (None, None) => {
            let dir = line.data_dir.join("fixtures/proxy");
            let address = line.listen_addr.as_str();
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let years = u32::try_from(line.self_signed_cert_validity)?;
            let hosts = Some(host.to_owned()).filter(|host| !host.is_empty());
            find_or_make(&dir, hosts.into_iter().collect(), YEAR.saturating_mul(years))?
        }
        _ => bail!("--cert-file and --key-file must be set together"),
    };
    let suites = cipher_suites(line)?;
    Ok(Some(TlsSettings {
        trusted_ca_file: path(&line.trusted_ca_file),
        client_cert_auth: path(&line.trusted_ca_file).is_some(),
        crl_file: path(&line.client_crl_file),
        min_version: tls_version("tls-min-version", &line.tls_min_version)?
            .unwrap_or(TlsVersion::Tls12),
        max_version: tls_version("tls-max-version", &line.tls_max_version)?,
        cipher_suites: suites,
        ..TlsSettings::new(cert, key)
    }))
}

fn metrics_listener(
    line: &GrpcProxy,
    tls: Option<Arc<ServerTls>>,
) -> anyhow::Result<Option<Listener>> {
    let url = line.metrics_addr.as_str();
    if url.is_empty() {
        return Ok(None);
    }
    let wrong = || anyhow!("--metrics-addr: {url:?} is not of the form http://host:port");
    let (scheme, address) = url.split_once("://").ok_or_else(wrong)?;
    let tls = match (scheme, tls) {
        ("http", _) => None,
        ("https", Some(tls)) => Some(tls),
        ("https", None) => bail!("--metrics-addr: https needs --cert-file"),
        _ => return Err(wrong()),
    };
    let socket = listen(address.trim_end_matches('/'));
    let socket = socket.map_err(|e| anyhow!("--metrics-addr: {url}: {e}"))?;
    tracing::info!(address = %socket.local_addr()?, "gRPC proxy listening for metrics");
    Ok(Some(Listener { socket, tls, metrics_only: true }))
}

async fn settings(line: &GrpcProxy, files: Option<&TlsSettings>) -> anyhow::Result<Settings> {
    let identity = match (path(&line.cert), path(&line.key)) {
        (Some(cert), Some(key)) => {
            check_no_common_name(&cert)?;
            Some((cert, key))
        }
        (None, None) => None,
        _ => bail!("--cert and --key must be set together"),
    };
    let mut endpoints = list(&line.cluster.endpoints);
    if !line.cluster.discovery_srv.is_empty() {
        let found = discovered(&line.cluster, line.cacert.as_os_str()).await?;
        if !found.is_empty() {
            endpoints = found.into_iter().map(|(endpoint, _)| endpoint).collect();
        }
    }
    if endpoints.is_empty() {
        bail!("--endpoints lists no members");
    }
    let bytes = |given: i64| usize::try_from(given).ok().filter(|bytes| *bytes > 0);
    let keepalive = line.dial_keepalive_time;
    let usual = Options::default();
    let upstream = Options {
        keepalive_time: keepalive.max(Duration::from_secs(10)),
        keepalive_timeout: keepalive_timeout(line.dial_keepalive_timeout),
        send_bytes_max: bytes(line.max_send_bytes).unwrap_or(usual.send_bytes_max),
        receive_bytes_max: bytes(line.max_recv_bytes).unwrap_or(usual.receive_bytes_max),
        ca_file: path(&line.cacert),
        identity,
        skip_verify: line.insecure_skip_tls_verify,
        uses_proxy_variables: true,
        ..usual.clone()
    };
    let own = Options {
        wants_tls: files.is_some(),
        ca_file: files.and_then(|files| files.trusted_ca_file.clone()),
        identity: files.map(|files| (files.cert_file.clone(), files.key_file.clone())),
        // No CA has signed a certificate that the proxy made itself.
        skip_verify: path(&line.cert_file).is_none() && files.is_some(),
        ..usual
    };
    let prefix = line.resolver_prefix.as_str();
    let resolver = Resolver { prefix: prefix.to_owned(), ttl_seconds: line.resolver_ttl };
    let sync = line.endpoints_auto_sync_interval;
    Ok(Settings {
        endpoints,
        upstream,
        pings: (!keepalive.is_zero()).then_some(line.permit_without_stream),
        sync_interval: Some(sync).filter(|interval| !interval.is_zero()),
        advertise_client_url: line.advertise_client_url.to_owned(),
        own,
        resolver: Some(resolver).filter(|_| !prefix.is_empty()),
        namespace: line.namespace.to_owned(),
        in_order: line.experimental_serializable_ordering,
        logs_calls: line.experimental_enable_grpc_logging,
    })
}

/// Refuses a certificate with a common name. Members take that name for a user's, so every client
/// of the proxy would act as this user.
fn check_no_common_name(cert: &Path) -> anyhow::Result<()> {
    let chain = mainstay_certificates::read_certificates(cert);
    let chain = chain.map_err(|e| anyhow!("--cert {}: {e}", cert.display()))?;
    match chain.first().and_then(mainstay_tls::common_name).filter(|name| !name.is_empty()) {
        None => Ok(()),
        Some(name) => {
            let path = cert.display();
            Err(anyhow!(
                "--cert {path} has the common name {name:?}, and every client would act as that \
                 user: use one without a common name"
            ))
        }
    }
}
