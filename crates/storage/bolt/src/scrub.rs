//! Scrubbing: verifies pages that no request reads, so that damage is found while other members can
//! still repair it.

use std::path::Path;

use mainstay_env::{Disk, OpenMode};

use crate::BoltReader;
use crate::checksum_file::{self, ChecksumLocation, ChecksumState, DbIdentity};
use crate::checksums::NO_CHECKSUM;
use crate::error::{Error, Result};
use crate::meta;

/// Maximum number of pages per read.
const READ_PAGES_MAX: u64 = 64;

/// Result of [`BoltReader::scrub`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// Number of verified pages.
    pub verified_pages: u64,
    /// The page to continue with; `None` at the end of the file.
    pub next_page: Option<u64>,
}

impl BoltReader {
    /// Reads up to `max_pages` pages from disk, starting at `start_page`, and verifies their
    /// checksums. Covers the pages that any snapshot uses, except those overwritten concurrently.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] for the first damaged page, after which the caller may continue,
    /// and [`Error::Disk`] if a read fails.
    pub fn scrub(&self, start_page: u64, max_pages: u64) -> Result<ScrubProgress> {
        let pager = self.pager();
        let high_water = self.meta().high_water;
        let has_checksum = |id: &u64| pager.checksums.get(*id) != NO_CHECKSUM;

        let mut verified_pages = 0;
        let mut next_page = start_page.max(2);
        let mut buf = Vec::new();
        let mut remaining_pages = max_pages;
        while remaining_pages > 0 {
            let Some(first_page) = (next_page..high_water).find(has_checksum) else {
                return Ok(ScrubProgress { verified_pages, next_page: None });
            };
            next_page = high_water.min(first_page + READ_PAGES_MAX.min(remaining_pages));

            // One request that includes free pages is cheaper than one for each run of used pages.
            buf.resize((next_page - first_page) as usize * pager.page_size, 0);
            match pager.read_uncached(first_page, &mut buf) {
                // A bad sector in a free page is harmless.
                Err(error) if error.is_bad_sector() => {
                    for id in (first_page..next_page).filter(has_checksum) {
                        pager.read_uncached(id, &mut buf[..pager.page_size])?;
                    }
                }
                result => result?,
            }
            verified_pages += (first_page..next_page).filter(has_checksum).count() as u64;
            remaining_pages -= next_page - first_page;
        }
        Ok(ScrubProgress { verified_pages, next_page: Some(next_page) })
    }

    /// Returns whether a page has a checksum. In a file that was opened with valid checksums, these
    /// are exactly the pages of its trees.
    #[must_use]
    pub fn has_checksum(&self, page: u64) -> bool {
        self.pager().checksums.get(page) != NO_CHECKSUM
    }

    /// Verifies pages that the caller has read by other means. Returns a description of the first
    /// checksum mismatch, if any. Pages without a checksum are skipped.
    #[must_use]
    pub fn check_pages(&self, first_page: u64, bytes: &[u8]) -> Option<String> {
        match self.pager().verify(first_page, bytes) {
            Err(Error::Damaged { page, reason, .. }) => Some(format!("page {page}: {reason}")),
            _ => None,
        }
    }

    /// Opens a file like [`BoltReader::open`], with the page checksums that a member stores for it,
    /// if they match.
    ///
    /// # Errors
    /// Fails like [`BoltReader::open`], and also if the newest meta page is lost.
    pub fn open_with_checksums(
        disk: &dyn Disk,
        path: &Path,
        checksum_location: &ChecksumLocation,
    ) -> Result<(Self, ChecksumState)> {
        let file = disk.open(path, OpenMode::Read).map_err(|source| Error::Disk {
            path: path.to_owned(),
            operation: "open".into(),
            source,
        })?;
        let meta = meta::read_current(&*file, path)?;

        let identity = DbIdentity::new(&meta, meta::read_other_meta(&*file, &meta).as_ref());
        let stored_checksums =
            checksum_file::load_checksums(Some(checksum_location), &meta, identity, path)?;
        Ok((Self::from_file(path, file, meta, stored_checksums.checksums), stored_checksums.state))
    }

    /// Opens the commit before the newest one, or returns `None` if the file does not record it. An
    /// unfinished later commit may have reused its pages, so the caller must check them.
    ///
    /// # Errors
    /// Fails like [`BoltReader::open`], and also if the checksum file shows that an unfinished
    /// later commit has already written its pages.
    pub fn open_previous_commit(
        disk: &dyn Disk,
        path: &Path,
        checksum_location: Option<&ChecksumLocation>,
    ) -> Result<Option<(Self, ChecksumState)>> {
        let file = disk.open(path, OpenMode::Read).map_err(|source| Error::Disk {
            path: path.to_owned(),
            operation: "open".into(),
            source,
        })?;
        let Some(meta) = meta::read_previous(&*file, path)? else { return Ok(None) };
        let stored_checksums = checksum_file::load_checksums(
            checksum_location,
            &meta,
            DbIdentity::new(&meta, None),
            path,
        )?;

        // The checksum file may have no record of the previous commit. In that case, use the
        // checksums of the newest commit, which cover the pages that both commits share.
        let checksums = match meta::read_other_meta(&*file, &meta) {
            Some(newest_meta) if stored_checksums.state != ChecksumState::Valid => {
                let identity = DbIdentity::new(&newest_meta, Some(&meta));
                checksum_file::load_checksums(checksum_location, &newest_meta, identity, path)?
                    .checksums
            }
            _ => stored_checksums.checksums,
        };
        Ok(Some((Self::from_file(path, file, meta, checksums), stored_checksums.state)))
    }
}
