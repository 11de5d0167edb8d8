//! An HTTP proxy before other members, or before the old discovery service (`--discovery-proxy`).
//!
//! As in Go's client, a plain request goes to the proxy with its whole URL. For a request over TLS,
//! the proxy opens a tunnel.

use mainstay_dial::{basic_authorization, open_tunnel};
use mainstay_types::url::split_authority;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::discovery_error::DiscoveryError;
use crate::http::{HttpError, Target};

/// Address of the proxy, and the credentials for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Proxy {
    pub(crate) target: Target,
    /// Value of `Proxy-Authorization`.
    pub(crate) authorization: Option<String>,
}

impl Proxy {
    /// Parses the flag: a URL, which may lack `http://`. An empty text gives `None`.
    ///
    /// # Errors
    /// The URL is invalid, in the words of etcd 3.5.
    pub(crate) fn parse(text: &str) -> Result<Option<Proxy>, DiscoveryError> {
        if text.is_empty() {
            return Ok(None);
        }
        let (tls, rest) = match text.split_once("://") {
            Some(("https", rest)) => (true, rest),
            Some(("http", rest)) => (false, rest),
            _ => (false, text),
        };
        let (user, host_port, _) = split_authority(rest);
        let target = Target::authority(tls, host_port);
        let target = target.ok_or_else(|| DiscoveryError::InvalidProxy(text.to_owned()))?;
        let authorization = user.map(basic_authorization);
        Ok(Some(Proxy { target, authorization }))
    }

    /// Returns the proxy that the environment names for a server.
    pub(crate) fn from_environment(
        host: &str,
        port: u16,
        tls: bool,
    ) -> Result<Option<Proxy>, HttpError> {
        let Some(named) = mainstay_dial::Proxy::from_environment(host, port, tls) else {
            return Ok(None);
        };
        named.check_supported()?;
        let target = Target::tcp(false, &named.host, named.port);
        Ok(Some(Proxy { target, authorization: named.authorization }))
    }

    /// Requests a tunnel to `authority` on a connection to the proxy.
    ///
    /// # Errors
    /// The proxy refuses the tunnel.
    pub(crate) async fn tunnel<S>(&self, socket: &mut S, authority: &str) -> Result<(), HttpError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        Ok(open_tunnel(socket, authority, self.authorization.as_deref()).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_urls_or_nearly() {
        let parse = |text| Proxy::parse(text).expect("a proxy").expect("one");
        let plain =
            |tls, host, port| Proxy { target: Target::tcp(tls, host, port), authorization: None };
        assert_eq!(Proxy::parse("").unwrap(), None);
        assert_eq!(parse("http://p:3128"), plain(false, "p", 3128));
        assert_eq!(parse("p:3128"), plain(false, "p", 3128));
        assert_eq!(parse("https://p/path"), plain(true, "p", 443));
        assert_eq!(parse("http://[::1]:1"), plain(false, "::1", 1));
        let known = parse("http://me:se%63ret@p:1").authorization;
        assert_eq!(known.as_deref(), Some("Basic bWU6c2VjcmV0"));
        assert_eq!(parse("me@p:1").authorization.as_deref(), Some("Basic bWU6"));
        for wrong in ["http://", "p:x", "http://:1", "http://me@"] {
            let told = Proxy::parse(wrong).expect_err("no proxy").to_string();
            assert_eq!(told, format!("invalid proxy address {wrong:?}"));
        }
    }

    #[test]
    fn a_tunnel_is_asked_for_and_may_be_refused() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let ask = |answer: &'static [u8]| {
            runtime.block_on(async {
                let (mut ours, mut theirs) = duplex(1 << 16);
                theirs.write_all(answer).await.expect("room");
                let proxy = Proxy::parse("http://me:x@p:1").expect("a proxy").expect("one");
                let told = proxy.tunnel(&mut ours, "d:443").await;
                drop(ours);
                let mut asked = String::new();
                theirs.read_to_string(&mut asked).await.expect("text");
                (told.map_err(|error| error.to_string()), asked)
            })
        };
        let (told, asked) = ask(b"HTTP/1.1 200 Connection established\r\nVia: p\r\n\r\n");
        assert_eq!(told, Ok(()));
        let auth = "Proxy-Authorization: Basic bWU6eA==\r\n";
        assert_eq!(asked, format!("CONNECT d:443 HTTP/1.1\r\nHost: d:443\r\n{auth}\r\n"));
        let (told, _) = ask(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
        let refused = "proxyconnect tcp: 407 Proxy Authentication Required";
        assert_eq!(told, Err(refused.to_owned()));
        assert!(ask(b"SSH-2.0-nothing\r\n\r\n").0.is_err());
    }
}
