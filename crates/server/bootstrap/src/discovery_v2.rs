//! Discovery through the v2 keys API (`--discovery URL`, removed after etcd 3.5). Any etcd that
//! serves this API can act as the discovery service.
//!
//! The URL refers to a directory. Its key `_config/size` holds the cluster size, and each member
//! registers by creating a key in the directory.

use std::time::Duration;

use mainstay_config::Config;
use mainstay_types::MemberId;
use mainstay_types::limits::DISCOVERY_MEMBERS_MAX;
use mainstay_types::url::Scheme;
use serde::Deserialize;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::discovery_error::{DiscoveryError, KeysApiError, UnreachableError};
use crate::http::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpTarget};
use crate::list::InitialCluster;
use crate::proxy::ProxyEndpoint;
use crate::{Timeouts, tls};

/// v2 API error code for a key that already exists.
const ERROR_CODE_NODE_EXISTS: i64 = 105;
/// Maximum number of redirects to follow, as in the Go client.
const REDIRECTS_MAX: usize = 10;

/// Registers `member_info` (`name=url,...`) under `local_id`, waits for the other members, and
/// returns the full member list in the same format. Connects through `proxy` unless it is empty.
///
/// # Errors
/// Fails with etcd 3.5's message if a URL or the cluster size is invalid, the cluster is full, an
/// ID or name is registered twice, or a request fails that cannot be retried.
pub(crate) async fn join_cluster(
    url: &str,
    local_id: MemberId,
    member_info: &str,
    proxy: &str,
    timeouts: Timeouts,
) -> Result<String, DiscoveryError> {
    let proxy = ProxyEndpoint::parse(proxy)?;
    let (target, path) =
        split_url(url).filter(|(_, path)| !path.contains('?')).ok_or(DiscoveryError::InvalidUrl)?;
    let directory = clean_path(&path);

    let http = HttpClient {
        tls: tls::discovery_client_config(),
        server_name: None,
        dial_timeout: timeouts.discovery_dial,
        proxy,
        uses_proxy_variables: false,
    };
    let mut discovery =
        V2Discovery { http, target, directory, local_id, url, timeouts, failure_count: 0 };
    discovery.join(member_info).await
}

/// Logs etcd 3.5's troubleshooting advice for `error`.
pub(crate) fn log_failure_advice(error: &DiscoveryError, url: &str, config: &Config) {
    match error {
        DiscoveryError::DuplicateId => {
            warn!(
                name = %config.name,
                "discovery-token" = url,
                error = %error,
                "member has been registered with discovery service"
            );
            warn!(
                "data-dir" = %config.data_dir.display(),
                "but could not find valid cluster configuration"
            );
            warn!("check data dir if previous bootstrap succeeded");
            warn!("or use a new discovery token if previous bootstrap failed");
        }
        DiscoveryError::DuplicateName => {
            warn!(
                "discovery-token" = url,
                error = %error,
                "member with duplicated name has already been registered"
            );
            warn!("cURL the discovery token URL for details");
            warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
        _ => {
            warn!(
                "discovery-token" = url,
                error = %error,
                "failed to bootstrap; discovery token was already used"
            );
            warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
    }
}

/// One member's session with a v2 discovery service.
struct V2Discovery<'a> {
    http: HttpClient,
    target: HttpTarget,
    /// Path of the URL, under which the members register.
    directory: String,
    local_id: MemberId,
    url: &'a str,
    timeouts: Timeouts,
    /// Number of failed attempts so far, which determines the backoff.
    failure_count: u32,
}

/// A key or directory of the v2 API, reduced to the fields that discovery needs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyNode {
    #[serde(default)]
    key: String,
    #[serde(default)]
    value: String,
    #[serde(default)]
    nodes: Vec<KeyNode>,
    #[serde(default)]
    created_index: u64,
    #[serde(default)]
    modified_index: u64,
}

impl KeyNode {
    fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }
}

#[derive(Debug, Deserialize)]
struct KeysResponseBody {
    #[serde(default)]
    node: KeyNode,
}

/// The members that had registered when the v2 store was at `index`.
struct Registrations {
    /// Members in registration order.
    members: Vec<KeyNode>,
    /// Expected number of members.
    size: usize,
    index: u64,
}

/// Outcome of one attempt to read the registrations.
enum RegistrationsReadOutcome {
    Success(Registrations),
    Retry(KeysApiError),
    Failed(DiscoveryError),
}

impl V2Discovery<'_> {
    async fn join(&mut self, member_info: &str) -> Result<String, DiscoveryError> {
        // Check first, so that a full cluster is detected before anything is written.
        self.read_registrations_unless_full().await?;
        self.register(member_info).await?;
        let registrations = self.read_registrations_unless_full().await?;
        let (members, size) = self.wait_for_peers(registrations).await?;

        let entries: Vec<&str> = members.iter().map(|node| node.value.as_str()).collect();
        let list = entries.join(",");
        match InitialCluster::parse(&list) {
            Err(_) => Err(DiscoveryError::InvalidUrl),
            Ok(parsed_list) if parsed_list.len() != size => Err(DiscoveryError::DuplicateName),
            Ok(_) => Ok(list),
        }
    }

    /// Creates this member's key, which must not exist, and waits until the server reports it.
    async fn register(&mut self, member_info: &str) -> Result<(), DiscoveryError> {
        let key = self.local_member_key();
        let put_request = HttpRequest {
            method: hyper::Method::PUT,
            path: format!("{key}?prevExist=false"),
            form: Some(format!("value={}", query_escape(member_info))),
        };

        let node = match self.send_keys_request(put_request, self.timeouts.discovery_request).await
        {
            Ok((node, _)) => node,
            Err(KeysApiError::Api(error)) if error.code == ERROR_CODE_NODE_EXISTS => {
                return Err(DiscoveryError::DuplicateId);
            }
            // Do not retry: if the first PUT was applied, a second would report a duplicate ID.
            Err(KeysApiError::Unreachable(error)) => {
                return Err(DiscoveryError::Unreachable(error));
            }
            Err(failure) => return Err(failure.into()),
        };

        self.wait_for_change(&key, node.created_index, false).await?;
        Ok(())
    }

    /// Reads the registrations, with retries. Fails if the cluster is full without this member.
    async fn read_registrations_unless_full(&mut self) -> Result<Registrations, DiscoveryError> {
        let registrations = loop {
            match self.read_registrations().await {
                RegistrationsReadOutcome::Success(registrations) => break registrations,
                RegistrationsReadOutcome::Failed(error) => return Err(error),
                RegistrationsReadOutcome::Retry(failure) => {
                    self.back_off("cluster status check", &failure).await
                }
            }
        };

        let local_key_name = self.local_id.to_string();
        let has_vacancy = registrations.members.len() < registrations.size;
        let mut admitted_members = registrations.members.iter().take(registrations.size);
        if has_vacancy || admitted_members.any(|node| node.name() == local_key_name) {
            Ok(registrations)
        } else {
            Err(DiscoveryError::FullCluster)
        }
    }

    async fn read_registrations(&mut self) -> RegistrationsReadOutcome {
        let size_key = clean_path(&format!("{}/_config/size", self.directory));
        let size = match self
            .send_keys_request(get_request(&size_key), self.timeouts.discovery_request)
            .await
        {
            Ok((node, _)) => node.value.parse::<usize>().ok(),
            Err(KeysApiError::InvalidJson) => {
                return RegistrationsReadOutcome::Failed(DiscoveryError::BadEndpoint);
            }
            Err(failure @ KeysApiError::Unreachable(_)) => {
                return RegistrationsReadOutcome::Retry(failure);
            }
            Err(failure) => return RegistrationsReadOutcome::Failed(failure.into()),
        };
        let Some(size) = size.filter(|size| (1..=DISCOVERY_MEMBERS_MAX).contains(size)) else {
            return RegistrationsReadOutcome::Failed(DiscoveryError::BadSize);
        };

        match self
            .send_keys_request(get_request(&self.directory), self.timeouts.discovery_request)
            .await
        {
            Ok((node, index)) => {
                let mut members = node.nodes;
                members.retain(|node| node.name() != "_config");
                members.sort_by_key(|node| node.created_index);
                RegistrationsReadOutcome::Success(Registrations { members, size, index })
            }
            Err(failure @ KeysApiError::Unreachable(_)) => RegistrationsReadOutcome::Retry(failure),
            Err(failure) => RegistrationsReadOutcome::Failed(failure.into()),
        }
    }

    /// Waits until enough members have registered. Returns them and the cluster size.
    async fn wait_for_peers(
        &mut self,
        mut registrations: Registrations,
    ) -> Result<(Vec<KeyNode>, usize), DiscoveryError> {
        loop {
            registrations.members.truncate(registrations.size);
            let mut wait_index = registrations.index + 1;
            for node in &registrations.members {
                info!(
                    "discovery-url" = self.url,
                    peer = node.name(),
                    "found peer from discovery server"
                );
            }

            let failure = loop {
                if registrations.members.len() >= registrations.size {
                    info!(
                        "discovery-url" = self.url,
                        "found-peers" = registrations.members.len(),
                        "found all needed peers from discovery server"
                    );
                    return Ok((registrations.members, registrations.size));
                }

                info!(
                    "discovery-url" = self.url,
                    "found-peers" = registrations.members.len(),
                    "needed-peers" = registrations.size - registrations.members.len(),
                    "found peers from discovery server; waiting for more"
                );
                match self.wait_for_change(&self.directory.clone(), wait_index, true).await {
                    Ok(node) => {
                        info!(
                            "discovery-url" = self.url,
                            peer = node.name(),
                            "found peer from discovery server"
                        );
                        wait_index = node.modified_index + 1;
                        registrations.members.push(node);
                    }
                    Err(failure @ KeysApiError::Unreachable(_)) => break failure,
                    Err(failure) => return Err(failure.into()),
                }
            };

            self.back_off("waiting for other nodes", &failure).await;
            registrations = self.read_registrations_unless_full().await?;
        }
    }

    /// Waits for the first change of `key` at or after `index`. Repeats the long poll whenever it
    /// times out or the server closes it.
    async fn wait_for_change(
        &self,
        key: &str,
        index: u64,
        recursive: bool,
    ) -> Result<KeyNode, KeysApiError> {
        let path = format!("{key}?recursive={recursive}&wait=true&waitIndex={index}");
        loop {
            match self
                .send_keys_request(HttpRequest::get(path.clone()), self.timeouts.long_poll)
                .await
            {
                Ok((node, _)) => return Ok(node),
                Err(KeysApiError::EmptyBody | KeysApiError::Timeout) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Sends a request and follows redirects. Returns the node and the store's current index.
    async fn send_keys_request(
        &self,
        mut request: HttpRequest,
        timeout: Duration,
    ) -> Result<(KeyNode, u64), KeysApiError> {
        let mut target = self.target.clone();
        let mut response = self.send_once(&target, request.clone(), timeout).await?;

        for _ in 0..REDIRECTS_MAX {
            let Some(location) = response.redirect_location() else {
                return parse_response(&response);
            };
            let Some((next_target, path)) = split_url(location) else {
                let error = if location.is_empty() {
                    UnreachableError::NoLocation
                } else {
                    UnreachableError::InvalidLocation(location.to_owned())
                };
                return Err(KeysApiError::Unreachable(error));
            };
            target = next_target;
            request.path = path;
            response = self.send_once(&target, request.clone(), timeout).await?;
        }

        if response.redirect_location().is_some() {
            return Err(KeysApiError::Unreachable(UnreachableError::TooManyRedirects));
        }
        parse_response(&response)
    }

    async fn send_once(
        &self,
        target: &HttpTarget,
        request: HttpRequest,
        timeout: Duration,
    ) -> Result<HttpResponse, KeysApiError> {
        match self.http.send_request(target, request, timeout).await {
            Ok(response) if response.status.is_server_error() => {
                let url = self.url.to_owned();
                let status = response.status;
                Err(KeysApiError::Unreachable(UnreachableError::ServerError { url, status }))
            }
            Ok(response) => Ok(response),
            Err(HttpError::Timeout) => Err(KeysApiError::Timeout),
            Err(error) => Err(KeysApiError::Unreachable(UnreachableError::Http(error))),
        }
    }

    fn local_member_key(&self) -> String {
        clean_path(&format!("{}/{}", self.directory, self.local_id))
    }

    async fn back_off(&mut self, step: &str, error: &KeysApiError) {
        self.failure_count = self.failure_count.saturating_add(1);
        let backoff = self.timeouts.retry_delay(self.failure_count);
        warn!("discovery-url" = self.url, error = %error, "failed to get from discovery server");
        info!(
            url = self.url,
            reason = step,
            backoff = ?backoff,
            "retry connecting to discovery service"
        );
        sleep(backoff).await;
    }
}

fn get_request(key: &str) -> HttpRequest {
    HttpRequest::get(format!("{key}?quorum=false&recursive=false&sorted=false"))
}

/// Extracts the node and the store's index from a response of the keys API.
fn parse_response(response: &HttpResponse) -> Result<(KeyNode, u64), KeysApiError> {
    if !matches!(response.status.as_u16(), 200 | 201) {
        let error = serde_json::from_slice(&response.body);
        return Err(error.map_or(KeysApiError::InvalidJson, KeysApiError::Api));
    }
    if response.body.is_empty() {
        return Err(KeysApiError::EmptyBody);
    }

    let body: KeysResponseBody =
        serde_json::from_slice(&response.body).map_err(|_| KeysApiError::InvalidJson)?;
    let index = response.header("X-Etcd-Index").parse().unwrap_or(0);
    Ok((body.node, index))
}

/// Splits a URL into the server to connect to and the path, including any query.
fn split_url(url: &str) -> Option<(HttpTarget, String)> {
    let (scheme, rest) = Scheme::split(url).filter(|(scheme, _)| !scheme.is_socket())?;
    if url
        .bytes()
        .any(|byte| byte.is_ascii_control() || byte == b' ' || byte == b'#' || byte >= 0x80)
    {
        return None;
    }

    let (authority, path) = rest.find('/').map_or((rest, "/"), |offset| rest.split_at(offset));
    if authority.is_empty() || authority.contains(['@', '?']) {
        return None;
    }
    Some((HttpTarget::from_authority(scheme.is_tls(), authority)?, path.to_owned()))
}

/// Normalizes an absolute path like Go's `path.Clean`: resolves `.` and `..`, and removes repeated
/// and trailing slashes.
pub(crate) fn clean_path(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// Percent-encodes a form value, like Go's `url.QueryEscape`.
fn query_escape(text: &str) -> String {
    let mut escaped_text = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                escaped_text.push(char::from(byte));
            }
            b' ' => escaped_text.push('+'),
            _ => escaped_text.push_str(&format!("%{byte:02X}")),
        }
    }
    escaped_text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_url_returns_target_and_path() {
        let (target, path) =
            split_url("http://h:2379/v2/keys/_etcd/registry/t").expect("valid URL");
        assert_eq!(
            (target, path.as_str()),
            (HttpTarget::tcp(false, "h", 2379), "/v2/keys/_etcd/registry/t")
        );
        assert_eq!(
            split_url("https://h/x").expect("port is optional").0,
            HttpTarget::tcp(true, "h", 443)
        );
        assert_eq!(
            split_url("http://[::1]:1/x").expect("valid IPv6 URL").0,
            HttpTarget::tcp(false, "::1", 1)
        );
    }

    #[test]
    fn split_url_rejects_invalid_urls() {
        for url in [
            "",
            "h/x",
            "ftp://h/x",
            "http:///x",
            "http://u@h/x",
            "http://h:x/",
            "http://h/ x",
            "http://h?x",
        ] {
            assert!(split_url(url).is_none(), "{url}");
        }
    }

    #[test]
    fn clean_path_removes_dot_segments_and_extra_slashes() {
        assert_eq!(clean_path("//a/./b//../c/"), "/a/c");
        assert_eq!(clean_path("/../.."), "/");
    }

    #[test]
    fn query_escape_encodes_spaces_and_reserved_characters() {
        assert_eq!(query_escape("m 1=http://h:1,b"), "m+1%3Dhttp%3A%2F%2Fh%3A1%2Cb");
    }
}
