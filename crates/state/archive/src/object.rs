//! The contents of a log object (crates/state/archive/archive.md).

use aws_lc_rs::digest::{SHA256, digest};
use mainstay_apply::entry::{decode, without_credentials};
use mainstay_apply::quota::Quota;
use mainstay_proto::raftpb;
use mainstay_raft::Entry;

use crate::source::ArchiveCheckpoint;

/// The only version of the log object format that this release reads and writes.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// A fingerprint that identifies a position in one particular history of a cluster.
///
/// The cluster ID, index and term are not enough, because a restored cluster or a copied data
/// directory reuses them for different entries. A mark therefore includes the hash of a *witness*:
/// an entry with a request ID. Such IDs derive from a clock, so no other history has that entry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct HistoryMark {
    /// Index of the last entry.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Term of the last entry.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// Index of the last entry with a request ID, or 0 if none is known.
    #[prost(uint64, tag = "3")]
    pub(crate) witness: u64,
    /// SHA-256 of the witness entry's data, with credentials removed. A mark outlives its log
    /// object, so this is a copy: a slice would keep the whole object in memory.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) digest: Vec<u8>,
}

impl HistoryMark {
    /// Updates the fingerprint to describe the history after `entries`.
    pub(crate) fn advance(&mut self, entries: &[Entry]) {
        if let Some(last_entry) = entries.last() {
            self.index = last_entry.index.0;
            self.term = last_entry.term.0;
        }

        let has_request_id =
            |entry: &&Entry| decode(entry).is_ok_and(|request| request.request_id != 0);
        if let Some(witness) = entries.iter().rfind(has_request_id) {
            self.witness = witness.index.0;
            let data = without_credentials(witness.clone()).data;
            self.digest = digest(&SHA256, &data).as_ref().to_vec();
        }
    }
}

/// The reason why a timeline was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum TimelineCause {
    /// The archive was empty.
    First = 0,
    /// The existing timelines contained different histories, for example after a restore.
    OtherHistory = 1,
    /// The member's WAL no longer reached back to the end of the previous timeline.
    Gap = 2,
}

/// A batch of consecutive entries, with the metadata needed to replay them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LogObject {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    /// The object's own name, which makes it possible to detect a renamed object.
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// Random ID shared by all objects of the timeline.
    #[prost(uint64, tag = "3")]
    pub(crate) timeline_id: u64,
    /// Why the timeline was started.
    #[prost(enumeration = "TimelineCause", tag = "4")]
    pub cause: i32,
    /// The ID of the cluster that committed the entries.
    #[prost(uint64, tag = "5")]
    pub cluster: u64,
    /// Random ID of the process that wrote the object.
    #[prost(uint64, tag = "6")]
    pub(crate) writer: u64,
    #[prost(message, required, tag = "7")]
    pub(crate) options: MachineOptions,
    /// The end of the previous object.
    #[prost(message, required, tag = "8")]
    pub(crate) start: HistoryMark,
    #[prost(message, required, tag = "9")]
    pub(crate) end: HistoryMark,
    /// Upper bounds on the time and revision of all entries up to `end`. The index is greater than
    /// `end.index` if the object ends between two checkpoints.
    #[prost(message, required, tag = "10")]
    pub bound: ArchiveCheckpoint,
    /// Checkpoints for some of the entries in this object, in ascending order.
    #[prost(message, repeated, tag = "11")]
    pub(crate) checkpoints: Vec<ArchiveCheckpoint>,
    #[prost(message, repeated, tag = "12")]
    pub(crate) entries: Vec<raftpb::Entry>,
    /// Whether the writer is about to stop.
    #[prost(bool, tag = "13")]
    pub(crate) is_stopping: bool,
    /// Whether the timeline contains only restored data that no client has seen yet.
    #[prost(bool, tag = "14")]
    pub(crate) is_unserved: bool,
    /// [`ArchiveCheckpoint::complete_until`] of the state at `start`.
    #[prost(uint64, tag = "15")]
    pub(crate) start_complete_until: u64,
    /// The timelines up to this number have data that this history lacks, because it started empty
    /// or from an older state. 0 if there are none.
    #[prost(uint32, tag = "16")]
    pub(crate) lacks_timelines_until: u32,
}

impl LogObject {
    /// Returns the time, in Unix milliseconds, before which every acknowledged write is in this
    /// object or an earlier one.
    pub fn complete_until(&self) -> u64 {
        let times = self.checkpoints.iter().map(|checkpoint| checkpoint.complete_until);
        times.rev().find(|time| *time > 0).unwrap_or(self.start_complete_until)
    }

    /// Returns whether the entries are exactly those after `start`, up to and including `end`.
    pub(crate) fn is_consistent(&self) -> bool {
        let indexes = self.entries.iter().map(|entry| entry.index.unwrap_or(0));
        self.end.index < i64::MAX as u64
            && self.start.index <= self.end.index
            && indexes.eq(self.start.index + 1..=self.end.index)
    }
}

/// The state machine options that affect the result of applying an entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct MachineOptions {
    #[prost(int64, tag = "1")]
    lease_ttl_min: i64,
    #[prost(uint64, tag = "2")]
    learners_max: u64,
    #[prost(bool, tag = "3")]
    persist_checkpoints: bool,
}

impl From<mainstay_apply::StateMachineOptions> for MachineOptions {
    fn from(options: mainstay_apply::StateMachineOptions) -> MachineOptions {
        let mainstay_apply::StateMachineOptions {
            lease_ttl_min,
            persist_lease_checkpoints: persist_checkpoints,
            ..
        } = options;
        let learners_max = options.learners_max as u64;
        MachineOptions { lease_ttl_min, learners_max, persist_checkpoints }
    }
}

impl From<MachineOptions> for mainstay_apply::StateMachineOptions {
    fn from(options: MachineOptions) -> mainstay_apply::StateMachineOptions {
        mainstay_apply::StateMachineOptions {
            lease_ttl_min: options.lease_ttl_min,
            learners_max: usize::try_from(options.learners_max).unwrap_or(usize::MAX),
            persist_lease_checkpoints: options.persist_checkpoints,
            // Disable the quota, which only affects responses. A NOSPACE alarm is replayed from its
            // own entry.
            quota: Quota::from_flag(-1),
            allow_auth: true,
        }
    }
}
