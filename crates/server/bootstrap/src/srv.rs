//! Initial members from DNS: `--discovery-srv` (etcd's `client/pkg/srv`).

use std::net::SocketAddr;

use mainstay_config::{Config, Url};
use mainstay_logging::json_strings;
use tracing::{info, warn};

use crate::list::MemberList;
use crate::resolver::{ResolveError, Resolver};

/// Errors of the services, if none of them has a member. The text has one line for each.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub(crate) struct NoMembers(Vec<ServiceError>);

/// Reason why a service gives no members.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error(transparent)]
    OwnAddress(#[from] ResolveError),
    #[error("error querying DNS SRV records for _{service} {why}")]
    Records { service: String, why: RecordError },
}

/// Reason why a record gives no member.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error(transparent)]
    Resolve(ResolveError),
    #[error(
        "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer {own}"
    )]
    Scheme { url: String, service: String, own: String },
}

/// Returns the member list `name=url,...` from the SRV records with and without TLS.
///
/// # Errors
/// Neither kind of record has a member. The text has one line for each kind.
pub(crate) async fn members<N: Resolver>(config: &Config, names: &N) -> Result<String, NoMembers> {
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut found = Vec::new();
    let mut errors = Vec::new();
    for (scheme, base) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{base}{suffix}");
        let one = of_service(config, names, scheme, &service).await;
        info!(
            "service-scheme" = scheme,
            "service-name" = %service,
            "server-name" = %config.name,
            "discovery-srv" = %config.discovery_srv,
            "found-cluster.json" = %json_strings(one.as_deref().unwrap_or_default()),
            error = one.as_ref().err().map(tracing::field::display),
            "get cluster for {base} SRV"
        );
        match one {
            Ok(members) => found.extend(members),
            Err(error) => errors.push(error),
        }
    }
    let error = NoMembers(errors);
    if !error.0.is_empty() {
        warn!(error = %error, "failed to resolve during SRV discovery");
    }
    if found.is_empty() {
        return Err(error);
    }
    for node in &found {
        info!(node = %node, "got bootstrap from DNS for etcd-server");
    }
    Ok(found.join(","))
}

/// Returns the members in the records of one service. The record with this member's advertised
/// address gets its name, and all others get numbers. Their real names are unknown, but ids do not
/// depend on them.
async fn of_service<N: Resolver>(
    config: &Config,
    names: &N,
    scheme: &str,
    service: &str,
) -> Result<Vec<String>, ServiceError> {
    let mut own = Vec::new();
    for url in &config.initial_advertise_peer_urls {
        own.push((address(names, url.host(), url.port()).await?, url));
    }
    let about = |why| ServiceError::Records { service: service.to_owned(), why };
    let records = names.services(service, &config.discovery_srv).await;
    let records = records.map_err(|why| about(RecordError::Resolve(why)))?;
    let mut members = Vec::new();
    let mut error = None;
    let mut number = 0;
    for record in &records {
        let host_port = match address(names, &record.target, record.port).await {
            Ok(host_port) => host_port,
            Err(why) => {
                error = Some(RecordError::Resolve(why));
                continue;
            }
        };
        let mine: Option<&Url> =
            own.iter().rev().find(|(known, _)| *known == host_port).map(|(_, url)| *url);
        let name = if mine.is_some() && !config.name.is_empty() {
            config.name.clone()
        } else {
            number += 1;
            (number - 1).to_string()
        };
        // A record's name ends with a dot, which a URL must not have.
        let host = record.target.strip_suffix('.').unwrap_or(&record.target);
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let url = format!("{scheme}://{host}:{}", record.port);
        match mine.filter(|own| own.as_str().split(':').next() != Some(scheme)) {
            Some(own) => {
                let service = service.to_owned();
                let own = own.to_string();
                error = Some(RecordError::Scheme { url, service, own });
            }
            None => members.push(format!("{name}={url}")),
        }
    }
    match error {
        Some(error) if members.is_empty() => Err(about(error)),
        _ => Ok(members),
    }
}

/// Resolves a host, and prefers IPv4 to IPv6 (Go's `ResolveTCPAddr`).
async fn address<N: Resolver>(
    names: &N,
    host: &str,
    port: u16,
) -> Result<SocketAddr, ResolveError> {
    if let Ok(address) = host.parse() {
        return Ok(SocketAddr::new(address, port));
    }
    let found = names.addresses(host, port).await?;
    let best = found.iter().find(|address| address.is_ipv4()).unwrap_or(&found[0]);
    Ok(SocketAddr::new(*best, port))
}

/// Returns the name that the certificates of discovered peers must contain, if not their host name.
///
/// Whoever forges a DNS response can obtain a public certificate for the host that it names. Unless
/// a private CA rules that out, upstream etcd requires the discovery domain instead.
pub(crate) fn peer_server_name(config: &Config, members: &MemberList) -> Option<String> {
    let domain = config.discovery_srv.trim_end_matches('.');
    let trusts_public_cas = members.has_tls_url() && config.peer_tls.trusted_ca.is_none();
    (!domain.is_empty() && trusts_public_cas).then(|| domain.to_owned())
}
