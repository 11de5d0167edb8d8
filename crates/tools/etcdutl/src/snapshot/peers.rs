//! Members of the restored cluster: reads and checks the flags as etcd does.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use mainstay_config::Url;
use mainstay_snapshot_file::{InitialMembers, InitialMembersError};

/// Timeout for a name to resolve (etcd: 30 s).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two lookups of a name (etcd: 1 s).
const RESOLVE_PAUSE: Duration = Duration::from_secs(1);

/// Parses the flags of a restore, and checks them in etcd's order.
///
/// # Errors
/// The errors are those of etcd.
pub(super) fn initial_members(
    name: &str,
    advertised: &str,
    initial_cluster: &str,
    token: &str,
) -> anyhow::Result<InitialMembers> {
    let mut own = advertised.split(',').map(Url::parse).collect::<Result<Vec<Url>, _>>()?;
    own.sort();
    let mut by_name = BTreeMap::<String, Vec<Url>>::new();
    for part in initial_cluster.split(',').filter(|part| !part.is_empty()) {
        let (of, text) = part.split_once('=').unwrap_or((part, ""));
        by_name.entry(of.to_owned()).or_default().push(Url::parse(text)?);
    }
    by_name.values_mut().for_each(|urls| urls.sort());
    let Some(listed) = by_name.get(name) else {
        return Err(InitialMembersError::NotListed(name.to_owned()).into());
    };
    check_advertised_urls(name, &own, listed)?;
    let texts = |urls: &Vec<Url>| urls.iter().map(Url::to_string).collect();
    let by_name = by_name.iter().map(|(name, urls)| (name.clone(), texts(urls))).collect();
    Ok(InitialMembers::new(&by_name, token, name)?)
}

/// Checks that the member is listed with the URLs that it advertises (etcd,
/// `advertiseMatchesCluster`).
fn check_advertised_urls(name: &str, advertised: &[Url], listed: &[Url]) -> anyhow::Result<()> {
    let Err(why) = check_same_addresses(advertised, listed) else { return Ok(()) };
    let lacking = |these: &[Url], those: &[Url]| -> Vec<String> {
        these.iter().filter(|url| !those.contains(url)).map(Url::to_string).collect()
    };
    let named = |urls: &[String]| -> String {
        urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
    };
    let all: Vec<String> = advertised.iter().map(Url::to_string).collect();
    let extra = lacking(listed, advertised);
    let missing = lacking(advertised, listed);
    Err(if !extra.is_empty() {
        anyhow!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={} ({why})",
            named(&extra),
            all.join(",")
        )
    } else if !missing.is_empty() {
        anyhow!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
            missing.join(","),
            named(&all)
        )
    } else {
        let listed = named(&all);
        anyhow!("failed to resolve {} to match --initial-cluster={listed} ({why})", all.join(","))
    })
}

/// Checks that two lists are equal as text, else after their names are resolved (etcd,
/// `URLStringsEqual`).
fn check_same_addresses(a: &[Url], b: &[Url]) -> anyhow::Result<()> {
    let quoted = |urls: &[Url]| {
        let texts: Vec<String> = urls.iter().map(|url| format!("{:?}", url.as_str())).collect();
        format!("[{}]", texts.join(" "))
    };
    if a.len() != b.len() {
        bail!("len({}) != len({})", quoted(a), quoted(b));
    }
    if a.iter().map(Url::normalized).eq(b.iter().map(Url::normalized)) {
        return Ok(());
    }
    let until = Instant::now() + RESOLVE_TIMEOUT;
    let resolved = |urls: &[Url]| -> anyhow::Result<Vec<Url>> {
        let mut out = urls.iter().map(|url| resolve(url, until)).collect::<Result<Vec<_>, _>>()?;
        out.sort();
        Ok(out)
    };
    let a = resolved(a)?;
    let b = resolved(b)?;
    match a.iter().zip(&b).find(|(a, b)| a.normalized() != b.normalized()) {
        None => Ok(()),
        Some((a, b)) => Err(anyhow!("resolved urls: {:?} != {:?}", a.as_str(), b.as_str())),
    }
}

/// Replaces the host of a URL by its address, except for `localhost` and sockets.
fn resolve(url: &Url, until: Instant) -> anyhow::Result<Url> {
    if url.socket_path().is_some() || url.host() == "localhost" {
        return Ok(url.clone());
    }
    if let Ok(address) = url.host().parse::<IpAddr>() {
        return Ok(url.with_host(&address.to_string()));
    }
    loop {
        let why = match (url.host(), url.port()).to_socket_addrs() {
            Ok(mut found) => match found.next() {
                Some(address) => return Ok(url.with_host(&address.ip().to_string())),
                None => format!("lookup {}: no such host", url.host()),
            },
            Err(error) => format!("lookup {}: {error}", url.host()),
        };
        if Instant::now() + RESOLVE_PAUSE >= until {
            bail!("failed to resolve {:?} ({why})", url.as_str());
        }
        sleep(RESOLVE_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::initial_members;

    #[test]
    fn flags_are_read_as_etcd_reads_them() {
        let cluster = "b=http://10.0.0.2:2380,,a=http://10.0.0.1:1,a=http://10.0.0.1:2";
        let two = initial_members("a", "http://10.0.0.1:2, http://10.0.0.1:1", cluster, "t");
        assert_eq!(two.expect("it fits").members().len(), 2);
        let refused =
            |name, own, cluster| initial_members(name, own, cluster, "t").expect_err("refused");
        let here = "http://127.0.0.1:1";
        for (name, own, cluster, why) in [
            (
                "c",
                here,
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
                here,
                "a=http://127.0.0.1:1,b=http://127.0.0.1:1",
                "initial cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 has duplicate url",
            ),
            ("a", "", "a=http://127.0.0.1:1", "URL scheme must be http, https, unix, or unixs: "),
            ("a", here, "a", "URL scheme must be http, https, unix, or unixs: "),
        ] {
            assert_eq!(refused(name, own, cluster).to_string(), why);
        }
    }
}
