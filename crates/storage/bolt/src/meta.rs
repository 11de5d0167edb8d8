//! The two meta pages, of which the newer valid one describes the current state.

use std::io;
use std::path::Path;

use bytes::BufMut;
use mainstay_env::File;

use crate::error::{Error, MetaFault, Result};
use crate::page::{HEADER, Header, META, u32_at, u64_at};

/// The first four bytes of a meta (bbolt, `Magic`).
const MAGIC: u32 = 0xED0C_DAED;
/// The format version (bbolt, `Version`).
const VERSION: u32 = 2;
/// Size of a meta in bytes, checksum included.
const META_BYTES: usize = 64;
/// The free list's page id when the list is not stored (bbolt, `PgidNoFreelist`).
pub const NO_FREELIST: u64 = u64::MAX;

/// Returns the page sizes that a file can have (bbolt).
fn page_sizes() -> impl Iterator<Item = u32> {
    (0..=14).map(|shift| 1024 << shift)
}

/// The content of a meta page, which describes one state of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    /// Size of a page in bytes.
    pub page_size: u32,
    /// Root page of the top-level tree, which maps names to buckets.
    pub root: u64,
    /// The sequence number of the top-level tree. bbolt keeps it, and no program can read it. Our
    /// commits chain the checksums of their pages in it. 0 in a file that another program has made.
    pub sequence: u64,
    /// Page of the free list, or [`NO_FREELIST`].
    pub freelist: u64,
    /// The first page id that was never used.
    pub high_water: u64,
    /// The transaction that wrote this state.
    pub txid: u64,
}

/// All fields of a meta page, before validation.
#[derive(Clone, Copy, Debug)]
pub struct StoredMeta {
    magic: u32,
    /// The format version.
    pub version: u32,
    /// Flags, which bbolt does not use.
    pub flags: u32,
    /// The state that the page describes.
    pub meta: Meta,
    /// The stored checksum of the other fields.
    pub checksum: u64,
}

impl StoredMeta {
    /// Reads the fields after the page header. Returns `None` if `page` is too short.
    pub fn read(page: &[u8]) -> Option<Self> {
        let bytes = page.get(HEADER..HEADER + META_BYTES)?;
        Some(Self {
            magic: u32_at(bytes, 0),
            version: u32_at(bytes, 4),
            flags: u32_at(bytes, 12),
            meta: Meta {
                page_size: u32_at(bytes, 8),
                root: u64_at(bytes, 16),
                sequence: u64_at(bytes, 24),
                freelist: u64_at(bytes, 32),
                high_water: u64_at(bytes, 40),
                txid: u64_at(bytes, 48),
            },
            checksum: u64_at(bytes, 56),
        })
    }
}

/// A valid meta, or the reason why a meta page cannot be used.
pub type MetaSlot = std::result::Result<Meta, MetaFault>;

impl Meta {
    /// Reads and validates the meta after the page header.
    fn read(page: &[u8]) -> MetaSlot {
        let stored = StoredMeta::read(page).ok_or(MetaFault::Invalid)?;
        if stored.magic != MAGIC {
            return Err(MetaFault::Invalid);
        }
        if stored.version != VERSION {
            return Err(MetaFault::Version);
        }
        if stored.checksum != fnv1a(&page[HEADER..HEADER + 56]) {
            return Err(MetaFault::Checksum);
        }
        if !page_sizes().any(|size| size == stored.meta.page_size) {
            return Err(MetaFault::PageSize);
        }
        Ok(stored.meta)
    }

    /// Encodes the whole page `id` with this meta.
    pub(crate) fn page(&self, id: u64) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.page_size as usize);
        Header { id, flags: META, count: 0, overflow: 0 }.write(&mut out);
        out.put_u32_le(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(self.page_size);
        out.put_u32_le(0);
        out.put_u64_le(self.root);
        out.put_u64_le(self.sequence);
        out.put_u64_le(self.freelist);
        out.put_u64_le(self.high_water);
        out.put_u64_le(self.txid);
        let sum = fnv1a(&out[HEADER..]);
        out.put_u64_le(sum);
        out.resize(self.page_size as usize, 0);
        out
    }

    /// Returns the checksum that is stored in the meta's page.
    pub(crate) fn checksum(&self) -> u64 {
        u64_at(&self.page(self.slot()), HEADER + META_BYTES - 8)
    }

    /// Returns the id of the page to which this meta is written.
    pub(crate) fn slot(&self) -> u64 {
        self.txid % 2
    }

    /// Checks that the values are possible, which a valid checksum does not guarantee.
    fn check(&self, path: &Path, file_len: u64) -> Result<()> {
        let damaged = |expected: String| Error::Damaged {
            path: path.to_owned(),
            page: self.slot(),
            offset: self.slot() * u64::from(self.page_size),
            expected,
        };
        let size = u64::from(self.page_size);
        if self.high_water < 2 || self.high_water.checked_mul(size).is_none_or(|n| n > file_len) {
            let pages = self.high_water;
            return Err(damaged(format!(
                "{pages} pages of {size} bytes, {file_len} bytes in the file"
            )));
        }
        if self.root < 2 || self.root >= self.high_water {
            return Err(damaged(format!("root page {} of {}", self.root, self.high_water)));
        }
        if self.txid > TXID_MAX {
            return Err(damaged(format!("transaction {}, which is impossibly high", self.txid)));
        }
        let freelist = self.freelist;
        if freelist != NO_FREELIST && !(2..self.high_water).contains(&freelist) {
            return Err(damaged(format!("free list page {freelist} of {}", self.high_water)));
        }
        Ok(())
    }
}

/// Maximum plausible transaction id: a million transactions per second for a thousand years. A
/// larger id is damage, and later ids could overflow.
const TXID_MAX: u64 = 1 << 55;

/// FNV-1a, 64 bits.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Writes a meta again as it is. After a failed sync the page cache still shows it, but no later
/// sync would write it.
pub(crate) fn rewrite(file: &dyn File, meta: &Meta) -> io::Result<()> {
    let mut buf = [0; HEADER + META_BYTES];
    let at = meta.slot() * u64::from(meta.page_size);
    let n = file.read_at(at, &mut buf)?;
    match file.write_at(at, &buf[..n]) {
        // A file system that copies on write may have no room, and the db must still open.
        Err(e) if matches!(e.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            Ok(())
        }
        written => written,
    }
}

/// Reads the meta in the other slot, if it is valid.
pub(crate) fn read_other(file: &dyn File, meta: &Meta) -> Option<Meta> {
    let mut buf = [0; HEADER + META_BYTES];
    let at = (1 - meta.slot()) * u64::from(meta.page_size);
    let n = file.read_at(at, &mut buf).ok()?;
    // A file has one page size. Another one would decide how much memory a page takes.
    Meta::read(&buf[..n]).ok().filter(|other| other.page_size == meta.page_size)
}

/// Returns the older meta, or `None` unless both are valid.
pub(crate) fn read_previous(file: &dyn File, path: &Path) -> Result<Option<Meta>> {
    let disk = |source| Error::Disk { path: path.to_owned(), doing: "read metas".into(), source };
    let [Ok(first), Ok(second)] = read_both(file).map_err(disk)? else { return Ok(None) };

    let previous = if second.txid > first.txid { first } else { second };
    previous.check(path, file.len().map_err(disk)?)?;
    Ok(Some(previous))
}

/// Reads both meta pages. If the first is invalid, the second is searched at every page size.
pub(crate) fn read_both(file: &dyn File) -> io::Result<[MetaSlot; 2]> {
    let read = |offset: u32| -> io::Result<MetaSlot> {
        let mut buf = [0; HEADER + META_BYTES];
        let len = file.read_at(offset.into(), &mut buf)?;
        Ok(Meta::read(&buf[..len]))
    };
    let first = read(0)?;

    let mut fault = MetaFault::Invalid;
    for size in page_sizes().filter(|size| first.ok().is_none_or(|meta| meta.page_size == *size)) {
        match read(size)? {
            // A data page could contain the bytes of a meta, so the position must agree with the
            // page size.
            Ok(second) if second.page_size == size => return Ok([first, Ok(second)]),
            Ok(_) => fault = MetaFault::PageSize,
            Err(MetaFault::Invalid) => {}
            Err(other) => fault = other,
        }
    }
    Ok([first, Err(fault)])
}

/// Reads both metas and returns the valid one with the larger transaction id (disk.md 4.2).
pub(crate) fn read_current(file: &dyn File, path: &Path) -> Result<Meta> {
    let disk = |source| Error::Disk { path: path.to_owned(), doing: "read metas".into(), source };
    let len = file.len().map_err(disk)?;
    let [first, second] = read_both(file).map_err(disk)?;
    let meta = match (first, second) {
        (Ok(a), Ok(b)) if b.txid > a.txid => b,
        (Ok(a), _) => a,
        (Err(_), Ok(b)) => b,
        (Err(reason), Err(_)) => return Err(Error::NotBolt { path: path.to_owned(), reason }),
    };
    meta.check(path, len)?;
    Ok(meta)
}
