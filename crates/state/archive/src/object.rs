//! The content of a log object (docs/formats/archive.md).

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use mainstay_apply::entry::{decode, without_credentials};
use mainstay_apply::quota::Quota;
use mainstay_proto::raftpb;
use mainstay_raft::Entry;

use crate::member::Checkpoint;

/// Version of the format.
pub(crate) const FORMAT: u32 = 1;

/// A place in one history.
///
/// Cluster id, index and term are not enough: a restored cluster or a copied directory has other
/// entries with the same ones. A request ID comes from a clock, so no other history has that entry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Mark {
    /// Index of the last entry.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Term of that entry.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// Index of the last entry with a request ID, or 0 if none is known.
    #[prost(uint64, tag = "3")]
    pub(crate) witness: u64,
    /// SHA-256 of the data of that entry, without its credentials.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) digest: Bytes,
}

impl Mark {
    /// Moves the mark behind the next entries.
    pub(crate) fn advance(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            (self.index, self.term) = (last.index.0, last.term.0);
        }
        let has_id = |entry: &&Entry| decode(entry).is_ok_and(|it| it.request_id != 0);
        if let Some(witness) = entries.iter().rfind(has_id) {
            self.witness = witness.index.0;
            let data = without_credentials(witness.clone()).data;
            self.digest = Bytes::copy_from_slice(digest(&SHA256, &data).as_ref());
        }
    }
}

/// Reason why a timeline has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Cause {
    /// The archive was empty.
    First = 0,
    /// The other timelines have other histories, as after a restore.
    OtherHistory = 1,
    /// The log of the member no longer reached back to the end of a timeline.
    Gap = 2,
}

/// Consecutive entries, and what a replay has to know about them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LogObject {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    /// The object's own name, so that a renamed one is noticed.
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// Random number that all objects of the timeline share.
    #[prost(uint64, tag = "3")]
    pub(crate) timeline_id: u64,
    /// Why the timeline has begun.
    #[prost(enumeration = "Cause", tag = "4")]
    pub cause: i32,
    /// Id of the cluster.
    #[prost(uint64, tag = "5")]
    pub cluster: u64,
    /// Random number of the process that wrote the object.
    #[prost(uint64, tag = "6")]
    pub(crate) writer: u64,
    #[prost(message, required, tag = "7")]
    pub(crate) options: MachineOptions,
    /// The end of the previous object.
    #[prost(message, required, tag = "8")]
    pub(crate) start: Mark,
    #[prost(message, required, tag = "9")]
    pub(crate) end: Mark,
    /// No entry up to `end` is later than this time, or has a higher revision. The index is beyond
    /// `end` if the object ends between two checkpoints.
    #[prost(message, required, tag = "10")]
    pub bound: Checkpoint,
    /// Ascending. Each has the index of an entry of this object.
    #[prost(message, repeated, tag = "11")]
    pub(crate) checkpoints: Vec<Checkpoint>,
    #[prost(message, repeated, tag = "12")]
    pub(crate) entries: Vec<raftpb::Entry>,
    /// Whether the writer is about to stop.
    #[prost(bool, tag = "13")]
    pub(crate) is_stopping: bool,
    /// Whether the timeline has only what its member took from the archive, and no client saw it.
    #[prost(bool, tag = "14")]
    pub(crate) is_unserved: bool,
    /// [`Checkpoint::complete_until`] of the state at `start`.
    #[prost(uint64, tag = "15")]
    pub(crate) start_complete_until: u64,
}

impl LogObject {
    /// Returns the time up to which the timeline has every acknowledged write with this object.
    pub fn complete_until(&self) -> u64 {
        let times = self.checkpoints.iter().map(|checkpoint| checkpoint.complete_until);
        times.rev().find(|time| *time > 0).unwrap_or(self.start_complete_until)
    }

    /// Returns whether the entries are exactly those between the two marks.
    pub(crate) fn is_consistent(&self) -> bool {
        let indexes = self.entries.iter().map(|entry| entry.index.unwrap_or(0));
        self.end.index < i64::MAX as u64
            && self.start.index <= self.end.index
            && indexes.eq(self.start.index + 1..=self.end.index)
    }
}

/// The options of the state machine that change what an entry does.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct MachineOptions {
    #[prost(int64, tag = "1")]
    lease_ttl_min: i64,
    #[prost(uint64, tag = "2")]
    learners_max: u64,
    #[prost(bool, tag = "3")]
    persist_checkpoints: bool,
}

impl From<mainstay_apply::Options> for MachineOptions {
    fn from(options: mainstay_apply::Options) -> MachineOptions {
        let mainstay_apply::Options { lease_ttl_min, persist_checkpoints, .. } = options;
        let learners_max = options.learners_max as u64;
        MachineOptions { lease_ttl_min, learners_max, persist_checkpoints }
    }
}

impl From<MachineOptions> for mainstay_apply::Options {
    fn from(options: MachineOptions) -> mainstay_apply::Options {
        mainstay_apply::Options {
            lease_ttl_min: options.lease_ttl_min,
            learners_max: usize::try_from(options.learners_max).unwrap_or(usize::MAX),
            persist_checkpoints: options.persist_checkpoints,
            // The quota only changes responses. Its alarm is an entry.
            quota: Quota::from_flag(-1),
            allow_auth: true,
        }
    }
}
