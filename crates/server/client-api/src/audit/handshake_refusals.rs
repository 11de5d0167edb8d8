//! Audit records of refused TLS handshakes.
//!
//! Any client can cause such a record without credentials, so their rate is limited. An attacker
//! who is refused a thousand times per second must not fill the disk, nor push other records out
//! when the log file is rotated.

use std::sync::Arc;
use std::time::Instant;

use mainstay_audit::{Api, AuditLog, Record, RequestSummary};
use mainstay_grpc::Code;
use mainstay_logging::now_micros;
use mainstay_types::limits::{AUDIT_REFUSALS_BURST, AUDIT_REFUSALS_INTERVAL};
use parking_lot::Mutex;

/// Names of refused handshakes in the audit log and its policy: from clients, and from members.
pub const HANDSHAKES: [&str; 2] = ["tls.Client/Handshake", "tls.Peer/Handshake"];

/// Rate-limited recorder of refused handshakes. Clones share the limit.
#[derive(Clone)]
pub(crate) struct HandshakeRefusals {
    audit_log: AuditLog,
    rate_limit: Arc<Mutex<RateLimit>>,
}

struct RateLimit {
    /// Number of records that may be written now, and when it was last raised.
    allowed: u32,
    filled: Instant,
    /// Refusals that were not recorded since the last record.
    skipped: u64,
}

impl RateLimit {
    /// Returns how many refusals were skipped before this one, or `None` if this one is skipped
    /// too.
    fn next(&mut self, now: Instant) -> Option<u64> {
        let since = now.saturating_duration_since(self.filled);
        let more = since.as_nanos() / AUDIT_REFUSALS_INTERVAL.as_nanos();
        if more > 0 {
            let more = u32::try_from(more).unwrap_or(u32::MAX);
            self.allowed = self.allowed.saturating_add(more).min(AUDIT_REFUSALS_BURST);
            self.filled = now;
        }
        if self.allowed == 0 {
            self.skipped += 1;
            return None;
        }
        self.allowed -= 1;
        Some(std::mem::take(&mut self.skipped))
    }
}

impl HandshakeRefusals {
    pub(crate) fn new(audit_log: AuditLog) -> HandshakeRefusals {
        let allowed = AUDIT_REFUSALS_BURST;
        let filled = Instant::now();
        let rate_limit = RateLimit { allowed, filled, skipped: 0 };
        HandshakeRefusals { audit_log, rate_limit: Arc::new(Mutex::new(rate_limit)) }
    }

    /// Records a refused handshake, unless the rate limit is reached.
    pub(crate) fn record(&self, of_peer: bool, remote: &str, why: &str) {
        let call = HANDSHAKES[usize::from(of_peer)];
        if !self.audit_log.may_record(call) {
            return;
        }
        let Some(passed_over) = self.rate_limit.lock().next(Instant::now()) else { return };
        let Some(slot) = self.audit_log.try_reserve() else { return };
        let mut asked = RequestSummary::default();
        asked.detail = (passed_over > 0).then(|| format!("{passed_over} more before it"));
        let record = Record {
            begun_micros: now_micros(),
            call,
            api: Api::Tls,
            remote: remote.to_owned(),
            request: Some(asked),
            code: Code::Unauthenticated.name(),
            message: why.to_owned(),
            ..Record::default()
        };
        self.audit_log.record(slot, record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_refusals_is_a_few_lines_that_count_the_rest() {
        let begun = Instant::now();
        let mut rate_limit = RateLimit { allowed: AUDIT_REFUSALS_BURST, filled: begun, skipped: 0 };
        let told = (0..100_000).filter(|_| rate_limit.next(begun).is_some()).count();
        assert_eq!(told, AUDIT_REFUSALS_BURST as usize);
        let later = begun + AUDIT_REFUSALS_INTERVAL;
        assert_eq!(rate_limit.next(later), Some(100_000 - u64::from(AUDIT_REFUSALS_BURST)));
        assert_eq!(rate_limit.next(later), None);
        let much_later = later + AUDIT_REFUSALS_INTERVAL * 10 * AUDIT_REFUSALS_BURST;
        let told = (0..100_000).filter(|_| rate_limit.next(much_later).is_some()).count();
        assert_eq!(told, AUDIT_REFUSALS_BURST as usize, "no more is saved up");
    }
}
