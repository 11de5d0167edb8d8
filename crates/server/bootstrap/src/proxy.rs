//! HTTP proxy support for requests to peers and to the v2 discovery service (`--discovery-proxy`).
//!
//! As in the Go client, a plaintext request is sent to the proxy with its absolute URL, while a TLS
//! request goes through a `CONNECT` tunnel.

use mainstay_dial::{basic_authorization, open_tunnel};
use mainstay_types::url::{AuthorityParts, split_authority};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::discovery_error::DiscoveryError;
use crate::http::{HttpError, HttpTarget};

/// Address and credentials of an HTTP proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ProxyEndpoint {
    pub(crate) target: HttpTarget,
    /// Value of `Proxy-Authorization`.
    pub(crate) authorization: Option<String>,
}

impl ProxyEndpoint {
    /// Parses `--discovery-proxy`, a URL whose scheme is optional. Returns `None` if it is empty.
    ///
    /// # Errors
    /// Fails with etcd 3.5's message if the URL is invalid.
    pub(crate) fn parse(text: &str) -> Result<Option<ProxyEndpoint>, DiscoveryError> {
        if text.is_empty() {
            return Ok(None);
        }

        let (uses_tls, rest) = match text.split_once("://") {
            Some(("https", rest)) => (true, rest),
            Some(("http", rest)) => (false, rest),
            _ => (false, text),
        };
        let AuthorityParts { user_info: user, host_port, .. } = split_authority(rest);
        let target = HttpTarget::from_authority(uses_tls, host_port)
            .ok_or_else(|| DiscoveryError::InvalidProxy(text.to_owned()))?;
        let authorization = user.map(basic_authorization);
        Ok(Some(ProxyEndpoint { target, authorization }))
    }

    /// Returns the proxy that the environment variables select for `host:port`, if any.
    pub(crate) fn from_environment(
        host: &str,
        port: u16,
        uses_tls: bool,
    ) -> Result<Option<ProxyEndpoint>, HttpError> {
        let Some(proxy) = mainstay_dial::HttpProxy::from_environment(host, port, uses_tls) else {
            return Ok(None);
        };
        proxy.check_supported()?;
        let target = HttpTarget::tcp(false, &proxy.host, proxy.port);
        Ok(Some(ProxyEndpoint { target, authorization: proxy.authorization }))
    }

    /// Requests a tunnel to `authority` on a connection to the proxy.
    ///
    /// # Errors
    /// Fails if the proxy refuses the tunnel or the connection breaks.
    pub(crate) async fn open_tunnel<S>(
        &self,
        socket: &mut S,
        authority: &str,
    ) -> Result<(), HttpError>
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
    fn proxy_address_may_include_scheme_and_credentials() {
        let parse = |text| ProxyEndpoint::parse(text).expect("valid URL").expect("non-empty URL");
        let anonymous_proxy = |uses_tls, host, port| ProxyEndpoint {
            target: HttpTarget::tcp(uses_tls, host, port),
            authorization: None,
        };

        assert_eq!(ProxyEndpoint::parse("").unwrap(), None);
        assert_eq!(parse("http://p:3128"), anonymous_proxy(false, "p", 3128));
        assert_eq!(parse("p:3128"), anonymous_proxy(false, "p", 3128));
        assert_eq!(parse("https://p/path"), anonymous_proxy(true, "p", 443));
        assert_eq!(parse("http://[::1]:1"), anonymous_proxy(false, "::1", 1));

        let authorization = parse("http://me:se%63ret@p:1").authorization;
        assert_eq!(authorization.as_deref(), Some("Basic bWU6c2VjcmV0"));
        assert_eq!(parse("me@p:1").authorization.as_deref(), Some("Basic bWU6"));
    }

    #[test]
    fn invalid_proxy_address_is_rejected() {
        for address in ["http://", "p:x", "http://:1", "http://me@"] {
            let error = ProxyEndpoint::parse(address).expect_err("invalid address").to_string();
            assert_eq!(error, format!("invalid proxy address {address:?}"));
        }
    }

    #[test]
    fn proxy_tunnel_sends_connect_and_reports_refusal() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let request_tunnel = |response: &'static [u8]| {
            runtime.block_on(async {
                let (mut client_socket, mut proxy_socket) = duplex(1 << 16);
                proxy_socket.write_all(response).await.expect("write the response");
                let proxy = ProxyEndpoint::parse("http://me:x@p:1")
                    .expect("valid URL")
                    .expect("non-empty URL");
                let result = proxy.open_tunnel(&mut client_socket, "d:443").await;
                drop(client_socket);
                let mut request = String::new();
                proxy_socket.read_to_string(&mut request).await.expect("read the request");
                (result.map_err(|error| error.to_string()), request)
            })
        };

        let (result, request) =
            request_tunnel(b"HTTP/1.1 200 Connection established\r\nVia: p\r\n\r\n");
        assert_eq!(result, Ok(()));
        let auth_header = "Proxy-Authorization: Basic bWU6eA==\r\n";
        assert_eq!(request, format!("CONNECT d:443 HTTP/1.1\r\nHost: d:443\r\n{auth_header}\r\n"));

        let (result, _) = request_tunnel(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
        let expected_error = "proxyconnect tcp: 407 Proxy Authentication Required";
        assert_eq!(result, Err(expected_error.to_owned()));
        assert!(request_tunnel(b"SSH-2.0-nothing\r\n\r\n").0.is_err());
    }
}
