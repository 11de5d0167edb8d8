//! The checksum file, which stores the page checksums outside the db so that they survive restarts.
//!
//! ```text
//! header: magic "mspages\0" | version u32 | page size u32 | cluster u64 | member u64 | crc32c u32
//! record: length of the body u32 | crc32c of the body u32 | body
//! body:   txid u64 | meta checksum u64 | previous meta checksum u64 | lineage u64 | runs
//! run:    first page u64 | pages u32 | checksums, 4 B each (0: the page is free)
//! ```
//! The first record covers all pages in use. Each later record covers the pages that one
//! transaction wrote and freed. The file therefore also shows which pages are free.
//!
//! A record is appended after the transaction's pages and before its meta page. If the process is
//! killed, the file therefore matches the db or is one transaction ahead. The pages of that
//! transaction are free in the db.
//!
//! Commits do not sync the checksum file, so a power cut may lose its last records. The pages of
//! those transactions would then look damaged, so all checksums are discarded. The same happens
//! whenever the file does not match the db. It matches only if one of its records identifies both
//! of the db's meta pages.
//!
//! A db that another program has modified is therefore accepted unverified. So is a db that another
//! program has created, until Mainstay first commits to it: its meta pages do not depend on its
//! rows, so a different file could have identical ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use mainstay_env::{Disk, File, OpenMode};
use mainstay_types::{crc32c, crc32c_append};

use crate::checksums::{NO_CHECKSUM, PageChecksums};
use crate::error::{Error, Result};
use crate::meta::BoltMeta;

const MAGIC: &[u8; 8] = b"mspages\0";
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 36;
/// Size of the length and checksum before a record's body, in bytes.
const FRAME_HEADER_BYTES: usize = 8;
/// Size in bytes of the fields that precede the page checksums in a record's body.
const IDENTITY_BYTES: usize = 32;
/// Size in bytes of the first page id and page count that precede a run of checksums.
const RUN_HEADER_BYTES: usize = 12;
/// The file is rewritten once the appended records exceed both this size and the size of the full
/// checksum table.
const REWRITE_THRESHOLD_BYTES: u64 = 1 << 20;

/// Location and owner of the page checksums.
#[derive(Clone)]
pub struct ChecksumLocation {
    /// The disk that holds the checksum file.
    pub disk: Arc<dyn Disk>,
    /// The path of the file. A missing directory is created.
    pub path: PathBuf,
    /// The id of the cluster that owns the db. A file with a different id is discarded.
    pub cluster_id: u64,
    /// The id of the member that owns the db. A file with a different id is discarded.
    pub member_id: u64,
    /// A random number, which makes a new [`Lineage`] unique.
    pub seed: u64,
}

impl ChecksumLocation {
    /// Returns the location of an existing checksum file, with the owner read from its header.
    /// Returns `None` if the file cannot be read or its header is invalid.
    #[must_use]
    pub fn open_existing(disk: Arc<dyn Disk>, path: &Path) -> Option<ChecksumLocation> {
        let mut bytes = [0; HEADER_BYTES];
        let file = disk.open(path, OpenMode::Read).ok()?;
        file.read_exact_at(0, &mut bytes).ok()?;

        let (fields, mut checksum) = bytes.split_at(HEADER_BYTES - 4);
        if !fields.starts_with(MAGIC) || crc32c(fields) != checksum.get_u32_le() {
            return None;
        }

        let mut id_bytes = &fields[HEADER_BYTES - 20..];
        let cluster_id = id_bytes.get_u64_le();
        let member_id = id_bytes.get_u64_le();
        Some(ChecksumLocation { disk, path: path.to_owned(), cluster_id, member_id, seed: 0 })
    }
}

/// State of the stored page checksums when the db was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ChecksumState {
    /// No location for checksums was given.
    #[default]
    Disabled,
    /// No checksums existed, so pages were accepted unverified.
    Missing,
    /// The checksums match the db, and every page was verified.
    Valid,
    /// The checksums do not match the db or cannot be read, so pages were accepted unverified.
    Discarded {
        /// Why the checksums were discarded.
        reason: String,
        /// Number of pages that do not match the discarded checksums.
        mismatched_pages: u64,
    },
}

impl ChecksumState {
    /// Records how many pages do not match the discarded checksums. Other states are unchanged.
    pub(crate) fn with_mismatch_count(self, mismatch_count: u64) -> Self {
        match self {
            Self::Discarded { reason, .. } => {
                Self::Discarded { reason, mismatched_pages: mismatch_count }
            }
            other => other,
        }
    }
}

/// Identifies an unbroken series of commits to one db. A db gets a new lineage whenever its page
/// checksums are missing or discarded, for example after a commit by another program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lineage(pub u64);

impl Lineage {
    /// Derives a new lineage from a hash of the db's content. `seed` is mixed in because all empty
    /// dbs have the same content.
    pub(crate) fn from_db_state(meta: &BoltMeta, checksums: &PageChecksums, seed: u64) -> Lineage {
        let append_page = |crc, id| crc32c_append(crc, &checksums.get(id).to_le_bytes());
        let content_crc = (0..meta.high_water).fold(0, append_page);
        Lineage(seed ^ meta.checksum() ^ u64::from(content_crc))
    }
}

/// Identifies a state of a db file by its two meta pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DbIdentity {
    txid: u64,
    meta_checksum: u64,
    /// Checksum of the previous meta; 0 when it is not known.
    previous_meta_checksum: u64,
}

impl DbIdentity {
    pub(crate) fn new(meta: &BoltMeta, previous_meta: Option<&BoltMeta>) -> Self {
        Self {
            txid: meta.txid,
            meta_checksum: meta.checksum(),
            previous_meta_checksum: previous_meta.map_or(0, BoltMeta::checksum),
        }
    }

    /// Returns whether the next commit overwrites the current meta page. This happens in a file
    /// written from a [`crate::ExportedDbFile`], whose newest meta is on page 0 even if its
    /// transaction id is odd.
    pub(crate) fn next_commit_overwrites_current_meta(&self) -> bool {
        self.previous_meta_checksum == self.meta_checksum
    }

    /// Returns whether both identities describe the same state. The previous meta pages are
    /// compared only if both are known.
    fn matches(&self, other: &DbIdentity) -> bool {
        let previous_meta_matches = self.previous_meta_checksum == other.previous_meta_checksum
            || self.previous_meta_checksum == 0
            || other.previous_meta_checksum == 0;
        self.txid == other.txid
            && self.meta_checksum == other.meta_checksum
            && previous_meta_matches
    }
}

/// A record of the checksum file.
pub(crate) struct ChecksumRecord {
    body: Vec<u8>,
}

impl ChecksumRecord {
    pub(crate) fn new(identity: DbIdentity, lineage: Lineage) -> Self {
        let mut body = Vec::with_capacity(IDENTITY_BYTES + RUN_HEADER_BYTES);
        body.put_u64_le(identity.txid);
        body.put_u64_le(identity.meta_checksum);
        body.put_u64_le(identity.previous_meta_checksum);
        body.put_u64_le(lineage.0);
        Self { body }
    }

    pub(crate) fn add_page_checksums(&mut self, first_page: u64, checksums: &[u32]) {
        self.body.put_u64_le(first_page);
        self.body.put_u32_le(checksums.len() as u32);
        for checksum in checksums {
            self.body.put_u32_le(*checksum);
        }
    }

    /// Marks pages as free. Call this after adding the written pages: a transaction may free a page
    /// that it wrote, and the last checksum for a page wins.
    pub(crate) fn add_freed_pages(&mut self, first_page: u64, page_count: u64) {
        self.add_page_checksums(first_page, &vec![NO_CHECKSUM; page_count as usize]);
    }

    fn into_frame(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + self.body.len());
        bytes.put_u32_le(u32::try_from(self.body.len()).expect("bounded by the table"));
        bytes.put_u32_le(crc32c(&self.body));
        bytes.extend_from_slice(&self.body);
        bytes
    }
}

/// The result of reading the checksum file when the db is opened.
#[derive(Default)]
pub(crate) struct LoadedChecksums {
    pub(crate) checksums: PageChecksums,
    /// Checksums that do not match the db, used only to count differences.
    pub(crate) discarded_checksums: Option<PageChecksums>,
    /// The position for further records, if any may be appended.
    pub(crate) append_at: Option<AppendPosition>,
    pub(crate) state: ChecksumState,
    /// Set if the checksums are valid.
    pub(crate) lineage: Option<Lineage>,
}

/// The position at which the next record is appended.
#[derive(Clone, Copy)]
pub(crate) struct AppendPosition {
    offset: u64,
    /// Number of bytes after the first record.
    appended_bytes: u64,
}

/// The content of a checksum file that matches the db.
struct MatchingChecksumFile {
    checksums: PageChecksums,
    lineage: Lineage,
    /// `None` when no record may be appended.
    end: Option<AppendPosition>,
}

/// The content of a checksum file that does not match the db, with the reason.
struct MismatchedChecksumFile {
    reason: String,
    checksums: PageChecksums,
    /// Whether the db's newest meta page is lost. The pages of the older state may have been
    /// overwritten since.
    is_newest_meta_lost: bool,
}

/// Reads the checksums stored for the db at `path`, whose state is `identity`.
///
/// # Errors
/// Returns [`Error::Damaged`] if the checksums show that the db's newest meta page is lost.
pub(crate) fn load_checksums(
    location: Option<&ChecksumLocation>,
    meta: &BoltMeta,
    identity: DbIdentity,
    path: &Path,
) -> Result<LoadedChecksums> {
    let Some(location) = location else { return Ok(LoadedChecksums::default()) };
    let page_size = meta.page_size as usize;

    Ok(match read_and_match_to_db(location, page_size, meta.high_water, identity) {
        None => LoadedChecksums { state: ChecksumState::Missing, ..LoadedChecksums::default() },
        Some(Ok(MatchingChecksumFile { checksums, .. })) if meta.sequence == 0 => {
            let reason = "another program created the database".to_owned();
            let state = ChecksumState::Discarded { reason, mismatched_pages: 0 };
            LoadedChecksums {
                discarded_checksums: Some(checksums),
                state,
                ..LoadedChecksums::default()
            }
        }
        Some(Ok(MatchingChecksumFile { checksums, lineage, end })) => LoadedChecksums {
            checksums,
            lineage: Some(lineage),
            append_at: end,
            state: ChecksumState::Valid,
            ..LoadedChecksums::default()
        },
        Some(Err(mismatch)) if mismatch.is_newest_meta_lost => {
            let page = 1 - meta.slot();
            let reason = mismatch.reason;
            let txid = meta.txid;
            return Err(Error::Damaged {
                path: path.to_owned(),
                page,
                offset: page * u64::from(meta.page_size),
                reason: format!("the meta of a later transaction than {txid} expected: {reason}"),
            });
        }
        Some(Err(mismatch)) => {
            let MismatchedChecksumFile { reason, checksums, .. } = *mismatch;
            let state = ChecksumState::Discarded { reason, mismatched_pages: 0 };
            LoadedChecksums {
                discarded_checksums: Some(checksums),
                state,
                ..LoadedChecksums::default()
            }
        }
    })
}

/// Reads the checksum file and matches it against the db. Returns `None` if it does not exist.
fn read_and_match_to_db(
    location: &ChecksumLocation,
    page_size: usize,
    page_count: u64,
    db_identity: DbIdentity,
) -> Option<std::result::Result<MatchingChecksumFile, Box<MismatchedChecksumFile>>> {
    let mismatch_error = |reason: String| {
        Box::new(MismatchedChecksumFile {
            reason,
            checksums: PageChecksums::default(),
            is_newest_meta_lost: false,
        })
    };

    let bytes = match read_file(location, page_count) {
        Ok(bytes) => bytes?,
        Err(error) => return Some(Err(mismatch_error(format!("cannot be read: {error}")))),
    };
    if let Err(error) = check_header(&bytes, location, page_size) {
        return Some(Err(mismatch_error(error.to_string())));
    }
    Some(replay_records(&bytes, page_count, db_identity))
}

/// Assumed maximum size of a db before it was shrunk, in pages (16 GiB with 4 KiB pages). It limits
/// the size of the checksum file that is accepted for a small db.
const PAGES_BEFORE_SHRINKING: u64 = 4 << 20;

/// Reads the whole file, unless it is implausibly large. Returns `None` if it does not exist.
fn read_file(location: &ChecksumLocation, page_count: u64) -> io::Result<Option<Vec<u8>>> {
    let Some(metadata) = location.disk.metadata(&location.path)? else { return Ok(None) };

    // Allow for the full table, an equal amount of appended records, and one large commit. The
    // last commit may have truncated most of the db, so its current size is not a safe bound.
    let max_len = 16 * (page_count.max(PAGES_BEFORE_SHRINKING) + 1) + 4 * REWRITE_THRESHOLD_BYTES;
    if metadata.is_dir || metadata.len > max_len {
        let message = format!("{} bytes, {max_len} at most expected", metadata.len);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }

    let file = location.disk.open(&location.path, OpenMode::Read)?;
    let mut bytes = vec![0; usize::try_from(metadata.len).expect("bounded above")];
    file.read_exact_at(0, &mut bytes)?;
    Ok(Some(bytes))
}

fn encode_header(location: &ChecksumLocation, page_size: usize) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u32_le(VERSION);
    bytes.put_u32_le(page_size as u32);
    bytes.put_u64_le(location.cluster_id);
    bytes.put_u64_le(location.member_id);
    let checksum = crc32c(&bytes);
    bytes.put_u32_le(checksum);
    bytes
}

/// Reason why the header of a checksum file is rejected.
#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error("{0} bytes, shorter than the header")]
    Short(usize),
    #[error("the header is damaged")]
    Damaged,
    #[error("the file is of another version, page size, cluster or member")]
    Incompatible,
}

fn check_header(
    bytes: &[u8],
    location: &ChecksumLocation,
    page_size: usize,
) -> std::result::Result<(), HeaderError> {
    let Some(header) = bytes.get(..HEADER_BYTES) else {
        return Err(HeaderError::Short(bytes.len()));
    };
    if header == encode_header(location, page_size) {
        return Ok(());
    }

    let (fields, mut checksum) = header.split_at(HEADER_BYTES - 4);
    if !fields.starts_with(MAGIC) || crc32c(fields) != checksum.get_u32_le() {
        return Err(HeaderError::Damaged);
    }
    Err(HeaderError::Incompatible)
}

/// Builds the checksum table from the records. Any record after the one that matches the db must
/// belong to the next transaction, which was never committed.
fn replay_records(
    bytes: &[u8],
    page_count: u64,
    db_identity: DbIdentity,
) -> std::result::Result<MatchingChecksumFile, Box<MismatchedChecksumFile>> {
    let checksums = PageChecksums::default();
    let mut unread_bytes = &bytes[HEADER_BYTES..];
    let mut first_record_end = 0;
    // Whether a record matched the db, and all later records belong to the next transaction.
    let mut is_usable = false;
    let mut last_record_matches = false;
    let mut last_txid = None;
    let mut lineage = Lineage::default();

    while let Some((mut body, following_bytes)) = split_first_record(unread_bytes) {
        let txid = body.get_u64_le();
        let meta_checksum = body.get_u64_le();
        let previous_meta_checksum = body.get_u64_le();
        let identity = DbIdentity { txid, meta_checksum, previous_meta_checksum };
        lineage = Lineage(body.get_u64_le());

        // Skip the record of a transaction that was never committed, because the db still uses
        // the pages that it would have freed.
        let is_uncommitted_record = is_usable && txid == db_identity.txid.wrapping_add(1);
        if !is_uncommitted_record {
            let is_malformed = load_record_checksums(body, page_count, &checksums).is_none();
            if is_malformed {
                is_usable = false;
                break;
            }
        }

        last_record_matches = identity.matches(&db_identity);
        is_usable = last_record_matches || is_uncommitted_record;
        last_txid = Some(identity.txid);
        unread_bytes = following_bytes;
        if first_record_end == 0 {
            first_record_end = bytes.len() - unread_bytes.len();
        }
    }

    if last_record_matches && unread_bytes.is_empty() {
        let offset = bytes.len() as u64;
        let end = AppendPosition { offset, appended_bytes: offset - first_record_end as u64 };
        return Ok(MatchingChecksumFile { checksums, lineage, end: Some(end) });
    }
    if is_usable {
        // The trailing data belongs to an uncommitted transaction, so force a rewrite. The next
        // transaction has the same id and may have the same meta page. If its own record were
        // lost, the stale record would be mistaken for it.
        return Ok(MatchingChecksumFile { checksums, lineage, end: None });
    }

    let DbIdentity { txid, previous_meta_checksum, .. } = db_identity;
    let reason = match last_txid {
        None => "the first record is damaged".to_owned(),
        Some(last_txid) => format!(
            "the file ends at transaction {last_txid}{}, the database is at {txid}",
            if unread_bytes.is_empty() { "" } else { " (the rest is damaged)" }
        ),
    };

    // The checksum file is at most one transaction ahead of the db. If it is further ahead and the
    // other meta page is invalid, that page held a committed transaction.
    let is_newest_meta_lost = previous_meta_checksum == 0
        && last_txid.is_some_and(|last_txid| last_txid > txid.saturating_add(1));
    Err(Box::new(MismatchedChecksumFile { reason, checksums, is_newest_meta_lost }))
}

/// Returns the body of the next record and the bytes after it, if the record is complete.
fn split_first_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (mut frame_header, tail) = bytes.split_at_checked(FRAME_HEADER_BYTES)?;
    let body_len = frame_header.get_u32_le() as usize;
    let checksum = frame_header.get_u32_le();
    let (body, tail) = tail.split_at_checked(body_len)?;
    (body.len() >= IDENTITY_BYTES && crc32c(body) == checksum).then_some((body, tail))
}

/// Stores a record's checksums in the table. Returns `None` when the record is malformed.
fn load_record_checksums(
    mut body: &[u8],
    page_count: u64,
    checksums: &PageChecksums,
) -> Option<()> {
    while !body.is_empty() {
        let (mut run_header, tail) = body.split_at_checked(RUN_HEADER_BYTES)?;
        let first_page = run_header.get_u64_le();
        let run_len = u64::from(run_header.get_u32_le());
        let (mut checksum_bytes, tail) =
            tail.split_at_checked(usize::try_from(run_len * 4).ok()?)?;

        // The db may have shrunk since the record was written.
        for id in (first_page..first_page.checked_add(run_len)?).take_while(|id| *id < page_count) {
            checksums.set(id, checksum_bytes.get_u32_le());
        }
        body = tail;
    }
    Some(())
}

/// Writer of the checksum file, which grows with every commit.
pub(crate) struct ChecksumFile {
    location: ChecksumLocation,
    page_size: usize,
    /// `None` while the file must be rewritten before anything is appended.
    file: Option<Box<dyn File>>,
    file_len: u64,
    /// Number of bytes after the first record.
    appended_bytes: u64,
    /// Whether a write has failed and no retry has been requested since.
    pub(crate) has_failed: bool,
    /// Whether an outdated file could not be removed.
    is_removal_pending: bool,
    /// The last failure, until it is reported.
    last_error: Option<String>,
}

impl ChecksumFile {
    /// Opens the existing file for appending at `append_at`. With `None`, a rewrite is required.
    pub(crate) fn new(
        location: ChecksumLocation,
        page_size: usize,
        append_at: Option<AppendPosition>,
    ) -> Self {
        let mut checksum_file = Self {
            location,
            page_size,
            file: None,
            file_len: 0,
            appended_bytes: 0,
            has_failed: false,
            is_removal_pending: false,
            last_error: None,
        };

        if let Some(AppendPosition { offset, appended_bytes }) = append_at {
            match checksum_file
                .location
                .disk
                .open(&checksum_file.location.path, OpenMode::ReadWrite)
            {
                Ok(file) => checksum_file.file = Some(file),
                Err(error) => checksum_file.record_failure(&error),
            }
            checksum_file.file_len = offset;
            checksum_file.appended_bytes = appended_bytes;
        }
        checksum_file
    }

    /// Returns whether the file must be rewritten, because it is unusable or has grown too large.
    pub(crate) fn needs_rewrite(&self, page_count: u64) -> bool {
        let has_too_many_records =
            self.appended_bytes > REWRITE_THRESHOLD_BYTES.max(4 * page_count);
        let has_db_shrunk = self.file_len > 2 * REWRITE_THRESHOLD_BYTES + 12 * page_count;
        !self.has_failed && (self.file.is_none() || has_too_many_records || has_db_shrunk)
    }

    /// Closes the file, which must then be rewritten.
    pub(crate) fn close(&mut self) {
        self.file = None;
    }

    /// Has the file removed before the next transaction, because it describes one that has failed.
    pub(crate) fn discard(&mut self) {
        self.close();
        self.is_removal_pending = true;
    }

    /// Replaces the file with a single record that holds `table`, the checksums of all pages.
    pub(crate) fn write(&mut self, mut record: ChecksumRecord, table: &[u32]) {
        // Runs of free pages are left out.
        let mut first_page = 0;
        for run in table.chunk_by(|a, b| (*a == NO_CHECKSUM) == (*b == NO_CHECKSUM)) {
            if run[0] != NO_CHECKSUM {
                record.add_page_checksums(first_page, run);
            }
            first_page += run.len() as u64;
        }
        let mut bytes = encode_header(&self.location, self.page_size);
        bytes.extend(record.into_frame());

        self.file = None;
        match self.replace_atomically(&bytes) {
            Ok(file) => {
                self.file_len = bytes.len() as u64;
                self.appended_bytes = 0;
                self.file = Some(file);
                self.is_removal_pending = false;
            }
            Err(error) => {
                // Best effort: the next attempt also removes a leftover temporary file.
                let _ = self.location.disk.remove_file(&self.location.path.with_extension("tmp"));
                // Remove the old checksum file, which may describe an uncommitted transaction.
                self.is_removal_pending = self.remove().is_err();
                self.record_failure(&error);
            }
        }
    }

    /// Retries removing an outdated file. Called before each transaction, because a stale record
    /// could be mistaken for the record of that transaction.
    ///
    /// # Errors
    /// Fails if the file still cannot be removed durably.
    pub(crate) fn remove_outdated_file(&mut self) -> io::Result<()> {
        if self.is_removal_pending {
            self.remove()?;
            self.is_removal_pending = false;
        }
        Ok(())
    }

    /// Removes the file durably, so that a power cut cannot bring it back.
    fn remove(&self) -> io::Result<()> {
        let ChecksumLocation { disk, path, .. } = &self.location;
        // A directory at this path can stay, because it is never read as a checksum file.
        if disk.metadata(path)?.is_some_and(|metadata| !metadata.is_dir) {
            disk.remove_file(path)?;
        }
        match disk.metadata(self.directory())? {
            Some(_) => disk.sync_dir(self.directory()),
            None => Ok(()),
        }
    }

    fn directory(&self) -> &Path {
        let directory =
            self.location.path.parent().filter(|directory| !directory.as_os_str().is_empty());
        directory.unwrap_or(Path::new("."))
    }

    fn replace_atomically(&self, bytes: &[u8]) -> io::Result<Box<dyn File>> {
        let ChecksumLocation { disk, path, .. } = &self.location;
        let directory = self.directory();
        if disk.metadata(directory)?.is_none() {
            disk.create_dir_all(directory)?;
            disk.sync_dir(directory.parent().unwrap_or(Path::new(".")))?;
        }

        let temp_path = path.with_extension("tmp");
        if disk.metadata(&temp_path)?.is_some() {
            disk.remove_file(&temp_path)?;
        }

        let file = disk.open(&temp_path, OpenMode::CreateNew)?;
        file.write_at(0, bytes)?;
        file.sync()?;
        disk.rename(&temp_path, path)?;
        disk.sync_dir(directory)?;
        Ok(file)
    }

    /// Appends the checksums of a transaction's pages, before its meta page is written.
    pub(crate) fn append(&mut self, record: ChecksumRecord) {
        let Some(file) = &self.file else { return };
        let bytes = record.into_frame();
        match file.write_at(self.file_len, &bytes) {
            Ok(()) => {
                self.file_len += bytes.len() as u64;
                self.appended_bytes += bytes.len() as u64;
            }
            Err(error) => self.record_failure(&error),
        }
    }

    /// Stops storing checksums until the next retry. The file on disk falls out of date, so a
    /// restart before the retry discards it.
    fn record_failure(&mut self, error: &io::Error) {
        self.file = None;
        self.has_failed = true;
        self.last_error = Some(format!("{}: {error}", self.location.path.display()));
    }

    /// Returns and clears the last error.
    pub(crate) fn take_error(&mut self) -> Option<String> {
        self.last_error.take()
    }
}
