//! Implements [`LocalRaft`] for the runtime's [`Handle`], connecting the transport to its member.

use std::io;

use mainstay_member_runtime::{Handle, PeerFeatures, RequestError, SnapshotReceiver, TermReport};
use mainstay_raft::Message;
use mainstay_types::{ClusterId, Index, MemberId, ServerVersion};

use crate::local_raft::{
    DbExportFuture, IncomingSnapshot, LocalRaft, ReceiveError, TermReportFuture,
};

impl LocalRaft for Handle {
    fn member(&self) -> MemberId {
        self.identity().member
    }

    fn cluster(&self) -> ClusterId {
        self.identity().cluster
    }

    fn features(&self) -> PeerFeatures {
        Handle::features(self)
    }

    fn leader_and_applied(&self) -> (MemberId, Index) {
        let status = Handle::raft_status(self);
        (status.leader, status.applied)
    }

    fn export_db(&self) -> DbExportFuture {
        let handle = self.clone();
        Box::pin(async move { Ok(Handle::export_db(&handle).await?) })
    }

    fn term_report(&self) -> TermReportFuture {
        let handle = self.clone();
        Box::pin(async move {
            handle.linearizable().await?;
            let members = handle.membership().members().cloned().collect();
            Ok(TermReport { term: handle.raft_status().term, members })
        })
    }

    fn version_refusal(&self, member: MemberId, version: ServerVersion) -> Option<String> {
        Handle::version_refusal(self, member, version)
    }

    fn receive(&self, message: Message) -> Result<(), ReceiveError> {
        Handle::enqueue_message(self, message).map_err(|error| match error {
            RequestError::Stopped => ReceiveError::Stopped,
            _ => ReceiveError::Full,
        })
    }

    fn process_enqueued(&self) {
        Handle::process_enqueued(self);
    }

    fn is_removed(&self, member: MemberId) -> bool {
        Handle::is_removed(self, member)
    }

    fn return_unsent(&self, message: Message) {
        Handle::return_unsent(self, message);
    }

    fn unreachable(&self, member: MemberId) {
        Handle::unreachable(self, member);
    }

    fn peer_exited(&self, member: MemberId) {
        Handle::peer_exited(self, member);
    }

    fn snapshot_sent(&self, member: MemberId, is_success: bool) {
        Handle::snapshot_sent(self, member, is_success);
    }

    fn incoming_snapshot(&self, message: &Message) -> io::Result<Box<dyn IncomingSnapshot>> {
        Ok(Box::new(Handle::snapshot_receiver(self, message)?))
    }

    fn report_removed(&self) {
        self.stop_removed();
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
