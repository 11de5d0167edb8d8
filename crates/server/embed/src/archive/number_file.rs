//! Stores a single number in a file so that it survives a crash.

use std::io::{self, Write as _};
use std::path::Path;

use anyhow::Context as _;
use mainstay_env_os::{StagedFile, inherit_owner};

/// Returns the stored number, or `None` if the file does not exist.
pub(super) fn read(path: &Path) -> anyhow::Result<Option<u64>> {
    let contents = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.with_context(|| path.display().to_string())?,
    };

    let number = contents
        .trim()
        .parse()
        .with_context(|| format!("{} is damaged: remove it", path.display()))?;
    Ok(Some(number))
}

/// Replaces the file atomically, and makes both it and its directory durable.
pub(super) fn write(path: &Path, number: u64) -> io::Result<()> {
    let staged_file = StagedFile::write(path, |file| {
        inherit_owner(file);
        writeln!(file, "{number}")
    })?;
    staged_file.commit()?;

    // The directory itself may be new, so sync its parent as well.
    for directory in path.ancestors().skip(1).take(2) {
        mainstay_env_os::sync_directory(directory)?;
    }
    Ok(())
}
