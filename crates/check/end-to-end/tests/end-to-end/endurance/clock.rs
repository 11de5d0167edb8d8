//! Advances the clocks of running members, through the preloaded library in `clock.c`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// Position of `current_slot` in `struct offset_file`, after the two slots.
const CURRENT_SLOT_POSITION: u64 = 16;
const OFFSET_FILE_BYTES: u64 = 24;

/// The time of all members that run with [`MemberClock::env_vars`].
pub(super) struct MemberClock {
    library_path: PathBuf,
    offset_path: PathBuf,
    offset_file: File,
    current_slot: u8,
    offset: Duration,
}

impl MemberClock {
    /// Builds the library in `directory`.
    pub(super) fn new(directory: &Path) -> MemberClock {
        let source_path = directory.join("clock.c");
        let library_path = directory.join("clock.so");
        fs::write(&source_path, include_str!("clock.c")).expect("the directory is writable");
        let mut compiler = Command::new("cc");
        // `gnu2x` is C23 under a name that the compiler of Debian 12 knows too.
        compiler.args(["-std=gnu2x", "-O2", "-shared", "-fPIC", "-o"]);
        let status = compiler.args([&library_path, &source_path]).status();
        assert!(status.expect("a C compiler is installed").success());

        let offset_path = directory.join("clock.offset");
        let offset_file = File::create(&offset_path).expect("the directory is writable");
        offset_file.set_len(OFFSET_FILE_BYTES).expect("the file is writable");
        let offset = Duration::ZERO;
        MemberClock { library_path, offset_path, offset_file, current_slot: 0, offset }
    }

    pub(super) fn env_vars(&self) -> Vec<(String, String)> {
        // `.ci/jitter` preloads a library too, which must come first.
        let other_libraries = std::env::var("LD_PRELOAD").unwrap_or_default();
        vec![
            ("LD_PRELOAD".to_owned(), format!("{other_libraries} {}", self.library_path.display())),
            ("MAINSTAY_CLOCK_FILE".to_owned(), self.offset_path.display().to_string()),
        ]
    }

    /// Fails unless the process uses this clock.
    pub(super) fn assert_used_by(&self, pid: u32) {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the member is running");
        assert!(maps.contains("clock.offset"), "this test needs a dynamically linked binary");
    }

    /// Makes the clocks jump ahead by whole seconds. Every timer that becomes due fires once.
    #[expect(clippy::host_endian_bytes, reason = "the library reads the file as memory")]
    pub(super) fn advance(&mut self, duration: Duration) {
        self.offset += duration;
        self.current_slot = 1 - self.current_slot;
        let seconds = self.offset.as_secs().to_ne_bytes();
        let slot_position = 8 * u64::from(self.current_slot);
        self.offset_file.write_all_at(&seconds, slot_position).expect("the file is writable");
        self.offset_file
            .write_all_at(&[self.current_slot], CURRENT_SLOT_POSITION)
            .expect("the file is writable");
    }

    /// Returns the time on the members' wall clocks.
    pub(super) fn now(&self) -> SystemTime {
        SystemTime::now() + self.offset
    }
}
