//! Follower: handles appends, heartbeats and snapshots from the leader (raft paper, 5.3 and 7).

use mainstay_types::{Index, MemberId, Term};

use crate::change::ProgressTracker;
use crate::log::EntryId;
use crate::raft::Raft;
use crate::{Entry, Message, MessageKind, Role, Snapshot, StepError};

impl Raft {
    pub(crate) fn handle_append(&mut self, message: Message) -> Result<(), StepError> {
        check_entries(&message)?;
        self.accept_leader(&message)?;
        let before = EntryId { term: message.log_term, index: message.index };
        self.check_history(before, &message.entries)?;
        if message.index < self.log.committed() {
            // An outdated append. Committed entries match every leader's log.
            self.acknowledge(message.from, self.log.committed());
            return Ok(());
        }
        if self.waits_for_backlog() && (!message.entries.is_empty() || !self.log.matches(before)) {
            // Heartbeats bring the commit index meanwhile. The rejection comes when there is room,
            // because a leader repeats its probe after every heartbeat, also after that of a read.
            return Ok(());
        }
        if !self.log.matches(before) {
            self.reject_append(&message);
            return Ok(());
        }
        if let Some(at) = self.log.first_conflict(&message.entries) {
            self.log.append(&message.entries[at..]);
        }
        let last_new = Index(message.index.0 + message.entries.len() as u64);
        let fits = self.log.commit_to(message.commit.min(last_new));
        assert!(fits, "the log reaches to what was appended");
        self.acknowledge(message.from, last_new);
        Ok(())
    }

    /// Checks that a leader whose log contains `known` and `entries` can also have every entry that
    /// is committed here (raft paper, 5.4.3). This fails only if voters have lost durable state.
    ///
    /// A delayed message passes, because a leader's log only grows during its term.
    fn check_history(&self, known: EntryId, entries: &[Entry]) -> Result<(), StepError> {
        // A power failure can keep entries and lose the term that was written with them. A deposed
        // leader then looks current, and need not have what its successors committed.
        if self.term < self.log.last_id().term {
            return Ok(());
        }

        let is_conflict = |entry: &Entry| {
            self.log.contradicts_committed(EntryId { term: entry.term, index: entry.index })
                || self.log.has_other_content(entry)
        };
        // Term 0 means that the message names no entry.
        let is_known_conflict = known.term > Term(0) && self.log.contradicts_committed(known);
        if is_known_conflict || entries.iter().any(is_conflict) {
            return Err(StepError::Diverged { commit: self.log.committed() });
        }
        Ok(())
    }

    /// Whether the backlog is full, and the disk or the state machine works on it. A backlog that
    /// only waits for its commit must not keep out the first entry of a new leader, which commits it.
    fn waits_for_backlog(&self) -> bool {
        let log = &self.log;
        self.is_backlog_full() && (log.applied() < log.committed() || log.durable() < log.last())
    }

    /// Rejects an append, with the highest position where the logs may match. The leader then skips
    /// a whole term per probe.
    fn reject_append(&mut self, message: &Message) {
        let hint = message.index.min(self.log.last());
        let common = self.log.find_conflict_by_term(hint, message.log_term);
        self.send_after_persist(Message {
            kind: MessageKind::AppResp,
            to: message.from,
            index: message.index,
            reject: true,
            reject_hint: common.index,
            log_term: common.term,
            ..Message::default()
        });
    }

    fn acknowledge(&mut self, to: MemberId, index: Index) {
        self.send_after_persist(Message {
            kind: MessageKind::AppResp,
            to,
            index,
            ..Message::default()
        });
    }

    pub(crate) fn handle_heartbeat(&mut self, message: Message) -> Result<(), StepError> {
        self.accept_leader(&message)?;
        // Upstream etcd leaves `reject`, `log_term` and `index` unset in heartbeats.
        if message.reject {
            return Err(StepError::Diverged { commit: self.log.committed() });
        }
        self.check_history(EntryId { term: message.log_term, index: message.index }, &[])?;

        if !self.log.commit_to(message.commit) {
            let last = self.log.last();
            return Err(StepError::CommitBeyondLog { commit: message.commit, last });
        }
        self.send(Message {
            kind: MessageKind::HeartbeatResp,
            to: message.from,
            context: message.context,
            ..Message::default()
        });
        Ok(())
    }

    pub(crate) fn handle_snapshot(&mut self, message: Message) -> Result<(), StepError> {
        let from = message.from;
        self.accept_leader(&message)?;
        let malformed = |what| StepError::Malformed(MessageKind::Snap, what);
        let snapshot = *message.snapshot.ok_or_else(|| malformed("no snapshot"))?;
        if snapshot.term > self.term {
            return Err(malformed("a term beyond the leader's"));
        }
        self.check_history(EntryId { term: snapshot.term, index: snapshot.index }, &[])?;
        let restored = self.restore(snapshot).map_err(malformed)?;
        let reached = if restored { self.log.last() } else { self.log.committed() };
        self.acknowledge(from, reached);
        Ok(())
    }

    /// Restores a snapshot. Returns `false` if the log already contains the snapshot's last entry,
    /// or if this member is not in the snapshot's configuration.
    fn restore(&mut self, snapshot: Snapshot) -> Result<bool, &'static str> {
        if snapshot.index <= self.log.committed() {
            return Ok(false);
        }
        let conf = &snapshot.conf_state;
        let mut all = conf.voters.iter().chain(&conf.learners).chain(&conf.voters_outgoing);
        if !all.any(|id| *id == self.config.id) {
            return Ok(false);
        }
        if self.log.matches(EntryId { term: snapshot.term, index: snapshot.index }) {
            let fits = self.log.commit_to(snapshot.index);
            assert!(fits, "the log has the entry");
            return Ok(false);
        }
        let window = self.tracker.window.clone();
        let members = ProgressTracker::restore(window, conf, snapshot.index)?;
        self.log.restore(snapshot);
        self.tracker = members;
        Ok(true)
    }

    /// Accepts the sender as the leader of this term.
    fn accept_leader(&mut self, message: &Message) -> Result<(), StepError> {
        match self.role {
            Role::Leader => {
                let me = self.config.id;
                return Err(StepError::TwoLeaders(message.from, self.term, me));
            }
            Role::PreCandidate | Role::Candidate => {
                self.become_follower(self.term, message.from);
            }
            Role::Follower => {
                if self.leader != MemberId::NONE && self.leader != message.from {
                    let known = self.leader;
                    return Err(StepError::TwoLeaders(message.from, self.term, known));
                }
                self.election_elapsed = 0;
                self.leader = message.from;
            }
        }
        Ok(())
    }

    /// Queues proposals for the leader, which must be known.
    pub(crate) fn queue_for_leader(&mut self, entries: Vec<Entry>) {
        self.forwarding.extend(entries);
        self.forwarding_to = self.leader;
    }

    /// Sends the queued proposals to the leader, in as few messages as the size limit allows.
    pub(crate) fn forward_proposals(&mut self) {
        if self.forwarding.is_empty() {
            return;
        }
        let entries = std::mem::take(&mut self.forwarding);
        if self.role == Role::Leader {
            // A refused proposal is dropped, as any forwarded proposal may be.
            let _ = self.append_proposals(entries);
            return;
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        for entry in entries {
            let size = entry.encoded_len();
            if !batch.is_empty() && bytes + size > self.config.max_size_per_message {
                self.forward(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += size;
            batch.push(entry);
        }
        self.forward(batch);
    }

    fn forward(&mut self, entries: Vec<Entry>) {
        // If the leader was lost in this turn, it gets the proposals all the same. Here they would
        // wait for the next one without a time limit.
        let to = self.leader().unwrap_or(self.forwarding_to);
        self.send(Message { kind: MessageKind::Prop, to, entries, ..Message::default() });
    }
}

/// Checks that the entries of an append have consecutive indexes, and terms that neither fall nor
/// exceed the leader's.
fn check_entries(message: &Message) -> Result<(), StepError> {
    let malformed = |what| Err(StepError::Malformed(MessageKind::App, what));
    let mut before = EntryId { term: message.log_term, index: message.index };
    if before.index.0.checked_add(message.entries.len() as u64 + 1).is_none() {
        return malformed("an index out of range");
    }
    for entry in &message.entries {
        if entry.index != before.index.next() {
            return malformed("a gap between entries");
        }
        if entry.term < before.term {
            return malformed("a decreasing term");
        }
        before = EntryId { term: entry.term, index: entry.index };
    }
    if before.term > message.term {
        return malformed("a term beyond the leader's");
    }
    Ok(())
}
