//! `etcd_server_client_requests_total`: calls by the API version that the client sends.

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstay_metrics::Counter;
use mainstay_types::limits::CLIENT_API_VERSIONS_MAX;
use parking_lot::RwLock;

/// Call counters for one client API version.
#[derive(Debug, Default)]
pub(crate) struct ApiVersionCallCounters {
    pub(crate) unary: Counter,
    pub(crate) stream: Counter,
}

/// Call counters by client API version. Clients control the version string, so the table is
/// bounded. Once it is full, new versions are counted as `other`.
#[derive(Debug, Default)]
pub(crate) struct ClientVersions(RwLock<BTreeMap<String, Arc<ApiVersionCallCounters>>>);

impl ClientVersions {
    /// Returns the counters of a version. Callers should cache them, as each lookup takes a lock.
    pub(crate) fn get_or_insert(&self, version: &str) -> Arc<ApiVersionCallCounters> {
        if let Some(calls) = self.0.read().get(version) {
            return Arc::clone(calls);
        }

        let mut table = self.0.write();
        let is_full = table.len() >= CLIENT_API_VERSIONS_MAX;
        let version_label = if is_full { "other" } else { version };
        Arc::clone(table.entry(version_label.to_owned()).or_default())
    }

    /// Returns all versions and their counters.
    pub(crate) fn entries(&self) -> Vec<(String, Arc<ApiVersionCallCounters>)> {
        self.0.read().iter().map(|(name, calls)| (name.clone(), Arc::clone(calls))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_versions_table_stays_bounded_and_counts_all_calls() {
        let client_versions = ClientVersions::default();
        for version in 0..10 * CLIENT_API_VERSIONS_MAX {
            client_versions.get_or_insert(&version.to_string()).unary.inc();
        }

        assert!(client_versions.entries().len() <= CLIENT_API_VERSIONS_MAX + 1);
        let total_calls: u64 =
            client_versions.entries().iter().map(|(_, calls)| calls.unary.get()).sum();
        assert_eq!(total_calls, 10 * CLIENT_API_VERSIONS_MAX as u64);
    }
}
