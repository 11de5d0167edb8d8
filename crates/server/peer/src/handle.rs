//! Connects the transport to its member by implementing [`LocalRaft`] for [`MemberHandle`].

use std::io;

use mainstay_member_runtime::{
    DiskLane, MemberHandle, PeerFeatures, RequestError, SnapshotReceiver, TermReport,
};
use mainstay_raft::Message;
use mainstay_types::{ClusterId, Index, MemberId, ServerVersion};

use crate::local_raft::{
    DbExportFuture, DiskJobFuture, IncomingSnapshot, LocalRaft, PeerReceiveError, TermReportFuture,
};

impl LocalRaft for MemberHandle {
    fn member_id(&self) -> MemberId {
        self.identity().member
    }

    fn cluster_id(&self) -> ClusterId {
        self.identity().cluster
    }

    fn features(&self) -> PeerFeatures {
        MemberHandle::features(self)
    }

    fn leader_and_applied_index(&self) -> (MemberId, Index) {
        let status = MemberHandle::raft_status(self);
        (status.leader, status.applied)
    }

    fn export_db(&self) -> DbExportFuture {
        let handle = self.clone();
        Box::pin(async move { Ok(MemberHandle::export_db(&handle).await?) })
    }

    fn term_report(&self) -> TermReportFuture {
        let handle = self.clone();
        Box::pin(async move {
            handle.read_barrier().await?;
            let members = handle.membership().members().cloned().collect();
            // The requester does not ask removed members, and relies on this member to ignore them.
            // A restart must therefore not undo a removal, even briefly (docs/design/repair.md).
            handle.commit_backend().await?;
            Ok(TermReport { term: handle.raft_status().term, members })
        })
    }

    fn version_refusal_reason(&self, member: MemberId, version: ServerVersion) -> Option<String> {
        MemberHandle::peer_rejection_reason(self, member, version)
    }

    fn receive(&self, message: Message) -> Result<(), PeerReceiveError> {
        MemberHandle::enqueue_message(self, message).map_err(|error| match error {
            RequestError::Stopped => PeerReceiveError::Stopped,
            _ => PeerReceiveError::Full,
        })
    }

    fn process_enqueued(&self) {
        MemberHandle::process_enqueued(self);
    }

    fn is_removed(&self, member: MemberId) -> bool {
        MemberHandle::is_removed(self, member)
    }

    fn return_unsent_proposal(&self, message: Message) {
        MemberHandle::return_unsent(self, message);
    }

    fn report_unreachable(&self, member: MemberId) {
        MemberHandle::report_unreachable(self, member);
    }

    fn report_peer_exited(&self, member: MemberId) {
        MemberHandle::report_peer_exited(self, member);
    }

    fn report_snapshot_sent(&self, member: MemberId, is_success: bool) {
        MemberHandle::report_snapshot_sent(self, member, is_success);
    }

    fn run_on_disk_thread(&self, job: Box<dyn FnOnce() + Send>) -> DiskJobFuture {
        let handle = self.clone();
        Box::pin(async move {
            // The caller notices if the job is dropped.
            let _ = MemberHandle::run_on_disk_thread(&handle, DiskLane::Member, job).await;
        })
    }

    fn create_snapshot_file(&self, message: &Message) -> io::Result<Box<dyn IncomingSnapshot>> {
        Ok(Box::new(MemberHandle::snapshot_receiver(self, message)?))
    }

    fn report_removed(&self) {
        self.stop_after_removal();
    }
}

impl IncomingSnapshot for SnapshotReceiver {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        SnapshotReceiver::write(self, bytes)
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        SnapshotReceiver::finish(*self)
    }
}
