//! Keeps the settings of a unit that starts etcd through a script while a restore is unfinished.
//!
//! Only the running process shows those settings, and the restore stops it. They cannot be kept
//! with the restore's record, because they say where that is.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use mainstay_invocation::MemberInvocation;
use mainstay_local_host::files::{none_if_not_found, write_atomically};
use mainstay_restore::{MemberSettings, RestoreRecord};

const STATE_DIR: &str = "/var/lib/mainstay-operator";

/// Durably saves the invocation, which may contain secrets, for root only.
pub(super) fn save(unit: &str, invocation: &MemberInvocation) -> Result<()> {
    let json = serde_json::to_vec_pretty(invocation)?;
    let state_dir = Path::new(STATE_DIR);
    let write = || {
        DirBuilder::new().recursive(true).mode(0o700).create(state_dir)?;
        write_atomically(state_dir, &format_file_name(unit), &json)
    };
    write().with_context(|| format!("cannot save the settings of {unit} in {STATE_DIR}"))
}

/// Returns the saved invocation, if its data directory has an unfinished restore. Otherwise, the
/// unit may have changed since.
pub(super) fn load(unit: &str) -> Option<MemberInvocation> {
    let json = fs::read(Path::new(STATE_DIR).join(format_file_name(unit))).ok()?;
    let settings = MemberSettings::load(serde_json::from_slice(&json).ok()?).ok()?;
    let is_finished = matches!(RestoreRecord::load(settings.data_dir.path()), Ok(None));
    (!is_finished).then_some(settings.invocation)
}

pub(super) fn delete(unit: &str) -> Result<()> {
    let path = Path::new(STATE_DIR).join(format_file_name(unit));
    none_if_not_found(fs::remove_file(&path))
        .with_context(|| format!("cannot delete {}", path.display()))?;
    Ok(())
}

fn format_file_name(unit: &str) -> String {
    format!("{}.json", unit.trim_end_matches(".service"))
}
