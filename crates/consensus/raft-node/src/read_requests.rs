//! Assigns IDs to ReadIndex requests. The IDs serve as the contexts in Raft messages.
//!
//! A retried request needs a new ID. An upstream leader looks requests up by context, so it would
//! mistake an old heartbeat response for a confirmation of the retry, and of all reads queued
//! before it (etcd issue 20418).

use std::collections::VecDeque;

/// Maximum number of unconfirmed reads that are tracked individually.
const TRACKED_READS_MAX: usize = 1_024;

#[derive(Clone, Debug, Hash)]
struct UnconfirmedRead {
    ctx: u64,
    /// A response to this request, or to any later one, confirms the read.
    first_request_id: u64,
}

/// Maps request IDs to the reads for which the requests were sent.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ReadRequests {
    last_request_id: u64,
    /// Ordered from oldest to newest.
    reads: VecDeque<UnconfirmedRead>,
}

impl ReadRequests {
    /// Returns a new request ID for the read `ctx`, which must be the newest read.
    pub(crate) fn start_request(&mut self, ctx: u64) -> u64 {
        self.last_request_id += 1;
        if self.reads.back().is_none_or(|read| read.ctx != ctx) {
            // Evicting a read is harmless, because confirming the new read also confirms older
            // ones.
            self.reads.truncate(TRACKED_READS_MAX - 1);
            self.reads.push_back(UnconfirmedRead { ctx, first_request_id: self.last_request_id });
        }
        self.last_request_id
    }

    /// Returns a new request ID that no read is waiting for yet.
    pub(crate) fn start_probe(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    /// Confirms the pending reads that started before the request, and returns the newest one.
    pub(crate) fn confirm(&mut self, request_id: u64) -> Option<u64> {
        // Ignore unknown IDs, which were issued before this member restarted.
        if request_id > self.last_request_id {
            return None;
        }
        let confirmed_count =
            self.reads.partition_point(|read| read.first_request_id <= request_id);
        self.reads.drain(..confirmed_count).next_back().map(|read| read.ctx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_index_response_confirms_only_reads_started_before_request() {
        let mut requests = ReadRequests::default();
        assert_eq!([7, 7, 8, 8, 9].map(|ctx| requests.start_request(ctx)), [1, 2, 3, 4, 5]);
        let confirmed_reads = [0, 6, 2, 1, 3, 4, 5].map(|request_id| requests.confirm(request_id));
        assert_eq!(confirmed_reads, [None, None, Some(7), None, Some(8), None, Some(9)]);
    }
}
