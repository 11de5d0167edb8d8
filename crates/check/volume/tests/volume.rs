//! Tests that a volume delays and hangs real reads and syncs, and leaves nothing behind.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use mainstay_testing::until;
use mainstay_volume::{FileSystem, Volume};

const VOLUME_BYTES: u64 = 512 << 20;
const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Xfs];
const CONTENTS: [u8; 4096] = [7; 4096];

fn create_file(volume: &Volume, name: &str) -> File {
    let mut file = File::create_new(volume.path().join(name)).expect("the volume is writable");
    file.write_all(&CONTENTS).expect("the volume has space");
    file.sync_all().expect("the sync succeeds");
    file
}

fn read_and_compare(file: &File) {
    let mut contents = [0; CONTENTS.len()];
    file.read_exact_at(&mut contents, 0).expect("the read succeeds");
    assert_eq!(contents, CONTENTS);
}

fn overwrite_and_sync(file: &File) {
    file.write_all_at(&CONTENTS, 0).expect("the write succeeds");
    file.sync_data().expect("the sync succeeds");
}

/// Returns whether a mount or the directory of the volume at `path` still exists.
fn has_leftovers(path: &Path) -> bool {
    let directory = path.parent().expect("a volume has a directory");
    let prefix = format!("{}/", directory.display());
    let mounts = fs::read_to_string("/proc/self/mounts").expect("/proc is mounted");
    directory.exists() || mounts.contains(&prefix)
}

/// The loop device of a volume.
struct LoopDevice {
    /// The file with the device's sequence number, which changes when the device is detached.
    sequence_path: PathBuf,
    sequence: String,
}

impl LoopDevice {
    fn find(path: &Path) -> LoopDevice {
        let device = rustix::fs::stat(path).expect("the volume is mounted").st_dev;
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let sequence_path = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/diskseq"));
        let sequence = fs::read_to_string(&sequence_path).expect("the device exists");
        LoopDevice { sequence_path, sequence }
    }

    fn is_detached(&self) -> bool {
        fs::read_to_string(&self.sequence_path).expect("the device exists") != self.sequence
    }
}

#[test]
#[ignore = "needs root, mkfs.ext4 and mkfs.xfs"]
fn latency_delays_cold_reads_and_syncs() {
    const LATENCY: Duration = Duration::from_millis(300);
    for file_system in FILE_SYSTEMS {
        let volume = Volume::require(file_system, VOLUME_BYTES);
        let file = create_file(&volume, "file");
        volume.evict_cached_pages().expect("the volume is readable");
        volume.set_latency(LATENCY);

        for access in [read_and_compare, overwrite_and_sync] {
            let earlier_count = volume.operation_count();
            let start = Instant::now();
            access(&file);
            assert!(start.elapsed() >= LATENCY, "{file_system:?} took {:?}", start.elapsed());
            assert!(volume.operation_count() > earlier_count, "{file_system:?}");
        }
    }
}

#[test]
#[ignore = "needs root, mkfs.ext4 and mkfs.xfs"]
fn hang_blocks_overlapping_reads_and_syncs_until_it_ends() {
    // This exceeds the number of requests that FUSE lets overlap by default.
    const FILE_COUNT: usize = 32;
    for file_system in FILE_SYSTEMS {
        for access in [read_and_compare, overwrite_and_sync] {
            let volume = Volume::require(file_system, VOLUME_BYTES);
            let files: Vec<File> =
                (0..FILE_COUNT).map(|number| create_file(&volume, &number.to_string())).collect();
            volume.evict_cached_pages().expect("the volume is readable");

            thread::scope(|scope| {
                let _hang = volume.hang_until_dropped();
                let mut threads = Vec::new();
                // The kernel would merge simultaneous accesses to adjacent blocks.
                for file in &files {
                    let earlier_count = volume.pending_operation_count();
                    threads.push(scope.spawn(move || access(file)));
                    until("the access reaches the device", || {
                        volume.pending_operation_count() > earlier_count
                    });
                }
                assert!(threads.iter().all(|thread| !thread.is_finished()), "{file_system:?}");
            });
        }
    }
}

#[test]
#[ignore = "needs root and mkfs.ext4"]
fn panic_during_hang_leaves_nothing_behind() {
    let volume = Volume::require(FileSystem::Ext4, VOLUME_BYTES);
    let path = volume.path().to_owned();
    let device = LoopDevice::find(&path);
    assert!(has_leftovers(&path) && !device.is_detached());

    let failing_test = thread::spawn(move || {
        fs::write(volume.path().join("unsynced"), CONTENTS).expect("the volume is writable");
        volume.hang();
        panic!("this panic is intended");
    });
    failing_test.join().expect_err("the thread panics");

    assert!(!has_leftovers(&path));
    until("the loop device is detached", || device.is_detached());
}

/// The victim is another process that runs this test. It waits for its own hung volume.
#[test]
#[ignore = "needs root and mkfs.ext4"]
fn process_killed_during_hang_exits_and_leaves_nothing_behind() {
    const VICTIM_VARIABLE: &str = "MAINSTAY_VOLUME_VICTIM";
    if env::var_os(VICTIM_VARIABLE).is_some() {
        return wait_for_own_hung_volume();
    }

    let mut command = Command::new(env::current_exe().expect("the test has a path"));
    command.args(["--ignored", "--nocapture", "process_killed_during_hang"]);
    command.env(VICTIM_VARIABLE, "1").stdout(Stdio::null()).stderr(Stdio::piped());
    let mut victim = command.spawn().expect("the victim starts");
    let mut lines = BufReader::new(victim.stderr.take().expect("stderr is a pipe")).lines();
    let line = lines.next().expect("the victim prints a line").expect("the pipe is readable");
    let path = PathBuf::from(line);
    let device = LoopDevice::find(&path);

    victim.kill().expect("the victim runs");
    until("the victim exits", || victim.try_wait().is_ok_and(|status| status.is_some()));
    until("the volume is removed", || !has_leftovers(&path) && device.is_detached());
}

/// Prints the path of a new volume once this thread is stuck in a sync of it.
fn wait_for_own_hung_volume() {
    let volume = Volume::require(FileSystem::Ext4, VOLUME_BYTES);
    let file = create_file(&volume, "file");
    volume.hang();
    thread::scope(|scope| {
        scope.spawn(|| {
            until("the sync reaches the device", || volume.pending_operation_count() > 0);
            eprintln!("{}", volume.path().display());
        });
        overwrite_and_sync(&file);
    });
}
