//! Numbers for ReadIndex requests, which are their contexts in raft's messages.
//!
//! A repeated request needs a new number. A leader of etcd finds requests by their context. So it
//! would take an old heartbeat response as the confirmation of the repeated request, and of all
//! reads queued before it (etcd issue 20418).

use std::collections::VecDeque;

/// Most unconfirmed reads that are told apart.
const READS_MAX: usize = 1_024;

/// Maps the numbers of requests to the reads for which they were sent.
#[derive(Debug, Default)]
pub(crate) struct ReadRequests {
    newest: u64,
    /// The number of the first request for each unconfirmed read, and that read, in order.
    first_requests: VecDeque<(u64, u64)>,
}

impl ReadRequests {
    /// Returns the number of a new request for `read`, which must be the newest read.
    pub(crate) fn next(&mut self, read: u64) -> u64 {
        self.newest += 1;
        if self.first_requests.back().is_none_or(|&(_, last)| last != read) {
            // A read that is dropped here is confirmed together with the new one.
            self.first_requests.truncate(READS_MAX - 1);
            self.first_requests.push_back((self.newest, read));
        }
        self.newest
    }

    /// Returns the newest read that began before request `number`, unless it is confirmed already.
    pub(crate) fn confirm(&mut self, number: u64) -> Option<u64> {
        // Unknown numbers belong to an earlier run of this member.
        if number > self.newest {
            return None;
        }
        let count = self.first_requests.partition_point(|&(first, _)| first <= number);
        self.first_requests.drain(..count).next_back().map(|(_, read)| read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_confirms_only_reads_that_began_before_its_request() {
        let mut requests = ReadRequests::default();
        assert_eq!([7, 7, 8, 8, 9].map(|read| requests.next(read)), [1, 2, 3, 4, 5]);
        let confirmed = [0, 6, 2, 1, 3, 4, 5].map(|number| requests.confirm(number));
        assert_eq!(confirmed, [None, None, Some(7), None, Some(8), None, Some(9)]);
    }
}
