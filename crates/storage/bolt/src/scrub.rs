//! Scrubbing: verifies pages that no request reads, so that damage is found while other members can
//! still repair it.

use std::path::Path;

use mainstay_env::{Disk, OpenMode};

use crate::Reader;
use crate::checksum_file::{self, ChecksumLocation, ChecksumState, DbIdentity};
use crate::checksums::UNKNOWN;
use crate::error::{Error, Result};
use crate::meta;

/// Maximum number of pages per read.
const RUN_PAGES: u64 = 64;

/// Result of [`Reader::scrub`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrubbed {
    /// Number of verified pages.
    pub pages: u64,
    /// The page to continue with; `None` at the end of the file.
    pub next: Option<u64>,
}

impl Reader {
    /// Reads pages from `from` on from the disk, and verifies their checksums, at most `most` of them. Covers the
    /// pages that any snapshot uses. Pages that are overwritten meanwhile are ignored.
    ///
    /// # Errors
    /// [`Error::Damaged`] names the first damaged page. The caller may continue after it.
    pub fn scrub(&self, from: u64, most: u64) -> Result<Scrubbed> {
        let pager = self.pager();
        let end = self.meta().high_water;
        let known = |id: &u64| pager.checksums.get(*id) != UNKNOWN;
        let mut pages = 0;
        let mut at = from.max(2);
        let mut buf = Vec::new();
        while pages < most {
            let Some(first) = (at..end).find(known) else {
                return Ok(Scrubbed { pages, next: None });
            };
            let longest = end.min(first + RUN_PAGES.min(most - pages));
            let run = (first..longest).take_while(known).count();
            if run == 0 {
                // The page became free meanwhile.
                at = first + 1;
                continue;
            }
            buf.resize(run * pager.page_size, 0);
            pager.read_uncached(first, &mut buf)?;
            pages += run as u64;
            at = first + run as u64;
        }
        Ok(Scrubbed { pages, next: Some(at) })
    }

    /// Returns whether a page has a checksum. In a file that was opened with valid checksums, these
    /// are exactly the pages of its trees.
    #[must_use]
    pub fn has_checksum(&self, page: u64) -> bool {
        self.pager().checksums.get(page) != UNKNOWN
    }

    /// Verifies pages that the caller has read by other means. Returns a description of the first
    /// difference, or `None` if there is none or no checksum is known.
    #[must_use]
    pub fn check_pages(&self, first: u64, bytes: &[u8]) -> Option<String> {
        match self.pager().verify(first, bytes) {
            Err(Error::Damaged { page, expected, .. }) => Some(format!("page {page}: {expected}")),
            _ => None,
        }
    }

    /// Opens a file like [`Reader::open`], with the page checksums that a member stores for it, if
    /// they match.
    ///
    /// # Errors
    /// As [`Reader::open`], and when the newest meta page is lost.
    pub fn open_with_checksums(
        disk: &dyn Disk,
        path: &Path,
        sums: &ChecksumLocation,
    ) -> Result<(Self, ChecksumState)> {
        let file = disk.open(path, OpenMode::Read).map_err(|source| Error::Disk {
            path: path.to_owned(),
            doing: "open".into(),
            source,
        })?;
        let meta = meta::read_current(&*file, path)?;
        let identity = DbIdentity::new(&meta, meta::read_other(&*file, &meta).as_ref());
        let kept = checksum_file::load_checksums(Some(sums), &meta, identity, path)?;
        Ok((Self::from_file(path, file, meta, kept.sums), kept.state))
    }

    /// Opens the commit before the newest one, or returns `None` if the file does not record it. An
    /// unfinished later commit may have reused its pages, so the caller must check them.
    ///
    /// # Errors
    /// As [`Reader::open`], and when the checksums show that such a commit has written its pages.
    pub fn open_previous(
        disk: &dyn Disk,
        path: &Path,
        sums: Option<&ChecksumLocation>,
    ) -> Result<Option<(Self, ChecksumState)>> {
        let file = disk.open(path, OpenMode::Read).map_err(|source| Error::Disk {
            path: path.to_owned(),
            doing: "open".into(),
            source,
        })?;
        let Some(meta) = meta::read_previous(&*file, path)? else { return Ok(None) };
        let loaded =
            checksum_file::load_checksums(sums, &meta, DbIdentity::new(&meta, None), path)?;

        // The checksum file may start at the newest commit. It still covers the shared pages.
        let checksums = match meta::read_other(&*file, &meta) {
            Some(newest) if loaded.state != ChecksumState::Valid => {
                let identity = DbIdentity::new(&newest, Some(&meta));
                checksum_file::load_checksums(sums, &newest, identity, path)?.sums
            }
            _ => loaded.sums,
        };
        Ok(Some((Self::from_file(path, file, meta, checksums), loaded.state)))
    }
}
