//! Reply slots of pending proposals, by request id.
//!
//! A slot is registered before its proposal is sent, and filled by the apply thread. The number of
//! slots is bounded by the queue of proposals plus the apply backlog. A caller that gives up
//! removes its slot.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::replies::mailbox::{self, Mailbox, QueuedReply, ReplyBatch};
use crate::request::ProposalResult;

/// Number of locks over which slots are spread, so that shards and the apply thread seldom contend.
const SHARDS: usize = 16;

/// Reply channel of a proposal, with the mailbox of the proposing thread.
struct PendingReply {
    sender: oneshot::Sender<ProposalResult>,
    mailbox: Option<Arc<Mailbox>>,
}

/// The table of slots.
pub(crate) struct PendingProposals {
    shards: [Mutex<HashMap<u64, PendingReply>>; SHARDS],
}

impl PendingProposals {
    pub(crate) fn new() -> PendingProposals {
        PendingProposals { shards: std::array::from_fn(|_| Mutex::new(HashMap::new())) }
    }

    /// Registers a slot for `id`, which must not have one.
    pub(crate) fn register(&self, id: u64) -> oneshot::Receiver<ProposalResult> {
        let (sender, answer) = oneshot::channel();
        let slot = PendingReply { sender, mailbox: mailbox::current() };
        let old = self.shard(id).lock().insert(id, slot);
        assert!(old.is_none(), "request id {id:x} was given out twice");
        answer
    }

    /// Fills the slot of `id`, if this member has one.
    pub(crate) fn complete(&self, id: u64, answer: ProposalResult) {
        self.complete_all(vec![(id, answer)]);
    }

    /// Fills many slots. A thread that gathers replies wakes once.
    pub(crate) fn complete_all(&self, answers: Vec<(u64, ProposalResult)>) {
        let mut batch = ReplyBatch::default();
        for (id, answer) in answers {
            let Some(slot) = self.shard(id).lock().remove(&id) else { continue };
            batch.add(slot.mailbox, QueuedReply::Proposal(slot.sender, answer));
        }
    }

    /// Returns whether a caller on this member waits for `id`, so that this member proposed it.
    pub(crate) fn is_pending(&self, id: u64) -> bool {
        self.shard(id).lock().contains_key(&id)
    }

    /// Removes the slot of `id`, whose caller has given up.
    pub(crate) fn remove(&self, id: u64) {
        self.shard(id).lock().remove(&id);
    }

    /// Proposals without a response yet.
    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    fn shard(&self, id: u64) -> &Mutex<HashMap<u64, PendingReply>> {
        &self.shards[id as usize % SHARDS]
    }
}

/// Guard that removes a proposal's slot if the caller gives up before the reply.
pub(crate) struct PendingGuard<'a> {
    waiters: &'a PendingProposals,
    id: Option<u64>,
}

impl<'a> PendingGuard<'a> {
    pub(crate) fn new(waiters: &'a PendingProposals, id: u64) -> PendingGuard<'a> {
        PendingGuard { waiters, id: Some(id) }
    }

    /// Disarms the guard: the reply has arrived.
    pub(crate) fn disarm(mut self) {
        self.id = None;
    }
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.waiters.remove(id);
        }
    }
}
