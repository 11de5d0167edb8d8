//! HTTP proxies between a client and its server: reads `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`
//! as Go does, and opens tunnels.

use std::io;
use std::net::IpAddr;

use mainstay_types::base64;
use mainstay_types::url::split_authority;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use crate::dialer::TcpDialer;

/// Maximum length of the response head to `CONNECT`.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Address of a proxy, and the credentials for it.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub struct Proxy {
    /// Scheme of the proxy's URL, in lower case.
    scheme: String,
    /// Host without brackets.
    pub host: String,
    /// Port of the proxy.
    pub port: u16,
    /// Value of `Proxy-Authorization`.
    pub authorization: Option<String>,
}

impl Proxy {
    /// Returns the proxy for a server: that of `HTTPS_PROXY` for a `tunnel`, else of `HTTP_PROXY`.
    ///
    /// Go's gRPC always uses a tunnel. Go's HTTP client uses one for servers with TLS.
    pub fn from_environment(host: &str, port: u16, tunnel: bool) -> Option<Proxy> {
        Proxy::from_variables((host, port), tunnel, |name| std::env::var(name).ok())
    }

    /// Returns the proxy for a gRPC server. Like Go's gRPC, this ignores the scheme `https`.
    pub fn for_grpc(host: &str, port: u16) -> Option<Proxy> {
        let mut proxy = Proxy::from_environment(host, port, true)?;
        if proxy.scheme == "https" {
            proxy.scheme = "http".to_owned();
        }
        Some(proxy)
    }

    /// Checks that the proxy uses plain HTTP. Bypassing any other proxy, or contacting it without
    /// TLS, could expose the traffic or the proxy's password.
    ///
    /// # Errors
    /// The proxy needs SOCKS or TLS.
    pub fn check_supported(&self) -> io::Result<()> {
        let Proxy { scheme, host, port, .. } = self;
        if scheme == "https" || scheme.starts_with("socks") {
            return Err(io::Error::other(format!(
                "the proxy {scheme}://{host}:{port} is not supported; set HTTP_PROXY and \
                 HTTPS_PROXY to an http:// proxy, or list the server in NO_PROXY"
            )));
        }
        Ok(())
    }

    /// Connects to the proxy, and requests a tunnel to the server `tunnel_to`, if that is set.
    ///
    /// # Errors
    /// The proxy cannot be reached, or refuses the tunnel. The kind is `Other`, because the error
    /// says nothing about the server.
    pub async fn dial(
        &self,
        dialer: TcpDialer,
        tunnel_to: Option<&str>,
        deadline: Instant,
    ) -> io::Result<TcpStream> {
        self.check_supported()?;
        let Proxy { host, port, authorization, .. } = self;
        let opening = async {
            let mut socket = dialer.dial(host, *port, deadline).await?;
            if let Some(server) = tunnel_to {
                let tunnel = open_tunnel(&mut socket, server, authorization.as_deref());
                timeout_at(deadline, tunnel).await??;
            }
            Ok(socket)
        };
        opening.await.map_err(|error: io::Error| {
            io::Error::other(format!("through the proxy {host}:{port}: {error}"))
        })
    }

    fn from_variables(
        (host, port): (&str, u16),
        tunnel: bool,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Option<Proxy> {
        let any = |names: [&str; 2]| {
            names.iter().find_map(|name| variable(name).filter(|value| !value.is_empty()))
        };
        let names =
            if tunnel { ["HTTPS_PROXY", "https_proxy"] } else { ["HTTP_PROXY", "http_proxy"] };
        let proxy = Proxy::parse(&any(names)?)?;
        let excluded = any(["NO_PROXY", "no_proxy"]).unwrap_or_default();
        Some(proxy).filter(|_| !is_excluded(host, port, &excluded))
    }

    /// Parses a URL, which may lack `http://`.
    fn parse(text: &str) -> Option<Proxy> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let scheme = scheme.to_ascii_lowercase();
        let (user, host_port, _) = split_authority(rest);
        let usual = if scheme == "https" { 443 } else { 80 };
        let (host, port) = host_and_port(host_port);
        let port = port.map_or(Some(usual), |port| port.parse().ok())?;
        let authorization = user.map(basic_authorization);
        Some(Proxy { scheme, host: host.to_owned(), port, authorization })
            .filter(|p| !p.host.is_empty())
    }
}

/// Splits `host`, `host:port`, `address` or `[address]:port`, and removes the brackets.
fn host_and_port(text: &str) -> (&str, Option<&str>) {
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        return (host, rest.strip_prefix(':'));
    }
    match text.split_once(':') {
        Some((host, port)) if !port.contains(':') => (host, Some(port)),
        _ => (text, None),
    }
}

/// Returns whether `NO_PROXY` excludes a server from the proxy. Go also excludes this machine.
fn is_excluded(host: &str, port: u16, excluded: &str) -> bool {
    let host = host.to_ascii_lowercase();
    let address: Option<IpAddr> = host.parse().ok();
    if host == "localhost" || address.is_some_and(|address| address.is_loopback()) {
        return true;
    }
    excluded.split(',').any(|rule| {
        let rule = rule.trim().to_ascii_lowercase();
        if let Some((network, bits)) = rule.split_once('/') {
            let network = network.parse().ok().zip(bits.parse().ok());
            return address
                .zip(network)
                .is_some_and(|(address, (n, bits))| is_in_network(address, n, bits));
        }
        let (name, only) = host_and_port(&rule);
        if only.is_some_and(|only| only != port.to_string()) {
            return false;
        }
        match (address, name.parse::<IpAddr>()) {
            _ if rule == "*" => true,
            (Some(address), Ok(other)) => address == other,
            (None, Err(_)) => is_in_domain(&host, name),
            _ => false,
        }
    })
}

/// Returns whether an address has the first `bits` of `network`.
fn is_in_network(address: IpAddr, network: IpAddr, bits: u32) -> bool {
    let differ = |one: u128, other: u128, width: u32| {
        bits <= width && (one ^ other).checked_shr(width - bits).unwrap_or(0) == 0
    };
    match (address, network) {
        (IpAddr::V4(a), IpAddr::V4(n)) => differ(a.to_bits().into(), n.to_bits().into(), 32),
        (IpAddr::V6(a), IpAddr::V6(n)) => differ(a.to_bits(), n.to_bits(), 128),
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
/// The proxy refuses the tunnel, in the words of Go's HTTP client.
pub async fn open_tunnel<S>(
    socket: &mut S,
    authority: &str,
    authorization: Option<&str>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut asked = format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n");
    if let Some(value) = authorization {
        asked.push_str(&format!("Proxy-Authorization: {value}\r\n"));
    }
    asked.push_str("\r\n");
    socket.write_all(asked.as_bytes()).await?;
    socket.flush().await?;
    let refused = |why: &str| io::Error::other(format!("proxyconnect tcp: {why}"));
    let mut head = Vec::new();
    // Read single bytes, because the bytes behind the head belong to the tunnel.
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == HEAD_BYTES_MAX {
            return Err(refused("the proxy's response is incomplete"));
        }
        head.push(socket.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let line = head.lines().next().unwrap_or_default();
    let (version, status) = line.split_once(' ').unwrap_or((line, ""));
    if version.starts_with("HTTP/1.") && status.split(' ').next() == Some("200") {
        return Ok(());
    }
    Err(refused(status))
}

/// Returns the value of `Proxy-Authorization` for the `user:password` of a URL. A user without a
/// colon has an empty password.
pub fn basic_authorization(user: &str) -> String {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let pair = format!("{}:{}", unescaped(name), unescaped(password));
    format!("Basic {}", base64::encode(pair.as_bytes()))
}

/// Decodes `%xx` in a user's name or password.
fn unescaped(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_names_the_proxy() {
        let of = |https: &str, lower: &str, host: &str| {
            Proxy::from_variables((host, 2379), true, |name| match name {
                "HTTPS_PROXY" => Some(https.to_owned()),
                "https_proxy" => Some(lower.to_owned()),
                "NO_PROXY" => Some("10.0.0.0/8".to_owned()),
                _ => None,
            })
        };
        let proxy = |host: &str, port, authorization: Option<&str>| {
            let authorization = authorization.map(str::to_owned);
            Some(Proxy { scheme: "http".to_owned(), host: host.to_owned(), port, authorization })
        };
        assert_eq!(of("http://p:3128", "q:1", "a.b"), proxy("p", 3128, None));
        assert_eq!(of("", "q:1", "a.b"), proxy("q", 1, None));
        assert_eq!(of("http://me:se%63ret@[::1]/x", "", "a"), {
            proxy("::1", 80, Some("Basic bWU6c2VjcmV0"))
        });
        for url in ["socks5://p:1080", "https://me:secret@p"] {
            let proxy = of(url, "", "a.b").expect("the proxy is not bypassed");
            proxy.check_supported().expect_err(url);
        }
        for (https, host) in [("", "a"), ("p:x", "a"), ("http://", "a"), ("p:1", "10.1.2.3")] {
            assert_eq!(of(https, "", host), None, "{https:?} {host}");
        }
    }

    /// The rules that Go's `httpproxy.Config` documents.
    #[test]
    fn some_servers_are_asked_directly() {
        for (rules, host, direct) in [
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
            assert_eq!(is_excluded(host, 2379, rules), direct, "{rules:?} {host}");
        }
    }
}
