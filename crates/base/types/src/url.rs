//! Parses listener and member URLs according to etcd's rules.
//!
//! [`Url`] is a validated URL from the configuration. [`UrlOrigin`] is the part of a URL that a
//! socket needs. Where etcd accepts a different syntax, callers build their own parser from
//! [`Scheme::split`], [`split_authority`] and [`split_host_port`].

use std::fmt;

/// Scheme of a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    /// Unencrypted TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A unix socket.
    Unix,
    /// TLS over a unix socket.
    Unixs,
}

/// A URL of the form `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
///
/// It has no path after the port, no query and no user. URLs are ordered by their text, as in
/// etcd's lists.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// Full text, with the scheme in lower case.
    text: String,
    scheme: Scheme,
    /// Host without IPv6 brackets. Empty for a unix socket.
    host: String,
    /// 0 for a unix socket, or to let the operating system choose the port.
    port: u16,
}

/// An error from [`Url::parse`]. Each variant contains the rejected URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseUrlError {
    /// The port is missing or not a number.
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    /// There is a path after the port.
    #[error("URL must not contain a path: {0}")]
    Path(String),
    /// The scheme is missing or unknown.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// The text contains control characters, spaces, a user or a query.
    #[error(
        "URL must not contain spaces, control characters, a user, a query or a fragment: {0:?}"
    )]
    Text(String),
}

impl Url {
    /// Parses a URL, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// Fails if `text` does not have one of the forms listed for [`Url`].
    pub fn parse(text: &str) -> Result<Url, ParseUrlError> {
        let text = text.trim();
        let reject = |make_error: fn(String) -> ParseUrlError| Err(make_error(text.to_owned()));
        if text.chars().any(|c| c.is_control() || c == ' ') || text.contains(['?', '#', '@']) {
            return reject(ParseUrlError::Text);
        }

        let Some((scheme, rest)) = text.split_once(':') else {
            return reject(ParseUrlError::Scheme);
        };
        let Some(scheme) = Scheme::from_name(&scheme.to_ascii_lowercase()) else {
            return reject(ParseUrlError::Scheme);
        };
        if scheme.is_socket() {
            return Ok(Url {
                text: format!("{}:{rest}", scheme.name()),
                scheme,
                host: String::new(),
                port: 0,
            });
        }

        let Some(address) = rest.strip_prefix("//") else { return reject(ParseUrlError::HostPort) };
        if let Some((authority, _)) = address.split_once('/') {
            let has_port = parse_host_port(authority).is_some();
            return reject(if has_port { ParseUrlError::Path } else { ParseUrlError::HostPort });
        }
        let Some((host, port)) = parse_host_port(address) else {
            return reject(ParseUrlError::HostPort);
        };

        Ok(Url {
            text: format!("{}://{address}", scheme.name()),
            scheme,
            host: host.to_owned(),
            port,
        })
    }

    /// Parses a comma-separated list of URLs, then sorts and deduplicates it. An empty string
    /// yields an empty list.
    ///
    /// # Errors
    /// Fails if [`Url::parse`] rejects any of the URLs.
    pub fn parse_list(text: &str) -> Result<Vec<Url>, ParseUrlError> {
        if text.is_empty() {
            return Ok(Vec::new());
        }

        let mut urls =
            text.split(',').map(Url::parse).collect::<Result<Vec<Url>, ParseUrlError>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// Returns the full URL, with the scheme in lower case.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the scheme, which selects the transport and whether it uses TLS.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns whether the URL uses TLS.
    pub fn is_tls(&self) -> bool {
        self.scheme.is_tls()
    }

    /// Returns the host without IPv6 brackets, or an empty string for a unix socket.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port, or 0 for a unix socket.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the path of a unix socket: everything after `unix:` or `unix://`.
    pub fn socket_path(&self) -> Option<&str> {
        if !self.scheme.is_socket() {
            return None;
        }
        let (_, rest) = self.text.split_once(':')?;
        Some(rest.strip_prefix("//").unwrap_or(rest))
    }

    /// Returns a copy in which the host, if it is an IP address, is in canonical form.
    pub fn normalized(&self) -> Url {
        match self.host().parse::<std::net::IpAddr>() {
            Ok(address) => self.with_host(&address.to_string()),
            Err(_) => self.clone(),
        }
    }

    /// Returns a copy of the URL with its host replaced.
    pub fn with_host(&self, host: &str) -> Url {
        let url_host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let text = format!("{}://{url_host}:{}", self.scheme.name(), self.port);
        Url { text, scheme: self.scheme, host: host.to_owned(), port: self.port }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Scheme {
    /// Returns the scheme with this name, which must be in lower case.
    pub fn from_name(name: &str) -> Option<Scheme> {
        let schemes = [Scheme::Http, Scheme::Https, Scheme::Unix, Scheme::Unixs];
        schemes.into_iter().find(|scheme| scheme.name() == name)
    }

    /// Splits `scheme://rest`. Returns `None` if the scheme is unknown or not in lower case.
    pub fn split(url: &str) -> Option<(Scheme, &str)> {
        let (name, rest) = url.split_once("://")?;
        Some((Scheme::from_name(name)?, rest))
    }

    /// Returns the name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        }
    }

    /// Returns whether connections use TLS.
    pub fn is_tls(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }

    /// Returns whether the address is the path of a unix socket.
    pub fn is_socket(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }
}

/// The address of a TCP or unix socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SocketAddress {
    /// A TCP address of the form `host:port`.
    Tcp(String),
    /// Path of a unix socket. etcd writes `unix://localhost:m1` for the file `localhost:m1`.
    Unix(String),
}

/// Scheme and address of a URL (RFC 6454), to listen on or to dial.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UrlOrigin {
    /// Whether connections are encrypted.
    pub tls: bool,
    /// Address of the socket.
    pub addr: SocketAddress,
}

impl UrlOrigin {
    /// Creates an origin. Depending on the scheme, `address` is `host:port` or a socket path.
    pub fn new(scheme: Scheme, address: &str) -> UrlOrigin {
        let make_address =
            if scheme.is_socket() { SocketAddress::Unix } else { SocketAddress::Tcp };
        UrlOrigin { tls: scheme.is_tls(), addr: make_address(address.to_owned()) }
    }

    /// Parses a URL, ignoring any path after the port. Returns `None` if the scheme is unknown.
    pub fn parse(url: &str) -> Option<UrlOrigin> {
        let (scheme, rest) = Scheme::split(url)?;
        let address = if scheme.is_socket() { rest } else { rest.split('/').next()? };
        Some(UrlOrigin::new(scheme, address))
    }

    /// Returns the value for the `Host` header of a request.
    pub fn host(&self) -> &str {
        match &self.addr {
            SocketAddress::Tcp(address) | SocketAddress::Unix(address) => address,
        }
    }

    /// Returns the name that the server's certificate must match: the host, without brackets.
    pub fn server_name(&self) -> &str {
        let SocketAddress::Tcp(address) = &self.addr else { return "localhost" };
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

impl fmt::Display for UrlOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match &self.addr {
            SocketAddress::Tcp(_) => "http",
            SocketAddress::Unix(_) => "unix",
        };
        write!(f, "{scheme}{}://{}", if self.tls { "s" } else { "" }, self.host())
    }
}

/// The components of a URL after its `//`, from [`split_authority`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthorityParts<'a> {
    /// The user name and password before the `@`, if any.
    pub user_info: Option<&'a str>,
    /// The host, including any port.
    pub host_port: &'a str,
    /// The rest of the URL, which is empty or begins with `/`, `?` or `#`.
    pub suffix: &'a str,
}

/// Splits the text after a URL's `//` into its components, without validating them.
pub fn split_authority(text: &str) -> AuthorityParts<'_> {
    let (authority, suffix) = text.split_at(text.find(['/', '?', '#']).unwrap_or(text.len()));
    match authority.rsplit_once('@') {
        Some((user_info, host_port)) => {
            AuthorityParts { user_info: Some(user_info), host_port, suffix }
        }
        None => AuthorityParts { user_info: None, host_port: authority, suffix },
    }
}

/// Splits `host:port` or `[v6]:port`, and removes the brackets. Both parts may be empty, and the
/// port need not be a number.
pub fn split_host_port(address: &str) -> Option<(&str, &str)> {
    if let Some(rest) = address.strip_prefix('[') {
        let (host, port) = rest.split_once(']')?;
        return Some((host, port.strip_prefix(':')?));
    }
    let (host, port) = address.split_once(':')?;
    (!port.contains(':') && !address.contains(['[', ']'])).then_some((host, port))
}

/// Like [`split_host_port`], but requires a numeric port.
fn parse_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = split_host_port(address)?;
    if !port.bytes().all(|b| b.is_ascii_digit()) || host.contains('[') {
        return None;
    }
    Some((host, port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_origin_accepts_only_http_https_unix_and_unixs_schemes() {
        for url in
            ["http://127.0.0.1:0", "https://[::1]:2379", "unix://localhost:m1", "unixs:///run/e"]
        {
            assert_eq!(UrlOrigin::parse(url).expect("the scheme is supported").to_string(), url);
        }
        assert_eq!(
            UrlOrigin::parse("http://h:1/").expect("the scheme is supported").to_string(),
            "http://h:1"
        );
        assert_eq!(UrlOrigin::parse("ftp://h:1"), None);
        assert_eq!(UrlOrigin::parse("h:1"), None);
    }

    #[test]
    fn url_authority_ends_at_path_or_query() {
        let make_parts =
            |user_info, host_port, suffix| AuthorityParts { user_info, host_port, suffix };
        assert_eq!(split_authority("h:1"), make_parts(None, "h:1", ""));
        assert_eq!(split_authority("a@b@h:1/p@q"), make_parts(Some("a@b"), "h:1", "/p@q"));
        assert_eq!(split_authority("h?a/b"), make_parts(None, "h", "?a/b"));
    }

    #[test]
    fn split_host_port_requires_brackets_around_ipv6_host() {
        assert_eq!(split_host_port("[::1]:2"), Some(("::1", "2")));
        assert_eq!(split_host_port(":"), Some(("", "")));
        for address in ["h", "::1:2", "[::1]", "[::1:2", "h]:2"] {
            assert_eq!(split_host_port(address), None, "{address}");
        }
    }
}
