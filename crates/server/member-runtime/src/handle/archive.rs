//! The member as its archive uses it.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mainstay_archive::{Checkpoint, Database, Member, MemberError, Settings};
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_raft::Entry;
use mainstay_types::Index;
use mainstay_types::limits::ARCHIVE_CHECKPOINTS_MAX;
use mainstay_wal::TailReader;
use parking_lot::Mutex;

use super::Handle;
use crate::archive::ArchiveLink;
use crate::peers::transport::DbCopy;
use crate::shared::Shared;

impl Handle {
    /// Returns the member as its archive uses it, or `None` without `Options::archive`.
    pub fn for_archive(
        &self,
        interval: Duration,
        retention: Duration,
    ) -> Option<(Arc<dyn Member>, Settings)> {
        let shared = Arc::clone(&self.shared);
        let link = Arc::clone(shared.options.archive.as_ref()?);
        let machine = crate::startup::boot::apply_options(&shared.options);
        let settings = Settings { cluster: shared.identity.cluster, machine, interval, retention };
        let log = Mutex::new(TailReader::new(&shared.options.wal_path()));
        Some((Arc::new(ArchivedMember { shared, link, log }), settings))
    }
}

struct ArchivedMember {
    shared: Arc<Shared>,
    link: Arc<ArchiveLink>,
    log: Mutex<TailReader>,
}

fn unavailable(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> MemberError {
    MemberError::Unavailable(why.into())
}

impl Member for ArchivedMember {
    fn applied(&self) -> Checkpoint {
        // In this order, the checkpoint has everything that the confirmation has waited for.
        let complete_until = self.link.confirmed.load(Ordering::SeqCst);
        Checkpoint { complete_until, ..self.link.applied.load().0 }
    }

    fn take_checkpoints(&self) -> Vec<Checkpoint> {
        self.link.earlier.1.lock().try_iter().take(ARCHIVE_CHECKPOINTS_MAX).collect()
    }

    fn entries(&self, from: Index, to: Index, bytes: usize) -> Result<Vec<Entry>, MemberError> {
        let (applied, term) = **self.link.applied.load();
        let applied = (Index(applied.index), term);
        Ok(self.log.lock().read(&*self.shared.disk, (from, to), applied, bytes)?)
    }

    fn catch_up(&self) -> Result<(), MemberError> {
        self.shared.catch_up().map_err(unavailable)
    }

    fn database(&self) -> Result<Database, MemberError> {
        if self.shared.alarms.load().has(AlarmType::Corrupt) {
            return Err(unavailable("no base is created during a CORRUPT alarm"));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(unavailable)?;
        let export = runtime.block_on(self.shared.committer.export_db()).map_err(unavailable)?;
        let index = export.index;
        let len = export.copy.len();
        Ok(Database { index, len, bytes: Box::new(DbReader { copy: export.copy, at: 0 }) })
    }

    fn rank(&self) -> (u32, u32) {
        let membership = self.shared.membership.load();
        let me = self.shared.identity.member;
        let lower = membership.members().filter(|member| member.id < me).count();
        (lower as u32, membership.members().count() as u32)
    }
}

struct DbReader {
    copy: Arc<dyn DbCopy>,
    at: u64,
}

impl Read for DbReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = (self.copy.len() - self.at).min(buffer.len() as u64) as usize;
        self.copy.read_at(self.at, &mut buffer[..count])?;
        self.at += count as u64;
        Ok(count)
    }
}
