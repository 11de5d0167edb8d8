//! Parses and validates the flags that define the members of a restored cluster, as upstream does.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use mainstay_config::Url;
use mainstay_snapshot_file::{InitialMembers, InitialMembersError};

/// How long to keep trying to resolve a host name (30 s, as in upstream).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between lookups of a host name (1 s, as in upstream).
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Parses the membership flags of a restore, and validates them in the same order as upstream.
///
/// # Errors
/// Fails with upstream's message if a URL is invalid or the flags disagree.
pub(super) fn parse_initial_members(
    name: &str,
    advertised_urls: &str,
    initial_cluster: &str,
    token: &str,
) -> anyhow::Result<InitialMembers> {
    let mut local_urls =
        advertised_urls.split(',').map(Url::parse).collect::<Result<Vec<Url>, _>>()?;
    local_urls.sort();

    let mut urls_by_name = BTreeMap::<String, Vec<Url>>::new();
    for part in initial_cluster.split(',').filter(|part| !part.is_empty()) {
        let (member_name, url) = part.split_once('=').unwrap_or((part, ""));
        urls_by_name.entry(member_name.to_owned()).or_default().push(Url::parse(url)?);
    }
    for urls in urls_by_name.values_mut() {
        urls.sort();
    }

    let Some(cluster_urls) = urls_by_name.get(name) else {
        return Err(InitialMembersError::NotListed(name.to_owned()).into());
    };
    check_advertised_urls(name, &local_urls, cluster_urls)?;

    let to_strings = |urls: &Vec<Url>| urls.iter().map(Url::to_string).collect();
    let urls_by_name =
        urls_by_name.iter().map(|(name, urls)| (name.clone(), to_strings(urls))).collect();
    Ok(InitialMembers::new(&urls_by_name, token, name)?)
}

/// Checks that the member is listed with the URLs that it advertises (etcd,
/// `advertiseMatchesCluster`).
fn check_advertised_urls(
    name: &str,
    advertised_urls: &[Url],
    cluster_urls: &[Url],
) -> anyhow::Result<()> {
    let Err(reason) = check_same_addresses(advertised_urls, cluster_urls) else { return Ok(()) };

    let difference = |urls: &[Url], excluded_urls: &[Url]| -> Vec<String> {
        urls.iter().filter(|url| !excluded_urls.contains(url)).map(Url::to_string).collect()
    };
    let format_with_name = |urls: &[String]| -> String {
        urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
    };
    let url_strings: Vec<String> = advertised_urls.iter().map(Url::to_string).collect();
    let extra_urls = difference(cluster_urls, advertised_urls);
    let missing_urls = difference(advertised_urls, cluster_urls);

    Err(if !extra_urls.is_empty() {
        anyhow!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={} ({reason})",
            format_with_name(&extra_urls),
            url_strings.join(",")
        )
    } else if !missing_urls.is_empty() {
        anyhow!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
            missing_urls.join(","),
            format_with_name(&url_strings)
        )
    } else {
        let initial_cluster = format_with_name(&url_strings);
        anyhow!(
            "failed to resolve {} to match --initial-cluster={initial_cluster} ({reason})",
            url_strings.join(",")
        )
    })
}

/// Checks that two URL lists are equal, either textually or after resolving their host names (etcd,
/// `URLStringsEqual`).
fn check_same_addresses(left_urls: &[Url], right_urls: &[Url]) -> anyhow::Result<()> {
    let quote_urls = |urls: &[Url]| {
        let texts: Vec<String> = urls.iter().map(|url| format!("{:?}", url.as_str())).collect();
        format!("[{}]", texts.join(" "))
    };
    if left_urls.len() != right_urls.len() {
        bail!("len({}) != len({})", quote_urls(left_urls), quote_urls(right_urls));
    }
    if left_urls.iter().map(Url::normalized).eq(right_urls.iter().map(Url::normalized)) {
        return Ok(());
    }

    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let resolve_all = |urls: &[Url]| -> anyhow::Result<Vec<Url>> {
        let mut resolved_urls =
            urls.iter().map(|url| resolve_host(url, deadline)).collect::<Result<Vec<_>, _>>()?;
        resolved_urls.sort();
        Ok(resolved_urls)
    };
    let left_urls = resolve_all(left_urls)?;
    let right_urls = resolve_all(right_urls)?;
    match left_urls
        .iter()
        .zip(&right_urls)
        .find(|(left, right)| left.normalized() != right.normalized())
    {
        None => Ok(()),
        Some((left, right)) => {
            Err(anyhow!("resolved urls: {:?} != {:?}", left.as_str(), right.as_str()))
        }
    }
}

/// Replaces the host name in a URL with its IP address, except for `localhost` and Unix sockets.
fn resolve_host(url: &Url, deadline: Instant) -> anyhow::Result<Url> {
    if url.socket_path().is_some() || url.host() == "localhost" {
        return Ok(url.clone());
    }
    if let Ok(address) = url.host().parse::<IpAddr>() {
        return Ok(url.with_host(&address.to_string()));
    }

    loop {
        let reason = match (url.host(), url.port()).to_socket_addrs() {
            Ok(mut addresses) => match addresses.next() {
                Some(address) => return Ok(url.with_host(&address.ip().to_string())),
                None => format!("lookup {}: no such host", url.host()),
            },
            Err(error) => format!("lookup {}: {error}", url.host()),
        };
        if Instant::now() + RESOLVE_RETRY_INTERVAL >= deadline {
            bail!("failed to resolve {:?} ({reason})", url.as_str());
        }
        sleep(RESOLVE_RETRY_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::parse_initial_members;

    #[test]
    fn initial_cluster_accepts_unsorted_urls_and_empty_items() {
        let cluster = "b=http://10.0.0.2:2380,,a=http://10.0.0.1:1,a=http://10.0.0.1:2";
        let result =
            parse_initial_members("a", "http://10.0.0.1:2, http://10.0.0.1:1", cluster, "t");
        assert_eq!(result.expect("the flags are consistent").members().len(), 2);
    }

    #[test]
    fn invalid_initial_cluster_fails_with_upstream_messages() {
        let parse_error = |name, local_urls, cluster| {
            parse_initial_members(name, local_urls, cluster, "t")
                .expect_err("the flags are invalid")
        };
        let local_url = "http://127.0.0.1:1";

        for (name, local_urls, cluster, expected_error) in [
            (
                "c",
                local_url,
                "a=http://127.0.0.1:1",
                "couldn't find local name \"c\" in the initial cluster configuration",
            ),
            (
                "a",
                "http://localhost:2380",
                "a=http://127.0.0.1:1",
                "--initial-cluster has a=http://127.0.0.1:1 but missing from \
              --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \
              \"http://localhost:2380\" != \"http://127.0.0.1:1\")",
            ),
            (
                "a",
                "http://127.0.0.1:1,http://127.0.0.1:2",
                "a=http://127.0.0.1:1",
                "--initial-advertise-peer-urls has http://127.0.0.1:2 but missing from \
              --initial-cluster=a=http://127.0.0.1:1,a=http://127.0.0.1:2",
            ),
            (
                "a",
                local_url,
                "a=http://127.0.0.1:1,b=http://127.0.0.1:1",
                "initial cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 has duplicate url",
            ),
            ("a", "", "a=http://127.0.0.1:1", "URL scheme must be http, https, unix, or unixs: "),
            ("a", local_url, "a", "URL scheme must be http, https, unix, or unixs: "),
        ] {
            assert_eq!(parse_error(name, local_urls, cluster).to_string(), expected_error);
        }
    }
}
