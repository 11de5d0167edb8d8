//! Tests that the OS implementations satisfy the contracts of the `mainstay_env` traits.

use std::io;
use std::path::PathBuf;

use mainstay_env::{Clock, Disk, File, LockKind, OpenMode, Rng};

use crate::{OsClock, OsDisk, OsFile, OsRng};

/// A directory that is removed at the end of the test.
pub(crate) struct TestDir {
    path: PathBuf,
}

impl TestDir {
    pub(crate) fn new() -> TestDir {
        let path =
            std::env::temp_dir().join(format!("mainstay-env-os-{:x}", OsRng::new().next_u64()));
        OsDisk::new().create_dir_all(&path).unwrap();
        TestDir { path }
    }

    pub(crate) fn create_file(&self, name: &str) -> Box<dyn File> {
        OsDisk::new().open(&self.path.join(name), OpenMode::CreateNew).unwrap()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        let _ = OsDisk::new().remove_dir_all(&self.path);
    }
}

#[test]
fn disk_creates_private_files_and_enforces_open_mode() {
    let dir = TestDir::new();
    let disk = OsDisk::new();
    drop(dir.create_file("a"));

    let metadata = disk.metadata(&dir.path.join("a")).unwrap().unwrap();
    assert_eq!((metadata.len, metadata.is_dir, metadata.mode), (0, false, 0o600));
    let metadata = disk.metadata(&dir.path).unwrap().unwrap();
    assert_eq!((metadata.is_dir, metadata.mode), (true, 0o700));
    assert_eq!(disk.metadata(&dir.path.join("b")).unwrap(), None);

    let create_error = disk.open(&dir.path.join("a"), OpenMode::CreateNew).err().unwrap();
    assert_eq!(create_error.kind(), io::ErrorKind::AlreadyExists);
    let open_error = disk.open(&dir.path.join("b"), OpenMode::ReadWrite).err().unwrap();
    assert_eq!(open_error.kind(), io::ErrorKind::NotFound);
}

#[test]
fn background_file_removal_unlinks_immediately_and_frees_space_later() {
    let dir = TestDir::new();
    dir.create_file("a").allocate(9 << 20).unwrap();
    // An `O_PATH` descriptor can observe the file's size without preventing the truncation.
    let flags = rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC;
    let file = rustix::fs::open(dir.path.join("a"), flags, rustix::fs::Mode::empty()).unwrap();

    OsDisk::new().remove_in_background(&dir.path.join("a")).unwrap();
    assert_eq!(OsDisk::new().metadata(&dir.path.join("a")).unwrap(), None);

    let start = std::time::Instant::now();
    while rustix::fs::fstat(&file).unwrap().st_size > 0 {
        assert!(start.elapsed().as_secs() < 240, "the file was never truncated");
        std::thread::yield_now();
    }
}

#[test]
fn file_reads_reflect_writes_allocation_and_truncation() {
    let dir = TestDir::new();
    let file = dir.create_file("a");
    file.write_at(3, b"hello").unwrap();
    file.sync().unwrap();
    assert_eq!(file.len().unwrap(), 8);

    let mut buf = [9; 16];
    assert_eq!(file.read_at(1, &mut buf).unwrap(), 7);
    assert_eq!(&buf[..7], b"\0\0hello");
    let error = file.read_exact_at(1, &mut buf).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);

    file.allocate(4096).unwrap();
    assert_eq!(file.len().unwrap(), 4096);
    file.allocate(16).unwrap();
    assert_eq!(file.len().unwrap(), 4096, "allocating never shrinks");

    file.set_len(4).unwrap();
    file.drop_cache(0, 4);
    assert_eq!(file.read_at(0, &mut buf).unwrap(), 4);
}

#[test]
fn ranges_are_read_whole_or_not_at_all_by_any_thread() {
    let dir = TestDir::new();
    let file = dir.create_file("a");
    let bytes: Vec<u8> = (0..2 << 20).map(|n| (n % 251) as u8).collect();
    file.write_at(0, &bytes).unwrap();
    file.sync().unwrap();

    let ranges = [3..10, 5_000..9_000, 100_000..100_001, 2_000_000..2_000_300];
    let parts = ranges.clone().map(|range| &bytes[range.start as usize..range.end as usize]);
    let expected_bytes = parts.concat();
    let read = || {
        let mut buf = vec![0; expected_bytes.len()];
        file.read_ranges(&ranges, &mut buf).map(|()| buf)
    };

    // Drop nothing that is needed, then a gap, then a range. Some file systems drop no pages.
    for (offset, len) in [(1 << 20, 4096), (16 << 10, 64 << 10), (0, 2 << 20)] {
        file.drop_cache(offset, len);
        match crate::without_waiting_for_disk(read) {
            Ok(buf) => assert!(buf == expected_bytes),
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                assert!(!crate::without_waiting_for_disk(|| file.may_wait()));
            }
        }
        assert!(read().unwrap() == expected_bytes);
    }

    let beyond_end = [0..1, 3 << 20..(3 << 20) + 1];
    assert!(
        crate::without_waiting_for_disk(|| file.read_ranges(&beyond_end, &mut [0; 2])).is_err()
    );
}

#[test]
fn any_thread_may_wait_if_file_system_cannot_refuse_reads() {
    // Like ZFS and NFS, procfs lacks `RWF_NOWAIT`.
    let file = OsDisk::new().open("/proc/version".as_ref(), OpenMode::Read).unwrap();

    crate::without_waiting_for_disk(|| {
        assert_eq!(file.read_at(0, &mut [0; 5]).unwrap(), 5);
        assert!(file.may_wait());
    });
}

#[test]
fn uncached_read_sees_unsynced_writes_at_any_alignment() {
    let dir = TestDir::new();
    let file = dir.create_file("a");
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
fn directory_listing_reflects_rename_and_remove() {
    let dir = TestDir::new();
    let disk = OsDisk::new();
    drop(dir.create_file("b"));
    drop(dir.create_file("a"));

    disk.rename(&dir.path.join("b"), &dir.path.join("c")).unwrap();
    disk.sync_dir(&dir.path).unwrap();
    assert_eq!(disk.list(&dir.path).unwrap(), ["a", "c"]);

    disk.remove_file(&dir.path.join("a")).unwrap();
    assert_eq!(disk.list(&dir.path).unwrap(), ["c"]);

    disk.create_dir_all(&dir.path.join("x/y")).unwrap();
    disk.create_dir_all(&dir.path.join("x/y")).unwrap();
    disk.remove_dir_all(&dir.path.join("x")).unwrap();
    assert_eq!(disk.list(&dir.path).unwrap(), ["c"]);
}

#[test]
fn file_lock_is_exclusive_and_released_on_drop() {
    for kind in [LockKind::OpenFileDescription, LockKind::Flock] {
        let dir = TestDir::new();
        let first_handle = dir.create_file("a");
        let open = || OsDisk::new().open(&dir.path.join("a"), OpenMode::ReadWrite).unwrap();
        let second_handle = open();

        assert!(first_handle.try_lock(kind).unwrap());
        assert!(first_handle.try_lock(kind).unwrap(), "the holder can lock again");
        assert!(!second_handle.try_lock(kind).unwrap());

        drop(first_handle);
        assert!(second_handle.try_lock(kind).unwrap());
        drop(second_handle);
        assert!(open().try_lock(kind).unwrap());
    }
}

/// A forked child holds a duplicate of each descriptor until it calls `exec`.
#[test]
fn dropping_file_releases_lock_despite_duplicate_descriptor() {
    for kind in [LockKind::OpenFileDescription, LockKind::Flock] {
        let dir = TestDir::new();
        let other_handle = dir.create_file("a");
        let duplicate_handle =
            std::fs::File::options().write(true).open(dir.path.join("a")).unwrap();
        let locked_file = OsFile::new(duplicate_handle.try_clone().unwrap());
        assert!(locked_file.try_lock(kind).unwrap());

        drop(locked_file);
        assert!(other_handle.try_lock(kind).unwrap());
    }
}

#[test]
fn os_clock_is_monotonic_and_reports_plausible_wall_time() {
    let clock = OsClock::new();
    let start = clock.now();
    assert!(clock.now() >= start);
    assert!(clock.wall().as_secs() > 1_700_000_000);
}

#[test]
fn os_rng_returns_distinct_numbers() {
    let mut rng = OsRng::new();
    let mut numbers: Vec<u64> = (0..200).map(|_| rng.next_u64()).collect();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), 200);
}

#[test]
fn unsupported_directory_sync_fails_except_for_backups() {
    let error = OsDisk.sync_dir("/proc".as_ref()).expect_err("procfs returns EINVAL");
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);

    crate::sync_directory_if_supported("/proc").expect("accepted for backups");
    crate::sync_directory_if_supported("/nowhere/at/all").expect_err("no such directory");
}

#[test]
fn initialize_blocks_writes_nothing_outside_its_range() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("segment");
    let contents = [vec![1; 5_000], vec![0; 10_000], vec![1; 100]].concat();
    std::fs::write(&path, &contents).unwrap();

    OsDisk.open(&path, OpenMode::ReadWrite).unwrap().initialize_blocks(5_000, 10_000);

    assert!(std::fs::read(&path).unwrap() == contents);
}
