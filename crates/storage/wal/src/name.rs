//! Names of segment files: `SEQ-INDEX.wal`, both sixteen digits of lowercase hex.

use std::path::Path;

use mainstay_env::Disk;
use mainstay_types::Index;

use crate::error::{IoContext, WalError};

/// The parsed name of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The segment's number in the log, from 0.
    pub seq: u64,
    /// The index that the first entry was expected to have when the segment was created.
    pub first: Index,
}

impl SegmentName {
    /// Parses a file name. Returns `None` if it is not a segment's.
    pub fn parse(name: &str) -> Option<SegmentName> {
        let (seq, first) = name.strip_suffix(".wal")?.split_once('-')?;
        let number = |text: &str| {
            let plain = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            plain.then(|| u64::from_str_radix(text, 16).ok()).flatten()
        };
        Some(SegmentName { seq: number(seq)?, first: Index(number(first)?) })
    }
}

impl std::fmt::Display for SegmentName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}-{:016x}.wal", self.seq, self.first.0)
    }
}

/// Returns the segments of a directory, oldest first. Other files are ignored.
///
/// # Errors
/// When the directory cannot be listed.
pub fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let names = disk.list(dir).context("list", dir)?;
    let mut segments: Vec<SegmentName> =
        names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    segments.sort_unstable();
    Ok(segments)
}

/// Returns the segments to read for the entries after `index`: from the last one that starts at or
/// before `index`. Fails when a segment between two others is missing.
pub(crate) fn segments_from(
    disk: &dyn Disk,
    dir: &Path,
    index: Index,
) -> Result<Vec<SegmentName>, WalError> {
    let mut all = segments(disk, dir)?;
    if all.is_empty() {
        let what = "there is no segment (a file named SEQ-INDEX.wal)".to_owned();
        return Err(WalError::Missing { dir: dir.to_owned(), what });
    }
    let Some(start) = all.iter().rposition(|segment| segment.first <= index) else {
        let dir = dir.to_owned();
        let oldest = all[0].to_string();
        return Err(WalError::BeginsLate { dir, from: index, oldest });
    };
    all.drain(..start);
    check_sequence(dir, &all)?;
    Ok(all)
}

/// Fails when a segment between two others is missing.
pub(crate) fn check_sequence(dir: &Path, segments: &[SegmentName]) -> Result<(), WalError> {
    for pair in segments.windows(2) {
        if pair[1].seq != pair[0].seq + 1 {
            let what = format!("no segment follows {}; the next is {}", pair[0], pair[1]);
            return Err(WalError::Missing { dir: dir.to_owned(), what });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_etcds() {
        let name = SegmentName { seq: 10, first: Index(0xabc) };
        assert_eq!(name.to_string(), "000000000000000a-0000000000000abc.wal");
        assert_eq!(SegmentName::parse(&name.to_string()), Some(name));
        for other in ["0.tmp", "a-b.wal", "000000000000000a-0000000000000abc.wal.broken"] {
            assert_eq!(SegmentName::parse(other), None);
        }
    }
}
