//! A file system on a loop device that can be frozen or filled without the server's cooperation.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use rustix::fs::{FallocateFlags, fallocate};

/// Size of the sparse disk image. It holds two WAL segments, a small database, and the space that
/// a member reserves for emergencies.
const DISK_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 4096;

/// A mounted ext4 image. Dropping it unmounts and deletes the image.
pub(super) struct LoopDisk {
    path: PathBuf,
    is_frozen: AtomicBool,
}

impl LoopDisk {
    pub(super) fn mount(path: &Path) -> anyhow::Result<LoopDisk> {
        let disk = LoopDisk { path: path.to_owned(), is_frozen: AtomicBool::new(false) };
        fs::create_dir_all(path).with_context(|| path.display().to_string())?;
        File::create(disk.image_path())?.set_len(DISK_BYTES)?;

        run_command(
            Command::new("mkfs.ext4")
                .args(["-q", "-m0", "-Elazy_journal_init=1"])
                .arg(disk.image_path()),
        )?;
        run_command(
            Command::new("mount").arg("-oloop,noinit_itable").arg(disk.image_path()).arg(path),
        )?;
        Ok(disk)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn image_path(&self) -> PathBuf {
        self.path.with_extension("img")
    }

    /// Blocks all writes until [`Self::thaw`] is called.
    pub(super) fn freeze(&self) -> anyhow::Result<()> {
        self.is_frozen.store(true, Ordering::SeqCst);
        run_command(Command::new("fsfreeze").arg("--freeze").arg(&self.path))
    }

    pub(super) fn thaw(&self) -> anyhow::Result<()> {
        if !self.is_frozen.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        run_command(Command::new("fsfreeze").arg("--unfreeze").arg(&self.path))
    }

    /// Allocates all free blocks to a filler file, as a runaway process would.
    pub(super) fn fill(&self) -> anyhow::Result<()> {
        let filler_file =
            File::options().create(true).append(true).open(self.path.join("filler"))?;
        let mut chunk_bytes = DISK_BYTES;
        while chunk_bytes >= BLOCK_BYTES {
            let offset = filler_file.metadata()?.len();
            if fallocate(&filler_file, FallocateFlags::empty(), offset, chunk_bytes).is_err() {
                chunk_bytes /= 2;
            }
        }
        Ok(())
    }

    /// Undoes [`Self::fill`] by truncating the filler file.
    pub(super) fn release_space(&self) -> anyhow::Result<()> {
        File::create(self.path.join("filler"))?;
        Ok(())
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Errors are ignored, because the disk may never have been mounted.
        let _ = self.thaw();
        let _ = run_command(Command::new("umount").arg("--lazy").arg(&self.path));
        let _ = fs::remove_file(self.image_path());
        let _ = fs::remove_dir(&self.path);
    }
}

fn run_command(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
