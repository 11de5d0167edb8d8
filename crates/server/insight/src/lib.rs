//! Statistics about a member's clients and keys (`docs/design/insight.md`).
//!
//! Request threads record their requests in [`InsightCollector`] without ever blocking on it. Once
//! per second, a background thread moves their counts into [`ActivityHistory`]. The crate also
//! builds reports from the key index, and holds the settings that can change at runtime.
//!
//! Nothing here is replicated, so neither Raft nor the applier may depend on it. The crate does not
//! decode values and must not know Kubernetes types.
//!
//! Three terms are used throughout:
//! - A *period* (`pb::Period`) holds the statistics of one time interval.
//! - A *stripe* is one of several separately locked sets of counters, which reduce contention.
//! - A *key group* is the prefix under which a key is counted; see [`key_group`].
//!
//! Start reading at [`InsightCollector::record_request`] for traffic, and at [`report_usage`] for
//! key reports.
//!
//! All timestamps are in milliseconds since the Unix epoch.

mod activity;
mod keys;
mod leases;
mod page;
mod period;
mod settings;
mod tally;
mod trace;
mod traffic;

use std::collections::BTreeSet;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_events::{ClusterEvent, EventSink};
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{
    INSIGHT_CLIENTS_MAX, INSIGHT_EVENTS_WAITING_MAX, INSIGHT_NAME_BYTES_MAX, INSIGHT_STRIPES,
};
use parking_lot::{Mutex, MutexGuard};

pub use activity::ActivityHistory;
pub use keys::{KeySelection, find_keys, list_key_history, live_bytes, prefix_range, report_usage};
pub use leases::{LeaseTally, report_lease_groups};
pub use period::{
    LATENCY_BUCKETS, add_counts, latency_bucket_index, merge_periods, percentile, traffic_weight,
};
pub use settings::{DynamicSettings, SettingsError};
pub use tally::{PrefixUsageTally, key_group};
pub use trace::{CallTrace, SpanAttribute, TraceParent};
pub use traffic::CompletedRequest;

use traffic::TrafficStripe;

/// The name shared by all clients in excess of [`INSIGHT_CLIENTS_MAX`].
const OTHER_CLIENTS: &str = "(others)";
/// How long a report waits for the lock on the activity history.
const HISTORY_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects the request statistics and events of one member, and holds its runtime settings.
pub struct InsightCollector {
    /// Settings that can be changed without a restart.
    pub settings: DynamicSettings,
    /// Receives the traces of sampled calls. The function must not block.
    pub tracer: OnceLock<Box<dyn Fn(CallTrace) + Send + Sync>>,
    /// Records the member's events.
    pub events: EventSink,
    counts_requests: bool,
    stripes: [Mutex<TrafficStripe>; INSIGHT_STRIPES],
    clients: Mutex<BTreeSet<Arc<str>>>,
    other_clients: Arc<str>,
    history: Mutex<ActivityHistory>,
}

impl Default for InsightCollector {
    fn default() -> InsightCollector {
        InsightCollector::new(DynamicSettings::default(), true)
    }
}

impl std::fmt::Debug for InsightCollector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Insight").finish_non_exhaustive()
    }
}

impl InsightCollector {
    /// Creates an empty collector. `counts_requests` is the value of the `--insight` flag.
    pub fn new(mut settings: DynamicSettings, counts_requests: bool) -> InsightCollector {
        let (sender, receiver) = sync_channel(INSIGHT_EVENTS_WAITING_MAX);
        // If the queue is full, the event is dropped here but still appears in the log.
        let events = EventSink::new(move |event| drop(sender.try_send(event_to_proto(event))));
        settings.events = events.clone();

        InsightCollector {
            settings,
            tracer: OnceLock::new(),
            counts_requests,
            stripes: Default::default(),
            clients: Mutex::default(),
            other_clients: OTHER_CLIENTS.into(),
            events,
            history: Mutex::new(ActivityHistory::new(receiver, unix_now_ms())),
        }
    }

    /// Returns whether requests are counted.
    pub fn counts_requests(&self) -> bool {
        self.counts_requests
    }

    /// Returns the interned name of a client, which consists of its user and host. Returns `None`
    /// instead of blocking if another thread holds the client list.
    pub fn intern_client(&self, user: &str, address: &str) -> Option<Arc<str>> {
        let host = address.rsplit_once(':').map_or("local", |(host, _)| host);
        let user = &user[..user.floor_char_boundary(INSIGHT_NAME_BYTES_MAX / 4)];
        let name = format!("{user} {host}");

        let mut clients = self.clients.try_lock()?;
        if !clients.contains(name.trim_start()) && clients.len() < INSIGHT_CLIENTS_MAX {
            clients.insert(name.trim_start().into());
        }
        Some(Arc::clone(clients.get(name.trim_start()).unwrap_or(&self.other_clients)))
    }

    /// Returns the fallback name to use when [`InsightCollector::intern_client`] returns `None`.
    pub fn other_clients(&self) -> &Arc<str> {
        &self.other_clients
    }

    /// Counts a completed request, unless every set of counters is locked. `shard` selects the set
    /// to try first, which keeps threads from contending.
    pub fn record_request(&self, shard: usize, request: &CompletedRequest<'_>) {
        if let Some(mut stripe) = self.try_lock_stripe(shard) {
            stripe.record_request(request);
        }
    }

    /// Records a slow request if it is among the slowest of the current second.
    pub fn record_slow_request(&self, shard: usize, request: pb::SlowRequest) {
        if let Some(mut stripe) = self.try_lock_stripe(shard) {
            stripe.record_slow_request(request);
        }
    }

    /// Locks the first available set of counters. Never waits, because a lock holder may stall for
    /// minutes.
    fn try_lock_stripe(&self, shard: usize) -> Option<MutexGuard<'_, TrafficStripe>> {
        (0..INSIGHT_STRIPES)
            .find_map(|offset| self.stripes[(shard + offset) % INSIGHT_STRIPES].try_lock())
    }

    /// Locks the activity history and moves the pending counts into it. Returns `None` if the lock
    /// is not available within two seconds.
    pub fn lock_history(&self) -> Option<MutexGuard<'_, ActivityHistory>> {
        let mut history = self.history.try_lock_for(HISTORY_LOCK_TIMEOUT)?;

        // Skip counters that are locked right now. A later call collects them.
        let stripes = self.stripes.iter().filter_map(|stripe| {
            let mut guard = stripe.try_lock()?;
            Some(std::mem::take(&mut *guard))
        });
        history.collect_pending(stripes);

        // Once the client list is half full, drop the names that are no longer referenced.
        if let Some(mut clients) = self.clients.try_lock()
            && clients.len() > INSIGHT_CLIENTS_MAX / 2
        {
            clients.retain(|name| Arc::strong_count(name) > 1);
        }
        Some(history)
    }
}

fn event_to_proto(event: ClusterEvent) -> pb::Event {
    let truncate = |text: &str| text[..text.floor_char_boundary(INSIGHT_NAME_BYTES_MAX)].to_owned();
    pb::Event {
        time: unix_now_ms(),
        kind: event.kind.name().to_owned(),
        subject: event.subject.map_or(0, |member| member.0),
        text: truncate(&event.text),
        detail: truncate(&event.detail),
        repeats: 0,
    }
}

/// Runs `work`, and returns `None` if it panics. A bug in the statistics must not crash the member.
pub fn contain_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    let result = mainstay_env_os::contain_panic("insight", work);
    result.inspect_err(|error| tracing::warn!(%error, "insight has failed")).ok()
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn unix_now_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as i64)
}

/// Truncates a key to the length stored in traffic rows and slow requests.
pub fn truncate_key(key: &[u8]) -> &[u8] {
    &key[..key.len().min(INSIGHT_NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests;
