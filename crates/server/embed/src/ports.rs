//! Replaces port 0 in advertised URLs, which must be known before the member is created.

use std::io;

use mainstay_config::{Config, Url};
use mainstay_connections::ReservedPort;

/// Gives a free port to each advertised URL with port 0, and to the matching listen URLs and entry
/// of `--initial-cluster`. Keep the result until the listeners are bound.
pub(crate) fn assign_ports(config: &mut Config) -> io::Result<Vec<ReservedPort>> {
    let old_entries = cluster_entries(config);
    let mut ports =
        assign_to_urls(&mut config.advertise_client_urls, &mut config.listen_client_urls)?;
    ports.extend(assign_to_urls(
        &mut config.initial_advertise_peer_urls,
        &mut config.listen_peer_urls,
    )?);

    let new_entries = cluster_entries(config);
    let update_entry = |entry| match old_entries.iter().position(|old_entry| old_entry == entry) {
        Some(index) => new_entries[index].as_str(),
        None => entry,
    };
    let entries: Vec<&str> = config.initial_cluster.split(',').map(update_entry).collect();
    config.initial_cluster = entries.join(",");
    Ok(ports)
}

/// Returns the `name=url` entries that describe this member in `--initial-cluster`.
pub(crate) fn cluster_entries(config: &Config) -> Vec<String> {
    config.initial_advertise_peer_urls.iter().map(|url| format!("{}={url}", config.name)).collect()
}

pub(crate) fn has_port_zero(url: &Url) -> bool {
    url.port() == 0 && !url.scheme().is_socket()
}

fn assign_to_urls(
    advertised_urls: &mut [Url],
    listen_urls: &mut [Url],
) -> io::Result<Vec<ReservedPort>> {
    if !advertised_urls.iter().any(has_port_zero) {
        return Ok(Vec::new());
    }

    let mut ports = Vec::new();
    let mut assigned_urls = Vec::new();
    while let Some(host) =
        listen_urls.iter().find(|url| has_port_zero(url)).map(|url| url.host().to_owned())
    {
        // The `http` and `https` URLs of one address share a socket.
        let port = ReservedPort::new()?;
        for url in listen_urls.iter_mut().filter(|url| has_port_zero(url) && url.host() == host) {
            *url = with_port(url, port.number);
            assigned_urls.push(url.clone());
        }
        ports.push(port);
    }

    for url in advertised_urls.iter_mut().filter(|url| has_port_zero(url)) {
        let candidates = assigned_urls
            .iter()
            .chain(&*listen_urls)
            .filter(|listen_url| listen_url.scheme() == url.scheme());
        // The hosts differ if, for example, the member listens on 0.0.0.0.
        if let Some(listen_url) =
            candidates.min_by_key(|listen_url| listen_url.host() != url.host())
        {
            *url = with_port(url, listen_url.port());
        }
    }
    Ok(ports)
}

fn with_port(url: &Url, port: u16) -> Url {
    let (scheme_and_host, _) = url.as_str().rsplit_once(':').expect("a TCP URL ends with its port");
    Url::parse(&format!("{scheme_and_host}:{port}")).expect("only the port has changed")
}
