//! The bugs that tests plant to prove the search. As in the simulator, they act on a node's inputs
//! and effects, or on what it reads at startup.

use mainstay_raft::{Message, MessageKind, Role};
use mainstay_raft_node::RaftNode;
use mainstay_types::{Index, MemberId, Term};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Bug {
    /// A single voter reads locally although its learner may be ahead.
    ReadBesideLearner,
    /// The only member reads locally before it has applied what was committed earlier.
    ReadBeforeCatchUp,
    /// A leader serves its own reads without confirming its leadership.
    ReadWithoutRound,
    /// A new leader serves reads before committing in its term.
    ReadBeforeTermCommit,
    /// A learner's read request counts toward the quorum.
    LearnerConfirmsRead,
    /// Two of four voters confirm a read. That would be safe if the voters never changed.
    HalfConfirmsRead,
    /// Raft is told that a membership change is applied before it takes effect. This defeats the
    /// guards against campaigning and against proposing the next change.
    ChangeReportedEarly,
    /// A member that lost the end of its log starts without the marker.
    PromisesForgotten,
    /// Such a member moves to a later term, but votes immediately.
    VoteBeforeCatchUp,
    /// Such a member abstains, but does not move to a later term.
    TermNotRaised,
    /// Such a member uses the lowest reported term instead of the highest.
    LowestReportedTerm,
    /// A member reports its term before its database has stored a removal.
    ReportBeforeDbCommit,
    /// A former leader passes on a proposal that is bound to its old term.
    TermUnchecked,
    /// A leader checks a proposal's term when it arrives, but not when it leaves the queue.
    TermCheckedOnArrival,
    /// A bound proposal is sent to a follower, which makes upstream etcd panic.
    ProposalToFollower,
    /// A write is proposed again as soon as there is a new leader.
    RetryAtLeaderChange,
    /// A write is proposed again when a later term is committed and its caller is still waiting,
    /// although the applier has not reached the write yet.
    RetryBeforeReply,
    /// A write is proposed again although a snapshot may have contained it.
    RetryAfterSnapshot,
}

impl Bug {
    /// Returns whether this bug decides in the node's place when a write is proposed again.
    pub(crate) fn replaces_retry_rule(self) -> bool {
        matches!(self, Bug::RetryAtLeaderChange | Bug::RetryBeforeReply | Bug::RetryAfterSnapshot)
    }

    /// Alters a bound proposal before `node` sees it.
    pub(crate) fn alter_received_proposal(self, node: &RaftNode, proposal: &mut Message) {
        let status = node.status();
        let is_current = status.role == Role::Leader && status.term == proposal.term;
        if self == Bug::TermUnchecked || (self == Bug::TermCheckedOnArrival && is_current) {
            proposal.term = Term(0);
        }
    }

    /// Alters a bound proposal that one of three members sends.
    pub(crate) fn alter_sent_proposal(self, proposal: &mut Message) {
        if self == Bug::ProposalToFollower {
            proposal.to = MemberId(1 + 2 + 3 - proposal.from.0 - proposal.to.0);
        }
    }

    /// Returns the index at which this bug serves a local read without asking Raft.
    pub(crate) fn unconfirmed_read_index(self, node: &RaftNode) -> Option<Index> {
        let status = node.status();
        match self {
            _ if status.role != Role::Leader => None,
            Bug::ReadBesideLearner if node.is_lone_leader() && !node.is_only_member() => {
                Some(status.applied)
            }
            Bug::ReadBeforeCatchUp if node.is_only_member() => Some(status.applied),
            Bug::ReadWithoutRound if has_committed_in_term(node) => Some(status.commit),
            Bug::ReadBeforeTermCommit if !has_committed_in_term(node) => Some(status.commit),
            _ => None,
        }
    }

    /// Returns the response with which this bug answers a forwarded read without asking Raft.
    pub(crate) fn unconfirmed_response(
        self,
        node: &RaftNode,
        request: &Message,
    ) -> Option<Message> {
        let status = node.status();
        let can_respond = status.role == Role::Leader && has_committed_in_term(node);
        if request.kind != MessageKind::ReadIndex || !can_respond {
            return None;
        }

        let conf = node.conf_state();
        let is_confirmed = match self {
            Bug::LearnerConfirmsRead => {
                conf.voters.len() <= 3 && conf.learners.contains(&request.from)
            }
            Bug::HalfConfirmsRead => conf.voters.len() == 4 && conf.voters.contains(&request.from),
            _ => false,
        };
        is_confirmed.then(|| Message {
            kind: MessageKind::ReadIndexResp,
            from: status.id,
            to: request.from,
            term: status.term,
            index: status.commit,
            ..request.clone()
        })
    }
}

fn has_committed_in_term(node: &RaftNode) -> bool {
    let status = node.status();
    node.entry_term(status.commit) == Some(status.term)
}
