//! Connection state of a peer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_events::EventSink;
use mainstay_member_runtime::peer_stats::PeerStats;
use mainstay_types::MemberId;
use parking_lot::Mutex;

use crate::streams::REDIAL_INTERVAL;

/// State of the streams and requests between this member and one peer.
#[derive(Debug)]
pub(crate) struct ConnectionStatus {
    peer: MemberId,
    stats: Arc<PeerStats>,
    events: EventSink,
    state: Mutex<LinkState>,
}

#[derive(Debug, Default)]
struct LinkState {
    /// Whether the last request or stream succeeded. Changes are logged and counted, as in etcd.
    is_active: bool,
    /// Number of streams that carry messages from the peer.
    incoming_streams: u32,
    /// Number of streams that carry messages to the peer.
    outgoing_streams: u32,
    /// Since when at least one stream has been open, in either direction.
    first_stream_time: Option<Instant>,
    /// Since when the peer has counted as connected in both directions.
    connected_since: Option<Instant>,
}

/// The direction in which a stream carries messages, as seen from this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamDirection {
    Incoming,
    Outgoing,
}

impl ConnectionStatus {
    pub(crate) fn new(
        peer: MemberId,
        stats: Arc<PeerStats>,
        events: EventSink,
    ) -> ConnectionStatus {
        ConnectionStatus { peer, stats, events, state: Mutex::default() }
    }

    /// Marks the peer as active after a successful request or stream.
    pub(crate) fn activate(&self) {
        let mut state = self.state.lock();
        if !state.is_active {
            state.is_active = true;
            self.stats.active.set(1);
            tracing::info!("peer-id" = %self.peer, "peer became active");
        }
    }

    /// Marks the peer as inactive because `action` (such as "dial") failed on `source` (such as
    /// "stream Message").
    pub(crate) fn deactivate(&self, action: &str, source: &str, reason: &str) {
        let mut state = self.state.lock();
        let peer = self.peer;
        let error = format!("failed to {action} {peer} on {source} ({reason})");

        if state.is_active {
            state.is_active = false;
            self.stats.active.set(0);
            self.stats.disconnected.inc();
            mainstay_events::emit!(
                self.events,
                Peer(peer),
                warn,
                "peer-id" = %peer,
                error = error,
                "peer became inactive (message send to peer failed)"
            );
        } else {
            tracing::debug!("peer-id" = %peer, error, "peer deactivated again");
        }
    }

    /// Returns whether the last request or stream succeeded.
    pub(crate) fn is_active(&self) -> bool {
        self.state.lock().is_active
    }

    pub(crate) fn record_stream_opened(&self, direction: StreamDirection) {
        self.state.lock().update_stream_count(direction, |count| count + 1);
    }

    pub(crate) fn record_stream_closed(&self, direction: StreamDirection) {
        self.state.lock().update_stream_count(direction, |count| count.saturating_sub(1));
    }

    /// Returns whether a stream is open in either direction. If so, the peer's process is alive,
    /// even if its address refuses connections.
    pub(crate) fn has_stream(&self) -> bool {
        let state = self.state.lock();
        state.incoming_streams > 0 || state.outgoing_streams > 0
    }

    /// Returns how long the peer has been connected in both directions, or `None` if it is not.
    ///
    /// As in etcd, the time is measured from when the first stream opened, because the stream in
    /// the other direction normally opens within one redial interval. If that stream opened later,
    /// the time is measured from one redial interval before it opened.
    pub(crate) fn connected_for(&self) -> Option<Duration> {
        self.state.lock().connected_since.map(|since| since.elapsed())
    }

    /// Resets the `active` metric for a peer that has been stopped.
    pub(crate) fn reset_active_metric(&self) {
        self.stats.active.set(0);
    }
}

impl LinkState {
    fn update_stream_count(&mut self, direction: StreamDirection, change: impl FnOnce(u32) -> u32) {
        self.update_stream_count_at(Instant::now(), direction, change);
    }

    fn update_stream_count_at(
        &mut self,
        now: Instant,
        direction: StreamDirection,
        change: impl FnOnce(u32) -> u32,
    ) {
        let count = match direction {
            StreamDirection::Incoming => &mut self.incoming_streams,
            StreamDirection::Outgoing => &mut self.outgoing_streams,
        };
        *count = change(*count);

        if self.incoming_streams == 0 && self.outgoing_streams == 0 {
            self.first_stream_time = None;
        } else {
            self.first_stream_time.get_or_insert(now);
        }

        if self.incoming_streams == 0 || self.outgoing_streams == 0 {
            self.connected_since = None;
        } else if self.connected_since.is_none() {
            let previous_dial_time = now.checked_sub(REDIAL_INTERVAL);
            self.connected_since = self.first_stream_time.max(previous_dial_time);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// etcd requires five seconds of connection before a membership change, and scripts wait
    /// exactly that long. Measuring from the stream in the second direction, which can open up to
    /// [`REDIAL_INTERVAL`] later, would make those scripts fail.
    #[test]
    fn connected_time_is_measured_from_first_stream() {
        let start_time = Instant::now();
        let after_ms = |millis| start_time + Duration::from_millis(millis);
        let mut state = LinkState::default();

        state.update_stream_count_at(start_time, StreamDirection::Outgoing, |count| count + 1);
        assert_eq!(state.connected_since, None, "messages go one way only");
        state.update_stream_count_at(after_ms(99), StreamDirection::Incoming, |count| count + 1);
        assert_eq!(state.connected_since, Some(start_time));

        // An hour-long outage in one direction must not be hidden by the other direction.
        let hour_ms = 3_600_000;
        state.update_stream_count_at(after_ms(1000), StreamDirection::Incoming, |count| count - 1);
        assert_eq!(state.connected_since, None);
        state.update_stream_count_at(after_ms(hour_ms), StreamDirection::Incoming, |count| {
            count + 1
        });
        assert_eq!(state.connected_since, Some(after_ms(hour_ms) - REDIAL_INTERVAL));

        // Once all streams have closed, the time is again measured from the first new one.
        state.update_stream_count_at(after_ms(hour_ms), StreamDirection::Incoming, |count| {
            count - 1
        });
        state.update_stream_count_at(after_ms(hour_ms), StreamDirection::Outgoing, |count| {
            count - 1
        });
        state.update_stream_count_at(after_ms(hour_ms + 50), StreamDirection::Incoming, |count| {
            count + 1
        });
        state.update_stream_count_at(after_ms(hour_ms + 60), StreamDirection::Outgoing, |count| {
            count + 1
        });
        assert_eq!(state.connected_since, Some(after_ms(hour_ms + 50)));
    }

    #[test]
    fn peer_is_connected_only_with_streams_in_both_directions() {
        let stats = Arc::new(PeerStats::default());
        let status = ConnectionStatus::new(MemberId(2), Arc::clone(&stats), EventSink::default());

        status.record_stream_opened(StreamDirection::Incoming);
        status.record_stream_opened(StreamDirection::Incoming);
        assert_eq!(status.connected_for(), None);
        status.record_stream_opened(StreamDirection::Outgoing);
        assert!(status.connected_for().is_some());

        status.record_stream_closed(StreamDirection::Incoming);
        assert!(status.connected_for().is_some(), "one incoming stream is still open");
        status.record_stream_closed(StreamDirection::Incoming);
        assert_eq!(status.connected_for(), None);

        status.activate();
        status.deactivate("dial", "stream Message", "refused");
        status.deactivate("dial", "stream Message", "refused");
        assert_eq!((stats.active.get(), stats.disconnected.get()), (0, 1));
    }
}
