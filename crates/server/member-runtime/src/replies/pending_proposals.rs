//! The reply channels of pending proposals, keyed by request id.
//!
//! A channel is registered before its proposal is queued, and the apply thread sends the result.
//! The number of channels is bounded by the proposal queue plus the apply backlog. A caller that
//! gives up removes its channel.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::replies::mailbox::{self, Mailbox, QueuedReply, ReplyBatch};
use crate::request::ProposalResult;

/// Number of separately locked maps, so that server threads and the applier rarely contend.
const SHARDS: usize = 16;

/// Reply channel of a proposal, with the mailbox of the proposing thread.
struct PendingReply {
    sender: oneshot::Sender<ProposalResult>,
    mailbox: Option<Arc<Mailbox>>,
}

/// The proposals whose callers are waiting for a result on this member.
pub(crate) struct PendingProposals {
    shards: [Mutex<HashMap<u64, PendingReply>>; SHARDS],
}

impl PendingProposals {
    pub(crate) fn new() -> PendingProposals {
        PendingProposals { shards: std::array::from_fn(|_| Mutex::new(HashMap::new())) }
    }

    /// Returns the receiver for the result of proposal `id`. Panics if `id` is already registered.
    pub(crate) fn register(&self, id: u64) -> oneshot::Receiver<ProposalResult> {
        let (sender, receiver) = oneshot::channel();
        let pending_reply = PendingReply { sender, mailbox: mailbox::current() };
        let previous_reply = self.shard(id).lock().insert(id, pending_reply);
        assert!(previous_reply.is_none(), "request id {id:x} was given out twice");
        receiver
    }

    /// Sends the result of proposal `id`, if its caller is waiting on this member.
    pub(crate) fn complete(&self, id: u64, result: ProposalResult) {
        self.complete_all(vec![(id, result)]);
    }

    /// Sends many results, waking each thread that has a mailbox only once.
    pub(crate) fn complete_all(&self, results: Vec<(u64, ProposalResult)>) {
        let mut batch = ReplyBatch::default();
        for (id, result) in results {
            let Some(pending_reply) = self.shard(id).lock().remove(&id) else { continue };
            batch.add(pending_reply.mailbox, QueuedReply::Proposal(pending_reply.sender, result));
        }
    }

    /// Returns whether `id` was proposed on this member and its caller is still waiting.
    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.shard(id).lock().contains_key(&id)
    }

    /// Unregisters a proposal whose caller has given up.
    pub(crate) fn remove(&self, id: u64) {
        self.shard(id).lock().remove(&id);
    }

    /// Returns the number of proposals that are waiting for a response.
    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    fn shard(&self, id: u64) -> &Mutex<HashMap<u64, PendingReply>> {
        &self.shards[id as usize % SHARDS]
    }
}

/// Unregisters a proposal if its caller gives up before the reply arrives.
pub(crate) struct PendingProposalGuard<'a> {
    proposals: &'a PendingProposals,
    id: Option<u64>,
}

impl<'a> PendingProposalGuard<'a> {
    pub(crate) fn new(proposals: &'a PendingProposals, id: u64) -> PendingProposalGuard<'a> {
        PendingProposalGuard { proposals, id: Some(id) }
    }

    /// Skips the cleanup, because sending the reply has already unregistered the proposal.
    pub(crate) fn disarm(mut self) {
        self.id = None;
    }
}

impl Drop for PendingProposalGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.proposals.remove(id);
        }
    }
}
