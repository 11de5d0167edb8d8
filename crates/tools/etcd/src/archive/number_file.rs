//! Files with one random number, which outlives a crash.

use std::io::{self, Write as _};
use std::path::Path;

use anyhow::Context as _;

/// Returns the number, or `None` without the file.
pub(super) fn read(path: &Path) -> anyhow::Result<Option<u64>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => {
            let number = text.with_context(|| path.display().to_string())?.trim().parse();
            number.map(Some).with_context(|| format!("{} is damaged: remove it", path.display()))
        }
    }
}

/// Replaces the file in one step, and makes it and its directory durable.
pub(super) fn write(path: &Path, number: u64) -> io::Result<()> {
    let mut file = mainstay_env_os::create_private_file(&path.with_extension("new"))?;
    writeln!(file, "{number}")?;
    file.sync_all()?;
    std::fs::rename(path.with_extension("new"), path)?;
    path.ancestors().skip(1).take(2).try_for_each(mainstay_env_os::sync_directory)
}
