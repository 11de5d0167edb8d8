//! Command `snapshot save`, which writes a complete file or none. `snapshot status`, `snapshot
//! restore` and `defrag --data-dir` of older releases run etcdutl's code.

mod uncached;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use aws_lc_rs::digest::{self, SHA256};
use indicatif::ProgressDrawTarget;
use mainstay_cli::etcdutl::{Restore, SnapshotFile};
use mainstay_cli::progress;
use mainstay_encryption::Keys;
use mainstay_env_os::OsDisk;
use mainstay_etcdutl::{self as etcdutl, Context};
use mainstay_logging::Settings;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{format_bytes, format_duration};
use tracing::info;

use crate::error::{Failure, INTERRUPTED, status_text};
use crate::output::{print_error, print_line};
use crate::session::Session;
pub(crate) use uncached::Uncached;

/// Length of the checksum behind the db, in bytes.
const TRAILER: usize = 32;

/// Writes a snapshot of one endpoint to a file.
pub(crate) async fn save(session: &Session, line: &SnapshotFile) -> Result<(), Failure> {
    let [path] = line.args.as_slice() else {
        return Err(Failure::bad_args("snapshot save expects one argument <filename>"));
    };
    let endpoints = session.endpoints();
    let [endpoint] = endpoints.as_slice() else {
        return Err(invalid_snapshot(format!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            endpoints.join(" ")
        )));
    };
    // Log etcd's lines to standard error. An error only means that nothing is logged.
    let _ = mainstay_logging::init(&Settings::default());
    let path = PathBuf::from(path);
    let mut part = path.clone().into_os_string();
    part.push(".part");
    let part = PathBuf::from(part);
    let keys = Keys::new(line.encryption_provider_config.as_deref());
    keys.check().map_err(|error| Failure::error(error.to_string()))?;
    let saved = match session.has_command_timeout {
        false => receive(session, endpoint, &part, &keys).await,
        true => {
            let timeout = session.flags.command_timeout;
            let received =
                tokio::time::timeout(timeout, receive(session, endpoint, &part, &keys)).await;
            received.unwrap_or_else(|_| Err(invalid_snapshot("context deadline exceeded")))
        }
    };
    let saved = saved.and_then(|version| finish(&part, &path).map(|()| version));
    if saved.is_err() {
        // An incomplete file must not be mistaken for a snapshot.
        let _ = fs::remove_file(&part);
    }
    let version = saved?;
    info!(path = %path.display(), "saved");
    print_line(&format!("Snapshot saved at {}", path.display()));
    if !version.is_empty() {
        print_line(&format!("Server version {version}"));
    }
    Ok(())
}

fn invalid_snapshot(why: impl Into<String>) -> Failure {
    Failure::new(INTERRUPTED, why)
}

/// Writes a snapshot to `part`, checks its checksum, and returns the storage version.
async fn receive(
    session: &Session,
    endpoint: &str,
    part: &Path,
    keys: &Keys,
) -> Result<String, Failure> {
    let file = Uncached::create(part).map_err(|error| {
        let part = part.display();
        invalid_snapshot(format!("could not open {part} (open {part}: {})", go_text(&error)))
    })?;
    info!(path = %part.display(), "created temporary db file");
    let begun = Instant::now();
    let client = session.client().await.map_err(|f| Failure { code: INTERRUPTED, ..f })?;
    let mut stream = client
        .maintenance()
        .snapshot(pb::SnapshotRequest {})
        .await
        .map_err(|s| invalid_snapshot(status_text(&s)))?
        .into_inner();
    info!(endpoint, "fetching snapshot");
    let could_not = |error: io::Error| {
        let why = format!("write {}: {}", part.display(), go_text(&error));
        invalid_snapshot(format!("could not write snapshot: {why}"))
    };
    let mut sum = TrailingSum::new();
    let mut version = String::new();
    let mut received = 0;
    let mut next = stream.message().await.map_err(|s| invalid_snapshot(status_text(&s)))?;
    // Reserve the space now, so that a full disk is reported at once.
    let all =
        next.as_ref().map_or(0, |it| (it.blob.len() as u64).saturating_add(it.remaining_bytes));
    file.reserve(all.saturating_add(TRAILER as u64)).map_err(could_not)?;
    let mut file = keys.writer(file).map_err(could_not)?;
    let progress = progress::bytes("receiving", 0, ProgressDrawTarget::stderr());
    while let Some(piece) = next {
        file.write_all(&piece.blob).map_err(could_not)?;
        sum.update(&piece.blob);
        received += piece.blob.len() as u64;
        if !piece.version.is_empty() {
            version = piece.version;
        }
        progress.set_length(received.saturating_add(piece.remaining_bytes));
        progress.set_position(received);
        next = stream.message().await.map_err(|s| invalid_snapshot(status_text(&s)))?;
    }
    progress.finish_and_clear();
    if received % 512 != TRAILER as u64 {
        return Err(invalid_snapshot(format!(
            "sha256 checksum not found [bytes: {received}]: the stream ended early; try again"
        )));
    }
    if !sum.matches() {
        return Err(invalid_snapshot("the snapshot does not match its checksum; try again"));
    }
    let file = file.finish().and_then(Uncached::end).map_err(could_not)?;
    file.sync_all().map_err(|error| {
        invalid_snapshot(format!("could not fsync snapshot: {}", go_text(&error)))
    })?;
    info!(
        endpoint,
        size = format_bytes(received),
        took = format_duration(begun.elapsed()),
        "etcd-version" = version,
        revision = mainstay_snapshot_file::revision(&OsDisk::new(), part).ok(),
        "fetched snapshot"
    );
    Ok(version)
}

/// Formats an error of the system as Go prints it.
fn go_text(error: &io::Error) -> String {
    let text = error.to_string();
    let Some((text, _)) = text.split_once(" (os error") else { return text };
    let mut letters = text.chars();
    letters.next().map(|first| first.to_lowercase().chain(letters).collect()).unwrap_or_default()
}

fn finish(part: &Path, path: &Path) -> Result<(), Failure> {
    fs::rename(part, path).map_err(|error| {
        let part = part.display();
        let path = path.display();
        let why = format!("rename {part} {path}: {}", go_text(&error));
        invalid_snapshot(format!("could not rename {part} to {path} ({why})"))
    })?;
    let directory = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    mainstay_env_os::sync_directory_if_supported(directory).map_err(|error| {
        invalid_snapshot(format!("could not fsync {}: {}", directory.display(), go_text(&error)))
    })
}

/// Runs `snapshot status`, as 3.5 had it.
pub(crate) fn status(session: &Session, line: &SnapshotFile) -> Result<(), Failure> {
    print_error("Deprecated: Use `etcdutl snapshot status` instead.\n");
    run_etcdutl(|run| {
        run.set_format(&session.flags.write_out)?;
        etcdutl::snapshot::status(line, run)
    })
}

/// Runs `snapshot restore`, as 3.5 had it.
pub(crate) fn restore(line: &Restore) -> Result<(), Failure> {
    print_error("Deprecated: Use `etcdutl snapshot restore` instead.\n");
    run_etcdutl(|run| etcdutl::snapshot::restore(line, run))
}

/// Runs `defrag --data-dir`, as 3.5 had it.
pub(crate) fn defrag(data_dir: &Path) -> Result<(), Failure> {
    print_error("Deprecated: Use `etcdutl defrag` instead.\n");
    run_etcdutl(|run| etcdutl::defrag::run(data_dir, run))
}

/// Runs a command of etcdutl.
pub(crate) fn run_etcdutl(
    command: impl FnOnce(&mut Context<'_>) -> Result<(), etcdutl::Failure>,
) -> Result<(), Failure> {
    let mut out = io::stdout();
    let mut log = io::stderr();
    let mut run = Context::new(Arc::new(OsDisk::new()), &mut out, &mut log);
    command(&mut run).map_err(|failure| {
        let etcdutl::Failure { code, message, usage } = failure;
        Failure { code, message, usage }
    })
}

/// Checks that the last 32 bytes are the SHA-256 of all bytes before.
struct TrailingSum {
    sum: digest::Context,
    tail: Vec<u8>,
}

impl TrailingSum {
    fn new() -> TrailingSum {
        TrailingSum { sum: digest::Context::new(&SHA256), tail: Vec::new() }
    }

    fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let sure = self.tail.len().saturating_sub(TRAILER);
        self.sum.update(&self.tail[..sure]);
        self.tail.drain(..sure);
    }

    fn matches(self) -> bool {
        self.sum.finish().as_ref() == self.tail
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trailer_is_found_however_the_bytes_are_cut() {
        let body = vec![7u8; 1000];
        let mut all = body.clone();
        all.extend_from_slice(digest::digest(&SHA256, &body).as_ref());
        for cut in [1, 7, 31, 32, 33, 500, 2000] {
            let mut sum = TrailingSum::new();
            all.chunks(cut).for_each(|c| sum.update(c));
            assert!(sum.matches(), "cut at {cut}");
        }
        all[3] ^= 1;
        let mut sum = TrailingSum::new();
        sum.update(&all);
        assert!(!sum.matches());
    }
}
