//! Builds the index from the rows of the db, in the same pass that opens the db.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_backend::{Backend, KeyValueRef};
use mainstay_types::limits::{KEY_VERSION_MAX, REVISION_MAX};
use mainstay_types::{LeaseId, Revision};

use crate::compaction::RunningCompaction;
use crate::error::MvccError;
use crate::index::KeyIndex;
use crate::item::Change;
use crate::sort_buffer::SortBuffer;
use crate::store::Store;

const NOT_A_PAIR: &str = "not a key-value";
const TOO_LARGE: &str = "above the highest possible revision";

/// Builder of a [`Store`], which receives the rows in order while the db is opened.
#[derive(Default)]
pub struct StoreLoader {
    index: KeyIndex,
    sorting: SortBuffer,
    newest: Revision,
    leases: BTreeMap<Bytes, LeaseId>,
    first_error: Option<(Revision, &'static str)>,
}

/// Result of loading the db.
pub struct LoadedStore {
    /// The store.
    pub store: Store,
    /// Keys attached to a lease. The last put of a key decides.
    pub attached: Vec<(Bytes, LeaseId)>,
}

impl StoreLoader {
    /// Continues with the index and the attached keys of main revision `revision`. Only newer rows
    /// may follow.
    pub fn resume(index: KeyIndex, revision: i64, leases: BTreeMap<Bytes, LeaseId>) -> StoreLoader {
        StoreLoader {
            index,
            newest: Revision::new(revision, i64::MAX),
            leases,
            ..StoreLoader::default()
        }
    }

    /// Adds the next row of bucket `key`. Called by `Backend::open`.
    pub fn row(&mut self, revision: Revision, tombstone: bool, value: &[u8]) {
        if revision <= self.newest {
            // A revision is either a put or a deletion. Both exist only in a damaged db.
            self.first_error.get_or_insert((revision, "there twice"));
            return;
        }
        self.newest = revision;
        let Some(kv) = KeyValueRef::decode(value) else {
            self.first_error.get_or_insert((revision, NOT_A_PAIR));
            return;
        };
        if revision.main > REVISION_MAX
            || kv.version > KEY_VERSION_MAX
            || u32::try_from(revision.sub).is_err()
        {
            self.first_error.get_or_insert((revision, TOO_LARGE));
            return;
        }
        // A bumped revision leaves a row without a key (disk.md 8.1). No request can name that key,
        // but compaction and hashes count it, as in etcd's index.
        let change = match tombstone {
            true => Change::new(revision, 0, 0, kv.key.len()),
            false => Change::new(
                revision,
                kv.create_revision,
                kv.version.max(1),
                kv.key.len() + kv.value.len(),
            )
            .with_row_len(kv.key, value.len()),
        };
        self.sorting.push(kv.key, change, &mut self.index);
        if !tombstone && kv.lease != 0 {
            self.leases.insert(Bytes::copy_from_slice(kv.key), LeaseId(kv.lease));
        } else if !self.leases.is_empty() {
            self.leases.remove(kv.key);
        }
    }

    /// Completes the store: determines the current and the compacted revision (disk.md 5.1), and
    /// resumes an unfinished compaction.
    ///
    /// # Errors
    /// When a row or the meta bucket cannot be read.
    pub fn finish(mut self, backend: &Backend) -> Result<LoadedStore, MvccError> {
        if let Some((revision, what)) = self.first_error {
            return Err(MvccError::Row { revision, what });
        }
        self.sorting.flush(&mut self.index);
        let meta = backend.meta()?;
        let finished = meta.finished_compaction.unwrap_or(-1);
        let scheduled = meta.scheduled_compaction.unwrap_or(-1);
        let compaction = finished.max(scheduled);
        if compaction > REVISION_MAX {
            return Err(MvccError::Row { revision: Revision::new(compaction, 0), what: TOO_LARGE });
        }
        let revision = self.newest.main.max(compaction).max(1);
        let store = Store {
            backend: backend.clone(),
            index: self.index,
            revision,
            compacted: compaction,
            compacting: (scheduled > finished).then(|| RunningCompaction::new(scheduled, None)),
        };
        Ok(LoadedStore { store, attached: self.leases.into_iter().collect() })
    }
}
