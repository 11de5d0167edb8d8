//! Limit for the pings of a client (`--grpc-keepalive-min-time`), with the rules of grpc-go.
//!
//! Pings must be at least a minimum time apart: the time of the flag while the client has open
//! calls, else two hours. A response resets the count of violations. The third violation ends the
//! connection.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::raft_handler::InFlightCount;

/// Minimum time between pings of a client without calls (grpc-go's `defaultPingTimeout`).
const IDLE_TIME: Duration = Duration::from_secs(2 * 60 * 60);
/// Number of tolerated violations (grpc-go's `maxPingStrikes`).
const PING_STRIKES_MAX: u8 = 2;

/// The pings of one connection.
pub struct PingPolicy {
    min_time: Duration,
    /// Open calls of the connection.
    calls: InFlightCount,
    last: Option<Instant>,
    strikes: u8,
    /// Whether the server has sent anything but ping responses since the last ping. Go counts only
    /// headers and data. Here, window updates count too.
    answered: bool,
    /// Highest stream id of the client.
    stream: u32,
    goaway: GoAway,
}

/// The GOAWAY frame for a client that has pinged too often.
#[derive(Clone, Default)]
pub struct GoAway(Rc<Cell<Option<u32>>>);

impl GoAway {
    /// Returns the frame, if the client was refused: GOAWAY (RFC 9113, 6.8) with ENHANCE_YOUR_CALM.
    /// The text tells Go's client to ping less often.
    pub fn frame(&self) -> Option<Vec<u8>> {
        const WORDS: &[u8] = b"too_many_pings";
        let stream = self.0.get()?;
        let mut frame = vec![0, 0, 8 + WORDS.len() as u8, 7, 0, 0, 0, 0, 0];
        frame.extend(stream.to_be_bytes());
        frame.extend(11_u32.to_be_bytes());
        frame.extend(WORDS);
        Some(frame)
    }
}

impl PingPolicy {
    /// Allows pings that are `min_time` apart while `calls` are open. `go_away` receives the frame
    /// for a client that pings too often.
    pub fn new(min_time: Duration, calls: InFlightCount, go_away: GoAway) -> PingPolicy {
        PingPolicy {
            min_time,
            calls,
            last: None,
            strikes: 0,
            answered: false,
            stream: 0,
            goaway: go_away,
        }
    }

    /// Notes the stream of a HEADERS frame.
    pub(super) fn on_headers(&mut self, stream: u32) {
        self.stream = self.stream.max(stream);
    }

    /// Notes that the server has sent something.
    pub(super) fn on_response(&mut self) {
        self.answered = true;
    }

    /// Checks a ping.
    ///
    /// # Errors
    /// The client has pinged too often.
    pub(super) fn on_ping(&mut self, now: Instant) -> io::Result<()> {
        let last = self.last.replace(now);
        if std::mem::take(&mut self.answered) {
            self.strikes = 0;
            return Ok(());
        }
        let time = if self.calls.count() == 0 { IDLE_TIME } else { self.min_time };
        if last.is_some_and(|last| now < last + time) {
            self.strikes += 1;
        }
        if self.strikes > PING_STRIKES_MAX {
            self.goaway.0.set(Some(self.stream));
            return Err(io::Error::other("too many pings"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first refused ping of those at these seconds.
    fn refused(pings: &mut PingPolicy, seconds: &[u64]) -> Option<u64> {
        let start = Instant::now();
        let mut came = |at: &u64| pings.on_ping(start + Duration::from_secs(*at));
        seconds.iter().find(|at| came(at).is_err()).copied()
    }

    #[test]
    fn the_third_ping_that_comes_too_soon_is_one_too_many() {
        let calls = InFlightCount::default();
        let fresh = || PingPolicy::new(Duration::from_secs(5), calls.clone(), GoAway::default());
        // Without calls, pings must be two hours apart. The first one is always accepted.
        assert_eq!(refused(&mut fresh(), &[0, 10, 20, 30]), Some(30));
        assert_eq!(refused(&mut fresh(), &[0, 7200, 14400, 21600]), None);
        let call = calls.enter();
        assert_eq!(refused(&mut fresh(), &[0, 10, 20, 30, 35, 40]), None);
        assert_eq!(refused(&mut fresh(), &[0, 4, 8, 13, 17, 18]), Some(17));
        // A response resets the count, and the next ping is accepted.
        let mut pings = fresh();
        assert_eq!(refused(&mut pings, &[0, 1, 2]), None);
        pings.on_response();
        assert_eq!(refused(&mut pings, &[3, 4, 5, 6]), Some(6));
        drop(call);
    }

    #[test]
    fn the_farewell_names_the_last_stream_and_the_reason() {
        let go_away = GoAway::default();
        let mut pings =
            PingPolicy::new(Duration::from_secs(5), InFlightCount::default(), go_away.clone());
        pings.on_headers(7);
        assert_eq!(go_away.frame(), None);
        assert_eq!(refused(&mut pings, &[0, 1, 2, 3]), Some(3));
        let frame = go_away.frame().expect("it was refused");
        assert_eq!(frame[..17], [0, 0, 22, 7, 0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 11]);
        assert_eq!(&frame[17..], b"too_many_pings");
    }
}
