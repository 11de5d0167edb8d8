//! Checkers, which observe the run and panic when a guarantee is violated.

pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod linearizability;
pub(crate) mod members;
pub(crate) mod raft;
pub(crate) mod watch;
pub(crate) mod watch_progress;

use std::collections::{BTreeMap, BTreeSet};

use mainstay_raft::Entry;
use mainstay_types::{Index, MemberId};

use crate::ops::{ClientReply, OpId, Operation, PendingOperation};
use crate::plan::Time;

/// The checkers of a run, and the request bookkeeping that they share.
#[derive(Default)]
pub(crate) struct Checkers {
    pub(crate) raft: raft::RaftChecker,
    pub(crate) members: members::MembershipChecker,
    pub(crate) kv: kv::KvModel,
    pub(crate) leases: lease::LeaseChecker,
    /// Highest revision that any client has seen, including in serializable reads and watches.
    pub(crate) max_seen_revision: i64,
    /// The request ID that the member assigned to each operation's proposal.
    pub(crate) request_ids: BTreeMap<OpId, u64>,
    refused_ids: BTreeSet<u64>,
    abandoned_ids: BTreeSet<u64>,
    applied_ids: BTreeSet<u64>,
}

impl Checkers {
    /// Records that a member refused a proposal, which must therefore never be applied.
    pub(crate) fn record_refused_proposal(&mut self, op: OpId) {
        let Some(&id) = self.request_ids.get(&op) else { return };
        assert!(!self.applied_ids.contains(&id), "request {op} is refused and was applied");
        self.refused_ids.insert(id);
    }

    /// Records that the caller of a proposal gave up while it was waiting for a leader. Such a
    /// proposal must never be applied.
    pub(crate) fn record_abandoned_proposal(&mut self, id: u64) {
        self.abandoned_ids.insert(id);
    }

    /// Checks an entry that a member is applying, and feeds it to the model the first time it is
    /// seen. `commit` is the member's commit index.
    pub(crate) fn check_applied_entry(
        &mut self,
        member: MemberId,
        entry: &Entry,
        commit: Index,
        now: Time,
    ) {
        if !self.raft.check_applied_entry(member, entry) {
            return;
        }

        let Some(effects) = self.kv.apply(entry) else { return };
        if effects.id != 0 {
            let is_first_application = self.applied_ids.insert(effects.id);
            assert!(is_first_application, "request {} is applied twice", effects.id);
            assert!(!self.refused_ids.contains(&effects.id), "request {} was refused", effects.id);
            assert!(
                !self.abandoned_ids.contains(&effects.id),
                "request {} was applied after its caller gave up",
                effects.id
            );
        }

        let commit = self.raft.commit_index().max(commit);
        for checkpoint in effects.checkpoints {
            self.leases.record_lease_checkpoint(
                checkpoint.id,
                checkpoint.remaining_ttl,
                now,
                commit,
            );
        }
        self.leases.check_no_checkpoint_shortens_lease(entry.index);
        if let Some(lease) = effects.revoked_lease {
            self.leases.check_revocation(lease, now);
        }
    }

    /// Checks a reply that a client received against the model and the guaranteed lease lifetimes.
    pub(crate) fn check_reply(
        &mut self,
        id: OpId,
        op: &PendingOperation,
        member: MemberId,
        reply: &ClientReply,
        now: Time,
    ) {
        let revision = match (reply, &op.operation) {
            (ClientReply::Applied(outcome), Operation::Propose(request))
                if kv::can_predict_reply(request) =>
            {
                let revision = self.kv.check_write_reply(self.request_ids[&id], op, outcome);
                self.leases.handle_reply(op, outcome, now);
                revision
            }
            (ClientReply::Range(result), Operation::Range { request, serializable }) => {
                self.kv.check_range(member, op, request, *serializable, result)
            }
            (ClientReply::LeaseRenewed(ttl), Operation::KeepAlive(lease)) => {
                self.leases.record_renewal(*lease, *ttl, op.invoked_at);
                None
            }
            (ClientReply::LeaseNotFound, Operation::KeepAlive(lease)) => {
                self.leases.check_lease_not_found_reply(*lease, op.invoked_at, now);
                None
            }
            _ => None,
        };

        if let Some(revision) = revision {
            self.max_seen_revision = self.max_seen_revision.max(revision);
        }
    }
}
