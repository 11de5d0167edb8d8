//! The transport that a member uses at startup after it has lost the end of its log.

use std::collections::BTreeMap;

use mainstay_member_runtime::{
    DbCopy, NoPeers, PeerCall, PeerFetchError, PendingPeerResponse, TermQuery, TermReport,
    Transport,
};
use mainstay_membership::Membership;
use mainstay_raft::Message;
use mainstay_types::MemberId;
use parking_lot::Mutex;

/// A transport that sends nothing and responds to term queries with prepared reports.
#[derive(Default)]
pub(crate) struct TermReportTransport {
    pub(crate) reports: BTreeMap<MemberId, TermReport>,
    /// The peers that the most recent term query was addressed to.
    pub(crate) queried_peers: Mutex<Vec<MemberId>>,
}

impl Transport for TermReportTransport {
    fn send(&self, _: Vec<Message>) {}

    fn send_snapshot(&self, _: Message, _: std::sync::Arc<dyn DbCopy>) {}

    fn update_members(&self, _: &std::sync::Arc<Membership>) {}

    fn connected_for(&self, _: MemberId) -> Option<std::time::Duration> {
        None
    }

    fn call(&self, peer: MemberId, call: PeerCall) -> PendingPeerResponse {
        NoPeers.call(peer, call)
    }

    fn query_terms(
        &self,
        query: &TermQuery,
    ) -> Vec<(MemberId, Result<TermReport, PeerFetchError>)> {
        let unavailable_error = || PeerFetchError::Temporary("it is not there".to_owned());
        *self.queried_peers.lock() = query.peers.iter().map(|(id, _)| *id).collect();
        let report_from = |id| self.reports.get(id).cloned().ok_or_else(unavailable_error);
        query.peers.iter().map(|(id, _)| (*id, report_from(id))).collect()
    }
}
