//! Reads entries from the WAL for followers that need older ones than Raft keeps in memory.

use std::collections::BTreeMap;
use std::sync::Weak;

use mainstay_raft::LogRead;
use mainstay_sync::queue::{Inbox, Receiver};
use mainstay_types::MemberId;
use mainstay_wal::TailReader;

use crate::consensus::events::MemberEvent;
use crate::hooks::Tunable;
use crate::shared::Shared;
use crate::threads::part::{NextTurn, Part};

/// Size limit for the entries of one read, which are sent as one message.
const READ_BYTES_MAX: u64 = 1 << 20;

/// The [`Part`] that runs on the `log-read` thread, so that reads never wait for a sync.
pub(crate) struct LogReader {
    /// Weak, because this thread exits only when `Shared`, which owns the sender, is dropped.
    shared: Weak<Shared>,
    reads: Receiver<LogRead>,
    /// One reader per follower, which remembers that follower's position in the WAL.
    readers: BTreeMap<MemberId, TailReader>,
}

impl LogReader {
    pub(crate) fn new(shared: Weak<Shared>, reads: Receiver<LogRead>) -> LogReader {
        LogReader { shared, reads, readers: BTreeMap::new() }
    }

    fn read_entries(&mut self, shared: &Shared, request: LogRead) {
        let LogRead { to: follower, from: first_index, last: last_entry } = request;
        let membership = shared.published.owned_membership();
        self.readers.retain(|id, _| !membership.is_removed(*id));
        let new_reader = || TailReader::new(&shared.options.wal_path());
        let reader = self.readers.entry(follower).or_insert_with(new_reader);
        let max_bytes = shared.hooks.tune(Tunable::LogReadBytes, READ_BYTES_MAX) as usize;

        let entries = reader
            .read(&*shared.disk, first_index, last_entry.0, last_entry, max_bytes)
            .unwrap_or_else(|error| {
                tracing::warn!(
                    "remote-peer-id" = %follower,
                    %error,
                    "the log files lack entries for a slow follower, which will receive a snapshot"
                );
                Vec::new()
            });
        shared.report_event(MemberEvent::LogRead(request, entries));
    }
}

impl Part for LogReader {
    fn turn(&mut self) -> NextTurn {
        if let (Some(request), Some(shared)) = (self.reads.try_recv(), self.shared.upgrade()) {
            self.read_entries(&shared, request);
        }
        NextTurn::OnInput(None)
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.reads
    }
}
