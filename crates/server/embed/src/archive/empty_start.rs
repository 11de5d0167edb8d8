//! Keeps a member that has lost its disk from creating an empty cluster on its own backup.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::anyhow;
use mainstay_archive::Archive;
use mainstay_config::Config;
use mainstay_env::Clock;
use mainstay_env_os::threads;
use mainstay_types::shell_quote;

use super::number_file;

/// How long a new member waits for the store. An unreachable one must not block its start.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the archive is known to have data.
///
/// If the store cannot be read, the member starts anyway. Its timeline then does not take the place
/// of the earlier ones, so their data stays protected.
pub(super) fn is_known_to_have_data(archive: &Archive) -> std::io::Result<bool> {
    let (sender, receiver) = mpsc::channel();
    let archive = archive.clone();
    // Sending fails only after the timeout.
    drop(threads::spawn("archive", move || drop(sender.send(archive.has_data())))?);

    let reason = match receiver.recv_timeout(STORE_TIMEOUT) {
        Ok(Ok(has_data)) => return Ok(has_data),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("the store has not responded in {STORE_TIMEOUT:?}"),
    };
    tracing::warn!(
        error = reason,
        "cannot tell whether the archive has the data of an earlier cluster; any such data is kept"
    );
    Ok(false)
}

/// Returns when the member created its cluster, in Unix milliseconds. If that `is_now`, records it at
/// `path`. A failure is only logged, because the archive must not stop the member.
pub(super) fn creation_time(path: &Path, is_now: bool, clock: &dyn Clock) -> Option<u64> {
    let now_ms = clock.wall().as_millis() as u64;
    let result = if is_now {
        number_file::write(path, now_ms).map(|()| Some(now_ms)).map_err(anyhow::Error::from)
    } else {
        number_file::read(path)
    };
    result.unwrap_or_else(|error| {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to access the cluster's creation time"
        );
        is_now.then_some(now_ms)
    })
}

/// Returns the error for an empty cluster on the archive at `url`, which has data.
pub(super) fn refusal(config: &Config, url: &str) -> anyhow::Error {
    let dir = shell_quote(&config.data_dir);
    let url = shell_quote(url);
    anyhow!(
        "{dir} is empty, but {url} contains the data of a cluster, so no empty cluster is created. \
         If the disk is not mounted, mount it. If other members have their data, start them first. \
         To restore the archive, run `etcdctl archive export {url} --latest backup.db`, and \
         `etcdutl snapshot restore backup.db --data-dir {dir}` with this member's name and URLs. A \
         single member does that itself with --archive-restore=required. To begin anew, set \
         --archive-url to another location, or delete each timeline with `etcdctl archive prune \
         {url} --timeline N --apply --force`"
    )
}
