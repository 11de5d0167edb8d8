//! The `snapshot save` command, which writes either a complete file or none at all.
//!
//! The deprecated `snapshot status`, `snapshot restore` and `defrag --data-dir` commands are also
//! here, and delegate to etcdutl.

mod uncached;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use aws_lc_rs::digest::{self, SHA256};
use indicatif::ProgressDrawTarget;
use mainstay_cli::etcdutl::{SnapshotFileArgs, SnapshotRestoreArgs};
use mainstay_cli::progress;
use mainstay_encryption::EncryptionKeys;
use mainstay_env::Disk as _;
use mainstay_env_os::GuardedDisk;
use mainstay_etcdutl::{self as etcdutl, EtcdutlContext};
use mainstay_logging::LoggerSettings;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::{format_bytes, format_duration};
use tracing::info;

use crate::error::{EXIT_INTERRUPTED, EtcdctlError, format_grpc_status};
use crate::output::{print_error, print_line};
use crate::session::Session;
pub(crate) use uncached::UncachedWriter;

/// The length in bytes of the SHA-256 checksum that follows the database in a snapshot.
const CHECKSUM_LEN: usize = 32;

/// Writes a snapshot of one endpoint to a file.
pub(crate) async fn run_snapshot_save(
    session: &Session,
    args: &SnapshotFileArgs,
) -> Result<(), EtcdctlError> {
    let [path] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args("snapshot save expects one argument <filename>"));
    };
    let endpoints = session.endpoints();
    let [endpoint] = endpoints.as_slice() else {
        return Err(snapshot_error(format!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            endpoints.join(" ")
        )));
    };

    // Emit the same log lines as upstream. If this fails, the snapshot is saved without logging.
    let _ = mainstay_logging::init_for_command(&LoggerSettings::default());

    let path = PathBuf::from(path);
    let mut temp_path = path.clone().into_os_string();
    temp_path.push(".part");
    let temp_path = PathBuf::from(temp_path);
    let encryption_keys = EncryptionKeys::new(args.encryption_provider_config.as_deref());
    encryption_keys.check().map_err(|error| EtcdctlError::general(error.to_string()))?;

    let download = download_snapshot(session, endpoint, &temp_path, &encryption_keys);
    let download_result = if session.has_command_timeout {
        tokio::time::timeout(session.flags.command_timeout, download)
            .await
            .unwrap_or_else(|_| Err(snapshot_error("context deadline exceeded")))
    } else {
        download.await
    };
    let save_result = match download_result {
        Ok(storage_version) => rename_durably(&temp_path, &path).map(|()| storage_version),
        Err(error) => Err(error),
    };
    if save_result.is_err() {
        // An incomplete file must not be mistaken for a snapshot.
        let _ = GuardedDisk.remove_file(&temp_path);
    }
    let storage_version = save_result?;

    info!(path = %path.display(), "saved");
    print_line(&format!("Snapshot saved at {}", path.display()));
    if !storage_version.is_empty() {
        print_line(&format!("Server version {storage_version}"));
    }
    Ok(())
}

fn snapshot_error(reason: impl Into<String>) -> EtcdctlError {
    EtcdctlError::new(EXIT_INTERRUPTED, reason)
}

/// Downloads a snapshot to `temp_path`, verifies its checksum, and returns the storage version.
async fn download_snapshot(
    session: &Session,
    endpoint: &str,
    temp_path: &Path,
    encryption_keys: &EncryptionKeys,
) -> Result<String, EtcdctlError> {
    let file = UncachedWriter::create(temp_path).map_err(|error| {
        let temp_path = temp_path.display();
        snapshot_error(format!(
            "could not open {temp_path} (open {temp_path}: {})",
            format_os_error(&error)
        ))
    })?;
    info!(path = %temp_path.display(), "created temporary db file");

    let start_time = Instant::now();
    let client = session
        .connect_to_cluster()
        .await
        .map_err(|error| EtcdctlError { exit_code: EXIT_INTERRUPTED, ..error })?;
    let to_rpc_error = |status: tonic::Status| snapshot_error(format_grpc_status(&status));
    let mut stream = client
        .maintenance()
        .snapshot(pb::SnapshotRequest {})
        .await
        .map_err(to_rpc_error)?
        .into_inner();
    info!(endpoint, "fetching snapshot");

    let to_write_error = |error: io::Error| {
        let reason = format!("write {}: {}", temp_path.display(), format_os_error(&error));
        snapshot_error(format!("could not write snapshot: {reason}"))
    };
    let mut verifier = ChecksumVerifier::new();
    let mut storage_version = String::new();
    let mut received_bytes = 0;
    let mut next_chunk = stream.message().await.map_err(to_rpc_error)?;

    // Reserve the space up front, so that a full disk is reported immediately.
    let db_size = next_chunk
        .as_ref()
        .map_or(0, |chunk| (chunk.blob.len() as u64).saturating_add(chunk.remaining_bytes));
    file.reserve(db_size.saturating_add(CHECKSUM_LEN as u64)).map_err(to_write_error)?;
    let mut writer = encryption_keys.writer(file).map_err(to_write_error)?;

    let progress = progress::new_bytes_bar("receiving", 0, ProgressDrawTarget::stderr());
    while let Some(chunk) = next_chunk {
        writer.write_all(&chunk.blob).map_err(to_write_error)?;
        verifier.update(&chunk.blob);
        received_bytes += chunk.blob.len() as u64;
        if !chunk.version.is_empty() {
            storage_version = chunk.version;
        }
        progress.set_length(received_bytes.saturating_add(chunk.remaining_bytes));
        progress.set_position(received_bytes);
        next_chunk = stream.message().await.map_err(to_rpc_error)?;
    }
    progress.finish_and_clear();

    // The database size is a multiple of 512 bytes, so the remainder must be the checksum.
    if received_bytes % 512 != CHECKSUM_LEN as u64 {
        return Err(snapshot_error(format!(
            "sha256 checksum not found [bytes: {received_bytes}]: the stream ended early; try again"
        )));
    }
    if !verifier.verify() {
        return Err(snapshot_error("the snapshot does not match its checksum; try again"));
    }

    let file = writer.finish().and_then(UncachedWriter::finish).map_err(to_write_error)?;
    file.sync_all().map_err(|error| {
        snapshot_error(format!("could not fsync snapshot: {}", format_os_error(&error)))
    })?;
    info!(
        endpoint,
        size = format_bytes(received_bytes),
        took = format_duration(start_time.elapsed()),
        "etcd-version" = storage_version,
        revision = mainstay_snapshot_file::read_latest_revision(&GuardedDisk, temp_path).ok(),
        "fetched snapshot"
    );
    Ok(storage_version)
}

/// Formats an OS error as Go does: starting in lowercase, and without the error number.
fn format_os_error(error: &io::Error) -> String {
    let message = error.to_string();
    let Some((message, _)) = message.split_once(" (os error") else { return message };
    let mut chars = message.chars();
    chars
        .next()
        .map(|first_char| first_char.to_lowercase().chain(chars).collect())
        .unwrap_or_default()
}

/// Renames the temporary file to its final path, and syncs the directory.
fn rename_durably(temp_path: &Path, path: &Path) -> Result<(), EtcdctlError> {
    GuardedDisk.rename(temp_path, path).map_err(|error| {
        let temp_path = temp_path.display();
        let path = path.display();
        let reason = format!("rename {temp_path} {path}: {}", format_os_error(&error));
        snapshot_error(format!("could not rename {temp_path} to {path} ({reason})"))
    })?;

    let directory =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    mainstay_env_os::sync_directory_if_supported(directory).map_err(|error| {
        snapshot_error(format!(
            "could not fsync {}: {}",
            directory.display(),
            format_os_error(&error)
        ))
    })
}

/// Runs `snapshot status`, which is kept for compatibility with etcdctl 3.5.
pub(crate) fn run_snapshot_status(
    session: &Session,
    args: &SnapshotFileArgs,
) -> Result<(), EtcdctlError> {
    print_error("Deprecated: Use `etcdutl snapshot status` instead.\n");
    run_etcdutl(|context| {
        context.set_format(&session.flags.write_out)?;
        etcdutl::snapshot::status(args, context)
    })
}

/// Runs `snapshot restore`, which is kept for compatibility with etcdctl 3.5.
pub(crate) fn run_snapshot_restore(args: &SnapshotRestoreArgs) -> Result<(), EtcdctlError> {
    print_error("Deprecated: Use `etcdutl snapshot restore` instead.\n");
    run_etcdutl(|context| etcdutl::snapshot::restore(args, context))
}

/// Runs `defrag --data-dir`, which is kept for compatibility with etcdctl 3.5.
pub(crate) fn run_offline_defrag(data_dir: &Path) -> Result<(), EtcdctlError> {
    print_error("Deprecated: Use `etcdutl defrag` instead.\n");
    run_etcdutl(|context| etcdutl::defrag::run(data_dir, context))
}

/// Runs an etcdutl command in this process, and converts its error.
pub(crate) fn run_etcdutl(
    command: impl FnOnce(&mut EtcdutlContext<'_>) -> Result<(), etcdutl::EtcdutlFailure>,
) -> Result<(), EtcdctlError> {
    let mut stdout = io::stdout();
    let mut stderr = io::stderr();
    let mut context = EtcdutlContext::new(Arc::new(GuardedDisk), &mut stdout, &mut stderr);
    command(&mut context).map_err(|error| {
        let etcdutl::EtcdutlFailure { code, message, usage } = error;
        EtcdctlError { exit_code: code, message, usage }
    })
}

/// Verifies that the last 32 bytes of a stream are the SHA-256 of all preceding bytes.
struct ChecksumVerifier {
    hasher: digest::Context,
    /// The most recent bytes, which are not hashed yet because they may be the checksum.
    tail: Vec<u8>,
}

impl ChecksumVerifier {
    fn new() -> ChecksumVerifier {
        ChecksumVerifier { hasher: digest::Context::new(&SHA256), tail: Vec::new() }
    }

    fn update(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        let data_len = self.tail.len().saturating_sub(CHECKSUM_LEN);
        self.hasher.update(&self.tail[..data_len]);
        self.tail.drain(..data_len);
    }

    fn verify(self) -> bool {
        self.hasher.finish().as_ref() == self.tail
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_checksum_is_verified_for_any_chunk_size() {
        let body = vec![7u8; 1000];
        let mut snapshot = body.clone();
        snapshot.extend_from_slice(digest::digest(&SHA256, &body).as_ref());

        for chunk_size in [1, 7, 31, 32, 33, 500, 2000] {
            let mut verifier = ChecksumVerifier::new();
            for chunk in snapshot.chunks(chunk_size) {
                verifier.update(chunk);
            }
            assert!(verifier.verify(), "chunk size {chunk_size}");
        }

        snapshot[3] ^= 1;
        let mut verifier = ChecksumVerifier::new();
        verifier.update(&snapshot);
        assert!(!verifier.verify());
    }
}
