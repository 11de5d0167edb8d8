//! Audit records of refused TLS handshakes.
//!
//! Any client can cause such a record without credentials, so their rate is limited. An attacker
//! who is refused a thousand times per second must not fill the disk, nor push other records out
//! when the log file is rotated.

use std::sync::Arc;
use std::time::Instant;

use mainstay_audit::{AuditLog, AuditRecord, CallProtocol, HANDSHAKE_CALL_NAMES, RequestSummary};
use mainstay_grpc::Code;
use mainstay_logging::now_micros;
use mainstay_types::limits::{AUDIT_REFUSALS_BURST, AUDIT_REFUSALS_INTERVAL};
use parking_lot::Mutex;

/// Rate-limited recorder of refused handshakes. Clones share the limit.
#[derive(Clone)]
pub(crate) struct HandshakeRefusalRecorder {
    audit_log: AuditLog,
    rate_limit: Arc<Mutex<TokenBucket>>,
}

struct TokenBucket {
    /// Number of records that may be written before the next refill.
    tokens: u32,
    last_refill: Instant,
    /// Refusals that were not recorded since the last record.
    skipped_count: u64,
}

impl TokenBucket {
    /// Takes a token and returns the number of refusals skipped since the last record. If no token
    /// is available, counts this refusal as skipped and returns `None`.
    fn try_acquire(&mut self, now: Instant) -> Option<u64> {
        let elapsed = now.saturating_duration_since(self.last_refill);
        let new_tokens = elapsed.as_nanos() / AUDIT_REFUSALS_INTERVAL.as_nanos();
        if new_tokens > 0 {
            let new_tokens = u32::try_from(new_tokens).unwrap_or(u32::MAX);
            self.tokens = self.tokens.saturating_add(new_tokens).min(AUDIT_REFUSALS_BURST);
            self.last_refill = now;
        }

        if self.tokens == 0 {
            self.skipped_count += 1;
            return None;
        }
        self.tokens -= 1;
        Some(std::mem::take(&mut self.skipped_count))
    }
}

impl HandshakeRefusalRecorder {
    pub(crate) fn new(audit_log: AuditLog) -> HandshakeRefusalRecorder {
        let rate_limit = TokenBucket {
            tokens: AUDIT_REFUSALS_BURST,
            last_refill: Instant::now(),
            skipped_count: 0,
        };
        HandshakeRefusalRecorder { audit_log, rate_limit: Arc::new(Mutex::new(rate_limit)) }
    }

    /// Records a refused handshake, unless the rate limit is reached.
    pub(crate) fn record(&self, is_peer: bool, remote_addr: &str, reason: &str) {
        let call = HANDSHAKE_CALL_NAMES[usize::from(is_peer)];
        if !self.audit_log.may_record(call) {
            return;
        }
        let Some(skipped_count) = self.rate_limit.lock().try_acquire(Instant::now()) else {
            return;
        };
        let Some(slot) = self.audit_log.try_reserve() else { return };

        let mut summary = RequestSummary::default();
        summary.detail = (skipped_count > 0).then(|| format!("{skipped_count} more before it"));
        let record = AuditRecord {
            start_micros: now_micros(),
            call,
            api: CallProtocol::Tls,
            remote: remote_addr.to_owned(),
            request: Some(summary),
            code: Code::Unauthenticated.name(),
            message: reason.to_owned(),
            ..AuditRecord::default()
        };
        self.audit_log.record(slot, record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_rate_limit_caps_burst_and_counts_skipped_refusals() {
        let start = Instant::now();
        let mut rate_limit =
            TokenBucket { tokens: AUDIT_REFUSALS_BURST, last_refill: start, skipped_count: 0 };
        let recorded_count =
            (0..100_000).filter(|_| rate_limit.try_acquire(start).is_some()).count();
        assert_eq!(recorded_count, AUDIT_REFUSALS_BURST as usize);

        let next_refill = start + AUDIT_REFUSALS_INTERVAL;
        assert_eq!(
            rate_limit.try_acquire(next_refill),
            Some(100_000 - u64::from(AUDIT_REFUSALS_BURST))
        );
        assert_eq!(rate_limit.try_acquire(next_refill), None);

        let time_after_long_idle =
            next_refill + AUDIT_REFUSALS_INTERVAL * 10 * AUDIT_REFUSALS_BURST;
        let recorded_count =
            (0..100_000).filter(|_| rate_limit.try_acquire(time_after_long_idle).is_some()).count();
        assert_eq!(
            recorded_count, AUDIT_REFUSALS_BURST as usize,
            "tokens are capped at the burst size"
        );
    }
}
