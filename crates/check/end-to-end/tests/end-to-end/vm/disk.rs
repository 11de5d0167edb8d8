//! A virtual disk that loses unflushed writes when its power is cut.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use mainstay_end_to_end::{InteractiveProcess, require_tool};

use super::{SCRIPT_DIRECTORY, run_on_host};

/// The image is sparse, so only written blocks take space.
const DISK_BYTES: u64 = 3 << 30;

/// A file system for the data directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    /// Returns the name that `mount`, `mkfs` and `modprobe` use.
    pub(super) fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
            FileSystem::Btrfs => "btrfs",
        }
    }
}

/// A disk image that nbdkit serves through `volatile_disk.py`.
pub(super) struct VolatileDisk {
    pub(super) file_system: FileSystem,
    pub(super) socket_path: PathBuf,
    image_path: PathBuf,
}

impl VolatileDisk {
    /// Creates and formats an image in `directory`.
    pub(super) fn create(directory: &Path, file_system: FileSystem) -> VolatileDisk {
        require_tool("nbdkit");
        let mkfs = require_tool(&format!("mkfs.{}", file_system.name()));

        let image_path = directory.join("disk.img");
        let image = File::create(&image_path).expect("the directory is writable");
        image.set_len(DISK_BYTES).expect("the image can be extended");
        run_on_host(Command::new(mkfs).arg(&image_path));
        VolatileDisk { file_system, socket_path: directory.join("disk.socket"), image_path }
    }

    /// Serves the disk at `socket_path`. Dropping the returned process cuts the power.
    pub(super) fn power_on(&self) -> InteractiveProcess {
        // The socket exists only if an earlier server was killed.
        let _ = fs::remove_file(&self.socket_path);

        let mut command = Command::new("nbdkit");
        command.args(["--exit-with-parent", "--pidfile=/dev/stderr", "--filter=blocksize"]);
        command.arg("--unix").arg(&self.socket_path);
        command.arg("python").arg(format!("{SCRIPT_DIRECTORY}/volatile_disk.py"));
        command.arg(format!("file={}", self.image_path.display())).arg("minblock=4096");
        let server = InteractiveProcess::start(&mut command);

        // nbdkit writes its process ID when it accepts connections.
        assert_eq!(server.next_stderr_line(), server.pid().to_string());
        server
    }
}
