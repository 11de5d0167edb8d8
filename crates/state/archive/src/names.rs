//! Names of objects. Numbers are decimal and padded, so that names sort as their numbers do.

use crate::store::Listed;

/// Directory of the log objects of a timeline.
pub(crate) const LOG: &str = "log";
/// Directory of the merged log objects.
pub(crate) const MERGED: &str = "merged";
/// Directory of the bases.
pub(crate) const BASE: &str = "base";
/// Directory of the results of verifications.
pub(crate) const VERIFIED: &str = "verified";

pub(crate) fn directory(timeline: u32, kind: &str) -> String {
    format!("{timeline:08}/{kind}")
}

/// Returns the number of a timeline from the name of its directory.
pub(crate) fn timeline(name: &str) -> Option<u32> {
    name.parse().ok().filter(|number| format!("{number:08}") == name)
}

/// Returns the name of an object within its directory.
pub(crate) fn file(numbers: &[u64]) -> String {
    numbers.iter().map(|number| format!("{number:020}")).collect::<Vec<_>>().join("-")
}

pub(crate) fn object(timeline: u32, kind: &str, numbers: &[u64]) -> String {
    format!("{}/{}", directory(timeline, kind), file(numbers))
}

/// Reverses [`file`]. Returns `None` for any other name, and for numbers that could overflow.
pub(crate) fn parse<const N: usize>(name: &str) -> Option<[u64; N]> {
    let number = |part: &str| part.parse().ok().filter(|number| *number < i64::MAX as u64);
    let numbers: Vec<u64> = name.split('-').map(number).collect::<Option<_>>()?;
    (file(&numbers) == name).then(|| numbers.try_into().ok())?
}

/// The parts of the name of a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BaseName {
    /// Index of the last entry in the base.
    pub index: u64,
    /// A log object that begins at or before the next entry.
    pub serial: u64,
    /// The revision of the base is at most this one.
    pub revision: i64,
    /// The base has no change after this time, in milliseconds since 1970.
    pub time: u64,
}

impl BaseName {
    pub(crate) fn parse(name: &str) -> Option<BaseName> {
        let [index, serial, revision, time] = parse(name)?;
        Some(BaseName { index, serial, revision: revision.cast_signed(), time })
    }

    /// Returns the whole name.
    pub fn in_timeline(self, timeline: u32) -> String {
        let BaseName { index, serial, revision, time } = self;
        object(timeline, BASE, &[index, serial, revision.cast_unsigned(), time])
    }
}

/// A verification that has succeeded. Its object is empty, and has all this in its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verification {
    /// Milliseconds since 1970.
    pub time: u64,
    /// Index of the base that was restored.
    pub base: u64,
    /// Milliseconds that the restore took.
    pub took: u64,
}

impl Verification {
    pub(crate) fn parse(name: &str) -> Option<Verification> {
        parse(name).map(|[time, base, took]| Verification { time, base, took })
    }

    pub(crate) fn in_timeline(self, timeline: u32) -> String {
        object(timeline, VERIFIED, &[self.time, self.base, self.took])
    }
}

/// A verification that has failed. Its object is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Milliseconds since 1970, on the store's clock.
    pub time: u64,
    /// If a base differs from the log before it: the serial number in the name of the last base that
    /// is trusted. `None`: an object is damaged or missing.
    pub trusted: Option<u64>,
}

impl Failure {
    pub(crate) fn parse(stored: &Listed) -> Option<Failure> {
        let differs = parse(&stored.name).map(|[_, serial]| Some(serial));
        let trusted = differs.or_else(|| parse(&stored.name).map(|[_]| None))?;
        Some(Failure { time: stored.created, trusted })
    }

    pub(crate) fn in_timeline(self, timeline: u32) -> String {
        let numbers: Vec<u64> = [self.time].into_iter().chain(self.trusted).collect();
        object(timeline, VERIFIED, &numbers)
    }
}
