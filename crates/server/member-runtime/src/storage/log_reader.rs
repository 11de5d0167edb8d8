//! Reads entries from the log files, for followers that need older ones than raft keeps in memory.

use std::collections::BTreeMap;
use std::sync::Weak;

use mainstay_raft::LogRead;
use mainstay_types::MemberId;
use mainstay_wal::TailReader;

use crate::consensus::events::MemberEvent;
use crate::hooks::Setting;
use crate::shared::Shared;
use crate::threads::part::{NextTurn, Part};
use crate::threads::queue::{Inbox, Receiver};

/// Bytes of entries in one read, which become one message.
const READ_BYTES: u64 = 1 << 20;

/// The part that reads. It waits neither for the syncs of the log nor for those of the db.
pub(crate) struct LogReader {
    /// Weak, because the part ends when the sender of `reads` is dropped.
    shared: Weak<Shared>,
    reads: Receiver<LogRead>,
    /// The position of each follower in the files.
    positions: BTreeMap<MemberId, TailReader>,
}

impl LogReader {
    pub(crate) fn new(shared: Weak<Shared>, reads: Receiver<LogRead>) -> LogReader {
        LogReader { shared, reads, positions: BTreeMap::new() }
    }

    fn read(&mut self, shared: &Shared, read: LogRead) {
        let LogRead { to, from, last } = read;
        let at_start = || TailReader::new(&shared.options.wal_path());
        let reader = self.positions.entry(to).or_insert_with(at_start);
        let bytes = shared.hooks.tune(Setting::LogReadBytes, READ_BYTES) as usize;
        let entries =
            reader.read(&*shared.disk, (from, last.0), last, bytes).unwrap_or_else(|error| {
                tracing::warn!(
                    "remote-peer-id" = %to,
                    %error,
                    "the log files lack entries for a slow follower, which will receive a snapshot"
                );
                Vec::new()
            });
        shared.report_event(MemberEvent::LogRead(read, entries));
    }
}

impl Part for LogReader {
    fn turn(&mut self) -> NextTurn {
        if let (Some(read), Some(shared)) = (self.reads.try_recv(), self.shared.upgrade()) {
            self.read(&shared, read);
        }
        NextTurn::OnInput(None)
    }

    fn inbox(&self) -> &dyn Inbox {
        &self.reads
    }
}
