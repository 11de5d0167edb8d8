//! Finds the proposals that a change of leader has lost, so that they can be proposed again.
//!
//! A *bound* proposal enters the log in one given term or never: the leader has appended it itself,
//! or a follower has sent it with that term (raft.md 9.5). Terms never decrease along the log. So
//! once an entry of a later term is committed, a bound proposal that was not among the committed
//! entries before it is lost for good. `docs/design/writes.md` has an example.
//!
//! A leader announces that it checks the terms of proposals by setting `reject` in its heartbeats
//! and vote requests, where upstream neither sets nor reads that field. The leader may restart as
//! upstream etcd while a proposal is on its way. It then drops the proposal too, because it is
//! either a follower without a leader in that term, or already in a later term.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_raft::{Entry, Message, MessageKind};
use mainstay_types::{MemberId, Term};

use crate::proposals::LocalProposal;

/// Adds the announcement to a member's outgoing messages.
pub(crate) fn announce_term_check(messages: &mut [Message]) {
    for message in messages.iter_mut().filter(|message| can_carry_announcement(message)) {
        message.reject = true;
    }
}

/// Vote requests carry it too, because proposals can follow an election before any heartbeat.
fn can_carry_announcement(message: &Message) -> bool {
    matches!(message.kind, MessageKind::Heartbeat | MessageKind::Vote)
}

#[derive(Clone, Debug, Hash)]
struct BoundProposal {
    proposal: LocalProposal,
    term: Term,
    /// Whether the transport has returned the proposal without sending it.
    is_unsent: bool,
}

/// This member's bound proposals that are not committed yet.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct BoundProposals {
    /// Keyed by content, which contains a unique request ID. If two proposals were equal, only one
    /// of them could be proposed again.
    by_data: BTreeMap<Bytes, BoundProposal>,
    /// The term of the newest committed entry that was seen.
    committed_term: Term,
    /// The member that last announced the check, and the term of its announcement.
    announcement: Option<(MemberId, Term)>,
}

impl BoundProposals {
    /// Records the announcement in a peer's message, if it has one.
    pub(crate) fn record_announcement(&mut self, message: &Message) {
        if message.reject && can_carry_announcement(message) {
            self.announcement = Some((message.from, message.term));
        }
    }

    /// Returns whether `leader` has announced that it checks the proposals of `term`.
    pub(crate) fn is_check_announced(&self, leader: MemberId, term: Term) -> bool {
        self.announcement == Some((leader, term))
    }

    /// Starts tracking `proposal`, whose content is `data`.
    pub(crate) fn insert(&mut self, data: Bytes, proposal: LocalProposal, term: Term) {
        self.by_data.insert(data, BoundProposal { proposal, term, is_unsent: false });
    }

    /// Removes the proposals that `entries` settle, and returns those that are lost. The caller
    /// must pass every committed entry in order, or call [`BoundProposals::clear`] after a gap.
    pub(crate) fn record_committed(&mut self, entries: &[Entry]) -> Vec<LocalProposal> {
        for entry in entries {
            self.by_data.remove(&entry.data);
        }

        match entries.last() {
            Some(&Entry { term, .. }) if term > self.committed_term => {
                self.committed_term = term;
                self.take_if(|bound| bound.term < term)
            }
            _ => Vec::new(),
        }
    }

    /// Records that the transport has not sent `message`, so that no other member has seen it.
    pub(crate) fn record_unsent(&mut self, message: &Message) {
        for entry in &message.entries {
            // The proposal may have been lost meanwhile, and be on its way in a later term.
            if let Some(bound) = self.by_data.get_mut(&entry.data)
                && bound.term == message.term
            {
                bound.is_unsent = true;
            }
        }
    }

    /// Removes and returns the proposals that the transport has not sent.
    pub(crate) fn take_unsent(&mut self) -> Vec<LocalProposal> {
        self.take_if(|bound| bound.is_unsent)
    }

    /// Forgets the proposals for which `should_keep` is false. They may still be committed.
    pub(crate) fn retain(&mut self, should_keep: impl Fn(&LocalProposal) -> bool) {
        self.by_data.retain(|_, bound| should_keep(&bound.proposal));
    }

    /// Forgets all proposals.
    pub(crate) fn clear(&mut self) {
        self.by_data.clear();
    }

    /// Removes the selected proposals, and returns them in the order of their IDs.
    fn take_if(&mut self, is_selected: impl Fn(&BoundProposal) -> bool) -> Vec<LocalProposal> {
        let selected = self.by_data.extract_if(.., |_, bound| is_selected(bound));
        let mut proposals: Vec<LocalProposal> = selected.map(|(_, bound)| bound.proposal).collect();
        proposals.sort_by_key(|proposal| proposal.id);
        proposals
    }
}
