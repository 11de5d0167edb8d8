//! Watches: tracks the progress of every watcher, and decides what to send next.
//!
//! The [`Hub`] knows all watch streams and their watchers. A *live* watcher receives each batch of
//! events as it is published. A lagging one receives bounded slices of *history*, read from a view,
//! until it has caught up. When a stream's outbox is full, its watchers start to lag. Publishing
//! never waits for them.
//!
//! Each watcher receives the events of its range from its start revision on: in order, exactly
//! once, and only complete revisions. A progress notification at revision R means that every event
//! up to R was queued before it.
//!
//! The crate has no threads, clock, disk access or protobuf decoding. Time is an argument, and the
//! hub uses its environment through a [`Port`].

mod event;
mod history;
mod hub;
mod index;
mod interval;
mod progress;
mod recent;
mod response;
mod tail;

pub use event::{Event, EventBatch, EventKind, PreviousError};
pub use history::{HistoryError, HistoryRead, HistorySlice, ReadId};
pub use hub::{Config, Create, Filters, Hub, Port, StreamId, WatchCounts, WatcherState};
pub use response::{Body, Events, Header, Message, NO_WATCHER, ReservedEvents, Response};
pub use tail::Tail;
