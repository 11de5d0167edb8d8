//! Watches: tracks the progress of every watcher, and decides what to send next.
//!
//! The [`WatchHub`] tracks all watch streams and their watchers. A *batch* holds the events of one
//! revision, and a *synced* watcher receives each batch as it is published. A *lagging* watcher
//! instead receives past events in bounded *chunks* until it has caught up. Each stream queues its
//! responses in an *outbox*. When the outbox is full, the stream's watchers start to lag, so
//! publishing never waits for a slow client.
//!
//! Each watcher receives the events of its range from its start revision on: in order, exactly
//! once, and only complete revisions. A progress notification at revision R means that every event
//! up to R was queued before it.
//!
//! The crate does not depend on the store, threads, a clock or generated protobuf types. The caller
//! passes in the current time, and performs all I/O by implementing [`WatchHost`]. Start reading at
//! [`WatchHub::create`] and [`WatchHub::publish`].
//!
//! # Examples
//!
//! ```
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use bytes::Bytes;
//! use mainstay_types::KeyRange;
//! use mainstay_watch::*;
//!
//! struct Outbox(Vec<WatchReply>);
//!
//! impl WatchHost for Outbox {
//!     fn try_send(&mut self, _: WatchStreamId, response: WatchReply) -> bool {
//!         self.0.push(response);
//!         true
//!     }
//!     // ...
//! #   fn force_send(&mut self, _: WatchStreamId, response: WatchReply) {
//! #       self.0.push(response);
//! #   }
//! #   fn read_prev_kv(&mut self, _: &[u8], _: i64) -> Result<Option<Bytes>, NeedsHistory> {
//! #       Ok(None)
//! #   }
//! #   fn start_history_read(&mut self, _: HistoryRead) {}
//! }
//!
//! let progress_interval = Duration::from_secs(600);
//! let config = WatchHubConfig { revision: 1, compact_revision: 0, progress_interval, seed: 0 };
//! let mut hub = WatchHub::new(config);
//! let mut outbox = Outbox(Vec::new());
//! let request = CreateWatcher {
//!     range: KeyRange::single("key".into()),
//!     start_revision: 0,
//!     filters: WatchFilters::default(),
//!     prev_kv: false,
//!     progress_notify: false,
//!     fragment: false,
//!     watch_id: 0,
//! };
//! hub.open_stream(WatchStreamId(1), Duration::ZERO);
//! hub.create(WatchStreamId(1), request, &mut outbox);
//! assert_eq!(outbox.0[0].body, WatchResponseBody::Created);
//!
//! let event =
//!     WatchEvent { kind: EventKind::Put, key: "key".into(), kv: Bytes::new(), prev_kv: None };
//! hub.publish(Arc::new(EventBatch { revision: 2, events: vec![event] }), &mut outbox);
//! assert_eq!(outbox.0[1].events().len(), 1);
//! ```
mod event;
mod history;
mod hub;
mod index;
mod interval;
mod pacing;
mod progress;
mod recent;
mod response;
mod tail;

pub use event::{EventBatch, EventKind, NeedsHistory, WatchEvent};
pub use history::{
    DiskQueue, EventDemand, HistoryChunk, HistoryError, HistoryRead, HistoryReadId, RowSource,
};
pub use hub::{
    CreateWatcher, WatchCounts, WatchFilters, WatchHost, WatchHub, WatchHubConfig, WatchStreamId,
    WatcherState,
};
pub use response::{
    EncodedEvents, NO_WATCHER, ReservedEvents, WatchMessage, WatchReply, WatchResponseBody,
    WatchResponseHeader,
};
pub use tail::MessageTail;
