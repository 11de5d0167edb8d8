//! Appends to a log with direct I/O, into blocks that were filled with zeros before.
//!
//! The first write to an allocated block also changes the file's extents, and the next sync has to
//! store that change. One write of zeros does so for many small appends. Direct I/O saves the
//! writeback of the page cache (docs/design/sharing-the-disk.md).

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use rustix::fs::{OFlags, fstatfs};

/// Alignment of direct I/O, in memory and in the file. The page cache writes such blocks too.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// Size of the longest direct write, with its zeros.
const WRITE_BYTES_MAX: usize = 128 << 10;
/// Longest append that is followed by zeros. Longer ones come from heavy loads, which need the
/// bandwidth of the disk.
const ZEROING_APPEND_BYTES_MAX: usize = 16 << 10;
/// ext4 and XFS (`statfs(2)`), which overwrite blocks in place. Copy-on-write and network file
/// systems gain nothing from zeros.
const FILE_SYSTEMS: [u32; 2] = [0xef53, 0x5846_5342];

/// The way in which a file takes its next append.
#[derive(Debug, Default)]
pub(crate) enum Appender {
    /// No append has come since the file was opened, or changed in another way.
    #[default]
    Unopened,
    Direct(DirectFile),
    /// The file system or the disk has no use for direct I/O.
    Buffered,
}

impl Appender {
    /// Writes `bytes` at `at`. Only zeros may follow `at` in `file`.
    pub(crate) fn append(&mut self, file: &fs::File, at: u64, bytes: &[u8]) -> io::Result<()> {
        if matches!(self, Appender::Unopened) {
            *self = DirectFile::open(file).map_or(Appender::Buffered, Appender::Direct);
        }
        if let Appender::Direct(direct) = self {
            match direct.append(file, at, bytes) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if may_fit_without_zeros(&error) => *self = Appender::Buffered,
                Err(error) => return Err(error),
            }
        }
        file.write_all_at(bytes, at)
    }
}

/// Returns whether the alignment was refused, or a file with holes had no space for the zeros.
fn may_fit_without_zeros(error: &io::Error) -> bool {
    use ErrorKind::{FileTooLarge, InvalidInput, QuotaExceeded, StorageFull};
    matches!(error.kind(), InvalidInput | StorageFull | QuotaExceeded | FileTooLarge)
}

/// Opens a file once more, for direct I/O.
pub(crate) fn open_direct(file: &fs::File, options: &mut fs::OpenOptions) -> io::Result<fs::File> {
    // The file may have another name by now.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    options.custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path)
}

/// A second descriptor of a file, opened for direct I/O.
#[derive(Debug)]
pub(crate) struct DirectFile {
    file: fs::File,
    /// Memory for one write, and for its alignment.
    memory: Box<[u8]>,
    /// End of the last append, while the memory starts with the file's block at that offset.
    end: Option<u64>,
    /// Offset up to which all blocks were written.
    written_to: u64,
}

impl DirectFile {
    fn open(file: &fs::File) -> Option<DirectFile> {
        let kind = u32::try_from(fstatfs(file).ok()?.f_type).ok()?;
        if !FILE_SYSTEMS.contains(&kind) {
            return None;
        }
        let file = open_direct(file, fs::OpenOptions::new().write(true)).ok()?;
        let memory = vec![0; WRITE_BYTES_MAX + BLOCK_BYTES].into();
        Some(DirectFile { file, memory, end: None, written_to: 0 })
    }

    /// Writes whole blocks: the older bytes of the first one, `bytes`, and zeros. Returns `false`
    /// and writes nothing if the blocks exceed the memory or the file.
    fn append(&mut self, buffered: &fs::File, at: u64, bytes: &[u8]) -> io::Result<bool> {
        let has_older_bytes = self.end.take() == Some(at);
        let older = (at % BLOCK_BYTES as u64) as usize;
        let (start, used) = (at - older as u64, older + bytes.len());
        let Some(len) = self.write_len(start, used, bytes.len())? else { return Ok(false) };
        let aligned = self.memory.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = &mut self.memory[aligned..aligned + len];
        if !has_older_bytes {
            buffered.read_exact_at(&mut blocks[..older], start)?;
        }
        blocks[older..used].copy_from_slice(bytes);
        blocks[used..].fill(0);
        self.file.write_all_at(blocks, start)?;
        blocks.copy_within(used - used % BLOCK_BYTES..used, 0);
        self.end = Some(at + bytes.len() as u64);
        self.written_to = self.written_to.max(start + len as u64);
        Ok(true)
    }

    /// Returns the length of a write at `start` that holds `used` bytes, `new` of them appended.
    fn write_len(&self, start: u64, used: usize, new: usize) -> io::Result<Option<usize>> {
        let needed = used.next_multiple_of(BLOCK_BYTES);
        if needed > WRITE_BYTES_MAX {
            return Ok(None);
        }
        if start + needed as u64 <= self.written_to {
            return Ok(Some(needed));
        }
        // Zeros must not lengthen the file, because its length tells whether a segment was cut.
        let left = self.file.metadata()?.len().saturating_sub(start);
        let wanted = if new <= ZEROING_APPEND_BYTES_MAX { WRITE_BYTES_MAX } else { needed };
        let len = left.min(wanted as u64) as usize / BLOCK_BYTES * BLOCK_BYTES;
        Ok((len >= needed).then_some(len))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use mainstay_env::{Disk as _, OpenMode, Rng as _};

    use super::*;
    use crate::tests::Scratch;
    use crate::{OsDisk, OsRng};

    /// Returns a length of an append: tiny, about a block, or about one of the limits.
    fn some_len(rng: &mut OsRng) -> usize {
        let near = [8, 8, 400, 400, BLOCK_BYTES, ZEROING_APPEND_BYTES_MAX, WRITE_BYTES_MAX];
        near[rng.below(near.len() as u64) as usize] - 8 + rng.below(17) as usize
    }

    /// A backup program that reads the log fills the page cache, which direct writes bypass.
    #[test]
    fn appends_leave_the_same_file_as_plain_writes_also_beside_a_reader() {
        let (scratch, mut rng) = (Scratch::new(), OsRng::new());
        let (file, path) = (scratch.create("log"), scratch.0.join("log"));
        let mut expected = vec![0; 3_000_001];
        file.allocate(expected.len() as u64).unwrap();
        let is_done = AtomicBool::new(false);
        let mut append_all = || -> io::Result<()> {
            let (mut at, mut fill) = (0, 0);
            while at < expected.len() {
                let end = (at + some_len(&mut rng)).min(expected.len());
                fill = fill % 255 + 1;
                expected[at..end].fill(fill);
                file.append_at(at as u64, &expected[at..end])?;
                if rng.below(20) == 0 && end > 0 {
                    expected[end - 1] ^= 0xff;
                    file.write_at(end as u64 - 1, &expected[end - 1..end])?;
                }
                file.sync()?;
                at = end;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    fs::read(&path).unwrap();
                }
            });
            let appended = append_all();
            is_done.store(true, Ordering::Relaxed);
            appended.unwrap();
        });
        assert!(fs::read(&path).unwrap() == expected);
    }

    #[test]
    fn an_append_continues_a_file_that_was_cut_or_opened_again() {
        let scratch = Scratch::new();
        let (file, path) = (scratch.create("log"), scratch.0.join("log"));
        file.allocate(1 << 20).unwrap();
        file.append_at(0, b"one torn").unwrap();
        file.set_len(4).unwrap();
        file.append_at(4, b"two ").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"one two ");
        let file = OsDisk::new().open(&path, OpenMode::ReadWrite).unwrap();
        file.allocate(10_000).unwrap();
        file.append_at(8, b"three").unwrap();
        let mut expected = b"one two three".to_vec();
        expected.resize(10_000, 0);
        assert_eq!(fs::read(&path).unwrap(), expected);
    }

    /// Returns a new file of a mebibyte of zeros.
    fn allocated(scratch: &Scratch) -> fs::File {
        scratch.create("log").allocate(1 << 20).unwrap();
        fs::OpenOptions::new().read(true).write(true).open(scratch.0.join("log")).unwrap()
    }

    #[test]
    fn a_file_system_with_direct_io_accepts_the_alignment() {
        let file = allocated(&Scratch::new());
        let mut appender = Appender::Unopened;
        appender.append(&file, 0, b"one").unwrap();
        appender.append(&file, 3, &[7; 5000]).unwrap();
        assert_eq!(matches!(appender, Appender::Direct(_)), DirectFile::open(&file).is_some());
    }

    #[test]
    fn an_append_goes_through_the_page_cache_when_its_blocks_find_no_space() {
        let scratch = Scratch::new();
        let file = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let memory = vec![0; 2 * BLOCK_BYTES].into();
        let mut appender =
            Appender::Direct(DirectFile { file, memory, end: None, written_to: 4096 });
        appender.append(&allocated(&scratch), 0, b"one").unwrap();
        assert!(matches!(appender, Appender::Buffered));
        assert!(fs::read(scratch.0.join("log")).unwrap().starts_with(b"one\0"));
    }

    #[test]
    fn only_short_appends_are_followed_by_zeros() {
        let (file, memory) = (allocated(&Scratch::new()), Box::default());
        let direct = DirectFile { file, memory, end: None, written_to: 8192 };
        let len = |start, used| direct.write_len(start, used, used).unwrap();
        assert_eq!(len(4096, 100), Some(4096));
        assert_eq!(len(4096, 4097), Some(WRITE_BYTES_MAX));
        assert_eq!(len(4096, 20_000), Some(20_480));
        assert_eq!(len((1 << 20) - 8192, 100), Some(8192));
        assert_eq!(len((1 << 20) - 4096, 4097), None);
        assert_eq!(len(0, WRITE_BYTES_MAX + 1), None);
    }
}
