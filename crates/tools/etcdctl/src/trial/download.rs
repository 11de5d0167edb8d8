//! Downloads the snapshot, and cancels the download before it harms the member that sends it.
//!
//! While etcd sends a snapshot, it cannot reuse the pages that it frees, so its database grows
//! toward the quota. A defragmentation also waits for the snapshot, and blocks all requests.

use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use indicatif::ProgressDrawTarget;
use mainstay_cli::progress;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::format_bytes;
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::compare::read_header;
use super::outcome::TrialError;
use crate::session::Session;
use crate::snapshot::UncachedWriter;

/// How often the member is probed during the download.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long the member may take to respond to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// If this process is suspended for this long during the download, a kernel timer kills it.
const SUSPENSION_MAX: Duration = Duration::from_secs(10);
/// The deadline of a download is this time plus one second per megabyte.
const DEADLINE_BASE: Duration = Duration::from_mins(1);
/// Database growth during the download that is tolerated even if the database is small.
const GROWTH_BYTES_MIN: u64 = 64 << 20;
/// etcd's default quota, assumed if the member does not report its own.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// Maximum number of chunks queued for writing to disk.
const CHUNKS_MAX: usize = 16;

/// Writes a snapshot of `endpoint` to `path`. The restore verifies its checksum.
pub(super) async fn download_snapshot(
    session: &Session,
    endpoint: &str,
    quota_bytes: Option<u64>,
    path: &Path,
) -> Result<(), TrialError> {
    // Probes have their own connection, so that they do not wait for the snapshot's data.
    let probe_client = session.connect_to_endpoint(endpoint).await?;
    let client = session.connect_to_endpoint(endpoint).await?;

    // The probe's linearizable read also ensures that the snapshot includes every revision from
    // before the change feed started.
    let db_bytes = probe_db_size(&probe_client).await?;
    let growth_bytes_max = allowed_growth_bytes(db_bytes, quota_bytes);

    let write_error = || format!("cannot write {}", path.display());
    let mut file = UncachedWriter::create(path).with_context(write_error)?;
    let (sender, mut chunks) = mpsc::channel::<Bytes>(CHUNKS_MAX);
    let writer = tokio::task::spawn_blocking(move || {
        file.reserve(db_bytes)?;
        while let Some(chunk) = chunks.blocking_recv() {
            file.write_all(&chunk)?;
        }
        file.finish().map(drop)
    });

    tokio::select! {
        biased;
        Err(error) = monitor_source(&probe_client, db_bytes, growth_bytes_max) => return Err(error),
        result = receive_snapshot(&client, db_bytes, sender) => {
            result.map_err(TrialError::from_source)?;
        }
    }
    Ok(writer.await.with_context(write_error)?.with_context(write_error)?)
}

async fn receive_snapshot(
    client: &Client,
    db_bytes: u64,
    chunk_sender: mpsc::Sender<Bytes>,
) -> Result<(), Status> {
    let mut request = tonic::Request::new(pb::SnapshotRequest {});
    request.set_timeout(DEADLINE_BASE + Duration::from_micros(db_bytes.min(1 << 40)));
    let mut stream = client.maintenance().snapshot(request).await?.into_inner();

    let progress = progress::new_bytes_bar("receiving", db_bytes, ProgressDrawTarget::stderr());
    while let Some(response) = stream.message().await? {
        progress.inc(response.blob.len() as u64);
        if chunk_sender.send(response.blob).await.is_err() {
            // The writer task has failed, and the caller reports its error.
            break;
        }
    }
    progress.finish_and_clear();
    Ok(())
}

/// Probes the member that sends the snapshot. Returns only if the download must be canceled.
async fn monitor_source(
    client: &Client,
    db_bytes: u64,
    growth_bytes_max: u64,
) -> Result<!, TrialError> {
    // A suspended process cannot cancel the download, and over TLS etcd ignores the deadline of a
    // blocked stream. So a timer, which each probe resets, kills this process if it is suspended.
    // The signal must be SIGKILL, the only one that terminates a suspended process.
    let kill_event =
        SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
    let mut timer =
        Timer::new(ClockId::CLOCK_MONOTONIC, kill_event).context("cannot create a timer")?;

    loop {
        let expiration = Expiration::OneShot(SUSPENSION_MAX.into());
        timer.set(expiration, TimerSetTimeFlags::empty()).context("cannot set a timer")?;
        sleep(PROBE_INTERVAL).await;

        let growth_bytes = probe_db_size(client).await?.saturating_sub(db_bytes);
        if growth_bytes > growth_bytes_max {
            // Fail instead of restarting, because each attempt could grow the file further.
            return Err(TrialError::Failed(format!(
                "the snapshot was canceled because etcd's database grew by {} during the \
                 download. Run the trial at a quieter time, or with a faster network or --dir",
                format_bytes(growth_bytes)
            )));
        }
    }
}

/// Checks that the member serves reads, and returns the size of its database.
async fn probe_db_size(client: &Client) -> Result<u64, TrialError> {
    let status_probe = async {
        read_header(client).await?;
        client.maintenance().status(pb::StatusRequest {}).await
    };
    let Ok(status) = timeout(PROBE_TIMEOUT, status_probe).await else {
        return Err(TrialError::Restart(
            "the member responded too slowly during the snapshot".to_owned(),
        ));
    };
    Ok(status.map_err(TrialError::from_source)?.into_inner().db_size.unsigned_abs())
}

/// Returns how much the database may grow during the download.
fn allowed_growth_bytes(db_bytes: u64, quota_bytes: Option<u64>) -> u64 {
    let default_quota = if db_bytes < DEFAULT_QUOTA_BYTES { DEFAULT_QUOTA_BYTES } else { u64::MAX };
    let free_bytes = quota_bytes.unwrap_or(default_quota).saturating_sub(db_bytes);
    (db_bytes / 10).max(GROWTH_BYTES_MIN).min(free_bytes / 4)
}
