//! The cluster of the fake member.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mainstay_grpc::Status;
use mainstay_member_runtime::{CallError, PeerAnswer, PeerCall, PendingAnswer};
use mainstay_membership::{Change, Downgrade, Member as OneMember, Membership};
use mainstay_types::limits::LEARNERS_DEFAULT;
use mainstay_types::{Index, MemberId, Version};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::fake::{Fake, MEMBER};
use crate::api::IntoStatus;
use crate::authz::Authorized;
use crate::member::{Cluster, IfLeader, MemberApi as _};

/// Other members as the fake sees them, and a record of the requests to it.
pub(super) struct FakeCluster {
    pub(super) membership: Mutex<Membership>,
    pub(super) connected: Mutex<BTreeMap<MemberId, Duration>>,
    pub(super) matched: Mutex<BTreeMap<MemberId, Index>>,
    pub(super) strict: Mutex<bool>,
    /// Requests to other members, and the prepared answers in their order. Further requests fail.
    pub(super) requests: Mutex<Vec<(MemberId, PeerCall)>>,
    pub(super) replies: Mutex<VecDeque<Result<PeerAnswer, CallError>>>,
    pub(super) leader_transfers: Mutex<Vec<MemberId>>,
}

impl Default for FakeCluster {
    fn default() -> FakeCluster {
        let member = OneMember {
            id: MemberId(MEMBER),
            name: "m1".into(),
            peer_urls: vec!["http://localhost:2380".into()],
            client_urls: vec!["http://localhost:2379".into()],
            is_learner: false,
        };
        let mut membership = Membership::new([member]);
        membership.set_version(Version::major_minor(3, 7));
        FakeCluster {
            membership: Mutex::new(membership),
            connected: Mutex::default(),
            matched: Mutex::new(BTreeMap::from([(MemberId(MEMBER), Index(100))])),
            strict: Mutex::new(true),
            requests: Mutex::default(),
            replies: Mutex::default(),
            leader_transfers: Mutex::default(),
        }
    }
}

impl Fake {
    /// Adds another member, which was started and connected long ago.
    pub(super) fn join(&self, id: u64, is_learner: bool) {
        let member = OneMember {
            id: MemberId(id),
            name: format!("m{id:x}"),
            peer_urls: vec![format!("http://m{id:x}:2380")],
            client_urls: Vec::new(),
            is_learner,
        };
        self.0.cluster.membership.lock().apply(Change::Add(member));
        self.0.cluster.connected.lock().insert(MemberId(id), Duration::from_secs(60));
    }

    pub(super) fn leads(&self) -> bool {
        self.raft_status().leader == MemberId(MEMBER)
    }

    pub(super) fn if_leading<T>(&self, answer: T) -> IfLeader<T> {
        if self.leads() { IfLeader::Done(answer) } else { IfLeader::NotLeader }
    }

    /// Prepares the next answer of another member.
    pub(super) fn queue_answer(&self, answer: Result<PeerAnswer, CallError>) {
        self.0.cluster.replies.lock().push_back(answer);
    }

    pub(super) fn requests(&self) -> Vec<(MemberId, PeerCall)> {
        self.0.cluster.requests.lock().clone()
    }
}

impl Cluster for Fake {
    fn membership(&self) -> Arc<Membership> {
        Arc::new(self.0.cluster.membership.lock().clone())
    }

    fn connected_for(&self, member: MemberId) -> Option<Duration> {
        self.0.cluster.connected.lock().get(&member).copied()
    }

    async fn progress(&self) -> Result<Vec<(MemberId, Index)>, Status> {
        let matched = self.0.cluster.matched.lock().clone();
        Ok(matched.into_iter().filter(|_| self.leads()).collect())
    }

    fn strict_reconfig(&self) -> bool {
        *self.0.cluster.strict.lock()
    }

    async fn change_membership(
        &self,
        change: Authorized<Change>,
    ) -> Result<Vec<OneMember>, Status> {
        let mut membership = self.0.cluster.membership.lock();
        membership.validate(&change, LEARNERS_DEFAULT).map_err(IntoStatus::into_status)?;
        membership.apply(change.into_parts().0);
        Ok(membership.members().cloned().collect())
    }

    async fn move_leader(&self, to: Authorized<MemberId>) -> Result<(), Status> {
        self.0.cluster.leader_transfers.lock().push(*to);
        Ok(())
    }

    async fn set_downgrade(&self, downgrade: Authorized<Downgrade>) -> Result<(), Status> {
        self.0.cluster.membership.lock().set_downgrade(downgrade.into_parts().0);
        Ok(())
    }

    async fn set_cluster_version(&self, version: Authorized<Version>) -> Result<(), Status> {
        self.0.cluster.membership.lock().set_version(*version);
        Ok(())
    }

    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        let mut asked = self.0.cluster.requests.lock();
        asked.push((to, call));
        let answer = self.0.cluster.replies.lock().pop_front();
        let answer = answer.unwrap_or_else(|| Err(CallError::Unreachable("nobody".into())));
        let (sender, receiver) = oneshot::channel();
        // Cannot fail, because the receiver still exists.
        let _ = sender.send(answer);
        receiver
    }
}
