//! Compares two lists of URLs by their resolved addresses (etcd's `URLStringsEqual`).

use std::net::IpAddr;
use std::time::Duration;

use mainstay_config::Url;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::resolver::{ResolveError, Resolver};

/// The difference between two lists of URLs. The messages match etcd's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlMismatch {
    #[error("len({}) != len({})", quote_urls(.0), quote_urls(.1))]
    Length(Vec<Url>, Vec<Url>),
    #[error("resolved urls: {0:?} != {1:?}")]
    Address(String, String),
    #[error("failed to resolve {url:?} ({cause})")]
    Unresolved { url: String, cause: ResolveError },
}

/// Compares URLs, resolving hostnames if necessary.
pub(crate) struct UrlComparer<'a, R> {
    pub(crate) resolver: &'a R,
    /// No lookup is started after this time.
    pub(crate) deadline: Instant,
    /// Delay before a failed lookup is retried.
    pub(crate) retry_delay: Duration,
}

impl<R: Resolver> UrlComparer<'_, R> {
    /// Checks that two lists contain the same URLs, either literally or after resolving hostnames.
    /// `localhost` and Unix sockets are never resolved.
    pub(crate) async fn check_equal(
        &self,
        left_urls: &[Url],
        right_urls: &[Url],
    ) -> Result<(), UrlMismatch> {
        if left_urls.len() != right_urls.len() {
            return Err(UrlMismatch::Length(left_urls.to_vec(), right_urls.to_vec()));
        }

        let left_urls = sort_urls(left_urls.to_vec());
        let right_urls = sort_urls(right_urls.to_vec());
        if left_urls.iter().map(Url::normalized).eq(right_urls.iter().map(Url::normalized)) {
            return Ok(());
        }

        let left_urls = self.resolve_all(&left_urls).await?;
        let right_urls = self.resolve_all(&right_urls).await?;
        match left_urls.iter().zip(&right_urls).find(|(a, b)| a.normalized() != b.normalized()) {
            None => Ok(()),
            Some((a, b)) => Err(UrlMismatch::Address(a.as_str().to_owned(), b.as_str().to_owned())),
        }
    }

    async fn resolve_all(&self, urls: &[Url]) -> Result<Vec<Url>, UrlMismatch> {
        let mut resolved_urls = Vec::with_capacity(urls.len());
        for url in urls {
            let resolved_url = self
                .resolve(url)
                .await
                .map_err(|cause| UrlMismatch::Unresolved { url: url.as_str().to_owned(), cause })?;
            resolved_urls.push(resolved_url);
        }
        Ok(sort_urls(resolved_urls))
    }

    /// Replaces the host of a URL with its IP address. Retries until the deadline, because in a
    /// new cluster a DNS record may appear shortly after its member starts.
    async fn resolve(&self, url: &Url) -> Result<Url, ResolveError> {
        if url.socket_path().is_some() || url.host() == "localhost" {
            return Ok(url.clone());
        }
        if let Ok(address) = url.host().parse::<IpAddr>() {
            return Ok(url.with_host(&address.to_string()));
        }

        let mut error = ResolveError::Timeout;
        while Instant::now() < self.deadline {
            match self.resolver.lookup_host(url.host(), url.port()).await {
                Ok(addresses) => {
                    let resolved_url = url.with_host(&addresses[0].to_string());
                    info!(
                        url = %url,
                        host = url.host(),
                        "resolved-addr" = %resolved_url,
                        "resolved URL Host"
                    );
                    return Ok(resolved_url);
                }
                Err(cause) => error = cause,
            }
            warn!(url = %url, host = url.host(), error = %error, "failed to resolve URL Host");
            let remaining_time = self.deadline.saturating_duration_since(Instant::now());
            sleep(self.retry_delay.min(remaining_time)).await;
        }
        Err(error)
    }
}

fn sort_urls(mut urls: Vec<Url>) -> Vec<Url> {
    urls.sort();
    urls
}

/// Formats a list like Go's `%q`.
fn quote_urls(urls: &[Url]) -> String {
    let quoted_urls: Vec<String> = urls.iter().map(|url| format!("{:?}", url.as_str())).collect();
    format!("[{}]", quoted_urls.join(" "))
}
