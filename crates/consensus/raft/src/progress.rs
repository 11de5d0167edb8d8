//! Replication progress: the leader's knowledge of a follower's log, and flow control.

use std::collections::VecDeque;
use std::fmt;

use mainstay_types::Index;

use crate::log::EntryId;

/// How the leader sends entries to a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProgressState {
    /// One append at a time, to find the last entry that both logs share.
    #[default]
    Probe,
    /// Appends without waiting for responses, as far as the window allows.
    Replicate,
    /// No appends: the entries that the follower needs are compacted, and a snapshot is on its way.
    Snapshot,
}

impl fmt::Display for ProgressState {
    /// The names that Go's raft prints.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProgressState::Probe => "StateProbe",
            ProgressState::Replicate => "StateReplicate",
            ProgressState::Snapshot => "StateSnapshot",
        })
    }
}

/// The replication progress of one member.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// The highest index known to be durable on the member and equal to the leader's log.
    pub(crate) matched: Index,
    /// The next index to send; always above `matched`.
    pub(crate) next: Index,
    /// The highest commit index sent to the member.
    sent_commit: Index,
    pub(crate) state: ProgressState,
    /// In state Snapshot: the index of the snapshot on its way, 0 until the caller has supplied it.
    pub(crate) pending_snapshot: Index,
    /// Whether the member responded since the last quorum check.
    pub(crate) recent_active: bool,
    /// Whether appends wait for a response.
    pub(crate) paused: bool,
    pub(crate) inflights: Inflights,
    pub(crate) is_learner: bool,
    /// Whether storage is reading entries for the member.
    pub(crate) awaits_read: bool,
    /// The last such entry that the member was sent, or that a probe names.
    pub(crate) last_read: Option<EntryId>,
    /// Whether the follower has acknowledged an entry that this leader never had.
    pub(crate) has_diverged: bool,
}

impl Progress {
    pub(crate) fn new(next: Index, inflights: Inflights, is_learner: bool) -> Progress {
        assert!(next > Index(0), "next stays above match");
        Progress {
            matched: Index(0),
            next,
            sent_commit: Index(0),
            state: ProgressState::Probe,
            pending_snapshot: Index(0),
            recent_active: false,
            paused: false,
            inflights,
            is_learner,
            awaits_read: false,
            last_read: None,
            has_diverged: false,
        }
    }

    fn reset_state(&mut self, state: ProgressState) {
        self.paused = false;
        self.pending_snapshot = Index(0);
        self.state = state;
        self.inflights.clear();
    }

    pub(crate) fn become_probe(&mut self) {
        // After a snapshot the follower has at least what the snapshot covers.
        let after_snapshot = match self.state {
            ProgressState::Snapshot => self.pending_snapshot.next(),
            ProgressState::Probe | ProgressState::Replicate => Index(0),
        };
        self.reset_state(ProgressState::Probe);
        self.next = self.matched.next().max(after_snapshot);
        self.lower_sent_commit();
    }

    pub(crate) fn become_replicate(&mut self) {
        self.reset_state(ProgressState::Replicate);
        self.next = self.matched.next();
    }

    /// Stops appends until a snapshot was sent.
    pub(crate) fn become_snapshot(&mut self) {
        self.reset_state(ProgressState::Snapshot);
    }

    /// Records that the snapshot at `index` was sent.
    pub(crate) fn sent_snapshot(&mut self, index: Index) {
        assert!(self.state == ProgressState::Snapshot, "only who needs a snapshot gets one");
        self.pending_snapshot = index;
        self.next = index.next();
        self.sent_commit = index;
    }

    /// Records that `count` entries of `bytes` bytes were sent.
    pub(crate) fn sent_entries(&mut self, count: usize, bytes: u64) {
        match self.state {
            ProgressState::Replicate => {
                if count > 0 {
                    self.next.0 += count as u64;
                    self.inflights.add(Index(self.next.0 - 1), bytes);
                }
                self.paused = self.inflights.is_full();
            }
            ProgressState::Probe => self.paused |= count > 0,
            ProgressState::Snapshot => {
                panic!("nothing is sent to a follower that waits for a snapshot")
            }
        }
    }

    pub(crate) fn sent_commit(&mut self, commit: Index) {
        self.sent_commit = commit;
    }

    /// Whether sending `commit` could advance the follower: the index is new to it, and it has or
    /// will have entries beyond the commit index that was sent last.
    pub(crate) fn can_bump_commit(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit.next() < self.next
    }

    /// Records the acknowledgment of `index`. Returns whether it is a new one.
    pub(crate) fn maybe_update(&mut self, index: Index) -> bool {
        if index <= self.matched {
            return false;
        }
        self.matched = index;
        self.next = self.next.max(index.next());
        self.paused = false;
        true
    }

    /// Handles the rejection of an append after `rejected`; the logs may match at `hint`. Returns
    /// `false` for an outdated rejection.
    pub(crate) fn maybe_decrease(&mut self, rejected: Index, hint: Index) -> bool {
        if self.state == ProgressState::Replicate {
            if rejected <= self.matched {
                return false;
            }
            self.next = self.matched.next();
        } else {
            // Only one probe is in flight, so a rejection of another index is outdated.
            if self.next != rejected.next() {
                return false;
            }
            self.next = rejected.min(hint.next()).max(self.matched.next());
            self.paused = false;
        }
        self.lower_sent_commit();
        true
    }

    /// Whether the logs are known to match, and the window has room.
    pub(crate) fn takes_entries(&self) -> bool {
        self.state == ProgressState::Replicate && !self.inflights.is_full()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state == ProgressState::Snapshot || self.paused
    }

    fn lower_sent_commit(&mut self) {
        self.sent_commit = self.sent_commit.min(Index(self.next.0 - 1));
    }
}

/// Sliding window of the appends that are not acknowledged yet.
#[derive(Clone, Debug)]
pub(crate) struct Inflights {
    /// The last index and the bytes of each message.
    window: VecDeque<(Index, u64)>,
    bytes: u64,
    messages_max: usize,
    bytes_max: u64,
}

impl Inflights {
    pub(crate) fn new(messages_max: usize, bytes_max: u64) -> Inflights {
        Inflights { window: VecDeque::new(), bytes: 0, messages_max, bytes_max }
    }

    pub(crate) fn len(&self) -> usize {
        self.window.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.window.len() >= self.messages_max || self.bytes >= self.bytes_max
    }

    fn add(&mut self, last: Index, bytes: u64) {
        assert!(!self.is_full(), "a full window takes no more messages");
        self.window.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Removes the messages up to `index`, which are acknowledged.
    pub(crate) fn free_to(&mut self, index: Index) {
        while let Some((last, bytes)) = self.window.front().copied() {
            if last > index {
                break;
            }
            self.window.pop_front();
            self.bytes -= bytes;
        }
    }

    fn clear(&mut self) {
        self.window.clear();
        self.bytes = 0;
    }
}
