//! Disk access for the transport thread, which must not wait for a disk itself.
//!
//! A transfer uses one short job for each chunk, so a slow peer occupies no thread.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_member_runtime::DbCopy;
use mainstay_types::limits::PEER_SNAPSHOT_CHUNK_BYTES;
use tokio::sync::oneshot;

use crate::local_raft::LocalRaft;

/// Runs `work` on one of the member's disk threads.
pub(crate) async fn run_on_disk_thread<T: Send + 'static>(
    local_member: &dyn LocalRaft,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (result_sender, result_receiver) = oneshot::channel();
    let job = move || {
        // Sending fails only if the caller was canceled.
        let _ = result_sender.send(work());
    };
    local_member.run_on_disk_thread(Box::new(job)).await;
    result_receiver.await.map_err(|_| io::Error::other("the member has stopped"))?
}

/// Reads a copy of the database from start to end.
pub(crate) struct DbChunkReader {
    local_member: Arc<dyn LocalRaft>,
    db: Arc<dyn DbCopy>,
    offset: u64,
}

impl DbChunkReader {
    pub(crate) fn new(local_member: &Arc<dyn LocalRaft>, db: Arc<dyn DbCopy>) -> DbChunkReader {
        DbChunkReader { local_member: Arc::clone(local_member), db, offset: 0 }
    }

    /// Returns the next chunk, or `None` at the end of the file.
    pub(crate) async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let offset = self.offset;
        let chunk_len = (self.db.len() - offset).min(PEER_SNAPSHOT_CHUNK_BYTES as u64);
        if chunk_len == 0 {
            return Ok(None);
        }

        let db = Arc::clone(&self.db);
        let read_chunk = move || {
            let mut chunk = vec![0; chunk_len as usize];
            db.read_at(offset, &mut chunk)?;
            Ok(Bytes::from(chunk))
        };
        let chunk = run_on_disk_thread(&*self.local_member, read_chunk).await?;
        self.offset += chunk_len;
        Ok(Some(chunk))
    }
}
