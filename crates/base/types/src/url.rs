//! URLs of listeners and members, with etcd's rules.
//!
//! [`Url`] is a validated URL of the configuration. [`Origin`] is the part of a URL that a socket
//! needs. etcd accepts other texts in other places, so such callers add their rules to
//! [`Scheme::split`], [`split_authority`] and [`split_host_port`].

use std::fmt;

/// Scheme of a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    /// TCP.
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
/// Has no path after the port, no query and no user. URLs are ordered by their text, as in etcd's
/// lists.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// Full text, with the scheme in lower case.
    text: String,
    scheme: Scheme,
    /// Host without brackets. Empty for a socket.
    host: String,
    /// Port. 0 for a socket, and if the system chooses the port.
    port: u16,
}

/// Reasons why a text is not a valid URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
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
    /// Parses a URL. Ignores white space around it.
    pub fn parse(text: &str) -> Result<Url, UrlError> {
        let text = text.trim();
        let wrong = |kind: fn(String) -> UrlError| Err(kind(text.to_owned()));
        if text.chars().any(|c| c.is_control() || c == ' ') || text.contains(['?', '#', '@']) {
            return wrong(UrlError::Text);
        }
        let Some((scheme, rest)) = text.split_once(':') else { return wrong(UrlError::Scheme) };
        let Some(scheme) = Scheme::from_name(&scheme.to_ascii_lowercase()) else {
            return wrong(UrlError::Scheme);
        };
        if scheme.is_socket() {
            return Ok(Url {
                text: format!("{}:{rest}", scheme.name()),
                scheme,
                host: String::new(),
                port: 0,
            });
        }
        let Some(address) = rest.strip_prefix("//") else { return wrong(UrlError::HostPort) };
        if let Some((before, _)) = address.split_once('/') {
            return wrong(if host_and_port_number(before).is_some() {
                UrlError::Path
            } else {
                UrlError::HostPort
            });
        }
        let Some((host, port)) = host_and_port_number(address) else {
            return wrong(UrlError::HostPort);
        };
        Ok(Url {
            text: format!("{}://{address}", scheme.name()),
            scheme,
            host: host.to_owned(),
            port,
        })
    }

    /// Parses a comma-separated list, which is then sorted and without duplicates. An empty text is
    /// an empty list.
    pub fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
        if text.is_empty() {
            return Ok(Vec::new());
        }
        let mut urls = text.split(',').map(Url::parse).collect::<Result<Vec<Url>, UrlError>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    /// Returns the URL as text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns whether the URL uses TLS.
    pub fn is_tls(&self) -> bool {
        self.scheme.is_tls()
    }

    /// Returns the host without brackets. Empty for a socket.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port. 0 for a socket.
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

    /// Normalizes an IP address, which may be written in several ways.
    pub fn normalized(&self) -> Url {
        match self.host().parse::<std::net::IpAddr>() {
            Ok(address) => self.with_host(&address.to_string()),
            Err(_) => self.clone(),
        }
    }

    /// Returns the URL with another host.
    pub fn with_host(&self, host: &str) -> Url {
        let shown = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let text = format!("{}://{shown}:{}", self.scheme.name(), self.port);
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
        let all = [Scheme::Http, Scheme::Https, Scheme::Unix, Scheme::Unixs];
        all.into_iter().find(|scheme| scheme.name() == name)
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

/// Address of a socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    /// `host:port`.
    Tcp(String),
    /// Path of a unix socket. etcd writes `unix://localhost:m1` for the file `localhost:m1`.
    Unix(String),
}

/// Scheme and address of a URL (RFC 6454), to listen on or to dial.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Whether connections are encrypted.
    pub tls: bool,
    /// Address of the socket.
    pub addr: Address,
}

impl Origin {
    /// Makes an origin from a scheme and `host:port` or the path of a socket.
    pub fn new(scheme: Scheme, address: &str) -> Origin {
        let kind = if scheme.is_socket() { Address::Unix } else { Address::Tcp };
        Origin { tls: scheme.is_tls(), addr: kind(address.to_owned()) }
    }

    /// Parses a URL and drops a path behind the port. Returns `None` if the scheme is unknown.
    pub fn parse(url: &str) -> Option<Origin> {
        let (scheme, rest) = Scheme::split(url)?;
        let address = if scheme.is_socket() { rest } else { rest.split('/').next()? };
        Some(Origin::new(scheme, address))
    }

    /// Returns the value of a request's header `host`.
    pub fn host(&self) -> &str {
        match &self.addr {
            Address::Tcp(address) | Address::Unix(address) => address,
        }
    }

    /// Returns the name that the server's certificate must be for: the host, without brackets.
    pub fn name(&self) -> &str {
        let Address::Tcp(address) = &self.addr else { return "localhost" };
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match &self.addr {
            Address::Tcp(_) => "http",
            Address::Unix(_) => "unix",
        };
        write!(f, "{scheme}{}://{}", if self.tls { "s" } else { "" }, self.host())
    }
}

/// Splits the text behind `//` into the user, the host with its port, and the rest. The rest is
/// empty, or begins with `/`, `?` or `#`.
pub fn split_authority(text: &str) -> (Option<&str>, &str, &str) {
    let (authority, rest) = text.split_at(text.find(['/', '?', '#']).unwrap_or(text.len()));
    match authority.rsplit_once('@') {
        Some((user, address)) => (Some(user), address, rest),
        None => (None, authority, rest),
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

/// Splits like [`split_host_port`], and requires a port number.
fn host_and_port_number(address: &str) -> Option<(&str, u16)> {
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
    fn the_four_schemes() {
        for url in
            ["http://127.0.0.1:0", "https://[::1]:2379", "unix://localhost:m1", "unixs:///run/e"]
        {
            assert_eq!(Origin::parse(url).expect("known").to_string(), url);
        }
        assert_eq!(Origin::parse("http://h:1/").expect("known").to_string(), "http://h:1");
        assert_eq!(Origin::parse("ftp://h:1"), None);
        assert_eq!(Origin::parse("h:1"), None);
    }

    #[test]
    fn authorities_end_before_path_query_and_fragment() {
        assert_eq!(split_authority("h:1"), (None, "h:1", ""));
        assert_eq!(split_authority("a@b@h:1/p@q"), (Some("a@b"), "h:1", "/p@q"));
        assert_eq!(split_authority("h?a/b"), (None, "h", "?a/b"));
    }

    #[test]
    fn ipv6_hosts_need_brackets() {
        assert_eq!(split_host_port("[::1]:2"), Some(("::1", "2")));
        assert_eq!(split_host_port(":"), Some(("", "")));
        for address in ["h", "::1:2", "[::1]", "[::1:2", "h]:2"] {
            assert_eq!(split_host_port(address), None, "{address}");
        }
    }
}
