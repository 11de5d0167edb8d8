//! Reports about a cluster or a snapshot, for the terminal and the console (docs/insight.md).
//!
//! A [`Source`] fetches data from Mainstay, from upstream etcd or from a snapshot file. The other
//! modules turn that data into a [`Report`], whose notes say what the source could not provide.
//! [`doctor`] checks the same data for known problems.
//!
//! The crate does not print anything, and knows nothing about command-line parsing or HTML.
//! Start reading at [`Source`], then follow [`View::report`] to the individual reports.

pub mod clients;
pub mod doctor;
pub mod events;
pub mod history;
mod metrics;
mod report;
pub mod slow;
mod source;
mod state;
pub mod storage;
pub mod traffic;

pub use metrics::Metrics;
pub use report::{Cell, Report, Table, count, duration, one_line, shell_word, time};
pub use source::{Error, Source};
pub use state::{Db, Member, Span, State, all_requests};

/// One of the tables that `etcdctl top` can show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after what its table lists")]
// RENAME View=TopView
pub enum View {
    Prefixes,
    Keys,
    Clients,
    Slow,
    Watches,
    Leases,
    Events,
    Memory,
}

impl View {
    /// All views, with the names by which users select them.
    pub const ALL: [(View, &str); 8] = [
        (View::Prefixes, "prefixes"),
        (View::Keys, "keys"),
        (View::Clients, "clients"),
        (View::Slow, "slow"),
        (View::Watches, "watches"),
        (View::Leases, "leases"),
        (View::Events, "events"),
        (View::Memory, "memory"),
    ];

    /// Builds the report for this view. If data cannot be fetched, the report explains why.
    pub async fn report(self, source: &Source, state: &State) -> Report {
        match self {
            View::Prefixes => traffic::prefixes(state),
            View::Keys => traffic::keys(state),
            View::Clients => traffic::clients(state),
            View::Slow => slow::report(state),
            View::Watches => {
                let (watchers, is_complete) = state.watchers().await;
                let note =
                    (!is_complete).then(|| "A member did not report its watchers.".to_owned());
                clients::watches(state, &watchers).with_notes(note)
            }
            View::Leases => match source.leases().await {
                Ok(leases) => clients::leases(state, &leases),
                Err(error) => Report::new(format!("The leases cannot be read: {error}.")),
            },
            View::Events => events::report(state),
            View::Memory => state.memory_report(),
        }
    }
}
