//! Connection state of a peer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_events::Events;
use mainstay_member_runtime::peer_stats::PeerStats;
use mainstay_types::MemberId;
use parking_lot::Mutex;

use crate::streams::REDIAL;

/// State of the streams and requests between this member and one peer.
#[derive(Debug)]
pub(crate) struct ConnectionStatus {
    peer: MemberId,
    stats: Arc<PeerStats>,
    events: Events,
    links: Mutex<Links>,
}

#[derive(Debug, Default)]
struct Links {
    /// Whether the last attempt worked, which etcd logs and counts.
    active: bool,
    /// Number of streams that bring messages from the peer.
    incoming: u32,
    /// Number of streams that carry messages to the peer.
    outgoing: u32,
    /// Since when there has been a stream in either direction.
    stream_since: Option<Instant>,
    /// Since when the peer counts as connected, with streams in both directions.
    connected_since: Option<Instant>,
}

/// Direction of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    In,
    Out,
}

impl ConnectionStatus {
    pub(crate) fn new(peer: MemberId, stats: Arc<PeerStats>, events: Events) -> ConnectionStatus {
        ConnectionStatus { peer, stats, events, links: Mutex::default() }
    }

    /// Records that a request or a stream worked.
    pub(crate) fn activate(&self) {
        let mut links = self.links.lock();
        if !links.active {
            links.active = true;
            self.stats.active.set(1);
            tracing::info!("peer-id" = %self.peer, "peer became active");
        }
    }

    /// Records a failure of `action` ("dial") on `source` ("stream Message") for `reason`.
    pub(crate) fn deactivate(&self, action: &str, source: &str, reason: &str) {
        let mut links = self.links.lock();
        let peer = self.peer;
        let error = format!("failed to {action} {peer} on {source} ({reason})");
        if links.active {
            links.active = false;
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

    /// Returns whether the last attempt worked.
    pub(crate) fn is_active(&self) -> bool {
        self.links.lock().active
    }

    /// Counts a stream that has opened.
    pub(crate) fn stream_opened(&self, direction: Direction) {
        self.links.lock().count(direction, |count| count + 1);
    }

    /// Counts a stream that has ended.
    pub(crate) fn stream_closed(&self, direction: Direction) {
        self.links.lock().count(direction, |count| count.saturating_sub(1));
    }

    /// Returns whether there is a stream in either direction. Then the peer's process lives, even
    /// if its address refuses connections.
    pub(crate) fn has_stream(&self) -> bool {
        let links = self.links.lock();
        links.incoming > 0 || links.outgoing > 0
    }

    /// Returns for how long messages could go both ways, or `None` while they cannot.
    ///
    /// The time counts from the first stream, as in etcd, because the second one follows with the
    /// next dial. If a direction was missing for longer, the time counts from one dial interval
    /// earlier.
    pub(crate) fn connected_for(&self) -> Option<Duration> {
        self.links.lock().connected_since.map(|since| since.elapsed())
    }

    /// Stops counting the peer as active, because it has left.
    pub(crate) fn clear_active(&self) {
        self.stats.active.set(0);
    }
}

impl Links {
    fn count(&mut self, direction: Direction, change: impl FnOnce(u32) -> u32) {
        self.count_at(Instant::now(), direction, change);
    }

    fn count_at(&mut self, now: Instant, direction: Direction, change: impl FnOnce(u32) -> u32) {
        let count = match direction {
            Direction::In => &mut self.incoming,
            Direction::Out => &mut self.outgoing,
        };
        *count = change(*count);
        if self.incoming == 0 && self.outgoing == 0 {
            self.stream_since = None;
        } else {
            self.stream_since.get_or_insert(now);
        }
        if self.incoming == 0 || self.outgoing == 0 {
            self.connected_since = None;
        } else if self.connected_since.is_none() {
            let one_dial_before = now.checked_sub(REDIAL);
            self.connected_since = self.stream_since.max(one_dial_before);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scripts wait for exactly etcd's five seconds after a member has started. The peer's dial
    /// succeeds up to [`REDIAL`] before ours.
    #[test]
    fn the_time_counts_from_the_first_stream() {
        let begun = Instant::now();
        let at = |millis| begun + Duration::from_millis(millis);
        let mut links = Links::default();
        links.count_at(begun, Direction::Out, |count| count + 1);
        assert_eq!(links.connected_since, None, "messages go one way only");
        links.count_at(at(99), Direction::In, |count| count + 1);
        assert_eq!(links.connected_since, Some(begun));
        // One direction was away for an hour, which the other one must not hide.
        let hour = 3_600_000;
        links.count_at(at(1000), Direction::In, |count| count - 1);
        assert_eq!(links.connected_since, None);
        links.count_at(at(hour), Direction::In, |count| count + 1);
        assert_eq!(links.connected_since, Some(at(hour) - REDIAL));
        links.count_at(at(hour), Direction::In, |count| count - 1);
        links.count_at(at(hour), Direction::Out, |count| count - 1);
        links.count_at(at(hour + 50), Direction::In, |count| count + 1);
        links.count_at(at(hour + 60), Direction::Out, |count| count + 1);
        assert_eq!(links.connected_since, Some(at(hour + 50)));
    }

    #[test]
    fn connected_means_both_ways() {
        let stats = Arc::new(PeerStats::default());
        let status = ConnectionStatus::new(MemberId(2), Arc::clone(&stats), Events::default());
        status.stream_opened(Direction::In);
        status.stream_opened(Direction::In);
        assert_eq!(status.connected_for(), None);
        status.stream_opened(Direction::Out);
        assert!(status.connected_for().is_some());
        status.stream_closed(Direction::In);
        assert!(status.connected_for().is_some(), "one of two is left");
        status.stream_closed(Direction::In);
        assert_eq!(status.connected_for(), None);
        status.activate();
        status.deactivate("dial", "stream Message", "refused");
        status.deactivate("dial", "stream Message", "refused");
        assert_eq!((stats.active.get(), stats.disconnected.get()), (0, 1));
    }
}
