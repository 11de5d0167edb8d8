//! Checkers, which observe the run and panic when a guarantee is violated.

pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod linear;
pub(crate) mod members;
pub(crate) mod progress;
pub(crate) mod raft;
pub(crate) mod watch;

use std::collections::{BTreeMap, BTreeSet};

use mainstay_raft::Entry;
use mainstay_types::{Index, MemberId};

use crate::ops::{OpId, Operation, PendingOperation, Reply};
use crate::plan::Time;

/// All checkers.
#[derive(Default)]
pub(crate) struct Checkers {
    pub(crate) raft: raft::RaftChecker,
    pub(crate) members: members::MemberChecker,
    pub(crate) kv: kv::Model,
    pub(crate) leases: lease::LeaseChecker,
    /// Highest revision that any client has seen, also in a serializable read or a watch.
    pub(crate) acked: i64,
    /// The id that a member has given to the proposal of each operation.
    pub(crate) request_ids: BTreeMap<OpId, u64>,
    refused: BTreeSet<u64>,
    abandoned: BTreeSet<u64>,
    proposed: BTreeSet<u64>,
}

impl Checkers {
    /// Records that a member has refused a proposal, which then must never be applied.
    pub(crate) fn record_refused(&mut self, op: OpId) {
        let Some(&id) = self.request_ids.get(&op) else { return };
        assert!(!self.proposed.contains(&id), "request {op} is refused and was applied");
        self.refused.insert(id);
    }

    /// Records that a proposal has lost its caller while it waited for a leader. It then must
    /// never be applied.
    pub(crate) fn record_abandoned(&mut self, id: u64) {
        self.abandoned.insert(id);
    }

    /// Checks an entry that a member applies, whose commit index is `commit`.
    pub(crate) fn check_applying(&mut self, by: MemberId, entry: &Entry, commit: Index, now: Time) {
        if !self.raft.check_applying(by, entry) {
            return;
        }
        let Some(done) = self.kv.apply(entry) else { return };
        if done.id != 0 {
            assert!(self.proposed.insert(done.id), "request {} is applied twice", done.id);
            assert!(!self.refused.contains(&done.id), "request {} was refused", done.id);
            assert!(!self.abandoned.contains(&done.id), "request {} outlives its caller", done.id);
        }
        let commit = self.raft.commit_index().max(commit);
        for checkpoint in done.checkpoints {
            self.leases.checkpointed(checkpoint.id, checkpoint.remaining_ttl, now, commit);
        }
        self.leases.applied(entry.index);
        if let Some(lease) = done.revoked {
            self.leases.revoked(lease, now);
        }
    }

    /// Checks a reply to a client.
    pub(crate) fn check_reply(
        &mut self,
        id: OpId,
        op: &PendingOperation,
        from: MemberId,
        reply: &Reply,
        now: Time,
    ) {
        let revision = match (reply, &op.operation) {
            (Reply::Applied(outcome), Operation::Propose(request)) if kv::knows_reply(request) => {
                let revision = self.kv.check_outcome(self.request_ids[&id], op, outcome);
                self.leases.handle_reply(op, outcome, now);
                revision
            }
            (Reply::Range(found), Operation::Range { request, serializable }) => {
                self.kv.check_range(from, op, request, *serializable, found)
            }
            (Reply::Alive(ttl), Operation::KeepAlive(lease)) => {
                self.leases.renewed(*lease, *ttl, op.invoked);
                None
            }
            (Reply::LeaseNotFound, Operation::KeepAlive(lease)) => {
                self.leases.not_found(*lease, op.invoked, now);
                None
            }
            _ => None,
        };
        if let Some(revision) = revision {
            self.acked = self.acked.max(revision);
        }
    }
}
