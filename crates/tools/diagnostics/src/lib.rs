//! Reports about a cluster or a snapshot, for the terminal and the console
//! (docs/guides/insight.md).
//!
//! A [`ReportSource`] fetches data from Mainstay, from upstream etcd or from a snapshot file. The
//! other modules turn that data into a [`DiagnosticReport`], whose notes say what the source could
//! not provide. [`doctor`] checks the same data for known problems.
//!
//! Two terms come from the `mainstaypb.Insight` service:
//!
//! - A *period* is the record of a member's activity during one sampling interval.
//! - A *key group* is the set of keys with the same leading directories, such as `/registry/pods/`.
//!
//! The crate does not print anything, and knows nothing about command-line parsing or HTML.
//! Start reading at [`ReportSource`], then follow [`TopView::report`] to the individual reports.

pub mod clients;
pub mod doctor;
pub mod events;
pub mod history;
pub mod keys;
mod metrics;
mod report;
pub mod slow;
mod source;
mod state;
pub mod storage;
pub mod traffic;

pub use metrics::ScrapedMetrics;
pub use report::{
    DiagnosticReport, ReportCell, ReportTable, format_count, format_local_time, format_micros,
    format_utc_time, pluralize, sanitize_line,
};
pub use source::{Error, Outage, ReportSource, SilentEndpoint};
pub use state::{
    ClusterWatchers, DatabaseOverview, InspectedCluster, InspectedMember, ReportSpan,
    total_request_counts,
};

/// One of the tables that `etcdctl top` can show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after what its table lists")]
pub enum TopView {
    Prefixes,
    Keys,
    Clients,
    Slow,
    Watches,
    Leases,
    Events,
    Memory,
}

impl TopView {
    /// All views, with the names by which users select them.
    pub const ALL: [(TopView, &str); 8] = [
        (TopView::Prefixes, "prefixes"),
        (TopView::Keys, "keys"),
        (TopView::Clients, "clients"),
        (TopView::Slow, "slow"),
        (TopView::Watches, "watches"),
        (TopView::Leases, "leases"),
        (TopView::Events, "events"),
        (TopView::Memory, "memory"),
    ];

    /// Builds the report for this view. If data cannot be fetched, the report explains why.
    pub async fn report(
        self,
        source: &ReportSource,
        cluster: &InspectedCluster,
    ) -> DiagnosticReport {
        match self {
            TopView::Prefixes => traffic::prefixes_report(cluster),
            TopView::Keys => traffic::hot_keys_report(cluster),
            TopView::Clients => traffic::clients_report(cluster),
            TopView::Slow => slow::report(cluster),
            TopView::Watches => {
                let ClusterWatchers { groups, is_complete } = cluster.fetch_watchers().await;
                let note =
                    (!is_complete).then(|| "A member did not report its watchers.".to_owned());
                clients::watches_report(cluster, &groups).with_notes(note)
            }
            TopView::Leases => match source.fetch_leases().await {
                Ok(leases) => clients::leases_report(cluster, &leases)
                    .with_notes(source.lease_staleness_warning()),
                Err(error) => DiagnosticReport::new(format!("The leases cannot be read: {error}.")),
            },
            TopView::Events => events::report(cluster),
            TopView::Memory => cluster.memory_report(),
        }
    }
}
