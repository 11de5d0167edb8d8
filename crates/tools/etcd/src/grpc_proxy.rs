//! `etcd grpc-proxy start`: the flags of the proxy. The crate `mainstay-grpc-proxy` implements it.
//!
//! Flags, texts and defaults are those of etcd (`server/etcdmain/grpc_proxy.go`).

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use mainstay_cli::args::Line;
use mainstay_client::Options;
use mainstay_config::{Invalid, tls12_suites};
use mainstay_connections::Keepalive;
use mainstay_env_os::StopSignals;
use mainstay_grpc_proxy::{ConnectionSettings, Listener, Proxy, Resolver, Settings};
use mainstay_log::{json_strings, level_named};
use mainstay_tls::{ServerTls, TlsSettings, TlsVersion};
use signal_hook::consts::SIGTERM;
use tokio::task::LocalSet;

use crate::auto_tls::{YEAR, find_or_make};
use crate::commands::GRPC_PROXY;
use crate::gateway::{discovered, listen, shown};
use crate::run::end_by;
use crate::{descriptors, print_texts, startup_log};

/// Runs the proxy until a signal ends it.
pub(crate) fn run(args: &[OsString]) -> ExitCode {
    let line = match Line::read(GRPC_PROXY, args) {
        Ok(line) if line.help || line.command.flags.is_empty() => {
            return print_texts(0, &GRPC_PROXY.help(Some(line.command)), "");
        }
        Ok(line) => line,
        Err(wrong) => {
            return print_texts(1, "", &format!("Error: {}\n{}", wrong.message, wrong.usage));
        }
    };
    if let Err(wrong) = check(&line) {
        return print_texts(1, "", &format!("{wrong}\n"));
    }
    let mut log = mainstay_log::Settings::default();
    if line.is("debug") {
        log.level = level_named("debug").unwrap_or(log.level);
    }
    if let Err(e) = mainstay_log::init(&log) {
        return print_texts(1, "", &format!("etcd: opening the log: {e}\n"));
    }
    startup_log::running(&shown(args));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime
        .map_err(Into::into)
        .and_then(|runtime| LocalSet::new().block_on(&runtime, start(&line)));
    match ended.and_then(end_by) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => print_texts(1, "", &format!("{e}\n")),
    }
}

/// Refuses unusable flags in etcd's words, and flags that this proxy does not support.
fn check(line: &Line) -> Result<(), String> {
    let (prefix, ttl) = (line.text("resolver-prefix"), line.int("resolver-ttl"));
    if !prefix.is_empty() && ttl < 1 {
        return Err(format!("invalid resolver-ttl {ttl}"));
    }
    if prefix.is_empty() && ttl > 0 {
        return Err(format!("invalid resolver-prefix {prefix:?}"));
    }
    if !prefix.is_empty() && line.text("advertise-client-url").is_empty() {
        return Err("invalid advertise-client-url \"\"".to_owned());
    }
    if line.is("auto-tls") && line.uint("self-signed-cert-validity") == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    let lowest = tls_version(line, "tls-min-version")?;
    let highest = tls_version(line, "tls-max-version")?;
    if let Some((min, max)) = lowest.zip(highest)
        && min > max
    {
        let (min, max) = (line.text("tls-min-version"), line.text("tls-max-version"));
        return Err(format!("min version ({min}) is greater than max version ({max})"));
    }
    if lowest == Some(TlsVersion::Tls13) && !line.text("listen-cipher-suites").is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    if !line.text("experimental-leasing-prefix").is_empty() {
        return Err("--experimental-leasing-prefix is not part of this release".to_owned());
    }
    Ok(())
}

fn tls_version(line: &Line, flag: &str) -> Result<Option<TlsVersion>, String> {
    match line.text(flag) {
        "" => Ok(None),
        "TLS1.2" => Ok(Some(TlsVersion::Tls12)),
        "TLS1.3" => Ok(Some(TlsVersion::Tls13)),
        other => Err(format!("{flag} is invalid: unexpected TLS version {other:?}")),
    }
}

/// Serves until a signal arrives, and returns its number.
async fn start(line: &Line) -> Result<i32, Box<dyn Error>> {
    let limits = line.text("limits").parse::<mainstay_protection::Overrides>();
    limits.map_err(|e| format!("--limits: {e}"))?.apply();
    let address = line.text("listen-addr");
    let files = listener_files(line)?;
    let tls = files.clone().map(ServerTls::load).transpose()?.map(Rc::new);
    let socket = listen(address).map_err(|e| format!("--listen-addr: {address}: {e}"))?;
    let address = socket.local_addr()?;
    tracing::info!(%address, "listening for gRPC proxy client requests");
    let mut listeners = vec![Listener { socket, tls: tls.clone(), metrics_only: false }];
    listeners.extend(metrics_listener(line, tls)?);

    let settings = settings(line, files.as_ref()).await?;
    let endpoints = json_strings(&settings.endpoints);
    let proxy = Proxy::start(settings)?;
    let keepalive = Keepalive {
        interval: Some(line.duration("grpc-keepalive-interval")).filter(|time| !time.is_zero()),
        timeout: keepalive_timeout(line, "grpc-keepalive-timeout"),
        min_time: line.duration("grpc-keepalive-min-time"),
    };
    let streams = u32::try_from(line.uint("max-concurrent-streams")).ok();
    let streams = streams.filter(|streams| *streams > 0).unwrap_or(u32::MAX);
    let serving = ConnectionSettings { keepalive, max_concurrent_streams: streams };
    if line.is("enable-pprof") {
        tracing::warn!("--enable-pprof has no effect: there are no profiles");
    }

    descriptors::monitor()?;
    let mut signals = StopSignals::listen()?;
    let ended = std::cell::Cell::new(SIGTERM);
    let stop = async { ended.set(signals.recv().await) };
    tracing::info!(%address, "endpoints.json" = %endpoints, "started gRPC proxy");
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify systemd for readiness");
    }
    proxy.serve(listeners, serving, stop).await;
    Ok(ended.get())
}

/// Returns the supported suites of `--listen-cipher-suites`, by the rules of a member's list.
fn cipher_suites(line: &Line) -> Result<Option<Vec<String>>, Invalid> {
    let flag = "listen-cipher-suites";
    let (names, mut notices) = (list(line, flag), Vec::new());
    let suites = tls12_suites(flag, &names, &mut notices)?;
    startup_log::notices(&notices);
    Ok((!names.is_empty()).then_some(suites))
}

/// Timeout for a reply to a keepalive ping. 0 means gRPC's default of 20 s.
fn keepalive_timeout(line: &Line, flag: &str) -> Duration {
    Some(line.duration(flag)).filter(|time| !time.is_zero()).unwrap_or(Duration::from_secs(20))
}

fn path(line: &Line, flag: &str) -> Option<PathBuf> {
    Some(line.bytes(flag)).filter(|path| !path.is_empty()).map(PathBuf::from)
}

fn list(line: &Line, flag: &str) -> Vec<String> {
    let items = line.text(flag).split(',').map(str::trim);
    items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Returns the certificate files of the client listener, if its connections are encrypted.
fn listener_files(line: &Line) -> Result<Option<TlsSettings>, Box<dyn Error>> {
    let named = (path(line, "cert-file"), path(line, "key-file"));
    let (cert, key) = match named {
        (Some(cert), Some(key)) => (cert, key),
        (None, None) if path(line, "trusted-ca-file").is_some() => {
            return Err("--trusted-ca-file needs --cert-file and --key-file".into());
        }
        (None, None) if !line.is("auto-tls") => return Ok(None),
        (None, None) => {
            let dir = Path::new(line.bytes("data-dir")).join("fixtures/proxy");
            let address = line.text("listen-addr");
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let years = u32::try_from(line.uint("self-signed-cert-validity"))?;
            let hosts = Some(host.to_owned()).filter(|host| !host.is_empty());
            find_or_make(&dir, hosts.into_iter().collect(), YEAR.saturating_mul(years))?
        }
        _ => return Err("--cert-file and --key-file go together".into()),
    };
    let suites = cipher_suites(line)?;
    Ok(Some(TlsSettings {
        trusted_ca_file: path(line, "trusted-ca-file"),
        client_cert_auth: path(line, "trusted-ca-file").is_some(),
        crl_file: path(line, "client-crl-file"),
        min_version: tls_version(line, "tls-min-version")?.unwrap_or(TlsVersion::Tls12),
        max_version: tls_version(line, "tls-max-version")?,
        cipher_suites: suites,
        ..TlsSettings::new(cert, key)
    }))
}

fn metrics_listener(
    line: &Line,
    tls: Option<Rc<ServerTls>>,
) -> Result<Option<Listener>, Box<dyn Error>> {
    let url = line.text("metrics-addr");
    if url.is_empty() {
        return Ok(None);
    }
    let wrong = || format!("--metrics-addr: {url:?} is not of the form http://host:port");
    let (scheme, address) = url.split_once("://").ok_or_else(wrong)?;
    let tls = match (scheme, tls) {
        ("http", _) => None,
        ("https", Some(tls)) => Some(tls),
        ("https", None) => return Err("--metrics-addr: https needs --cert-file".into()),
        _ => return Err(wrong().into()),
    };
    let socket = listen(address.trim_end_matches('/'));
    let socket = socket.map_err(|e| format!("--metrics-addr: {url}: {e}"))?;
    tracing::info!(address = %socket.local_addr()?, "gRPC proxy listening for metrics");
    Ok(Some(Listener { socket, tls, metrics_only: true }))
}

async fn settings(line: &Line, files: Option<&TlsSettings>) -> Result<Settings, Box<dyn Error>> {
    let identity = match (path(line, "cert"), path(line, "key")) {
        (Some(cert), Some(key)) => {
            check_no_common_name(&cert)?;
            Some((cert, key))
        }
        (None, None) => None,
        _ => return Err("--cert and --key go together".into()),
    };
    let mut endpoints = list(line, "endpoints");
    let domain = line.text("discovery-srv");
    if !domain.is_empty() {
        let found = discovered(line, domain, line.bytes("cacert")).await?;
        if !found.is_empty() {
            endpoints = found.into_iter().map(|(endpoint, _)| endpoint).collect();
        }
    }
    if endpoints.is_empty() {
        return Err("--endpoints names no member".into());
    }
    let bytes = |flag| usize::try_from(line.int(flag)).ok().filter(|bytes| *bytes > 0);
    let keepalive = line.duration("dial-keepalive-time");
    let usual = Options::default();
    let upstream = Options {
        keepalive_time: keepalive.max(Duration::from_secs(10)),
        keepalive_timeout: keepalive_timeout(line, "dial-keepalive-timeout"),
        send_bytes_max: bytes("max-send-bytes").unwrap_or(usual.send_bytes_max),
        receive_bytes_max: bytes("max-recv-bytes").unwrap_or(usual.receive_bytes_max),
        ca_file: path(line, "cacert"),
        identity,
        skip_verify: line.is("insecure-skip-tls-verify"),
        uses_proxy_variables: true,
        ..usual.clone()
    };
    let own = Options {
        wants_tls: files.is_some(),
        ca_file: files.and_then(|files| files.trusted_ca_file.clone()),
        identity: files.map(|files| (files.cert_file.clone(), files.key_file.clone())),
        // No authority has signed a certificate that the proxy made itself.
        skip_verify: line.bytes("cert-file").is_empty() && files.is_some(),
        ..usual
    };
    let prefix = line.text("resolver-prefix");
    let resolver = Resolver { prefix: prefix.to_owned(), ttl_seconds: line.int("resolver-ttl") };
    let sync = line.duration("endpoints-auto-sync-interval");
    Ok(Settings {
        endpoints,
        upstream,
        pings: (!keepalive.is_zero()).then(|| line.is("permit-without-stream")),
        sync_interval: Some(sync).filter(|interval| !interval.is_zero()),
        advertise_client_url: line.text("advertise-client-url").to_owned(),
        own,
        resolver: Some(resolver).filter(|_| !prefix.is_empty()),
        namespace: line.text("namespace").to_owned(),
        in_order: line.is("experimental-serializable-ordering"),
        logs_calls: line.is("experimental-enable-grpc-logging"),
    })
}

/// Refuses a certificate with a common name. Members take that name for a user's, so every client
/// of the proxy would act as this user.
fn check_no_common_name(cert: &Path) -> Result<(), Box<dyn Error>> {
    let chain = mainstay_certificates::read_certificates(cert);
    let chain = chain.map_err(|e| format!("--cert {}: {e}", cert.display()))?;
    match chain.first().and_then(mainstay_tls::common_name).filter(|name| !name.is_empty()) {
        None => Ok(()),
        Some(name) => {
            let path = cert.display();
            Err(format!(
                "--cert {path} has the common name {name:?}, and every client would be that user: \
                 use one without a common name"
            )
            .into())
        }
    }
}
