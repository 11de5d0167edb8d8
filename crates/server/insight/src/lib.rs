//! What a member counts about its clients, and reports about its keys (docs/design/insight.md).
//!
//! Threads that serve requests write to [`Insight`], and never wait for it. One thread moves their
//! counts into the past once per second. Nothing here is replicated, and no decision of raft or
//! apply reads it.

mod keys;
mod leases;
mod past;
mod period;
mod settings;
mod tally;
mod trace;
mod traffic;

use std::collections::BTreeSet;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mainstay_events::{ClusterEvent, Events};
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::{
    INSIGHT_CLIENTS_MAX, INSIGHT_EVENTS_WAITING_MAX, INSIGHT_NAME_BYTES_MAX, INSIGHT_STRIPES,
};
use parking_lot::{Mutex, MutexGuard};

pub use keys::{KeySelection, history, keys, live_bytes, prefix_range, usage};
pub use leases::{LeaseTally, lease_groups};
pub use past::Past;
pub use period::{LATENCY_BUCKETS, add_counts, bucket_of, merge, percentile, weight};
pub use settings::{Settings, SettingsError};
pub use tally::{Tally, group_of};
pub use trace::{Attribute, Trace, TraceParent};
pub use traffic::Request;

use traffic::Stripe;

/// The name of all clients beyond [`INSIGHT_CLIENTS_MAX`].
const OTHER_CLIENTS: &str = "(others)";
/// Time for which a report waits for the thread that closes periods.
const PAST_TIMEOUT: Duration = Duration::from_secs(2);

/// Counts, events and settings of one member.
pub struct Insight {
    /// Settings that change without a restart.
    pub settings: Settings,
    /// Takes the traces of sampled calls. The function must not block.
    pub tracer: OnceLock<Box<dyn Fn(Trace) + Send + Sync>>,
    /// Records the member's events.
    pub events: Events,
    counts_requests: bool,
    stripes: [Mutex<Stripe>; INSIGHT_STRIPES],
    clients: Mutex<BTreeSet<Arc<str>>>,
    other_clients: Arc<str>,
    past: Mutex<Past>,
}

impl Default for Insight {
    fn default() -> Insight {
        Insight::new(Settings::default(), true)
    }
}

impl std::fmt::Debug for Insight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Insight").finish_non_exhaustive()
    }
}

impl Insight {
    /// `counts_requests` is `--insight`.
    pub fn new(mut settings: Settings, counts_requests: bool) -> Insight {
        let (sender, waiting) = sync_channel(INSIGHT_EVENTS_WAITING_MAX);
        // If the queue is full, the event is only in the log.
        let events = Events::new(move |event| drop(sender.try_send(event_to_proto(event))));
        settings.events = events.clone();

        Insight {
            settings,
            tracer: OnceLock::new(),
            counts_requests,
            stripes: Default::default(),
            clients: Mutex::default(),
            other_clients: OTHER_CLIENTS.into(),
            events,
            past: Mutex::new(Past::new(waiting, now())),
        }
    }

    /// Returns whether requests are counted.
    pub fn counts_requests(&self) -> bool {
        self.counts_requests
    }

    /// Returns the shared name of a client, or `None` while another thread has the list.
    pub fn client(&self, user: &str, address: &str) -> Option<Arc<str>> {
        let host = address.rsplit_once(':').map_or("local", |(host, _)| host);
        let user = &user[..user.floor_char_boundary(INSIGHT_NAME_BYTES_MAX / 4)];
        let name = format!("{user} {host}");
        let mut clients = self.clients.try_lock()?;
        if !clients.contains(name.trim_start()) && clients.len() < INSIGHT_CLIENTS_MAX {
            clients.insert(name.trim_start().into());
        }
        Some(Arc::clone(clients.get(name.trim_start()).unwrap_or(&self.other_clients)))
    }

    /// Returns the name for a client that [`Insight::client`] has not named.
    pub fn other_clients(&self) -> &Arc<str> {
        &self.other_clients
    }

    /// Counts a request that has ended. `shard` spreads the threads over the tables.
    pub fn count(&self, shard: usize, request: &Request<'_>) {
        self.free_stripe(shard).into_iter().for_each(|mut stripe| stripe.count(request));
    }

    /// Keeps a slow request, if it is among the slowest of its second.
    pub fn add_slow(&self, shard: usize, slow: pb::SlowRequest) {
        if let Some(mut stripe) = self.free_stripe(shard) {
            stripe.add_slow(slow);
        }
    }

    /// Returns the first stripe that no thread holds. The holder may stall for minutes.
    fn free_stripe(&self, shard: usize) -> Option<MutexGuard<'_, Stripe>> {
        (0..INSIGHT_STRIPES).find_map(|n| self.stripes[(shard + n) % INSIGHT_STRIPES].try_lock())
    }

    /// Returns the past with everything counted so far, or `None` if another thread keeps it.
    pub fn past(&self) -> Option<MutexGuard<'_, Past>> {
        let mut past = self.past.try_lock_for(PAST_TIMEOUT)?;
        let stripes = self
            .stripes
            .iter()
            .filter_map(|it| it.try_lock().map(|mut it| std::mem::take(&mut *it)));
        past.take_in(stripes);
        if let Some(mut clients) =
            self.clients.try_lock().filter(|it| it.len() > INSIGHT_CLIENTS_MAX / 2)
        {
            clients.retain(|name| Arc::strong_count(name) > 1);
        }
        Some(past)
    }
}

fn event_to_proto(event: ClusterEvent) -> pb::Event {
    let truncate = |text: &str| text[..text.floor_char_boundary(INSIGHT_NAME_BYTES_MAX)].to_owned();
    pb::Event {
        time: now(),
        kind: event.kind.name().to_owned(),
        subject: event.subject.map_or(0, |member| member.0),
        text: truncate(&event.text),
        detail: truncate(&event.detail),
        repeats: 0,
    }
}

/// Runs work of insight, which must not end the member. Returns `None` after a panic.
pub fn contained<T>(work: impl FnOnce() -> T) -> Option<T> {
    let result = mainstay_env_os::contain("insight", work);
    result.inspect_err(|error| tracing::warn!(%error, "insight has failed")).ok()
}

/// Returns the milliseconds since 1970.
pub fn now() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64)
}

/// Returns the part of a key that traffic and slow requests keep.
pub fn short_name(key: &[u8]) -> &[u8] {
    &key[..key.len().min(INSIGHT_NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests;
