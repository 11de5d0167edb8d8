//! Compares two lists of URLs by the addresses behind their names (etcd's `URLStringsEqual`).

use std::net::IpAddr;
use std::time::Duration;

use mainstay_config::Url;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::resolver::{ResolveError, Resolver};

/// Reason why two lists of URLs are not equal, in etcd's words.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlMismatch {
    #[error("len({}) != len({})", quoted(.0), quoted(.1))]
    Length(Vec<Url>, Vec<Url>),
    #[error("resolved urls: {0:?} != {1:?}")]
    Address(String, String),
    #[error("failed to resolve {url:?} ({why})")]
    Unresolved { url: String, why: ResolveError },
}

/// Comparison of URLs, which resolves names if necessary.
pub(crate) struct UrlComparer<'a, N> {
    pub(crate) resolver: &'a N,
    /// Time after which names are no longer resolved.
    pub(crate) deadline: Instant,
    /// Pause between two lookups.
    pub(crate) pause: Duration,
}

impl<N: Resolver> UrlComparer<'_, N> {
    /// Checks that `a` and `b` are equal as text, else after their names are resolved. `localhost`
    /// and sockets are never resolved. The error is etcd's.
    pub(crate) async fn check_equal(&self, a: &[Url], b: &[Url]) -> Result<(), UrlMismatch> {
        if a.len() != b.len() {
            return Err(UrlMismatch::Length(a.to_vec(), b.to_vec()));
        }
        let a = sorted(a.to_vec());
        let b = sorted(b.to_vec());
        if a.iter().map(Url::normalized).eq(b.iter().map(Url::normalized)) {
            return Ok(());
        }
        let a = self.resolved(&a).await?;
        let b = self.resolved(&b).await?;
        match a.iter().zip(&b).find(|(a, b)| a.normalized() != b.normalized()) {
            None => Ok(()),
            Some((a, b)) => Err(UrlMismatch::Address(a.as_str().to_owned(), b.as_str().to_owned())),
        }
    }

    async fn resolved(&self, urls: &[Url]) -> Result<Vec<Url>, UrlMismatch> {
        let mut out = Vec::with_capacity(urls.len());
        for url in urls {
            let found = self.resolve(url).await;
            out.push(
                found
                    .map_err(|why| UrlMismatch::Unresolved { url: url.as_str().to_owned(), why })?,
            );
        }
        Ok(sorted(out))
    }

    /// Replaces the host of a URL by its address. In a new cluster, DNS may learn a name a little
    /// later than its member starts.
    async fn resolve(&self, url: &Url) -> Result<Url, ResolveError> {
        if url.socket_path().is_some() || url.host() == "localhost" {
            return Ok(url.clone());
        }
        if let Ok(address) = url.host().parse::<IpAddr>() {
            return Ok(url.with_host(&address.to_string()));
        }
        let mut error = ResolveError::Timeout;
        while Instant::now() < self.deadline {
            match self.resolver.addresses(url.host(), url.port()).await {
                Ok(found) => {
                    let to = url.with_host(&found[0].to_string());
                    info!(url = %url, host = url.host(), "resolved-addr" = %to, "resolved URL Host");
                    return Ok(to);
                }
                Err(why) => error = why,
            }
            warn!(url = %url, host = url.host(), error = %error, "failed to resolve URL Host");
            sleep(self.pause.min(self.deadline.saturating_duration_since(Instant::now()))).await;
        }
        Err(error)
    }
}

fn sorted(mut urls: Vec<Url>) -> Vec<Url> {
    urls.sort();
    urls
}

/// Formats a list like Go's `%q`.
fn quoted(urls: &[Url]) -> String {
    let texts: Vec<String> = urls.iter().map(|url| format!("{:?}", url.as_str())).collect();
    format!("[{}]", texts.join(" "))
}
