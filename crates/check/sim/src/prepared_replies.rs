//! The transport of a member that starts after it has lost the end of its log.

use std::collections::BTreeMap;

use mainstay_member_runtime::{
    DbCopy, FetchError, NoPeers, PeerCall, PendingAnswer, TermQuery, TermReport, Transport,
};
use mainstay_membership::Membership;
use mainstay_raft::Message;
use mainstay_types::MemberId;
use parking_lot::Mutex;

/// Transport of a starting member, which only returns prepared replies.
#[derive(Default)]
pub(crate) struct PreparedReplies {
    pub(crate) reports: BTreeMap<MemberId, TermReport>,
    /// Members that were asked last.
    pub(crate) asked: Mutex<Vec<MemberId>>,
}

impl Transport for PreparedReplies {
    fn send(&self, _: Vec<Message>) {}

    fn send_snapshot(&self, _: Message, _: std::sync::Arc<dyn DbCopy>) {}

    fn update_members(&self, _: &std::sync::Arc<Membership>) {}

    fn connected_for(&self, _: MemberId) -> Option<std::time::Duration> {
        None
    }

    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        NoPeers.call(to, call)
    }

    fn query_terms(&self, ask: &TermQuery) -> Vec<(MemberId, Result<TermReport, FetchError>)> {
        let none = || FetchError::NotYet("it is not there".to_owned());
        *self.asked.lock() = ask.others.iter().map(|(id, _)| *id).collect();
        let answer = |id| self.reports.get(id).cloned().ok_or_else(none);
        ask.others.iter().map(|(id, _)| (*id, answer(id))).collect()
    }
}
