//! Confirms that old members have stopped. Otherwise a restore would yield two clusters.

use std::time::Duration;

use anyhow::Result;
use mainstay_local_host::terminal::print_line;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{ConsentArgs, Risk};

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

/// Fails if any old member is `running`, unless that is accepted. A dry run only says so, because it
/// is meant to come before anybody stops a member.
pub fn check_members_stopped(running: &[String], consent: &ConsentArgs) -> Result<()> {
    if running.is_empty() {
        return Ok(());
    }
    if consent.dry_run {
        let members = running.join(", ");
        print_line(format_args!("Before the restore, stop these other members: {members}"));
        return Ok(());
    }

    let explanation = format!(
        "other members still respond, and could keep the old cluster running: {}. Stop them first",
        running.join(", ")
    );
    Risk::RunningMembers.require(&consent.accept, explanation)
}
