//! HTTP proxies between a client and its server: reads `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`
//! as Go does, and opens tunnels.

use std::io;
use std::net::IpAddr;

use mainstay_types::base64;
use mainstay_types::url::{AuthorityParts, split_authority};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use crate::dialer::TcpDialer;

/// Maximum length of the status line and headers in the response to `CONNECT`.
const RESPONSE_HEAD_BYTES_MAX: usize = 16 << 10;

/// Address of a proxy, and the credentials for it.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub struct HttpProxy {
    /// Scheme of the proxy's URL, in lower case.
    scheme: String,
    /// Host without brackets.
    pub host: String,
    /// Port of the proxy.
    pub port: u16,
    /// Value of `Proxy-Authorization`.
    pub authorization: Option<String>,
}

impl HttpProxy {
    /// Returns the proxy for a server, from `HTTPS_PROXY` if `uses_tunnel` and from `HTTP_PROXY`
    /// otherwise. Returns `None` if the server should be contacted directly.
    ///
    /// Go's gRPC always uses a tunnel. Go's HTTP client uses one for servers with TLS.
    pub fn from_environment(host: &str, port: u16, uses_tunnel: bool) -> Option<HttpProxy> {
        HttpProxy::from_variables(host, port, uses_tunnel, |name| std::env::var(name).ok())
    }

    /// Returns the proxy for a gRPC server. Like grpc-go, treats an `https` proxy URL as `http`.
    pub fn for_grpc(host: &str, port: u16) -> Option<HttpProxy> {
        let mut proxy = HttpProxy::from_environment(host, port, true)?;
        if proxy.scheme == "https" {
            proxy.scheme = "http".to_owned();
        }
        Some(proxy)
    }

    /// Checks that the proxy uses plain HTTP. Bypassing any other proxy, or contacting it without
    /// TLS, could expose the traffic or the proxy's password.
    ///
    /// # Errors
    /// Fails if the proxy requires SOCKS or TLS.
    pub fn check_supported(&self) -> io::Result<()> {
        let HttpProxy { scheme, host, port, .. } = self;
        if scheme == "https" || scheme.starts_with("socks") {
            return Err(io::Error::other(format!(
                "the proxy {scheme}://{host}:{port} is not supported; set HTTP_PROXY and \
                 HTTPS_PROXY to an http:// proxy, or list the server in NO_PROXY"
            )));
        }
        Ok(())
    }

    /// Connects to the proxy and, if `tunnel_to` is set, requests a tunnel to that server.
    ///
    /// # Errors
    /// Fails if the proxy is unsupported, unreachable or refuses the tunnel. The kind is always
    /// `Other`, because the error says nothing about the state of the server.
    pub async fn dial(
        &self,
        dialer: TcpDialer,
        tunnel_to: Option<&str>,
        deadline: Instant,
    ) -> io::Result<TcpStream> {
        self.check_supported()?;

        let HttpProxy { host, port, authorization, .. } = self;
        let connect_future = async {
            let mut socket = dialer.dial(host, *port, deadline).await?;
            if let Some(server) = tunnel_to {
                let tunnel = open_tunnel(&mut socket, server, authorization.as_deref());
                timeout_at(deadline, tunnel).await??;
            }
            Ok(socket)
        };
        connect_future.await.map_err(|error: io::Error| {
            io::Error::other(format!("through the proxy {host}:{port}: {error}"))
        })
    }

    fn from_variables(
        host: &str,
        port: u16,
        uses_tunnel: bool,
        read_variable: impl Fn(&str) -> Option<String>,
    ) -> Option<HttpProxy> {
        let first_non_empty = |variable_names: [&str; 2]| {
            variable_names
                .iter()
                .find_map(|name| read_variable(name).filter(|value| !value.is_empty()))
        };
        let variable_names =
            if uses_tunnel { ["HTTPS_PROXY", "https_proxy"] } else { ["HTTP_PROXY", "http_proxy"] };
        let proxy = HttpProxy::parse(&first_non_empty(variable_names)?)?;

        let no_proxy = first_non_empty(["NO_PROXY", "no_proxy"]).unwrap_or_default();
        if bypasses_proxy(host, port, &no_proxy) { None } else { Some(proxy) }
    }

    /// Parses a URL, which may lack `http://`.
    fn parse(text: &str) -> Option<HttpProxy> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let scheme = scheme.to_ascii_lowercase();
        let AuthorityParts { user_info, host_port, .. } = split_authority(rest);
        let default_port = if scheme == "https" { 443 } else { 80 };
        let (host, port) = split_optional_port(host_port);
        let port = port.map_or(Some(default_port), |port| port.parse().ok())?;
        if host.is_empty() {
            return None;
        }

        let authorization = user_info.map(basic_authorization);
        Some(HttpProxy { scheme, host: host.to_owned(), port, authorization })
    }
}

/// Splits `host`, `host:port`, `address` or `[address]:port`, and removes the brackets.
fn split_optional_port(text: &str) -> (&str, Option<&str>) {
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        return (host, rest.strip_prefix(':'));
    }
    match text.split_once(':') {
        Some((host, port)) if !port.contains(':') => (host, Some(port)),
        _ => (text, None),
    }
}

/// Returns whether `NO_PROXY` exempts a server from the proxy. As in Go, loopback is always exempt.
fn bypasses_proxy(host: &str, port: u16, no_proxy: &str) -> bool {
    let host = host.to_ascii_lowercase();
    let address: Option<IpAddr> = host.parse().ok();
    if host == "localhost" || address.is_some_and(|address| address.is_loopback()) {
        return true;
    }

    no_proxy.split(',').any(|rule| {
        let rule = rule.trim().to_ascii_lowercase();
        if let Some((network, prefix_len)) = rule.split_once('/') {
            return match (address, network.parse(), prefix_len.parse()) {
                (Some(address), Ok(network), Ok(prefix_len)) => {
                    is_in_network(address, network, prefix_len)
                }
                _ => false,
            };
        }

        let (rule_host, rule_port) = split_optional_port(&rule);
        if rule_port.is_some_and(|rule_port| rule_port != port.to_string()) {
            return false;
        }
        match (address, rule_host.parse::<IpAddr>()) {
            _ if rule == "*" => true,
            (Some(address), Ok(rule_address)) => address == rule_address,
            (None, Err(_)) => is_in_domain(&host, rule_host),
            _ => false,
        }
    })
}

/// Returns whether `address` and `network` agree in their first `prefix_len` bits.
fn is_in_network(address: IpAddr, network: IpAddr, prefix_len: u32) -> bool {
    let share_prefix = |address: u128, network: u128, width: u32| {
        prefix_len <= width && (address ^ network).checked_shr(width - prefix_len).unwrap_or(0) == 0
    };
    match (address, network) {
        (IpAddr::V4(address), IpAddr::V4(network)) => {
            share_prefix(address.to_bits().into(), network.to_bits().into(), 32)
        }
        (IpAddr::V6(address), IpAddr::V6(network)) => {
            share_prefix(address.to_bits(), network.to_bits(), 128)
        }
        _ => false,
    }
}

/// Returns whether a host belongs to a domain. `.a.b` and `*.a.b` match only subdomains, `a.b` also
/// matches itself.
fn is_in_domain(host: &str, domain: &str) -> bool {
    let domain = domain.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(domain);
    match domain.strip_prefix('.') {
        _ if domain.is_empty() => false,
        Some(_) => host.ends_with(domain),
        None => {
            host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        }
    }
}

/// Requests a tunnel to `authority` from the proxy at the other end of `socket`.
///
/// # Errors
/// Fails on an I/O error, or with the message of Go's HTTP client if the proxy refuses the tunnel.
pub async fn open_tunnel<S>(
    socket: &mut S,
    authority: &str,
    authorization: Option<&str>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut request = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n");
    if let Some(value) = authorization {
        request.push_str(&format!("Proxy-Authorization: {value}\r\n"));
    }
    request.push_str("\r\n");
    socket.write_all(request.as_bytes()).await?;
    socket.flush().await?;

    let tunnel_error = |reason: &str| io::Error::other(format!("proxyconnect tcp: {reason}"));
    let mut head = Vec::new();
    // Read one byte at a time, because everything after the headers belongs to the tunnel.
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == RESPONSE_HEAD_BYTES_MAX {
            return Err(tunnel_error("the proxy's response is incomplete"));
        }
        head.push(socket.read_u8().await?);
    }

    let head = String::from_utf8_lossy(&head).into_owned();
    let status_line = head.lines().next().unwrap_or_default();
    let (version, status) = status_line.split_once(' ').unwrap_or((status_line, ""));
    if version.starts_with("HTTP/1.") && status.split(' ').next() == Some("200") {
        return Ok(());
    }
    Err(tunnel_error(status))
}

/// Returns the `Proxy-Authorization` value for the `user:password` part of a URL. If there is no
/// colon, the password is empty.
pub fn basic_authorization(user_info: &str) -> String {
    let (name, password) = user_info.split_once(':').unwrap_or((user_info, ""));
    let credentials = format!("{}:{}", percent_decode(name), percent_decode(password));
    format!("Basic {}", base64::encode(credentials.as_bytes()))
}

/// Decodes `%xx` in a user's name or password.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_selected_from_environment_variables() {
        let select_proxy = |uppercase_value: &str, lowercase_value: &str, host: &str| {
            HttpProxy::from_variables(host, 2379, true, |name| match name {
                "HTTPS_PROXY" => Some(uppercase_value.to_owned()),
                "https_proxy" => Some(lowercase_value.to_owned()),
                "NO_PROXY" => Some("10.0.0.0/8".to_owned()),
                _ => None,
            })
        };
        let http_proxy = |host: &str, port, authorization: Option<&str>| {
            let authorization = authorization.map(str::to_owned);
            Some(HttpProxy {
                scheme: "http".to_owned(),
                host: host.to_owned(),
                port,
                authorization,
            })
        };

        assert_eq!(select_proxy("http://p:3128", "q:1", "a.b"), http_proxy("p", 3128, None));
        assert_eq!(select_proxy("", "q:1", "a.b"), http_proxy("q", 1, None));
        assert_eq!(select_proxy("http://me:se%63ret@[::1]/x", "", "a"), {
            http_proxy("::1", 80, Some("Basic bWU6c2VjcmV0"))
        });

        for url in ["socks5://p:1080", "https://me:secret@p"] {
            let proxy = select_proxy(url, "", "a.b").expect("the proxy is not bypassed");
            proxy.check_supported().expect_err(url);
        }

        for (uppercase_value, host) in
            [("", "a"), ("p:x", "a"), ("http://", "a"), ("p:1", "10.1.2.3")]
        {
            assert_eq!(select_proxy(uppercase_value, "", host), None, "{uppercase_value:?} {host}");
        }
    }

    /// The rules that Go's `httpproxy.Config` documents.
    #[test]
    fn proxy_bypass_list_matches_domains_addresses_and_networks() {
        for (rules, host, expects_bypass) in [
            ("", "localhost", true),
            ("", "127.8.8.8", true),
            ("", "::1", true),
            ("", "etcd.example.com", false),
            ("*", "etcd.example.com", true),
            ("example.com", "etcd.Example.com", true),
            ("example.com", "example.com", true),
            ("example.com", "badexample.com", false),
            (".example.com", "example.com", false),
            ("*.example.com", "a.b.example.com", true),
            ("x, example.com:2379", "example.com", true),
            ("example.com:2380", "example.com", false),
            ("10.1.2.3", "10.1.2.3", true),
            ("10.1.2.3:1", "10.1.2.3", false),
            ("10.0.0.0/8", "10.1.2.3", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("0.0.0.0/0", "11.1.2.3", true),
            ("10.0.0.0/33", "10.1.2.3", false),
            ("2001:db8::/32", "2001:db8:1::5", true),
            ("2001:db8::5", "2001:db8::5", true),
            ("[2001:db8::5]:2379", "2001:db8::5", true),
            (",", "a", false),
        ] {
            assert_eq!(bypasses_proxy(host, 2379, rules), expects_bypass, "{rules:?} {host}");
        }
    }
}
