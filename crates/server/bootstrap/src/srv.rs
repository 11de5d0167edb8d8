//! Initial members from DNS: `--discovery-srv` (etcd's `client/pkg/srv`).

use std::net::SocketAddr;

use mainstay_config::{Config, Url};
use mainstay_logging::json_strings;
use tracing::{info, warn};

use crate::list::InitialCluster;
use crate::resolver::{ResolveError, Resolver};

/// The errors of all failed SRV lookups, displayed one per line.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub(crate) struct SrvDiscoveryError(Vec<ServiceError>);

/// Reason why the lookup of an SRV service yields no members.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error(transparent)]
    LocalAddress(#[from] ResolveError),
    #[error("error querying DNS SRV records for _{service} {cause}")]
    Records { service: String, cause: RecordError },
}

/// Reason why an SRV record cannot be used.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error(transparent)]
    Resolve(ResolveError),
    #[error(
        "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer \
         {local_url}"
    )]
    SchemeMismatch { url: String, service: String, local_url: String },
}

/// Builds the member list `name=url,...` from the `etcd-server-ssl` and `etcd-server` SRV records.
///
/// # Errors
/// Fails if neither service yields a member.
pub(crate) async fn discover_members<R: Resolver>(
    config: &Config,
    resolver: &R,
) -> Result<String, SrvDiscoveryError> {
    let suffix = match config.discovery_srv_name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };

    let mut all_members = Vec::new();
    let mut errors = Vec::new();
    for (scheme, base_name) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{base_name}{suffix}");
        let result = lookup_service_members(config, resolver, scheme, &service).await;
        info!(
            "service-scheme" = scheme,
            "service-name" = %service,
            "server-name" = %config.name,
            "discovery-srv" = %config.discovery_srv,
            "found-cluster.json" = %json_strings(result.as_deref().unwrap_or_default()),
            error = result.as_ref().err().map(tracing::field::display),
            "get cluster for {base_name} SRV"
        );
        match result {
            Ok(members) => all_members.extend(members),
            Err(error) => errors.push(error),
        }
    }

    let error = SrvDiscoveryError(errors);
    if !error.0.is_empty() {
        warn!(error = %error, "failed to resolve during SRV discovery");
    }
    if all_members.is_empty() {
        return Err(error);
    }

    for member in &all_members {
        info!(node = %member, "got bootstrap from DNS for etcd-server");
    }
    Ok(all_members.join(","))
}

/// Returns a `name=url` entry for each usable SRV record of `service`.
///
/// A record that matches an advertised address gets this member's name. The other records are
/// numbered: their names are unknown, but member IDs do not depend on names.
async fn lookup_service_members<R: Resolver>(
    config: &Config,
    resolver: &R,
    scheme: &str,
    service: &str,
) -> Result<Vec<String>, ServiceError> {
    let mut local_addresses = Vec::new();
    for url in &config.initial_advertise_peer_urls {
        let address = resolve_address(resolver, url.host(), url.port()).await?;
        local_addresses.push((address, url));
    }

    let to_service_error = |cause| ServiceError::Records { service: service.to_owned(), cause };
    let records = resolver
        .lookup_srv(service, &config.discovery_srv)
        .await
        .map_err(|cause| to_service_error(RecordError::Resolve(cause)))?;

    let mut members = Vec::new();
    let mut last_error = None;
    let mut next_number = 0;
    for record in &records {
        let record_address = match resolve_address(resolver, &record.target, record.port).await {
            Ok(address) => address,
            Err(cause) => {
                last_error = Some(RecordError::Resolve(cause));
                continue;
            }
        };

        let local_url: Option<&Url> = local_addresses
            .iter()
            .rev()
            .find(|(address, _)| *address == record_address)
            .map(|(_, url)| *url);
        let name = if local_url.is_some() && !config.name.is_empty() {
            config.name.clone()
        } else {
            let placeholder_name = next_number.to_string();
            next_number += 1;
            placeholder_name
        };

        // SRV targets have a trailing dot, which must not appear in the URL.
        let host = record.target.strip_suffix('.').unwrap_or(&record.target);
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let url = format!("{scheme}://{host}:{}", record.port);
        match local_url.filter(|local_url| local_url.as_str().split(':').next() != Some(scheme)) {
            Some(local_url) => {
                last_error = Some(RecordError::SchemeMismatch {
                    url,
                    service: service.to_owned(),
                    local_url: local_url.to_string(),
                });
            }
            None => members.push(format!("{name}={url}")),
        }
    }

    match last_error {
        Some(error) if members.is_empty() => Err(to_service_error(error)),
        _ => Ok(members),
    }
}

/// Resolves a host, preferring IPv4 to IPv6 like Go's `ResolveTCPAddr`.
async fn resolve_address<R: Resolver>(
    resolver: &R,
    host: &str,
    port: u16,
) -> Result<SocketAddr, ResolveError> {
    if let Ok(address) = host.parse() {
        return Ok(SocketAddr::new(address, port));
    }

    let addresses = resolver.lookup_host(host, port).await?;
    let preferred_address =
        addresses.iter().find(|address| address.is_ipv4()).unwrap_or(&addresses[0]);
    Ok(SocketAddr::new(*preferred_address, port))
}

/// Returns the name that certificates of discovered peers must contain instead of their hostname.
///
/// An attacker who forges a DNS response can point it at a host for which they hold a publicly
/// trusted certificate. Unless a private CA rules that out, upstream etcd therefore requires a
/// certificate for the discovery domain.
pub(crate) fn peer_server_name(config: &Config, members: &InitialCluster) -> Option<String> {
    let domain = config.discovery_srv.trim_end_matches('.');
    let trusts_public_cas = members.has_tls_url() && config.peer_tls.trusted_ca.is_none();
    (!domain.is_empty() && trusts_public_cas).then(|| domain.to_owned())
}
