//! Helpers for the tests of this crate.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mainstay_env::{Disk, Rng};
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_raft::{ConfState, Entry, EntryKind, HardState};
use mainstay_types::{ClusterId, Index, MemberId, Term};

use crate::{SnapshotRecord, Wal, WalError, WalMetadata, WalOptions, WalReplay};

pub(super) const METADATA: WalMetadata = WalMetadata {
    member: MemberId(0x8e9e_05c5_2164_694d),
    cluster: ClusterId(0xcdf8_181e_3277_5d31),
};

pub(super) fn wal_dir() -> &'static Path {
    Path::new("/data/member/wal")
}

pub(super) fn entry(term: u64, index: u64, data: impl Into<Bytes>) -> Entry {
    Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: data.into() }
}

pub(super) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: MemberId(vote), commit: Index(commit) }
}

pub(super) fn snapshot_record(term: u64, index: u64) -> SnapshotRecord {
    let voters = vec![MemberId(1), MemberId(u64::MAX)];
    let conf_state = Some(ConfState { voters, ..ConfState::default() });
    SnapshotRecord { index: Index(index), term: Term(term), conf_state }
}

pub(super) fn segment_size_options(segment_bytes: u64) -> WalOptions {
    WalOptions { segment_bytes, sync: true }
}

pub(super) fn shared_disk(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

pub(super) fn create_wal(disk: &SimDisk, options: WalOptions) -> Wal {
    Wal::create_with(shared_disk(disk), wal_dir(), METADATA, options).unwrap()
}

pub(super) fn open_wal(
    disk: &SimDisk,
    start: &SnapshotRecord,
    options: WalOptions,
) -> Result<(Wal, WalReplay), WalError> {
    Wal::open_with(shared_disk(disk), wal_dir(), start, options)
}

/// Returns the path of the last segment.
pub(super) fn last_segment_path(disk: &SimDisk) -> String {
    let mut paths = disk.paths();
    paths.retain(|path| path.ends_with(".wal"));
    paths.pop().unwrap()
}

/// Returns up to `max_len` random bytes, sometimes with zeros at the end, as real data may have.
pub(super) fn random_data(rng: &mut SimRng, max_len: u64) -> Bytes {
    let len = rng.below(max_len + 1) as usize;
    let mut bytes: Vec<u8> = (0..len).map(|_| rng.next_u64() as u8).collect();
    if rng.one_in(8) {
        let zero_count = rng.below(len as u64 + 1) as usize;
        bytes[len - zero_count..].fill(0);
    }
    bytes.into()
}
