//! Opens the log of a member, and finds the snapshot from which it continues.
//!
//! The newest `.snap` file that the log has a record of is preferred: up to 3.5 only its v2 store
//! has the right members. etcd 3.7 needs no such file, and 3.8 writes none. A log that does not
//! continue from a file is read from its own newest snapshot record. The db has the state of it.

use std::sync::Arc;

use bytes::Bytes;
use mainstay_backend::{Bucket, meta};
use mainstay_env::Disk;
use mainstay_raft::{Entry, Snapshot};
use mainstay_types::{Index, Term};
use mainstay_wal::continuation::Loss;
use mainstay_wal::snap::{self, Broken};
use mainstay_wal::{Replay, SnapshotMark, Wal, WalError, WalOptions};

use crate::Options;

/// A log that is open for writing, with its contents.
pub(crate) struct OpenedLog {
    /// Snapshot from which the log continues. Without data if its `.snap` file is missing.
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) wal: Wal,
    pub(crate) replay: Replay,
    /// Damaged `.snap` files, which were renamed.
    pub(crate) broken: Vec<Broken>,
}

impl OpenedLog {
    /// Opens the log of a member's directory. For `trim` see [`Wal::open_trimming`].
    ///
    /// # Errors
    /// The log is damaged, or continues from no known snapshot.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        options: &Options,
        file: WalOptions,
        trim: &mut dyn FnMut(&mut Entry),
    ) -> Result<OpenedLog, WalError> {
        let path = options.wal_path();
        let marks = mainstay_wal::valid_snapshots(&**disk, &path)?;
        let (mut snapshot, broken) = snap::load_newest(&**disk, &options.snap_path(), &marks)?;
        // The entries before the snapshot of a restore cannot recreate its data, so a db that lacks
        // the data must not pass for one that merely lags.
        let applied = applied_in_db(&**disk, options).0;
        let restored = marks.iter().find(|mark| mark.may_be_from_restore() && mark.index > applied);
        snapshot = snapshot.or_else(|| restored.map(of_record));

        let from = snapshot.as_ref().map(mark_of).unwrap_or_default();
        let opened = Wal::open_trimming(Arc::clone(disk), &path, &from, file, trim);
        let newest = marks.last().filter(|mark| mark.index > from.index);
        let (wal, replay) = match (opened, newest) {
            (Err(WalError::BeginsLate { .. } | WalError::Replaced { .. }), Some(newest)) => {
                tracing::info!(
                    "snapshot-index" = newest.index.0,
                    "snapshot-term" = newest.term.0,
                    "no .snap file of the newest snapshot in the log: starting from its record"
                );
                snapshot = Some(of_record(newest));
                Wal::open_trimming(Arc::clone(disk), &path, newest, file, trim)?
            }
            (opened, _) => opened?,
        };
        Ok(OpenedLog { snapshot, wal, replay, broken })
    }
}

/// Returns what a log that opens without an error may have lost of its end.
pub(crate) fn suspected_loss(
    disk: &dyn Disk,
    options: &Options,
    wal: &Wal,
    replay: &Replay,
) -> Result<Option<Loss>, WalError> {
    let first = wal.last_index().next();
    let snapshots = snap::list(disk, &options.snap_path())?;
    let last_known = snapshots.iter().map(|name| name.index).filter(|index| *index >= first).max();
    let is_truncated =
        replay.torn_tail.as_ref().is_some_and(|torn| torn.reaches_end_of_file(wal.spare_bytes()));

    let is_suspect = last_known.is_some() || is_truncated || wal.may_lack_end();
    Ok(is_suspect.then_some(Loss { first, last_known, is_end_unknown: true }))
}

/// Logs that a member without peers starts without some entries.
pub(crate) fn warn_of_loss(options: &Options, loss: Loss) {
    mainstay_events::emit!(
        options.events,
        Damage,
        warn,
        lost = %loss,
        "acknowledged writes may be lost, and their revisions reused: the log looks incomplete, and \
         there is no other member. Restart clients that cache or watch keys, such as \
         kube-apiserver, and check the disk. A continuous backup may have the writes in its previous \
         timeline (`etcdctl archive status`)"
    );
}

/// Returns the applied index and its term before the db is opened, or 0 for what cannot be read.
/// Checksums are ignored, so that other damage on the page cannot hide a lost end of the log.
pub(crate) fn applied_in_db(disk: &dyn Disk, options: &Options) -> (Index, Term) {
    let reader = mainstay_bolt::Reader::open(disk, &options.db_path()).ok();
    let number = |key| {
        let row = reader.as_ref()?.get(Bucket::Meta.name(), key).ok()??;
        Some(u64::from_be_bytes(*row.first_chunk()?))
    };
    (Index(number(meta::CONSISTENT_INDEX).unwrap_or(0)), Term(number(meta::TERM).unwrap_or(0)))
}

/// Returns the record of a snapshot in the log.
pub(crate) fn mark_of(snapshot: &Snapshot) -> SnapshotMark {
    SnapshotMark {
        index: snapshot.index,
        term: snapshot.term,
        conf_state: Some(snapshot.conf_state.clone()),
    }
}

/// Returns the snapshot of a record, without data.
fn of_record(mark: &SnapshotMark) -> Snapshot {
    Snapshot {
        index: mark.index,
        term: mark.term,
        conf_state: mark.conf_state.clone().unwrap_or_default(),
        data: Bytes::new(),
    }
}
