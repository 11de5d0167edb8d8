//! Flow control for appends that are sent without waiting for a response (Raft thesis, 10.2.2).

use std::collections::VecDeque;

use mainstay_types::Index;

use crate::RaftConfig;

#[derive(Clone, Copy, Debug, Hash)]
struct SentAppend {
    last_index: Index,
    payload_bytes: u64,
}

/// The appends that one follower has not acknowledged yet, oldest first.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Window {
    appends: VecDeque<SentAppend>,
    total_bytes: u64,
}

impl Window {
    pub(crate) fn len(&self) -> usize {
        self.appends.len()
    }

    /// Whether a limit is reached. The append that reaches the byte limit may also exceed it.
    pub(crate) fn is_full(&self, config: &RaftConfig) -> bool {
        self.len() >= config.max_inflight_messages || self.total_bytes >= config.max_inflight_bytes
    }

    pub(crate) fn push(&mut self, last_index: Index, payload_bytes: u64) {
        self.appends.push_back(SentAppend { last_index, payload_bytes });
        self.total_bytes += payload_bytes;
    }

    /// Removes the appends that end at or before `index`.
    pub(crate) fn release_through(&mut self, index: Index) {
        while let Some(oldest) = self.appends.front()
            && oldest.last_index <= index
        {
            self.total_bytes -= oldest.payload_bytes;
            self.appends.pop_front();
        }
    }

    /// Removes all appends, but keeps the allocation.
    pub(crate) fn clear(&mut self) {
        self.appends.clear();
        self.total_bytes = 0;
    }
}
