//! Checksum file: stores the page checksums beside the db, so that they survive a restart.
//!
//! ```text
//! header: magic "mspages\0" | version u32 | page size u32 | cluster u64 | member u64 | crc32c u32
//! record: length of the body u32 | crc32c of the body u32 | body
//! body:   txid u64 | checksum of its meta u64 | checksum of the previous meta u64 | lineage u64 | runs
//! run:    first page u64 | pages u32 | checksums, 4 B each (0: the page is free)
//! ```
//! The first record contains all pages in use, each further one the pages that a transaction wrote
//! and freed. So the file also tells which pages are free.
//!
//! A record is appended after the transaction's pages and before its meta page. If the process is
//! killed, the file therefore matches the db or is one transaction ahead. The pages of that
//! transaction are free in the db.
//!
//! Commits do not sync the checksum file, so a power cut may remove the last transactions from it.
//! Their pages could then not be told from damaged ones, and the checksums are dropped. The same
//! happens whenever the file does not match the db. The file counts as matching only if its last
//! record names both meta pages of the db. A db that another program has written is therefore
//! accepted unverified. So is one that another program has made, until our first commit: its meta
//! pages say nothing of its rows, and the next such file may have the same ones.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use mainstay_env::{Disk, File, OpenMode};

use crate::checksums::{PageChecksums, UNKNOWN};
use crate::error::{Error, Result};
use crate::meta::Meta;

const MAGIC: &[u8; 8] = b"mspages\0";
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 36;
/// Size of the length and checksum before a record's body, in bytes.
const FRAME_BYTES: usize = 8;
/// Size of the fixed part of a body, in bytes.
const IDENTITY_BYTES: usize = 32;
/// Size of the fixed part of a run, in bytes.
const RUN_BYTES: usize = 12;
/// Minimum size of the appended records, in bytes, at which the file is rewritten. For a large db,
/// the size of the table is the limit.
const APPENDED_BYTES: u64 = 1 << 20;

/// Location and owner of the page checksums.
#[derive(Clone)]
pub struct ChecksumLocation {
    /// The disk with the file.
    pub disk: Arc<dyn Disk>,
    /// The path of the file. A missing directory is created.
    pub path: PathBuf,
    /// The cluster's id.
    pub cluster: u64,
    /// The member's id.
    pub member: u64,
    /// A random number, which makes a new [`Lineage`] unique.
    pub seed: u64,
}

impl ChecksumLocation {
    /// Opens an existing checksum file of any owner. Returns `None` when the file is missing or its
    /// header is invalid.
    #[must_use]
    pub fn open_existing(disk: Arc<dyn Disk>, path: &Path) -> Option<ChecksumLocation> {
        let mut bytes = [0; HEADER_BYTES];
        let file = disk.open(path, OpenMode::Read).ok()?;
        file.read_exact_at(0, &mut bytes).ok()?;
        let (fields, mut sum) = bytes.split_at(HEADER_BYTES - 4);
        if !fields.starts_with(MAGIC) || crc32c::crc32c(fields) != sum.get_u32_le() {
            return None;
        }
        let mut ids = &fields[HEADER_BYTES - 20..];
        let cluster = ids.get_u64_le();
        let member = ids.get_u64_le();
        Some(ChecksumLocation { disk, path: path.to_owned(), cluster, member, seed: 0 })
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
        /// The reason.
        why: String,
        /// Number of pages that differ from the dropped checksums.
        differ: u64,
    },
}

impl ChecksumState {
    /// Sets the number of pages that differ.
    pub(crate) fn with_differing(self, differing: u64) -> Self {
        match self {
            Self::Discarded { why, .. } => Self::Discarded { why, differ: differing },
            other => other,
        }
    }
}

/// Identifies an unbroken series of commits to one db. A db gets a new lineage whenever its page
/// checksums are missing or dropped, as after a commit by another program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lineage(pub u64);

impl Lineage {
    /// Returns the lineage that begins with this state, as a hash of its content. All empty dbs
    /// have the same content, so `seed` is a part of it.
    pub(crate) fn beginning_at(meta: &Meta, sums: &PageChecksums, seed: u64) -> Lineage {
        let add = |all, id| crc32c::crc32c_append(all, &sums.get(id).to_le_bytes());
        Lineage(seed ^ meta.checksum() ^ u64::from((0..meta.high_water).fold(0, add)))
    }
}

/// Identifies a state of a db file by its two metas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DbIdentity {
    txid: u64,
    meta: u64,
    /// Checksum of the previous meta; 0 when it is not known.
    before: u64,
}

impl DbIdentity {
    pub(crate) fn new(meta: &Meta, before: Option<&Meta>) -> Self {
        Self { txid: meta.txid, meta: meta.checksum(), before: before.map_or(0, Meta::checksum) }
    }

    /// Returns whether the meta lies in the slot of the next one. A file image has its newest meta
    /// in the first slot, also with an odd transaction id.
    pub(crate) fn is_overwritten_next(&self) -> bool {
        self.before == self.meta
    }

    fn matches(&self, found: &DbIdentity) -> bool {
        let before = self.before == found.before || self.before == 0 || found.before == 0;
        self.txid == found.txid && self.meta == found.meta && before
    }
}

/// A record of the checksum file.
pub(crate) struct Record {
    body: Vec<u8>,
}

impl Record {
    pub(crate) fn new(of: DbIdentity, lineage: Lineage) -> Self {
        let mut body = Vec::with_capacity(IDENTITY_BYTES + RUN_BYTES);
        body.put_u64_le(of.txid);
        body.put_u64_le(of.meta);
        body.put_u64_le(of.before);
        body.put_u64_le(lineage.0);
        Self { body }
    }

    pub(crate) fn add_run(&mut self, first: u64, sums: &[u32]) {
        self.body.put_u64_le(first);
        self.body.put_u32_le(sums.len() as u32);
        sums.iter().for_each(|sum| self.body.put_u32_le(*sum));
    }

    /// Adds freed pages. They follow the written ones, because a transaction may free its own pages.
    pub(crate) fn add_freed(&mut self, first: u64, pages: u64) {
        self.add_run(first, &vec![UNKNOWN; pages as usize]);
    }

    fn into_frame(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FRAME_BYTES + self.body.len());
        out.put_u32_le(u32::try_from(self.body.len()).expect("bounded by the table"));
        out.put_u32_le(crc32c::crc32c(&self.body));
        out.extend_from_slice(&self.body);
        out
    }
}

/// Page checksums read at open.
#[derive(Default)]
pub(crate) struct LoadedChecksums {
    pub(crate) sums: PageChecksums,
    /// Checksums that do not match the db, used only to count differences.
    pub(crate) mismatched: Option<PageChecksums>,
    /// The position for further records, if any may be appended.
    pub(crate) append_at: Option<RecordsEnd>,
    pub(crate) state: ChecksumState,
    /// Set if the checksums are valid.
    pub(crate) lineage: Option<Lineage>,
}

/// The end of the records, which is the end of the file.
#[derive(Clone, Copy)]
pub(crate) struct RecordsEnd {
    end: u64,
    /// Number of bytes after the first record.
    appended: u64,
}

/// The content of a checksum file that matches the db.
struct MatchingFile {
    sums: PageChecksums,
    lineage: Lineage,
    /// `None` when no record may be appended.
    end: Option<RecordsEnd>,
}

/// The content of a checksum file that does not match the db, with the reason.
struct MismatchedFile {
    why: String,
    sums: PageChecksums,
    /// Whether the db's newest meta page is lost. The pages of the older state may have been
    /// overwritten since.
    newest_lost: bool,
}

/// Reads the checksums stored for the db at `path`, whose state is `identity`.
///
/// # Errors
/// When the checksums show that the db's newest meta page is lost.
pub(crate) fn load_checksums(
    at: Option<&ChecksumLocation>,
    meta: &Meta,
    identity: DbIdentity,
    path: &Path,
) -> Result<LoadedChecksums> {
    let Some(at) = at else { return Ok(LoadedChecksums::default()) };
    let page_size = meta.page_size as usize;
    Ok(match read(at, page_size, meta.high_water, identity) {
        None => LoadedChecksums { state: ChecksumState::Missing, ..LoadedChecksums::default() },
        Some(Ok(MatchingFile { sums, .. })) if meta.sequence == 0 => {
            let why = "another program created the database".to_owned();
            let state = ChecksumState::Discarded { why, differ: 0 };
            LoadedChecksums { mismatched: Some(sums), state, ..LoadedChecksums::default() }
        }
        Some(Ok(MatchingFile { sums, lineage, end })) => LoadedChecksums {
            sums,
            lineage: Some(lineage),
            append_at: end,
            state: ChecksumState::Valid,
            ..LoadedChecksums::default()
        },
        Some(Err(mismatch)) if mismatch.newest_lost => {
            let page = 1 - meta.slot();
            let why = mismatch.why;
            let txid = meta.txid;
            return Err(Error::Damaged {
                path: path.to_owned(),
                page,
                offset: page * u64::from(meta.page_size),
                expected: format!("the meta of a later transaction than {txid} expected: {why}"),
            });
        }
        Some(Err(mismatch)) => {
            let MismatchedFile { why, sums, .. } = *mismatch;
            let found = ChecksumState::Discarded { why, differ: 0 };
            LoadedChecksums { mismatched: Some(sums), state: found, ..LoadedChecksums::default() }
        }
    })
}

/// Reads the checksum file for a db with the state `found` and `pages` pages. Returns `None` when
/// there is no file.
fn read(
    at: &ChecksumLocation,
    page_size: usize,
    pages: u64,
    found: DbIdentity,
) -> Option<std::result::Result<MatchingFile, Box<MismatchedFile>>> {
    let mismatch = |why: String| {
        Box::new(MismatchedFile { why, sums: PageChecksums::default(), newest_lost: false })
    };
    let bytes = match read_file(at, pages) {
        Ok(bytes) => bytes?,
        Err(error) => return Some(Err(mismatch(format!("cannot be read: {error}")))),
    };
    if let Err(why) = check_header(&bytes, at, page_size) {
        return Some(Err(mismatch(why.to_string())));
    }
    Some(replay(&bytes, pages, found))
}

/// Pages of a db of 16 GB.
const PAGES_BEFORE_SHRINKING: u64 = 4 << 20;

fn read_file(at: &ChecksumLocation, pages: u64) -> io::Result<Option<Vec<u8>>> {
    let Some(there) = at.disk.metadata(&at.path)? else { return Ok(None) };
    // The table, as many bytes of records, and the records of one large commit. The last commit may
    // have cut off most pages.
    let most = 16 * (pages.max(PAGES_BEFORE_SHRINKING) + 1) + 4 * APPENDED_BYTES;
    if there.is_dir || there.len > most {
        let text = format!("{} bytes, {most} at most expected", there.len);
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let file = at.disk.open(&at.path, OpenMode::Read)?;
    let mut bytes = vec![0; usize::try_from(there.len).expect("bounded above")];
    file.read_exact_at(0, &mut bytes)?;
    Ok(Some(bytes))
}

fn header(at: &ChecksumLocation, page_size: usize) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32_le(VERSION);
    out.put_u32_le(page_size as u32);
    out.put_u64_le(at.cluster);
    out.put_u64_le(at.member);
    let sum = crc32c::crc32c(&out);
    out.put_u32_le(sum);
    out
}

/// Reason why the header of a checksum file is refused.
#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error("{0} bytes, shorter than the header")]
    Short(usize),
    #[error("the header is damaged")]
    Damaged,
    #[error("the file is of another version, page size, cluster or member")]
    Foreign,
}

fn check_header(
    bytes: &[u8],
    at: &ChecksumLocation,
    page_size: usize,
) -> std::result::Result<(), HeaderError> {
    let Some(found) = bytes.get(..HEADER_BYTES) else {
        return Err(HeaderError::Short(bytes.len()));
    };
    if found == header(at, page_size) {
        return Ok(());
    }
    let (fields, mut sum) = found.split_at(HEADER_BYTES - 4);
    if !fields.starts_with(MAGIC) || crc32c::crc32c(fields) != sum.get_u32_le() {
        return Err(HeaderError::Damaged);
    }
    Err(HeaderError::Foreign)
}

/// Reads all records. Records after the one that matches the db must belong to the next
/// transaction, which never became part of the db.
fn replay(
    bytes: &[u8],
    pages: u64,
    found: DbIdentity,
) -> std::result::Result<MatchingFile, Box<MismatchedFile>> {
    let sums = PageChecksums::default();
    let mut rest = &bytes[HEADER_BYTES..];
    let mut first_end = 0;
    // `level`: the last record matches. `fits`: one has matched, and later ones belong to the next
    // transaction.
    let mut fits = false;
    let mut level = false;
    let mut last = None;
    let mut lineage = Lineage::default();
    while let Some((mut body, after)) = next_record(rest) {
        let txid = body.get_u64_le();
        let meta = body.get_u64_le();
        let before = body.get_u64_le();
        let identity = DbIdentity { txid, meta, before };
        lineage = Lineage(body.get_u64_le());
        // The db still uses the pages that the next transaction would have freed.
        let is_ahead = fits && txid == found.txid.wrapping_add(1);
        if !is_ahead && apply(body, pages, &sums).is_none() {
            fits = false;
            break;
        }
        level = identity.matches(&found);
        fits = level || is_ahead;
        last = Some(identity.txid);
        rest = after;
        if first_end == 0 {
            first_end = bytes.len() - rest.len();
        }
    }
    if level && rest.is_empty() {
        let end = bytes.len() as u64;
        let end = RecordsEnd { end, appended: end - first_end as u64 };
        return Ok(MatchingFile { sums, lineage, end: Some(end) });
    }
    if fits {
        // The last records belong to a transaction that is not in the db, and must not stay. The
        // next transaction has the same number and may have the same meta page. If its own record
        // gets lost, the old record would be taken for it.
        return Ok(MatchingFile { sums, lineage, end: None });
    }
    let DbIdentity { txid, before, .. } = found;
    let why = match last {
        None => "the first record is damaged".to_owned(),
        Some(last) => format!(
            "the file ends at transaction {last}{}, the database is at {txid}",
            if rest.is_empty() { "" } else { " (the rest is damaged)" }
        ),
    };
    let newest_lost = before == 0 && last.is_some_and(|last| last > txid.saturating_add(1));
    Err(Box::new(MismatchedFile { why, sums, newest_lost }))
}

/// Returns the body of the next record and the bytes after it, if the record is complete.
fn next_record(rest: &[u8]) -> Option<(&[u8], &[u8])> {
    let (mut frame, after) = rest.split_at_checked(FRAME_BYTES)?;
    let len = frame.get_u32_le() as usize;
    let sum = frame.get_u32_le();
    let (body, after) = after.split_at_checked(len)?;
    (body.len() >= IDENTITY_BYTES && crc32c::crc32c(body) == sum).then_some((body, after))
}

/// Stores a record's checksums in the table. Returns `None` when the record is malformed.
fn apply(mut body: &[u8], pages: u64, sums: &PageChecksums) -> Option<()> {
    while !body.is_empty() {
        let (mut run, after) = body.split_at_checked(RUN_BYTES)?;
        let first = run.get_u64_le();
        let count = u64::from(run.get_u32_le());
        let (mut list, after) = after.split_at_checked(usize::try_from(count * 4).ok()?)?;
        // The db may have become shorter since.
        for id in (first..first.checked_add(count)?).take_while(|id| *id < pages) {
            sums.set(id, list.get_u32_le());
        }
        body = after;
    }
    Some(())
}

/// Writer of the checksum file, which grows with every commit.
pub(crate) struct ChecksumFile {
    at: ChecksumLocation,
    page_size: usize,
    /// `None` while the file must be rewritten before anything is appended.
    file: Option<Box<dyn File>>,
    end: u64,
    /// Number of bytes after the first record.
    appended: u64,
    /// Whether a write has failed, and nobody has asked for another attempt.
    pub(crate) has_failed: bool,
    /// Whether an outdated file could not be removed.
    removal_pending: bool,
    /// The last failure, until it is reported.
    failure: Option<String>,
}

impl ChecksumFile {
    /// Continues an existing file after `goes_on_at`, or starts without one.
    pub(crate) fn new(
        at: ChecksumLocation,
        page_size: usize,
        goes_on_at: Option<RecordsEnd>,
    ) -> Self {
        let mut checksum_file = Self {
            at,
            page_size,
            file: None,
            end: 0,
            appended: 0,
            has_failed: false,
            removal_pending: false,
            failure: None,
        };
        if let Some(RecordsEnd { end, appended }) = goes_on_at {
            match checksum_file.at.disk.open(&checksum_file.at.path, OpenMode::ReadWrite) {
                Ok(file) => checksum_file.file = Some(file),
                Err(error) => checksum_file.fail(&error),
            }
            (checksum_file.end, checksum_file.appended) = (end, appended);
        }
        checksum_file
    }

    /// Whether the file must be written, because there is none or it has become too long.
    pub(crate) fn needs_rewrite(&self, pages: u64) -> bool {
        !self.has_failed
            && (self.file.is_none()
                || self.appended > APPENDED_BYTES.max(4 * pages)
                // The db has become much smaller.
                || self.end > 2 * APPENDED_BYTES + 12 * pages)
    }

    /// Replaces the file by one record with `table`, the checksums of all pages.
    pub(crate) fn write(&mut self, mut record: Record, table: &[u32]) {
        // Runs of free pages are left out.
        let mut first = 0;
        for run in table.chunk_by(|a, b| (*a == UNKNOWN) == (*b == UNKNOWN)) {
            if run[0] != UNKNOWN {
                record.add_run(first, run);
            }
            first += run.len() as u64;
        }
        let mut bytes = header(&self.at, self.page_size);
        bytes.extend(record.into_frame());
        self.file = None;
        match self.replace(&bytes) {
            Ok(file) => {
                (self.end, self.appended) = (bytes.len() as u64, 0);
                (self.file, self.removal_pending) = (Some(file), false);
            }
            Err(error) => {
                // It may not exist. If it stays, the next attempt removes it.
                let _ = self.at.disk.remove_file(&self.at.path.with_extension("tmp"));
                // The old file may contain a transaction that is not in the db.
                self.removal_pending = self.remove().is_err();
                self.fail(&error);
            }
        }
    }

    /// Removes an outdated file, if an earlier attempt failed. Called before each transaction,
    /// because the outdated record could be taken for the transaction's own.
    ///
    /// # Errors
    /// When the file still cannot be removed durably.
    pub(crate) fn remove_outdated(&mut self) -> io::Result<()> {
        if self.removal_pending {
            self.remove()?;
            self.removal_pending = false;
        }
        Ok(())
    }

    /// Removes the file durably, so that a power cut cannot bring it back.
    fn remove(&self) -> io::Result<()> {
        let ChecksumLocation { disk, path, .. } = &self.at;
        // A directory with this name does no harm.
        if disk.metadata(path)?.is_some_and(|there| !there.is_dir) {
            disk.remove_file(path)?;
        }
        match disk.metadata(self.directory())? {
            Some(_) => disk.sync_dir(self.directory()),
            None => Ok(()),
        }
    }

    fn directory(&self) -> &Path {
        let directory = self.at.path.parent().filter(|directory| !directory.as_os_str().is_empty());
        directory.unwrap_or(Path::new("."))
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<Box<dyn File>> {
        let ChecksumLocation { disk, path, .. } = &self.at;
        let directory = self.directory();
        if disk.metadata(directory)?.is_none() {
            disk.create_dir_all(directory)?;
            disk.sync_dir(directory.parent().unwrap_or(Path::new(".")))?;
        }
        let temporary = path.with_extension("tmp");
        if disk.metadata(&temporary)?.is_some() {
            disk.remove_file(&temporary)?;
        }
        let file = disk.open(&temporary, OpenMode::CreateNew)?;
        file.write_at(0, bytes)?;
        file.sync()?;
        disk.rename(&temporary, path)?;
        disk.sync_dir(directory)?;
        Ok(file)
    }

    /// Appends the checksums of a transaction's pages, before its meta page is written.
    pub(crate) fn append(&mut self, record: Record) {
        let Some(file) = &self.file else { return };
        let bytes = record.into_frame();
        match file.write_at(self.end, &bytes) {
            Ok(()) => {
                self.end += bytes.len() as u64;
                self.appended += bytes.len() as u64;
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Stops storing checksums until the next attempt. The remaining file belongs to an older
    /// transaction, so a start before that drops it.
    fn fail(&mut self, error: &io::Error) {
        self.file = None;
        self.has_failed = true;
        self.failure = Some(format!("{}: {error}", self.at.path.display()));
    }

    /// Returns the last failure, once.
    pub(crate) fn failure(&mut self) -> Option<String> {
        self.failure.take()
    }
}
