//! The operator's own metrics, and the listener that serves them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

/// Timeout of one scrape. Scrapes are served sequentially.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

type LabeledCounters<const N: usize> = Family<[(&'static str, &'static str); N], Counter>;

#[derive(Default)]
pub(crate) struct OperatorMetrics {
    pub(crate) rounds: LabeledCounters<2>,
    pub(crate) restarts: LabeledCounters<1>,
    pub(crate) reverts: LabeledCounters<1>,
    pub(crate) is_controller: Gauge,
    pub(crate) last_backup: Gauge,
}

impl OperatorMetrics {
    pub(crate) fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("mainstay_operator");
        registry.register(
            "rounds",
            "Total number of reconciliation rounds, by role and result",
            self.rounds.clone(),
        );
        registry.register(
            "restarts",
            "Total number of restarts for a new revision on this host",
            self.restarts.clone(),
        );
        registry.register(
            "failed_revisions",
            "Total number of revisions that failed on this host",
            self.reverts.clone(),
        );
        registry.register(
            "is_controller",
            "1 if this operator is the controller",
            self.is_controller.clone(),
        );
        registry.register(
            "last_backup_timestamp_seconds",
            "Time of this host's newest backup",
            self.last_backup.clone(),
        );
        registry
    }
}

/// Serves `/metrics` forever. A bind failure is only logged, as the operator works without metrics.
pub(crate) async fn listen(address: SocketAddr, registry: Registry) {
    match TcpListener::bind(address).await {
        Ok(listener) => serve(listener, Arc::new(registry)).await,
        Err(error) => {
            tracing::warn!("cannot serve metrics at --metrics-address={address}: {error}")
        }
    }
}

async fn serve(listener: TcpListener, registry: Arc<Registry>) {
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(SCRAPE_TIMEOUT).await;
            continue;
        };

        let service = service_fn(|request: hyper::Request<_>| {
            std::future::ready(Ok::<_, !>(respond(request.uri().path(), &registry)))
        });
        let mut http = http1::Builder::new();
        let connection = http.keep_alive(false).serve_connection(TokioIo::new(socket), service);
        // Errors need no logging, because the scraper sees them itself.
        let _ = tokio::time::timeout(SCRAPE_TIMEOUT, connection).await;
    }
}

fn respond(path: &str, registry: &Registry) -> Response<String> {
    let mut response = Response::new(String::new());
    if path == "/metrics" {
        prometheus_client::encoding::text::encode(response.body_mut(), registry)
            .expect("writing to a String cannot fail");
        let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
        response
            .headers_mut()
            .insert(CONTENT_TYPE, content_type.parse().expect("the content type is ASCII"));
    } else {
        *response.status_mut() = StatusCode::NOT_FOUND;
    }
    response
}

#[cfg(test)]
mod tests {
    use mainstay_client::{ClientOptions, http_get};

    use super::*;

    #[tokio::test]
    async fn operator_serves_metrics_only_at_metrics_path() {
        let metrics = OperatorMetrics::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(serve(listener, Arc::new(metrics.registry())));

        metrics.restarts.get_or_create(&[("component", "etcd")]).inc();
        let body = http_get(&url, &ClientOptions::default(), "/metrics").await.unwrap();
        assert!(body.contains("mainstay_operator_restarts_total{component=\"etcd\"} 1"), "{body}");
        assert!(http_get(&url, &ClientOptions::default(), "/").await.is_err());
    }

    #[test]
    fn operator_metrics_are_documented() {
        // The pattern has no `..`, so that a new labeled metric cannot be left without a value.
        let metrics = OperatorMetrics::default();
        let OperatorMetrics { rounds, restarts, reverts, is_controller: _, last_backup: _ } =
            &metrics;
        rounds.get_or_create(&[("role", "agent"), ("result", "ok")]).inc();
        restarts.get_or_create(&[("component", "etcd")]).inc();
        reverts.get_or_create(&[("component", "etcd")]).inc();

        let mut scrape = String::new();
        prometheus_client::encoding::prometheus_text::encode(&mut scrape, &metrics.registry())
            .unwrap();
        mainstay_testing::assert_metrics_documented("operator", &scrape);
    }
}
