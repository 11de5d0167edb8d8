//! Leader: appends, replicates and commits entries, and transfers leadership (raft paper, 5.3 and
//! 5.4.2).

use bytes::Bytes;
use mainstay_types::{Index, MemberId, Term};

use crate::log::EntryId;
use crate::progress::ProgressState;
use crate::raft::{ProposeError, Raft};
use crate::{
    ConfChangeV2, Entry, EntryKind, LogRead, Message, MessageKind, Role, Snapshot, StepError,
};

impl Raft {
    /// Appends an empty entry in the new term. Committing it also commits the entries of earlier
    /// terms (raft paper, 8).
    pub(crate) fn append_first_entry(&mut self) {
        self.append(vec![Entry::default()]);
        self.term_start = self.log.last();
    }

    /// Adds the first entry of this leader's term to its heartbeats, in fields that upstream etcd
    /// ignores. A follower that has committed another entry at that index then notices it before a
    /// snapshot overwrites its data, even if both logs are compacted.
    pub fn add_term_start(&self, messages: &mut [Message]) {
        for message in messages {
            if message.kind == MessageKind::Heartbeat && message.term == self.term {
                message.index = self.term_start;
                message.log_term = self.term;
            }
        }
    }

    fn append(&mut self, entries: Vec<Entry>) {
        let term = self.term;
        for entry in entries {
            let index = self.log.last().next();
            self.log.push(Entry { term, index, ..entry });
        }
        self.append_due = true;
    }

    /// Appends local or forwarded proposals: all or none.
    pub(crate) fn append_proposals(&mut self, mut entries: Vec<Entry>) -> Result<(), StepError> {
        assert!(self.role == Role::Leader, "only a leader appends");
        if !self.tracker.progress.contains_key(&self.config.id) {
            return Err(ProposeError::Removed.into());
        }
        if self.transferee != MemberId::NONE {
            return Err(ProposeError::Transferring.into());
        }
        let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        let limit = self.config.max_uncommitted_bytes;
        // A batch of any size is accepted while nothing is uncommitted. Empty entries are always
        // accepted.
        if self.uncommitted_bytes > 0 && bytes > 0 && self.uncommitted_bytes + bytes > limit {
            return Err(ProposeError::TooMuchUncommitted.into());
        }
        let mut pending_conf = self.pending_conf;
        for (at, entry) in entries.iter_mut().enumerate() {
            let change = ConfChangeV2::of_entry(entry)
                .map_err(|_| StepError::Malformed(MessageKind::Prop, "no configuration change"))?;
            let Some(change) = change else { continue };
            if self.may_append_change(&change, pending_conf) {
                pending_conf = Index(self.log.last().0 + at as u64 + 1);
            } else {
                *entry = Entry::default();
            }
        }
        self.pending_conf = pending_conf;
        self.uncommitted_bytes += bytes;
        self.append(entries);
        Ok(())
    }

    fn may_append_change(&self, change: &ConfChangeV2, pending: Index) -> bool {
        let wants_to_leave = change.changes.is_empty();
        pending <= self.log.applied() && self.tracker.conf.is_joint() == wants_to_leave
    }

    /// Subtracts committed entries from the uncommitted bytes.
    pub(crate) fn reduce_uncommitted(&mut self, committed: &[Entry]) {
        if self.uncommitted_bytes > 0 {
            let bytes: u64 = committed.iter().map(|entry| entry.data.len() as u64).sum();
            self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(bytes);
        }
    }

    /// Handles proposals that a follower forwarded.
    pub(crate) fn handle_proposal(&mut self, message: Message) -> Result<(), StepError> {
        if message.entries.is_empty() {
            return Err(StepError::Malformed(MessageKind::Prop, "no entries"));
        }
        match self.role {
            Role::Leader => self.append_proposals(message.entries),
            // Two followers that take each other for the leader must not forward a proposal back
            // and forth.
            Role::Follower if self.leader != MemberId::NONE && self.leader != message.from => {
                self.queue_for_leader(message.entries);
                Ok(())
            }
            Role::Follower | Role::PreCandidate | Role::Candidate => {
                Err(ProposeError::NoLeader.into())
            }
        }
    }

    /// Sends missing entries to every follower, as far as its window allows.
    pub(crate) fn broadcast_append(&mut self) {
        for to in self.followers() {
            self.catch_up(to);
        }
    }

    pub(crate) fn followers(&self) -> Vec<MemberId> {
        let me = self.config.id;
        self.tracker.progress.keys().copied().filter(|id| *id != me).collect()
    }

    /// Sends missing entries to `to` until its window is full, or the commit index alone.
    fn catch_up(&mut self, to: MemberId) {
        let commit = self.log.effective_commit();
        let send_commit =
            self.tracker.progress.get(&to).is_some_and(|progress| progress.can_bump_commit(commit));
        let mut sent = self.send_append(to, send_commit);
        while sent {
            sent = self.send_append(to, false);
        }
    }

    /// Sends one append. Returns whether one was sent.
    pub(crate) fn send_append(&mut self, to: MemberId, even_if_empty: bool) -> bool {
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return false };
        if progress.is_paused() {
            return false;
        }
        let prev = Index(progress.next.0 - 1);
        // With a full window, an empty append can still carry the commit index.
        let may_carry = progress.state != ProgressState::Replicate || !progress.inflights.is_full();
        let entries = if may_carry {
            self.log.slice(progress.next, self.config.max_size_per_message)
        } else {
            Some(Vec::new())
        };
        let (Some(prev_term), Some(entries)) = (self.log.term(prev), entries) else {
            self.send_without_memory(to, even_if_empty);
            return false;
        };
        if entries.is_empty() && !even_if_empty {
            return false;
        }
        self.send_entries(to, EntryId { term: prev_term, index: prev }, entries);
        true
    }

    fn send_entries(&mut self, to: MemberId, prev: EntryId, entries: Vec<Entry>) {
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return };
        let commit = self.log.effective_commit();
        let bytes = entries.iter().map(|entry| entry.data.len() as u64).sum();
        progress.sent_entries(entries.len(), bytes);
        progress.sent_commit(commit);
        self.send(Message {
            kind: MessageKind::App,
            to,
            index: prev.index,
            log_term: prev.term,
            entries,
            commit,
            ..Message::default()
        });
    }

    /// Serves a follower whose next entry has left the memory: from storage, or by a snapshot.
    fn send_without_memory(&mut self, to: MemberId, even_if_empty: bool) {
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return };
        let prev = Index(progress.next.0 - 1);
        if prev < self.log.compacted().max(Index(1)) {
            return self.request_snapshot(to);
        }
        let known = progress.last_read.filter(|id| id.index == prev);
        match known {
            // A probe is repeated at each heartbeat, so it carries no entries.
            Some(prev) if !progress.takes_entries() => {
                if even_if_empty {
                    self.send_entries(to, prev, Vec::new());
                }
            }
            _ if progress.awaits_read => {}
            _ => {
                progress.awaits_read = true;
                // Without the term of the entry before, that entry is read too.
                let from = if known.is_some() { progress.next } else { prev };
                self.outbox.reads_wanted.push(LogRead { to, from, last: self.log.base() });
            }
        }
    }

    /// Sends the entries that storage has returned for `read` ([`crate::Output::reads_wanted`]).
    /// Without any, the follower gets a snapshot.
    pub fn send_read_entries(&mut self, read: LogRead, mut entries: Vec<Entry>) {
        let leads = self.role == Role::Leader;
        let Some(progress) = self.tracker.progress.get_mut(&read.to).filter(|_| leads) else {
            return;
        };
        progress.awaits_read = false;
        let prev = Index(progress.next.0 - 1);
        if entries.is_empty() {
            self.log.compact(read.from.next().min(read.last.0));
        } else if let Some(entry) = entries.iter().find(|entry| entry.index == prev) {
            progress.last_read = Some(EntryId { term: entry.term, index: prev });
        }
        entries.retain(|entry| entry.index > prev);
        if let Some(before) = progress.last_read.filter(|id| id.index == prev)
            && let Some(last) = entries.last().filter(|_| entries[0].index == progress.next)
            && progress.takes_entries()
        {
            progress.last_read = Some(EntryId { term: last.term, index: last.index });
            self.send_entries(read.to, before, entries);
        }
        let is_probe = self.tracker.progress[&read.to].state == ProgressState::Probe;
        self.send_append(read.to, is_probe);
    }

    fn request_snapshot(&mut self, to: MemberId) {
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return };
        // An unreachable follower could not receive a snapshot.
        if progress.recent_active {
            progress.become_snapshot();
            self.outbox.snapshots_wanted.push(to);
        }
    }

    /// Sends the snapshot that `to` needs ([`crate::Output::snapshots_wanted`]). The snapshot must
    /// contain only entries that this core has handed out as committed. The caller reports the
    /// outcome with [`Raft::report_snapshot`].
    ///
    /// Returns `false` if `to` no longer needs the snapshot, or if the log no longer continues it.
    /// In the second case raft requests a newer one.
    pub fn send_snapshot(&mut self, to: MemberId, snapshot: Snapshot) -> bool {
        assert!(snapshot.index <= self.log.handed_out(), "a snapshot holds applied entries");
        if self.role != Role::Leader {
            return false;
        }
        let continues = snapshot.index >= self.log.compacted();
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return false };
        if progress.state != ProgressState::Snapshot || progress.pending_snapshot != Index(0) {
            return false;
        }
        if !continues {
            progress.become_probe();
            return false;
        }
        progress.sent_snapshot(snapshot.index);
        let snapshot = Some(Box::new(snapshot));
        self.send(Message { kind: MessageKind::Snap, to, snapshot, ..Message::default() });
        true
    }

    /// Reports the outcome of a snapshot: `ok` if it arrived at `to`, else it could not be made or
    /// delivered.
    pub fn report_snapshot(&mut self, to: MemberId, ok: bool) {
        if self.role != Role::Leader {
            return;
        }
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return };
        if progress.state != ProgressState::Snapshot {
            return;
        }
        if !ok {
            progress.pending_snapshot = Index(0);
        }
        progress.become_probe();
        // Sending resumes with the follower's acknowledgment or its next heartbeat response.
        progress.paused = true;
    }

    /// Reports that a message to `to` was lost. Messages that followed it are probably useless, so
    /// probing starts again.
    pub fn report_unreachable(&mut self, to: MemberId) {
        if self.role != Role::Leader {
            return;
        }
        if let Some(progress) = self.tracker.progress.get_mut(&to)
            && progress.state == ProgressState::Replicate
        {
            progress.become_probe();
        }
    }

    pub(crate) fn broadcast_heartbeat(&mut self) {
        let context = self.reads.context();
        for to in self.followers() {
            self.send_heartbeat(to, context.clone());
        }
    }

    fn send_heartbeat(&mut self, to: MemberId, context: Bytes) {
        let committed = self.log.effective_commit();
        let Some(progress) = self.tracker.progress.get_mut(&to) else { return };
        // Behind the matched index, the follower may have other entries, so it must not commit
        // further.
        let commit = progress.matched.min(committed);
        progress.sent_commit(commit);
        let kind = MessageKind::Heartbeat;
        let reject = progress.has_diverged;
        self.send(Message { kind, to, commit, context, reject, ..Message::default() });
    }

    pub(crate) fn handle_append_response(&mut self, message: &Message) -> Result<(), StepError> {
        if self.role != Role::Leader {
            return Ok(());
        }
        let last = self.log.last();
        let Some(progress) = self.tracker.progress.get_mut(&message.from) else { return Ok(()) };
        if !message.reject && message.index > last {
            progress.has_diverged = true;
            return Err(StepError::FollowerDiverged(message.index));
        }
        progress.recent_active = true;
        if message.reject {
            // The leader's own log also helps to skip a whole term.
            let hint = if message.log_term > Term(0) {
                self.log.find_conflict_by_term(message.reject_hint, message.log_term).index
            } else {
                message.reject_hint
            };
            if progress.maybe_decrease(message.index, hint) {
                if progress.state == ProgressState::Replicate {
                    progress.become_probe();
                }
                self.send_append(message.from, true);
            }
            return Ok(());
        }
        let has_advanced = progress.maybe_update(message.index);
        let confirms_probe =
            progress.matched == message.index && progress.state == ProgressState::Probe;
        if has_advanced || confirms_probe {
            self.handle_acknowledgment(message.from, message.index);
        }
        Ok(())
    }

    fn handle_acknowledgment(&mut self, from: MemberId, index: Index) {
        let compacted = self.log.compacted();
        let Some(progress) = self.tracker.progress.get_mut(&from) else { return };
        match progress.state {
            ProgressState::Probe => progress.become_replicate(),
            // The follower has caught up, by the snapshot or otherwise, and the log continues from
            // its position.
            ProgressState::Snapshot if progress.matched >= compacted => {
                progress.become_probe();
                progress.become_replicate();
            }
            ProgressState::Snapshot => {}
            ProgressState::Replicate => progress.inflights.free_to(index),
        }
        if !self.maybe_commit() {
            self.catch_up(from);
        }
        let reached_end =
            self.tracker.progress.get(&from).is_some_and(|p| p.matched == self.log.last());
        if from == self.transferee && reached_end {
            self.send_timeout_now(from);
        }
    }

    /// Counts the leader's own entries once they are durable.
    pub(crate) fn own_entries_are_durable(&mut self) {
        let durable = self.log.durable();
        let Some(own) = self.tracker.progress.get_mut(&self.config.id) else { return };
        if own.maybe_update(durable) {
            self.maybe_commit();
        }
    }

    /// Raises the commit index to the last entry that a quorum has, if the entry is of the current
    /// term. Entries of older terms are committed only with a newer one (raft paper, 5.4.2).
    pub(crate) fn maybe_commit(&mut self) -> bool {
        let progress = &self.tracker.progress;
        let reached = self.tracker.conf.reached(|id| progress.get(&id).map_or(0, |p| p.matched.0));
        let id = EntryId { term: self.term, index: Index(reached) };
        if id.index <= self.log.committed() || !self.log.matches(id) {
            return false;
        }
        let fits = self.log.commit_to(id.index);
        assert!(fits, "what a quorum has is in the leader's log");
        self.append_due = true;
        self.release_early_reads();
        true
    }

    pub(crate) fn handle_heartbeat_response(&mut self, message: &Message) {
        if self.role != Role::Leader {
            return;
        }
        let last = self.log.last();
        let Some(progress) = self.tracker.progress.get_mut(&message.from) else { return };
        progress.recent_active = true;
        progress.paused = false;
        if progress.matched < last || progress.state == ProgressState::Probe {
            self.send_append(message.from, true);
        }
        self.handle_read_ack(message.from, &message.context);
    }

    /// Transfers leadership to `to`, which must be a voter. A follower forwards the request to the
    /// leader.
    pub fn transfer_leader(&mut self, to: MemberId) {
        self.handle_transfer(Message { from: to, ..Message::default() });
    }

    pub(crate) fn handle_transfer(&mut self, message: Message) {
        let to = message.from;
        match self.role {
            Role::Leader => self.start_transfer(to),
            Role::Follower if self.leader != MemberId::NONE => {
                let request = Message {
                    kind: MessageKind::TransferLeader,
                    to: self.leader,
                    ..Message::default()
                };
                self.send(request);
                // The sender field names the transfer target, as in etcd.
                if let Some(request) = self.outbox.messages.last_mut() {
                    request.from = to;
                }
            }
            Role::Follower | Role::PreCandidate | Role::Candidate => {}
        }
    }

    fn start_transfer(&mut self, to: MemberId) {
        let Some(progress) = self.tracker.progress.get(&to) else { return };
        if progress.is_learner || self.transferee == to {
            return;
        }
        self.transferee = MemberId::NONE;
        if to == self.config.id {
            return;
        }
        // The transfer target gets one election timeout from now.
        self.election_elapsed = 0;
        self.transferee = to;
        if progress.matched == self.log.last() {
            self.send_timeout_now(to);
        } else {
            self.send_append(to, true);
        }
    }

    fn send_timeout_now(&mut self, to: MemberId) {
        self.send(Message { kind: MessageKind::TimeoutNow, to, ..Message::default() });
    }

    /// Proposes to leave a joint configuration with `auto_leave` once it is applied.
    pub(crate) fn leave_joint_when_due(&mut self) {
        let due = self.role == Role::Leader
            && self.tracker.conf.auto_leave
            && self.log.applied() >= self.pending_conf;
        if due {
            let leave = Entry { kind: EntryKind::ConfChangeV2, ..Entry::default() };
            // During a leadership transfer the proposal is refused. The next applied entry tries
            // again.
            let _ = self.append_proposals(vec![leave]);
        }
    }
}
