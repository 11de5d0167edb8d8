//! The fake member's view of its cluster: membership, replication progress and peer calls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mainstay_grpc::Status;
use mainstay_member_runtime::{CallError, PeerAnswer, PeerCall, PendingAnswer};
use mainstay_membership::{Change, Downgrade, Member, Membership};
use mainstay_types::limits::LEARNERS_DEFAULT;
use mainstay_types::{Index, MemberId, Version};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::fake::{FakeMember, MEMBER_ID};
use crate::api::IntoStatus;
use crate::authz::Authorized;
use crate::member::{Cluster, IfLeader, MemberApi as _};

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
    pub(super) replies: Mutex<VecDeque<Result<PeerAnswer, CallError>>>,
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
        self.state.cluster.membership.lock().apply(Change::Add(member));
        self.state.cluster.connection_ages.lock().insert(MemberId(id), Duration::from_secs(60));
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft_status().leader == MemberId(MEMBER_ID)
    }

    pub(super) fn respond_if_leader<T>(&self, response: T) -> IfLeader<T> {
        if self.is_leader() { IfLeader::Done(response) } else { IfLeader::NotLeader }
    }

    /// Queues the response to a future peer request.
    pub(super) fn queue_peer_response(&self, response: Result<PeerAnswer, CallError>) {
        self.state.cluster.replies.lock().push_back(response);
    }

    pub(super) fn peer_requests(&self) -> Vec<(MemberId, PeerCall)> {
        self.state.cluster.requests.lock().clone()
    }
}

impl Cluster for FakeMember {
    fn membership(&self) -> Arc<Membership> {
        Arc::new(self.state.cluster.membership.lock().clone())
    }

    fn connected_for(&self, member: MemberId) -> Option<Duration> {
        self.state.cluster.connection_ages.lock().get(&member).copied()
    }

    async fn progress(&self) -> Result<Vec<(MemberId, Index)>, Status> {
        let match_indexes = self.state.cluster.match_indexes.lock().clone();
        Ok(match_indexes.into_iter().filter(|_| self.is_leader()).collect())
    }

    fn strict_reconfig(&self) -> bool {
        *self.state.cluster.is_strict_reconfig.lock()
    }

    async fn change_membership(&self, change: Authorized<Change>) -> Result<Vec<Member>, Status> {
        let mut membership = self.state.cluster.membership.lock();
        membership.validate(&change, LEARNERS_DEFAULT).map_err(IntoStatus::into_status)?;
        membership.apply(change.into_parts().0);
        Ok(membership.members().cloned().collect())
    }

    async fn move_leader(&self, target: Authorized<MemberId>) -> Result<(), Status> {
        self.state.cluster.leader_transfers.lock().push(*target);
        Ok(())
    }

    async fn set_downgrade(&self, downgrade: Authorized<Downgrade>) -> Result<(), Status> {
        self.state.cluster.membership.lock().set_downgrade(downgrade.into_parts().0);
        Ok(())
    }

    async fn set_cluster_version(&self, version: Authorized<Version>) -> Result<(), Status> {
        self.state.cluster.membership.lock().set_version(*version);
        Ok(())
    }

    fn call(&self, target: MemberId, call: PeerCall) -> PendingAnswer {
        let mut requests = self.state.cluster.requests.lock();
        requests.push((target, call));
        let response = self
            .state
            .cluster
            .replies
            .lock()
            .pop_front()
            .unwrap_or_else(|| Err(CallError::Unreachable("nobody".into())));

        let (sender, receiver) = oneshot::channel();

        // Cannot fail, because the receiver still exists.
        let _ = sender.send(response);
        receiver
    }
}
