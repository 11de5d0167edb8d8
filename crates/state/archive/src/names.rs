//! Object names. Numbers are zero-padded decimals, so that names sort in numeric order.

use crate::store::ListedObject;

/// Directory of the log objects of a timeline.
pub(crate) const LOG_DIR: &str = "log";
/// Directory of the merged log objects.
pub(crate) const MERGED_DIR: &str = "merged";
/// Directory of the base snapshots.
pub(crate) const BASE_DIR: &str = "base";
/// Directory of the verification results.
pub(crate) const VERIFIED_DIR: &str = "verified";

pub(crate) fn directory_name(timeline: u32, subdirectory: &str) -> String {
    format!("{timeline:08}/{subdirectory}")
}

/// Returns the number of a timeline from the name of its directory.
pub(crate) fn parse_timeline(name: &str) -> Option<u32> {
    name.parse().ok().filter(|number| format!("{number:08}") == name)
}

/// Returns the name of an object within its directory.
pub(crate) fn file_name(numbers: &[u64]) -> String {
    numbers.iter().map(|number| format!("{number:020}")).collect::<Vec<_>>().join("-")
}

pub(crate) fn object_name(timeline: u32, subdirectory: &str, numbers: &[u64]) -> String {
    format!("{}/{}", directory_name(timeline, subdirectory), file_name(numbers))
}

/// The inverse of [`file_name`]. Returns `None` for other names and numbers that could overflow.
pub(crate) fn parse_numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let parse_number = |part: &str| part.parse().ok().filter(|number| *number < i64::MAX as u64);
    let numbers: Vec<u64> = name.split('-').map(parse_number).collect::<Option<_>>()?;
    if file_name(&numbers) != name {
        return None;
    }
    numbers.try_into().ok()
}

/// The fields encoded in the name of a base snapshot. Older snapshots sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseSnapshotName {
    /// Index of the last entry in the base snapshot.
    pub index: u64,
    /// Serial number of the log object at which a replay from this base snapshot starts.
    pub serial: u64,
    /// Upper bound on the revision of the base snapshot.
    pub revision: i64,
    /// Upper bound on the time of the last change in the base snapshot, in Unix milliseconds.
    pub time: u64,
}

impl BaseSnapshotName {
    pub(crate) fn parse(name: &str) -> Option<BaseSnapshotName> {
        let [index, serial, revision, time] = parse_numbers(name)?;
        Some(BaseSnapshotName { index, serial, revision: revision.cast_signed(), time })
    }

    /// Returns the full name of this base snapshot in the given timeline.
    pub fn object_name(self, timeline: u32) -> String {
        let BaseSnapshotName { index, serial, revision, time } = self;
        object_name(timeline, BASE_DIR, &[index, serial, revision.cast_unsigned(), time])
    }
}

/// A successful verification. It is stored as an empty object whose name encodes these fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassedVerification {
    /// When the verification finished, in Unix milliseconds.
    pub time: u64,
    /// Index of the base snapshot that was restored.
    pub base_index: u64,
    /// How long the restore took.
    pub duration_ms: u64,
}

impl PassedVerification {
    pub(crate) fn parse(name: &str) -> Option<PassedVerification> {
        parse_numbers(name).map(|[time, base_index, duration_ms]| PassedVerification {
            time,
            base_index,
            duration_ms,
        })
    }

    pub(crate) fn object_name(self, timeline: u32) -> String {
        object_name(timeline, VERIFIED_DIR, &[self.time, self.base_index, self.duration_ms])
    }
}

/// A failed verification, which is stored as an empty object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailedVerification {
    /// When the failure was recorded, in Unix milliseconds on the store's clock.
    pub time: u64,
    /// The serial number of the last trusted base snapshot, if a later snapshot diverged from the
    /// log. `None` means that an object was damaged or missing.
    pub trusted_serial: Option<u64>,
}

impl FailedVerification {
    pub(crate) fn parse(object: &ListedObject) -> Option<FailedVerification> {
        let trusted_serial = if let Some([_time, serial]) = parse_numbers(&object.name) {
            Some(serial)
        } else {
            let [_time] = parse_numbers(&object.name)?;
            None
        };
        Some(FailedVerification { time: object.created_at, trusted_serial })
    }

    pub(crate) fn object_name(self, timeline: u32) -> String {
        let numbers: Vec<u64> = [self.time].into_iter().chain(self.trusted_serial).collect();
        object_name(timeline, VERIFIED_DIR, &numbers)
    }
}
