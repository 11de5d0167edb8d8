//! A file system on a loop device, which can hang and fill up for any program.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, ensure};
use rustix::fs::{FallocateFlags, fallocate};

/// Room for two segments of the log, the reserve and a small db. The image is sparse.
const DISK_BYTES: u64 = 1 << 30;
const BLOCK_BYTES: u64 = 4096;

/// A mounted ext4. Dropping it removes it.
pub(super) struct LoopDisk {
    path: PathBuf,
    is_frozen: AtomicBool,
}

impl LoopDisk {
    pub(super) fn mount(path: &Path) -> anyhow::Result<LoopDisk> {
        let disk = LoopDisk { path: path.to_owned(), is_frozen: AtomicBool::new(false) };
        fs::create_dir_all(path).with_context(|| path.display().to_string())?;
        File::create(disk.image())?.set_len(DISK_BYTES)?;
        run(Command::new("mkfs.ext4")
            .args(["-q", "-m0", "-Elazy_journal_init=1"])
            .arg(disk.image()))?;
        run(Command::new("mount").arg("-oloop,noinit_itable").arg(disk.image()).arg(path))?;
        Ok(disk)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn image(&self) -> PathBuf {
        self.path.with_extension("img")
    }

    /// Makes every write wait.
    pub(super) fn freeze(&self) -> anyhow::Result<()> {
        self.is_frozen.store(true, Ordering::SeqCst);
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.path))
    }

    pub(super) fn thaw(&self) -> anyhow::Result<()> {
        if !self.is_frozen.swap(false, Ordering::SeqCst) {
            return Ok(());
        }
        run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.path))
    }

    /// Takes all free blocks, as another program would.
    pub(super) fn fill(&self) -> anyhow::Result<()> {
        let filler = File::options().create(true).append(true).open(self.path.join("filler"))?;
        let mut step = DISK_BYTES;
        while step >= BLOCK_BYTES {
            if fallocate(&filler, FallocateFlags::empty(), filler.metadata()?.len(), step).is_err()
            {
                step /= 2;
            }
        }
        Ok(())
    }

    pub(super) fn make_room(&self) -> anyhow::Result<()> {
        Ok(File::create(self.path.join("filler")).map(drop)?)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // A disk that was never mounted has nothing to undo.
        let _ = self.thaw();
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.path));
        let _ = (fs::remove_file(self.image()), fs::remove_dir(&self.path));
    }
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
