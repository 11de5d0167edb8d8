//! The bugs that tests plant to prove the search. As in the simulator, they act on a node's inputs
//! and effects, or on what it reads at startup.

use mainstay_raft::{Message, MessageKind, Role};
use mainstay_raft_node::RaftNode;
use mainstay_types::Index;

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
}

impl Bug {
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
