//! Stores a single number in a file so that it survives a crash.

use std::io::{self, Write as _};
use std::path::Path;

use anyhow::Context as _;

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
    let temp_path = path.with_extension("new");
    let mut file = mainstay_env_os::create_private_file(&temp_path)?;
    writeln!(file, "{number}")?;
    file.sync_all()?;
    std::fs::rename(temp_path, path)?;

    // The directory itself may be new, so sync its parent as well.
    for directory in path.ancestors().skip(1).take(2) {
        mainstay_env_os::sync_directory(directory)?;
    }
    Ok(())
}
