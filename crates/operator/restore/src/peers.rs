//! Confirms that old members have stopped. Otherwise a restore would yield two clusters.

use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::Risk;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a process reacts to a request at this address, with or without TLS.
///
/// An accepted connection is not enough. The kernel also accepts those of a process that was killed
/// while it waited for a hung disk.
pub async fn is_responding(host: &str, port: u16) -> bool {
    let probe = async {
        let Ok(mut stream) = TcpStream::connect((host, port)).await else { return false };
        // An error or the end of the stream is a reaction too.
        let _ = stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").await;
        let _ = stream.read(&mut [0]).await;
        true
    };
    tokio::time::timeout(PROBE_TIMEOUT, probe).await.unwrap_or(false)
}

/// Fails if any old member is `running`, unless that is `accepted`.
pub fn check_members_stopped(running: &[String], accepted: &[Risk]) -> Result<()> {
    if running.is_empty() {
        return Ok(());
    }
    let explanation = format!(
        "other members still respond, and could keep the old cluster running: {}. Stop them first",
        running.join(", ")
    );
    Risk::RunningMembers.require(accepted, explanation)
}
