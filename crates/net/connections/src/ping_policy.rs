//! Limits how often a client may ping (`--grpc-keepalive-min-time`), following grpc-go's rules.
//!
//! Pings must be at least the configured time apart while the client has open calls, and two hours
//! apart otherwise. Sending a response resets the violation count. The third violation closes the
//! connection.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::raft_handler::InFlightCount;

/// Minimum time between pings from a client with no open calls (grpc-go's `defaultPingTimeout`).
const IDLE_PING_INTERVAL_MIN: Duration = Duration::from_hours(2);
/// Number of tolerated violations (grpc-go's `maxPingStrikes`).
const PING_STRIKES_MAX: u8 = 2;

/// Enforces the ping rate limit on one connection.
pub struct PingPolicy {
    min_time: Duration,
    open_calls: InFlightCount,
    last_ping: Option<Instant>,
    strikes: u8,
    /// Whether the server has sent anything but ping responses since the last ping. Go counts only
    /// headers and data. Here, window updates count too.
    has_responded: bool,
    /// The highest stream ID that the client has used.
    last_stream_id: u32,
    go_away: PingGoAway,
}

/// The GOAWAY frame for a client that has pinged too often.
#[derive(Clone, Default)]
pub struct PingGoAway(Rc<Cell<Option<u32>>>);

impl PingGoAway {
    /// Returns the encoded GOAWAY frame (RFC 9113, 6.8) if the client has violated the policy.
    /// Its debug data makes Go's client ping less often.
    pub fn frame(&self) -> Option<Vec<u8>> {
        const GOAWAY: u8 = 7;
        const ENHANCE_YOUR_CALM: u32 = 11;
        const DEBUG_DATA: &[u8] = b"too_many_pings";

        let last_stream_id = self.0.get()?;
        let payload_len = 8 + DEBUG_DATA.len() as u8;
        let mut frame = vec![0, 0, payload_len, GOAWAY, 0, 0, 0, 0, 0];
        frame.extend(last_stream_id.to_be_bytes());
        frame.extend(ENHANCE_YOUR_CALM.to_be_bytes());
        frame.extend(DEBUG_DATA);
        Some(frame)
    }
}

impl PingPolicy {
    /// Creates a policy that allows one ping per `min_time` while calls are open. If the client
    /// pings too often, `go_away` provides the frame to send.
    pub fn new(min_time: Duration, open_calls: InFlightCount, go_away: PingGoAway) -> PingPolicy {
        PingPolicy {
            min_time,
            open_calls,
            last_ping: None,
            strikes: 0,
            has_responded: false,
            last_stream_id: 0,
            go_away,
        }
    }

    /// Records the stream ID of a HEADERS frame.
    pub(super) fn on_headers(&mut self, stream_id: u32) {
        self.last_stream_id = self.last_stream_id.max(stream_id);
    }

    /// Records that the server has sent something other than an acknowledgment.
    pub(super) fn on_response(&mut self) {
        self.has_responded = true;
    }

    /// Records a ping and checks it against the rate limit.
    ///
    /// # Errors
    /// Fails if the client has pinged too often.
    pub(super) fn on_ping(&mut self, now: Instant) -> io::Result<()> {
        let previous_ping = self.last_ping.replace(now);
        if std::mem::take(&mut self.has_responded) {
            self.strikes = 0;
            return Ok(());
        }

        let min_interval =
            if self.open_calls.count() == 0 { IDLE_PING_INTERVAL_MIN } else { self.min_time };
        if previous_ping.is_some_and(|previous_ping| now < previous_ping + min_interval) {
            self.strikes += 1;
        }
        if self.strikes > PING_STRIKES_MAX {
            self.go_away.0.set(Some(self.last_stream_id));
            return Err(io::Error::other("too many pings"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pings at each of the times in `seconds`, and returns the time of the first rejected ping.
    fn find_rejected_ping(policy: &mut PingPolicy, seconds: &[u64]) -> Option<u64> {
        let start = Instant::now();
        seconds.iter().copied().find(|&second| {
            let ping_time = start + Duration::from_secs(second);
            policy.on_ping(ping_time).is_err()
        })
    }

    #[test]
    fn ping_policy_rejects_third_early_ping() {
        let open_calls = InFlightCount::default();
        let new_policy =
            || PingPolicy::new(Duration::from_secs(5), open_calls.clone(), PingGoAway::default());

        // Without calls, pings must be two hours apart. The first one is always accepted.
        assert_eq!(find_rejected_ping(&mut new_policy(), &[0, 10, 20, 30]), Some(30));
        assert_eq!(find_rejected_ping(&mut new_policy(), &[0, 7200, 14400, 21600]), None);

        let call = open_calls.enter();
        assert_eq!(find_rejected_ping(&mut new_policy(), &[0, 10, 20, 30, 35, 40]), None);
        assert_eq!(find_rejected_ping(&mut new_policy(), &[0, 4, 8, 13, 17, 18]), Some(17));

        // A response resets the number of strikes, and the next ping is accepted.
        let mut policy = new_policy();
        assert_eq!(find_rejected_ping(&mut policy, &[0, 1, 2]), None);
        policy.on_response();
        assert_eq!(find_rejected_ping(&mut policy, &[3, 4, 5, 6]), Some(6));
        drop(call);
    }

    #[test]
    fn goaway_contains_last_stream_id_and_reason() {
        let go_away = PingGoAway::default();
        let mut policy =
            PingPolicy::new(Duration::from_secs(5), InFlightCount::default(), go_away.clone());
        policy.on_headers(7);
        assert_eq!(go_away.frame(), None);

        assert_eq!(find_rejected_ping(&mut policy, &[0, 1, 2, 3]), Some(3));
        let frame = go_away.frame().expect("a ping was rejected");
        assert_eq!(frame[..17], [0, 0, 22, 7, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 11]);
        assert_eq!(&frame[17..], b"too_many_pings");
    }
}
