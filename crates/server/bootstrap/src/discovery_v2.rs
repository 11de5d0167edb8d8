//! Discovery by the old keys API (`--discovery URL`, removed after etcd 3.5), which any etcd with
//! v2 keys serves.
//!
//! The URL names a directory. `_config/size` in it holds the number of members, and each member
//! registers beside it.

use std::time::Duration;

use mainstay_config::Config;
use mainstay_types::MemberId;
use mainstay_types::limits::DISCOVERY_MEMBERS_MAX;
use mainstay_types::url::Scheme;
use serde::Deserialize;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::discovery_error::{DiscoveryError, Failure, Unreachable};
use crate::http::{Http, HttpError, HttpRequest, HttpResponse, Target};
use crate::list::MemberList;
use crate::proxy::Proxy;
use crate::{Timeouts, tls};

/// Error code of the API for a key that already exists.
const NODE_EXISTS: i64 = 105;
/// Maximum number of redirections (as in Go's client).
const REDIRECTS_MAX: usize = 10;

/// Registers `me` as `own` (`name=url,...`), waits for the other members, and returns the list of
/// all. The service is reached through `proxy`, if that is not empty.
///
/// # Errors
/// The errors are those of etcd 3.5.
pub(crate) async fn join(
    url: &str,
    me: MemberId,
    own: &str,
    proxy: &str,
    waits: Timeouts,
) -> Result<String, DiscoveryError> {
    let proxy = Proxy::parse(proxy)?;
    let (target, path) =
        split(url).filter(|(_, path)| !path.contains('?')).ok_or(DiscoveryError::InvalidUrl)?;
    let directory = clean(&path);
    let http = Http {
        tls: tls::discovery_tls(),
        server_name: None,
        dial_timeout: waits.discovery_dial,
        proxy,
        uses_proxy_variables: false,
    };
    let mut discovery =
        Discovery { http, target, directory, me, url, timeouts: waits, failures: 0 };
    discovery.join(own).await
}

/// Logs the failure with etcd 3.5's message.
pub(crate) fn explain(why: &DiscoveryError, url: &str, config: &Config) {
    match why {
        DiscoveryError::DuplicateId => {
            warn!(name = %config.name, "discovery-token" = url, error = %why, "member has been registered with discovery service");
            warn!("data-dir" = %config.data_dir.display(), "but could not find valid cluster configuration");
            warn!("check data dir if previous bootstrap succeeded");
            warn!("or use a new discovery token if previous bootstrap failed");
        }
        DiscoveryError::DuplicateName => {
            warn!(
                "discovery-token" = url,
                error = %why,
                "member with duplicated name has already been registered"
            );
            warn!("cURL the discovery token URL for details");
            warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
        _ => {
            warn!(
                "discovery-token" = url,
                error = %why,
                "failed to bootstrap; discovery token was already used"
            );
            warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
    }
}

struct Discovery<'a> {
    http: Http,
    target: Target,
    /// Path of the URL, under which the members register.
    directory: String,
    me: MemberId,
    url: &'a str,
    timeouts: Timeouts,
    /// Number of failures in a row.
    failures: u32,
}

/// Node of the keys API, with the fields that this client reads.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Node {
    #[serde(default)]
    key: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    nodes: Vec<Node>,
    #[serde(default)]
    created_index: u64,
    #[serde(default)]
    modified_index: u64,
}

impl Node {
    fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }
}

#[derive(Debug, Deserialize)]
struct Success {
    #[serde(default)]
    node: Node,
}

/// Registered members at one index.
struct Registrations {
    /// Members in the order of their registration.
    members: Vec<Node>,
    size: usize,
    index: u64,
}

/// Result of one read of the service's state.
enum PollResult {
    Read(Registrations),
    Retry(Failure),
    Failed(DiscoveryError),
}

impl Discovery<'_> {
    async fn join(&mut self, own: &str) -> Result<String, DiscoveryError> {
        // Check first, so that a full cluster is detected before anything is written.
        self.check().await?;
        self.register(own).await?;
        let found = self.check().await?;
        let (members, size) = self.wait(found).await?;
        let list: Vec<&str> = members.iter().map(|node| node.value.as_str()).collect();
        let list = list.join(",");
        match MemberList::parse(&list) {
            Err(_) => Err(DiscoveryError::InvalidUrl),
            Ok(parsed) if parsed.len() != size => Err(DiscoveryError::DuplicateName),
            Ok(_) => Ok(list),
        }
    }

    /// Creates this member's key, which must not exist, and waits until the server reports it.
    async fn register(&mut self, own: &str) -> Result<(), DiscoveryError> {
        let key = self.own_key();
        let put = HttpRequest {
            method: hyper::Method::PUT,
            path: format!("{key}?prevExist=false"),
            form: Some(format!("value={}", escaped(own))),
        };
        let node = match self.keys(put, self.timeouts.discovery).await {
            Ok((node, _)) => node,
            Err(Failure::Api(error)) if error.code == NODE_EXISTS => {
                return Err(DiscoveryError::DuplicateId);
            }
            // Do not retry: a second PUT would find the first.
            Err(Failure::Unreachable(why)) => return Err(DiscoveryError::Unreachable(why)),
            Err(failure) => return Err(failure.into()),
        };
        self.next(&key, node.created_index, false).await?;
        Ok(())
    }

    async fn check(&mut self) -> Result<Registrations, DiscoveryError> {
        let found = loop {
            match self.poll().await {
                PollResult::Read(found) => break found,
                PollResult::Failed(why) => return Err(why),
                PollResult::Retry(failure) => self.back_off("cluster status check", &failure).await,
            }
        };
        let own = self.me.to_string();
        let first = &found.members[..found.members.len().min(found.size)];
        if found.members.len() < found.size || first.iter().any(|node| node.name() == own) {
            Ok(found)
        } else {
            Err(DiscoveryError::FullCluster)
        }
    }

    async fn poll(&mut self) -> PollResult {
        let size = clean(&format!("{}/_config/size", self.directory));
        let size = match self.keys(get(&size), self.timeouts.discovery).await {
            Ok((node, _)) => node.value.parse::<usize>().ok(),
            Err(Failure::Json) => return PollResult::Failed(DiscoveryError::BadEndpoint),
            Err(failure @ Failure::Unreachable(_)) => return PollResult::Retry(failure),
            Err(failure) => return PollResult::Failed(failure.into()),
        };
        let Some(size) = size.filter(|size| (1..=DISCOVERY_MEMBERS_MAX).contains(size)) else {
            return PollResult::Failed(DiscoveryError::BadSize);
        };
        match self.keys(get(&self.directory), self.timeouts.discovery).await {
            Ok((node, index)) => {
                let others = node.nodes.into_iter().filter(|node| node.name() != "_config");
                let mut members: Vec<Node> = others.collect();
                members.sort_by_key(|node| node.created_index);
                PollResult::Read(Registrations { members, size, index })
            }
            Err(failure @ Failure::Unreachable(_)) => PollResult::Retry(failure),
            Err(failure) => PollResult::Failed(failure.into()),
        }
    }

    /// Waits until the expected number of members has registered.
    async fn wait(
        &mut self,
        mut found: Registrations,
    ) -> Result<(Vec<Node>, usize), DiscoveryError> {
        loop {
            found.members.truncate(found.size);
            let mut at = found.index + 1;
            for node in &found.members {
                info!(
                    "discovery-url" = self.url,
                    peer = node.name(),
                    "found peer from discovery server"
                );
            }
            let failure = loop {
                if found.members.len() >= found.size {
                    info!(
                        "discovery-url" = self.url,
                        "found-peers" = found.members.len(),
                        "found all needed peers from discovery server"
                    );
                    return Ok((found.members, found.size));
                }
                info!(
                    "discovery-url" = self.url,
                    "found-peers" = found.members.len(),
                    "needed-peers" = found.size - found.members.len(),
                    "found peers from discovery server; waiting for more"
                );
                match self.next(&self.directory.clone(), at, true).await {
                    Ok(node) => {
                        info!(
                            "discovery-url" = self.url,
                            peer = node.name(),
                            "found peer from discovery server"
                        );
                        at = node.modified_index + 1;
                        found.members.push(node);
                    }
                    Err(failure @ Failure::Unreachable(_)) => break failure,
                    Err(failure) => return Err(failure.into()),
                }
            };
            self.back_off("waiting for other nodes", &failure).await;
            found = self.check().await?;
        }
    }

    /// Returns the next change at `index` or later. The server may end the request several times
    /// before.
    async fn next(&self, key: &str, index: u64, recursive: bool) -> Result<Node, Failure> {
        let path = format!("{key}?recursive={recursive}&wait=true&waitIndex={index}");
        loop {
            match self.keys(HttpRequest::get(path.clone()), self.timeouts.poll).await {
                Ok((node, _)) => return Ok(node),
                Err(Failure::Empty | Failure::Timeout) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Sends one request and follows its redirections. Returns the node, and the index of the
    /// store.
    async fn keys(&self, ask: HttpRequest, within: Duration) -> Result<(Node, u64), Failure> {
        let mut target = self.target.clone();
        let mut ask = ask;
        let mut answer = self.request_once(&target, ask.clone(), within).await?;
        for _ in 0..REDIRECTS_MAX {
            let Some(to) = answer.location() else { return read(&answer) };
            let Some((next, path)) = split(to) else {
                let why = if to.is_empty() {
                    Unreachable::NoLocation
                } else {
                    Unreachable::InvalidLocation(to.to_owned())
                };
                return Err(Failure::Unreachable(why));
            };
            (target, ask.path) = (next, path);
            answer = self.request_once(&target, ask.clone(), within).await?;
        }
        if answer.location().is_some() {
            return Err(Failure::Unreachable(Unreachable::TooManyRedirects));
        }
        read(&answer)
    }

    async fn request_once(
        &self,
        target: &Target,
        ask: HttpRequest,
        within: Duration,
    ) -> Result<HttpResponse, Failure> {
        match self.http.request(target, ask, within).await {
            Ok(answer) if answer.status.is_server_error() => {
                let url = self.url.to_owned();
                let status = answer.status;
                Err(Failure::Unreachable(Unreachable::ServerError { url, status }))
            }
            Ok(answer) => Ok(answer),
            Err(HttpError::Timeout) => Err(Failure::Timeout),
            Err(error) => Err(Failure::Unreachable(Unreachable::Http(error))),
        }
    }

    fn own_key(&self) -> String {
        clean(&format!("{}/{}", self.directory, self.me))
    }

    async fn back_off(&mut self, step: &str, why: &Failure) {
        self.failures = self.failures.saturating_add(1);
        let backoff = self.timeouts.retry_pause(self.failures);
        warn!("discovery-url" = self.url, error = %why, "failed to get from discovery server");
        info!(url = self.url, reason = step, backoff = ?backoff, "retry connecting to discovery service");
        sleep(backoff).await;
    }
}

fn get(key: &str) -> HttpRequest {
    HttpRequest::get(format!("{key}?quorum=false&recursive=false&sorted=false"))
}

fn read(answer: &HttpResponse) -> Result<(Node, u64), Failure> {
    if !matches!(answer.status.as_u16(), 200 | 201) {
        let error = serde_json::from_slice(&answer.body);
        return Err(error.map_or(Failure::Json, Failure::Api));
    }
    if answer.body.is_empty() {
        return Err(Failure::Empty);
    }
    let success: Success = serde_json::from_slice(&answer.body).map_err(|_| Failure::Json)?;
    let index = answer.header("X-Etcd-Index").parse().unwrap_or(0);
    Ok((success.node, index))
}

/// Splits a URL into its address and its path with the query.
fn split(url: &str) -> Option<(Target, String)> {
    let (scheme, rest) = Scheme::split(url).filter(|(scheme, _)| !scheme.is_socket())?;
    if url.bytes().any(|b| b.is_ascii_control() || b == b' ' || b == b'#' || b >= 0x80) {
        return None;
    }
    let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
    if authority.is_empty() || authority.contains(['@', '?']) {
        return None;
    }
    Some((Target::authority(scheme.is_tls(), authority)?, path.to_owned()))
}

/// Removes doubled slashes, `.`, `..` and a final slash (Go's `path.Clean` of an absolute path).
pub(crate) fn clean(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

/// Encodes a value of a form (Go's `url.QueryEscape`).
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                out.push(char::from(byte));
            }
            b' ' => out.push('+'),
            _ => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_a_place_and_a_path() {
        let of = |url: &str| split(url);
        let (target, path) = of("http://h:2379/v2/keys/_etcd/registry/t").expect("it is one");
        assert_eq!(
            (target, path.as_str()),
            (Target::tcp(false, "h", 2379), "/v2/keys/_etcd/registry/t")
        );
        assert_eq!(of("https://h/x").expect("usual port").0, Target::tcp(true, "h", 443));
        assert_eq!(of("http://[::1]:1/x").expect("v6").0, Target::tcp(false, "::1", 1));
        for wrong in [
            "",
            "h/x",
            "ftp://h/x",
            "http:///x",
            "http://u@h/x",
            "http://h:x/",
            "http://h/ x",
            "http://h?x",
        ] {
            assert!(of(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn paths_and_values_are_written_as_go_writes_them() {
        assert_eq!(clean("//a/./b//../c/"), "/a/c");
        assert_eq!(clean("/../.."), "/");
        assert_eq!(escaped("m 1=http://h:1,b"), "m+1%3Dhttp%3A%2F%2Fh%3A1%2Cb");
    }
}
