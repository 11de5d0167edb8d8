//! The fake member's view of its cluster: membership, replication progress and peer calls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mainstay_grpc::Status;
use mainstay_member_runtime::{PeerCall, PeerCallError, PeerCallResponse, PendingPeerResponse};
use mainstay_membership::{ClusterDowngrade, Member, Membership, MembershipChange};
use mainstay_types::limits::LEARNERS_DEFAULT;
use mainstay_types::{Index, MemberId, Version};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::fake::{FakeMember, MEMBER_ID};
use crate::api::IntoStatus;
use crate::authz::Authorized;
use crate::member::{LeaderOnlyResult, MemberApi as _, MemberClusterApi};

/// The fake member's peers, and a record of the requests that it sends to them.
pub(super) struct FakeCluster {
    pub(super) membership: Mutex<Membership>,
    pub(super) connection_ages: Mutex<BTreeMap<MemberId, Duration>>,
    pub(super) match_indexes: Mutex<BTreeMap<MemberId, Index>>,
    /// Whether `--strict-reconfig-check` is enabled.
    pub(super) is_strict_reconfig: Mutex<bool>,
    /// The requests sent to peers so far.
    pub(super) requests: Mutex<Vec<(MemberId, PeerCall)>>,
    /// The responses to the next peer requests. While it is empty, peers are unreachable.
    pub(super) replies: Mutex<VecDeque<Result<PeerCallResponse, PeerCallError>>>,
    pub(super) leader_transfers: Mutex<Vec<MemberId>>,
}

impl Default for FakeCluster {
    fn default() -> FakeCluster {
        let member = Member {
            id: MemberId(MEMBER_ID),
            name: "m1".into(),
            peer_urls: vec!["http://localhost:2380".into()],
            client_urls: vec!["http://localhost:2379".into()],
            is_learner: false,
        };
        let mut membership = Membership::new([member]);
        membership.set_version(Version::major_minor(3, 7));

        FakeCluster {
            membership: Mutex::new(membership),
            connection_ages: Mutex::default(),
            match_indexes: Mutex::new(BTreeMap::from([(MemberId(MEMBER_ID), Index(100))])),
            is_strict_reconfig: Mutex::new(true),
            requests: Mutex::default(),
            replies: Mutex::default(),
            leader_transfers: Mutex::default(),
        }
    }
}

impl FakeMember {
    /// Adds a peer that has started and has been connected for a minute.
    pub(super) fn add_peer(&self, id: u64, is_learner: bool) {
        let member = Member {
            id: MemberId(id),
            name: format!("m{id:x}"),
            peer_urls: vec![format!("http://m{id:x}:2380")],
            client_urls: Vec::new(),
            is_learner,
        };
        self.state.cluster.membership.lock().apply(MembershipChange::Add(member));
        self.state.cluster.connection_ages.lock().insert(MemberId(id), Duration::from_secs(60));
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft_status().leader == MemberId(MEMBER_ID)
    }

    pub(super) fn respond_if_leader<T>(&self, response: T) -> LeaderOnlyResult<T> {
        if self.is_leader() {
            LeaderOnlyResult::Done(response)
        } else {
            LeaderOnlyResult::NotLeader
        }
    }

    /// Queues the response to a future peer request.
    pub(super) fn queue_peer_response(&self, response: Result<PeerCallResponse, PeerCallError>) {
        self.state.cluster.replies.lock().push_back(response);
    }

    pub(super) fn peer_requests(&self) -> Vec<(MemberId, PeerCall)> {
        self.state.cluster.requests.lock().clone()
    }
}

impl MemberClusterApi for FakeMember {
    fn membership(&self) -> Arc<Membership> {
        Arc::new(self.state.cluster.membership.lock().clone())
    }

    fn connection_uptime(&self, member: MemberId) -> Option<Duration> {
        self.state.cluster.connection_ages.lock().get(&member).copied()
    }

    async fn match_indexes(&self) -> Result<Vec<(MemberId, Index)>, Status> {
        let match_indexes = self.state.cluster.match_indexes.lock().clone();
        Ok(match_indexes.into_iter().filter(|_| self.is_leader()).collect())
    }

    fn strict_reconfig(&self) -> bool {
        *self.state.cluster.is_strict_reconfig.lock()
    }

    async fn change_membership(
        &self,
        change: Authorized<MembershipChange>,
    ) -> Result<Vec<Member>, Status> {
        let mut membership = self.state.cluster.membership.lock();
        membership.validate(&change, LEARNERS_DEFAULT).map_err(IntoStatus::into_status)?;
        membership.apply(change.into_parts().0);
        Ok(membership.members().cloned().collect())
    }

    async fn move_leader(&self, target: Authorized<MemberId>) -> Result<(), Status> {
        self.state.cluster.leader_transfers.lock().push(*target);
        Ok(())
    }

    async fn set_downgrade(&self, downgrade: Authorized<ClusterDowngrade>) -> Result<(), Status> {
        self.state.cluster.membership.lock().set_downgrade(downgrade.into_parts().0);
        Ok(())
    }

    async fn set_cluster_version(&self, version: Authorized<Version>) -> Result<(), Status> {
        self.state.cluster.membership.lock().set_version(*version);
        Ok(())
    }

    fn call_peer(&self, target: MemberId, call: PeerCall) -> PendingPeerResponse {
        let mut requests = self.state.cluster.requests.lock();
        requests.push((target, call));
        let response = self
            .state
            .cluster
            .replies
            .lock()
            .pop_front()
            .unwrap_or_else(|| Err(PeerCallError::Unreachable("nobody".into())));

        let (sender, receiver) = oneshot::channel();

        // Cannot fail, because the receiver still exists.
        let _ = sender.send(response);
        receiver
    }
}
