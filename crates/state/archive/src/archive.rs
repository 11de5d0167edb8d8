//! Reads and writes single objects: compression, encryption, and the checks of foreign bytes.

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use mainstay_events::Events;
use mainstay_types::limits::{
    ARCHIVE_MEMBER_BYTES_MAX, ARCHIVE_NAMES_MAX, ARCHIVE_OBJECT_BYTES_MAX, RESTORE_CHUNK_BYTES,
};
use prost::Message as _;

use crate::error::ArchiveError;
use crate::names::{self, BaseName};
use crate::object::{FORMAT, LogObject};
use crate::store::{Cipher, Listed, Store, StoreError};

/// The fastest level of zstd, which shrinks the log of Kubernetes about twelve times.
const LEVEL: i32 = 1;
/// A reader allocates at most 2^23 bytes for the window of zstd. Our level needs 2^19.
const WINDOW_LOG_MAX: u32 = 23;
/// Magic number of a frame that `zstd -d` skips (RFC 8878, 3.1.2).
const SKIPPABLE: u32 = 0x184d_2a50;
/// Bytes at the start of a base that have its keys and its name.
const HEAD_BYTES: u64 = 512 << 10;
/// An empty object that shows whether the store refuses to overwrite.
pub const PROBE: &str = "probe";

/// A store with its keys.
#[derive(Clone)]
pub struct Archive {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) cipher: Arc<dyn Cipher>,
    pub(crate) events: Events,
    /// Size of the largest log object that is read, with or without compression.
    bytes_max: u64,
}

impl Archive {
    /// Makes no request.
    pub fn new(store: Arc<dyn Store>, cipher: Arc<dyn Cipher>) -> Archive {
        Archive { store, cipher, events: Events::default(), bytes_max: ARCHIVE_OBJECT_BYTES_MAX }
    }

    /// Returns the archive for a member, whose memory a hostile object must not fill.
    #[must_use]
    pub fn for_requests_up_to(self, bytes: u64) -> Archive {
        Archive { bytes_max: ARCHIVE_MEMBER_BYTES_MAX.saturating_add(bytes), ..self }
    }

    /// Returns the archive for a member that records its events in `events`.
    #[must_use]
    pub fn with_events(self, events: Events) -> Archive {
        Archive { events, ..self }
    }

    pub(crate) fn upload(&self, name: &str, from: &mut dyn Read) -> Result<(), ArchiveError> {
        self.store.upload(name, from).map_err(ArchiveError::store(name))
    }

    /// Returns the numbers of all timelines, ascending.
    ///
    /// # Errors
    /// The store fails.
    pub fn timelines(&self) -> Result<Vec<u32>, ArchiveError> {
        let all = self.store.directories().map_err(ArchiveError::store("the archive"))?;
        let mut numbers: Vec<u32> = all.iter().filter_map(|name| names::timeline(name)).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns the whole names of all objects of a timeline, bases first.
    ///
    /// # Errors
    /// The store fails.
    pub fn objects(&self, timeline: u32) -> Result<Vec<Listed>, ArchiveError> {
        let mut all = Vec::new();
        for kind in [names::BASE, names::VERIFIED, names::MERGED, names::LOG] {
            let directory = names::directory(timeline, kind);
            let whole = |it: Listed| Listed { name: format!("{directory}/{}", it.name), ..it };
            all.extend(self.list(timeline, kind, "")?.into_iter().map(whole));
        }
        Ok(all)
    }

    /// Returns whether a timeline has a base.
    ///
    /// # Errors
    /// The store fails.
    pub fn has_base(&self, timeline: u32) -> Result<bool, ArchiveError> {
        Ok(self
            .list(timeline, names::BASE, "")?
            .iter()
            .any(|it| BaseName::parse(&it.name).is_some()))
    }

    /// Returns whether a timeline has no object.
    pub(crate) fn is_empty(&self, timeline: u32) -> Result<bool, ArchiveError> {
        for directory in
            [names::LOG, names::MERGED, names::BASE].map(|it| names::directory(timeline, it))
        {
            if !self
                .store
                .list(&directory, "", 1)
                .map_err(ArchiveError::store(&directory))?
                .is_empty()
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// The store fails.
    pub fn delete(&self, name: &str) -> Result<(), ArchiveError> {
        self.store.delete(name).map_err(ArchiveError::store(name))
    }

    pub(crate) fn list(
        &self,
        timeline: u32,
        kind: &str,
        after: &str,
    ) -> Result<Vec<Listed>, ArchiveError> {
        let directory = names::directory(timeline, kind);
        let listed = self.store.list(&directory, after, ARCHIVE_NAMES_MAX);
        let listed = listed.map_err(ArchiveError::store(&directory))?;
        if listed.len() == ARCHIVE_NAMES_MAX {
            return Err(ArchiveError::damaged(&directory, "it has too many objects"));
        }
        Ok(listed)
    }

    pub(crate) fn create(&self, name: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        self.store.create(name, bytes).map_err(ArchiveError::store(name))
    }

    /// Fails unless the store refuses to create a name twice.
    pub(crate) fn check_store(&self) -> Result<(), ArchiveError> {
        for _ in 0..2 {
            match self.create(PROBE, Bytes::new()) {
                Err(error) if error.is_taken() => return Ok(()),
                created => created?,
            }
        }
        Err(ArchiveError::Overwrites)
    }

    /// Returns the stored bytes of a log object or a merged one.
    pub(crate) fn download(&self, name: &str) -> Result<Bytes, ArchiveError> {
        let from = self.store.open(name).map_err(ArchiveError::store(name))?;
        let bytes = read_bounded(from, self.bytes_max)
            .map_err(StoreError::from)
            .map_err(ArchiveError::store(name))?;
        bytes.ok_or_else(|| ArchiveError::damaged(name, "it is too large"))
    }

    /// Returns the first stored bytes of a base.
    pub(crate) fn head(&self, name: &str) -> Result<Vec<u8>, ArchiveError> {
        let read = || {
            let mut head = Vec::new();
            self.store.open(name)?.take(HEAD_BYTES).read_to_end(&mut head)?;
            Ok(head)
        };
        read().map_err(ArchiveError::store(name))
    }

    /// Returns the names of the keys, any of which opens a base. A plain base has none.
    ///
    /// # Errors
    /// The store fails.
    pub fn keys_of(&self, base: &str) -> Result<Vec<String>, ArchiveError> {
        Ok(self.cipher.key_names_in(&self.head(base)?))
    }

    pub(crate) fn encode(&self, object: &LogObject) -> Result<Bytes, ArchiveError> {
        let mut compressed = zstd::bulk::Compressor::new(LEVEL).and_then(|mut compressor| {
            compressor.include_checksum(true)?;
            compressor.compress(&object.encode_to_vec())
        });
        let compressed = compressed.as_mut().expect("zstd compresses any bytes in memory");
        let mut stored = Vec::new();
        let encrypted = self.cipher.encrypt(&mut stored, &mut |to| to.write_all(compressed));
        encrypted.map_err(ArchiveError::Keys)?;
        Ok(stored.into())
    }

    pub(crate) fn decode(&self, name: &str, stored: &[u8]) -> Result<LogObject, ArchiveError> {
        decode_log_object(&*self.cipher, name, stored, self.bytes_max)
    }

    /// Writes the stored form of the base whose snapshot file `fill` writes.
    pub(crate) fn encode_base(
        &self,
        (timeline_id, name): (u64, &str),
        to: &mut dyn Write,
        fill: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        self.cipher.encrypt(to, &mut |to| {
            to.write_all(&label(timeline_id, name))?;
            let mut compressor = zstd::Encoder::new(to, LEVEL)?;
            compressor.include_checksum(true)?;
            fill(&mut compressor)?;
            compressor.finish().map(drop)
        })
    }

    /// Downloads a base, and passes the chunks of its snapshot file to `consume`. `progress`
    /// receives the number of stored bytes read so far.
    pub(crate) fn read_base(
        &self,
        timeline_id: u64,
        name: &str,
        progress: &dyn Fn(u64),
        consume: &mut dyn FnMut(&[u8]) -> Result<(), ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let stored = self.store.open(name).map_err(ArchiveError::store(name))?;
        let mut counted = Counted { from: stored, bytes: 0, progress, failure: None };
        let result =
            self.decode_base((timeline_id, name), Box::new(&mut counted)).and_then(|mut from| {
                let mut buffer = vec![0; RESTORE_CHUNK_BYTES];
                let damaged = |error| ArchiveError::damaged(name, error);
                while let count @ 1.. = from.read(&mut buffer).map_err(damaged)? {
                    consume(&buffer[..count])?;
                }
                Ok(())
            });
        // A store that fails says nothing about the object.
        counted.failure.map_or(result, |error| Err(ArchiveError::store(name)(error.into())))
    }

    /// Downloads a base only to check its checksum.
    pub(crate) fn check_base(
        &self,
        timeline_id: u64,
        name: &str,
        progress: &dyn Fn(u64),
    ) -> Result<(), ArchiveError> {
        self.read_base(timeline_id, name, progress, &mut |_| Ok(()))
    }

    /// Returns a reader of the snapshot file in a base. `from` has the stored bytes.
    pub(crate) fn decode_base<'a>(
        &self,
        (timeline_id, name): (u64, &str),
        from: Box<dyn Read + 'a>,
    ) -> Result<impl Read + use<'a>, ArchiveError> {
        let damaged = |error| ArchiveError::damaged(name, error);
        let mut plain = decrypt(&*self.cipher, name, from)?;
        let expected = label(timeline_id, name);
        let mut found = vec![0; expected.len()];
        plain.read_exact(&mut found).map_err(|error| {
            ArchiveError::damaged(name, format!("its header is unreadable: {error}"))
        })?;
        if found != expected {
            return Err(ArchiveError::damaged(
                name,
                "it has another name or timeline in its header",
            ));
        }
        decompress(plain).map_err(damaged)
    }
}

/// Counts the bytes of a download, and keeps its error.
struct Counted<'a> {
    from: Box<dyn Read>,
    bytes: u64,
    progress: &'a dyn Fn(u64),
    failure: Option<io::Error>,
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer).map_err(|error| self.failure.insert(error).kind())?;
        self.bytes += count as u64;
        (self.progress)(self.bytes);
        Ok(count)
    }
}

/// Decodes the stored bytes of the log object `name`.
///
/// # Errors
/// The bytes are damaged, are those of another object, or no key opens them.
pub fn decode_log_object(
    cipher: &dyn Cipher,
    name: &str,
    stored: &[u8],
    bytes_max: u64,
) -> Result<LogObject, ArchiveError> {
    let damaged = |why: &dyn ToString| ArchiveError::damaged(name, why.to_string());
    let compressed = decrypt(cipher, name, Box::new(stored))?;
    let plain = decompress(compressed)
        .and_then(|it| read_bounded(it, bytes_max))
        .map_err(|e| damaged(&e))?;
    let plain = plain.ok_or_else(|| damaged(&"it unpacks to too many bytes"))?;
    check_counts(plain.clone()).ok_or_else(|| damaged(&"it is not a log object"))?;
    let object = LogObject::decode(plain).map_err(|error| damaged(&error))?;
    if object.format != FORMAT {
        return Err(damaged(&format!("it has format {}: upgrade this binary", object.format)));
    }
    if object.name != name {
        return Err(damaged(&format!("it was written as {:?}", object.name)));
    }
    if !object.is_consistent() {
        return Err(damaged(&"its entries are not consecutive"));
    }
    Ok(object)
}

fn decrypt<'a>(
    cipher: &dyn Cipher,
    name: &str,
    from: Box<dyn Read + 'a>,
) -> Result<Box<dyn Read + 'a>, ArchiveError> {
    cipher.decrypt(from).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => ArchiveError::damaged(name, error),
        ErrorKind::PermissionDenied => {
            ArchiveError::Locked { name: name.to_owned(), why: error, is_withheld: false }
        }
        _ => ArchiveError::Keys(error),
    })
}

/// Returns the first frame of a base, which ties it to its name and its timeline.
fn label(timeline_id: u64, name: &str) -> Vec<u8> {
    let text = format!("{timeline_id:016x} {name}");
    [&SKIPPABLE.to_le_bytes(), &(text.len() as u32).to_le_bytes(), text.as_bytes()].concat()
}

fn decompress<R: Read>(from: R) -> io::Result<zstd::Decoder<'static, BufReader<R>>> {
    let mut decoder = zstd::Decoder::new(from)?;
    decoder.window_log_max(WINDOW_LOG_MAX)?;
    Ok(decoder)
}

/// Returns all bytes, or `None` if there are too many.
fn read_bounded(from: impl Read, bytes_max: u64) -> io::Result<Option<Bytes>> {
    let mut bytes = Vec::new();
    from.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(((bytes.len() as u64) < bytes_max).then(|| bytes.into()))
}

/// Returns `None` for a message with more fields than an archiver writes. Two bytes of an empty
/// entry would take forty times as many in memory.
fn check_counts(mut message: Bytes) -> Option<()> {
    use prost::encoding::{DecodeContext, decode_key, skip_field};
    for _ in 0..ARCHIVE_NAMES_MAX {
        if message.is_empty() {
            return Some(());
        }
        let (tag, kind) = decode_key(&mut message).ok()?;
        skip_field(kind, tag, &mut message, DecodeContext::default()).ok()?;
    }
    None
}

/// Returns a merged object: the stored bytes of each log object, behind their length.
pub(crate) fn join(parts: &[Bytes]) -> Bytes {
    let mut merged = Vec::new();
    for part in parts {
        merged.put_u32(part.len() as u32);
        merged.put_slice(part);
    }
    merged.into()
}

/// Returns the part at a position of a merged object, or `None` if it has no such part.
pub(crate) fn part(mut merged: Bytes, position: u64) -> Option<Bytes> {
    let mut next = || {
        let len = merged.try_get_u32().ok()? as usize;
        (len <= merged.len()).then(|| merged.split_to(len))
    };
    for _ in 0..position {
        next()?;
    }
    next()
}
