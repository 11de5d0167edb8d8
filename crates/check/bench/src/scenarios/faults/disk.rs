//! Fills a member's file system without the server's cooperation.

use std::fs::File;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use crate::scenarios::cluster::VOLUME_BYTES;

const BLOCK_BYTES: u64 = 4096;
const FILLER_NAME: &str = "filler";

/// Allocates all free blocks to a filler file in `directory`, as a runaway process would.
pub(super) fn fill(directory: &Path) -> anyhow::Result<()> {
    let filler_file =
        File::options().create(true).append(true).open(directory.join(FILLER_NAME))?;
    let mut chunk_bytes = VOLUME_BYTES;
    while chunk_bytes >= BLOCK_BYTES {
        let offset = filler_file.metadata()?.len();
        if fallocate(&filler_file, FallocateFlags::empty(), offset, chunk_bytes).is_err() {
            chunk_bytes /= 2;
        }
    }
    Ok(())
}

/// Undoes [`fill`] by truncating the filler file.
pub(super) fn release_space(directory: &Path) -> anyhow::Result<()> {
    File::create(directory.join(FILLER_NAME))?;
    Ok(())
}
