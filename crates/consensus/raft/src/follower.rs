//! The handling of a leader's appends, heartbeats and snapshots (raft.md 7).
//!
//! Each handler checks the requirements of raft.md 7.1 in order, and only then changes the log.

use mainstay_types::{Index, MemberId, Term};

use crate::log::EntryId;
use crate::membership::Membership;
use crate::raft::Raft;
use crate::role_state::CurrentRole;
use crate::{Entry, Message, MessageKind, Snapshot, StepError};

const TERM_BEYOND_LEADER: &str = "a term beyond the leader's";

impl Raft {
    pub(crate) fn on_append(&mut self, append: &Message) -> Result<(), StepError> {
        check_entry_order(append).map_err(|reason| StepError::Malformed(append.kind, reason))?;
        self.recognize_leader(append.from)?;
        self.check_for_divergence(append.position(), &append.entries)?;

        // A throttled member drops entries silently, because a rejection would cause resending.
        let is_throttled = self.is_throttled_by_backlog();
        let has_capacity = append.entries.is_empty() || !is_throttled;
        if append.index < self.log.committed_index() {
            self.acknowledge(append.from, self.log.committed_index());
        } else if has_capacity && self.log.matches(append.position()) {
            self.accept_append(append)?;
        } else if !is_throttled {
            self.reject_append(append);
        }
        Ok(())
    }

    fn accept_append(&mut self, append: &Message) -> Result<(), StepError> {
        // Entries that the log has are skipped, so that a delayed append truncates nothing.
        let known_count =
            append.entries.iter().take_while(|entry| self.log.matches(position_of(entry))).count();
        self.log.append(&append.entries[known_count..]);

        // Beyond the append, this log may still differ from the leader's.
        let shared_index = append.entries.last().map_or(append.index, |entry| entry.index);
        self.raise_commit(append.commit.min(shared_index))?;
        self.acknowledge(append.from, shared_index);
        Ok(())
    }

    fn reject_append(&mut self, append: &Message) {
        let hint = self.log.match_bound(append.index.min(self.log.last_index()), append.log_term);
        self.outbox.send_after_persist(Message {
            reject: true,
            index: append.index,
            reject_hint: hint.index,
            log_term: hint.term,
            ..self.origin().address(MessageKind::AppResp, append.from)
        });
    }

    pub(crate) fn on_heartbeat(&mut self, heartbeat: Message) -> Result<(), StepError> {
        self.recognize_leader(heartbeat.from)?;
        self.check_for_divergence(heartbeat.position(), &[])?;

        // The hint is an index that this member has acknowledged, but that the leader never had.
        if heartbeat.reject_hint > self.log.last_index() {
            return Err(self.missing_entry_error(heartbeat.reject_hint));
        }
        if heartbeat.reject_hint > Index(0) {
            return Err(self.conflicting_history_error());
        }

        self.raise_commit(heartbeat.commit)?;
        let response = self.origin().address(MessageKind::HeartbeatResp, heartbeat.from);
        self.outbox.send(Message { context: heartbeat.context, ..response });
        Ok(())
    }

    pub(crate) fn on_snapshot(&mut self, message: Message) -> Result<(), StepError> {
        let malformed = |reason| StepError::Malformed(MessageKind::Snap, reason);

        self.recognize_leader(message.from)?;
        let snapshot = message.snapshot.ok_or(malformed("no snapshot"))?;
        if snapshot.term > message.term {
            return Err(malformed(TERM_BEYOND_LEADER));
        }
        let position = EntryId { term: snapshot.term, index: snapshot.index };
        self.check_for_divergence(position, &[])?;

        if self.can_use_snapshot(&snapshot) {
            if self.log.matches(position) {
                // The log stays, because its later entries may have been acknowledged.
                self.raise_commit(snapshot.index)?;
            } else {
                self.membership =
                    Membership::load(&snapshot.conf_state, snapshot.index).map_err(malformed)?;
                self.log.restore(*snapshot);
            }
        }
        self.acknowledge(message.from, self.log.committed_index());
        Ok(())
    }

    fn can_use_snapshot(&self, snapshot: &Snapshot) -> bool {
        let conf = &snapshot.conf_state;
        let lists = [&conf.voters, &conf.voters_outgoing, &conf.learners];
        snapshot.index > self.log.committed_index()
            && lists.iter().any(|list| list.contains(&self.config.id))
    }

    pub(crate) fn acknowledge(&mut self, leader: MemberId, index: Index) {
        let response = self.origin().address(MessageKind::AppResp, leader);
        self.outbox.send_after_persist(Message { index, ..response });
    }

    /// Accepts `sender` as the leader of the current term. A campaigning member becomes a follower.
    fn recognize_leader(&mut self, sender: MemberId) -> Result<(), StepError> {
        self.check_for_other_leader(sender)?;

        if let CurrentRole::Follower { leader } = &mut self.role_state.role {
            *leader = Some(sender);
            self.role_state.election_timer = 0;
        } else {
            self.reset_role_state(CurrentRole::Follower { leader: Some(sender) });
        }
        Ok(())
    }

    /// Checks that no member but `sender` is known to lead the current term.
    pub(crate) fn check_for_other_leader(&self, sender: MemberId) -> Result<(), StepError> {
        match self.leader() {
            Some(leader) if leader != sender => {
                Err(StepError::TwoLeaders(sender, self.term, leader))
            }
            _ => Ok(()),
        }
    }

    fn raise_commit(&mut self, index: Index) -> Result<(), StepError> {
        let is_within_log = self.log.commit_to(index);
        if is_within_log { Ok(()) } else { Err(self.missing_entry_error(index)) }
    }

    fn missing_entry_error(&self, index: Index) -> StepError {
        StepError::CommitBeyondLog { commit: index, last: self.log.last_index() }
    }

    /// Checks that the leader's log, which contains `leader_entry` and `entries`, is consistent
    /// with the entries that this member has committed (Raft paper, 5.4.3). This fails only if
    /// voters have lost durable state.
    ///
    /// A delayed message passes the check, because a leader's log only grows during its term.
    fn check_for_divergence(
        &self,
        leader_entry: EntryId,
        entries: &[Entry],
    ) -> Result<(), StepError> {
        // A power failure can preserve entries but lose the term that was written with them. This
        // member may then follow an outdated leader, which legitimately lacks entries that later
        // leaders committed. Skip the check in that case.
        if self.term < self.log.last_id().term {
            return Ok(());
        }

        let is_conflict = |entry: &Entry| {
            self.log.contradicts_committed_entries(position_of(entry))
                || self.log.has_conflicting_content(entry)
        };
        // Term 0 means that the message does not refer to an entry.
        let has_conflicting_id =
            leader_entry.term > Term(0) && self.log.contradicts_committed_entries(leader_entry);
        if has_conflicting_id || entries.iter().any(is_conflict) {
            return Err(self.conflicting_history_error());
        }
        Ok(())
    }

    /// Returns the error for a leader whose log contradicts this member's. That is divergence only
    /// if the leader is known to be in the same cluster: a restore can reuse a cluster's ID.
    fn conflicting_history_error(&self) -> StepError {
        if self.leader().is_some_and(|leader| self.membership.contains(leader)) {
            StepError::Diverged { commit: self.log.committed_index() }
        } else {
            StepError::ForeignLeader
        }
    }

    /// Whether the unapplied entries exceed their limit while the disk or the state machine is
    /// still working on them.
    ///
    /// Entries that are only waiting to be committed must not block appends. A new leader can
    /// commit them only by appending an entry of its own, so the follower would wait forever.
    fn is_throttled_by_backlog(&self) -> bool {
        let log = &self.log;
        self.is_backlog_full()
            && (log.applied_index() < log.committed_index()
                || log.durable_index() < log.last_index())
    }
}

/// Checks that the position and the entries of `append` could be part of its sender's log.
fn check_entry_order(append: &Message) -> Result<(), &'static str> {
    let mut position = append.position();
    for entry in &append.entries {
        if entry.index != position.index.next() {
            return Err("a gap between entries");
        }
        if entry.term < position.term {
            return Err("a decreasing term");
        }
        position = position_of(entry);
    }

    if position.term > append.term { Err(TERM_BEYOND_LEADER) } else { Ok(()) }
}

fn position_of(entry: &Entry) -> EntryId {
    EntryId { term: entry.term, index: entry.index }
}
