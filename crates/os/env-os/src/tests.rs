//! Tests that the implementation satisfies the contracts of the traits.

use std::io;
use std::path::PathBuf;

use mainstay_env::{Clock, Disk, File, LockKind, OpenMode, Rng};

use crate::{OsClock, OsDisk, OsFile, OsRng};

/// A directory that is removed at the end of the test.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn new() -> Scratch {
        let path =
            std::env::temp_dir().join(format!("mainstay-env-os-{:x}", OsRng::new().next_u64()));
        OsDisk::new().create_dir_all(&path).unwrap();
        Scratch(path)
    }

    pub(crate) fn create(&self, name: &str) -> Box<dyn File> {
        OsDisk::new().open(&self.0.join(name), OpenMode::CreateNew).unwrap()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = OsDisk::new().remove_dir_all(&self.0);
    }
}

#[test]
fn files_are_private_and_made_once() {
    let scratch = Scratch::new();
    let disk = OsDisk::new();
    drop(scratch.create("a"));
    let found = disk.metadata(&scratch.0.join("a")).unwrap().unwrap();
    assert_eq!((found.len, found.is_dir, found.mode), (0, false, 0o600));
    let found = disk.metadata(&scratch.0).unwrap().unwrap();
    assert_eq!((found.is_dir, found.mode), (true, 0o700));
    assert_eq!(disk.metadata(&scratch.0.join("b")).unwrap(), None);
    let again = disk.open(&scratch.0.join("a"), OpenMode::CreateNew).err().unwrap();
    assert_eq!(again.kind(), io::ErrorKind::AlreadyExists);
    let absent = disk.open(&scratch.0.join("b"), OpenMode::ReadWrite).err().unwrap();
    assert_eq!(absent.kind(), io::ErrorKind::NotFound);
}

#[test]
fn a_file_that_is_removed_gently_is_gone_at_once_and_its_room_comes_back() {
    let scratch = Scratch::new();
    scratch.create("a").allocate(9 << 20).unwrap();
    // Unlike a reader, this descriptor does not prevent the truncation.
    let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
    let file = rustix::fs::open(scratch.0.join("a"), flags, rustix::fs::Mode::empty()).unwrap();
    OsDisk::new().remove_in_background(&scratch.0.join("a")).unwrap();
    assert_eq!(OsDisk::new().metadata(&scratch.0.join("a")).unwrap(), None);
    let begun = std::time::Instant::now();
    while rustix::fs::fstat(&file).unwrap().st_size > 0 {
        assert!(begun.elapsed().as_secs() < 240, "its room does not come back");
        std::thread::yield_now();
    }
}

#[test]
fn bytes_come_back() {
    let scratch = Scratch::new();
    let file = scratch.create("a");
    file.write_at(3, b"hello").unwrap();
    file.sync().unwrap();
    assert_eq!(file.len().unwrap(), 8);
    let mut buf = [9; 16];
    assert_eq!(file.read_at(1, &mut buf).unwrap(), 7);
    assert_eq!(&buf[..7], b"\0\0hello");
    let short = file.read_exact_at(1, &mut buf).err().unwrap();
    assert_eq!(short.kind(), io::ErrorKind::UnexpectedEof);
    file.allocate(4096).unwrap();
    assert_eq!(file.len().unwrap(), 4096);
    file.allocate(16).unwrap();
    assert_eq!(file.len().unwrap(), 4096, "allocating never shrinks");
    file.set_len(4).unwrap();
    file.drop_cache(0, 4);
    assert_eq!(file.read_at(0, &mut buf).unwrap(), 4);
}

#[test]
fn an_uncached_read_sees_unsynced_writes_at_any_alignment() {
    let scratch = Scratch::new();
    let file = scratch.create("a");
    let bytes: Vec<u8> = (0..3 * 4096).map(|n| (n % 251) as u8).collect();
    file.write_at(0, &bytes).unwrap();
    for range in [4096..3 * 4096, 1024..2048, 3..10] {
        let mut buf = vec![0; range.len()];
        file.read_uncached_at(range.start as u64, &mut buf).unwrap();
        assert!(buf == bytes[range]);
    }
    assert!(file.read_uncached_at(2 * 4096, &mut [0; 2 * 4096]).is_err());
}

#[test]
fn names_change() {
    let scratch = Scratch::new();
    let disk = OsDisk::new();
    drop(scratch.create("b"));
    drop(scratch.create("a"));
    disk.rename(&scratch.0.join("b"), &scratch.0.join("c")).unwrap();
    disk.sync_dir(&scratch.0).unwrap();
    assert_eq!(disk.list(&scratch.0).unwrap(), ["a", "c"]);
    disk.remove_file(&scratch.0.join("a")).unwrap();
    assert_eq!(disk.list(&scratch.0).unwrap(), ["c"]);
    disk.create_dir_all(&scratch.0.join("x/y")).unwrap();
    disk.create_dir_all(&scratch.0.join("x/y")).unwrap();
    disk.remove_dir_all(&scratch.0.join("x")).unwrap();
    assert_eq!(disk.list(&scratch.0).unwrap(), ["c"]);
}

#[test]
fn locks_exclude_each_other_and_end_with_the_file() {
    for kind in [LockKind::OpenFileDescription, LockKind::Flock] {
        let scratch = Scratch::new();
        let first = scratch.create("a");
        let open = || OsDisk::new().open(&scratch.0.join("a"), OpenMode::ReadWrite).unwrap();
        let second = open();
        assert!(first.try_lock(kind).unwrap());
        assert!(first.try_lock(kind).unwrap(), "the holder may ask again");
        assert!(!second.try_lock(kind).unwrap());
        drop(first);
        assert!(second.try_lock(kind).unwrap());
        drop(second);
        assert!(open().try_lock(kind).unwrap());
    }
}

/// A child process has a copy of each descriptor until it executes its program.
#[test]
fn a_copy_of_a_descriptor_keeps_no_lock() {
    for kind in [LockKind::OpenFileDescription, LockKind::Flock] {
        let scratch = Scratch::new();
        let other = scratch.create("a");
        let copy = std::fs::File::options().write(true).open(scratch.0.join("a")).unwrap();
        let holder = OsFile::new(copy.try_clone().unwrap());
        assert!(holder.try_lock(kind).unwrap());
        drop(holder);
        assert!(other.try_lock(kind).unwrap());
    }
}

#[test]
fn clock_and_rng_advance() {
    let clock = OsClock::new();
    let before = clock.now();
    assert!(clock.now() >= before);
    assert!(clock.wall().as_secs() > 1_700_000_000);
    let mut rng = OsRng::new();
    let mut rolled: Vec<u64> = (0..200).map(|_| rng.next_u64()).collect();
    rolled.sort_unstable();
    rolled.dedup();
    assert_eq!(rolled.len(), 200);
}

#[test]
fn unsupported_directory_sync_fails_except_for_backups() {
    let error = OsDisk.sync_dir("/proc".as_ref()).expect_err("procfs returns EINVAL");
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);

    crate::sync_directory_if_supported("/proc").expect("accepted for backups");
    crate::sync_directory_if_supported("/nowhere/at/all").expect_err("no such directory");
}
