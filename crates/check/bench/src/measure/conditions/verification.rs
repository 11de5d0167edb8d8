//! Measures whether the limits of a member apply to this process.
//!
//! A machine that is slower than the limits passes, so the measured values are reported as well.

use std::fs::{self, File};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{hint, io};

use anyhow::{Context as _, ensure};

use super::limits::MemberLimits;
use super::network::DELAYED_ADDRESS;
use crate::measure::process::{self, MB};

/// Time in which an operation uses up the allowance that it has accumulated while idle.
const RATE_WARM_UP: Duration = Duration::from_millis(200);
const RATE_MEASUREMENT_TIME: Duration = Duration::from_millis(500);
/// Factor by which a rate may exceed its limit, because the kernel grants 100 ms in advance.
const RATE_TOLERANCE: f64 = 1.4;
const LATENCY_SAMPLES: usize = 15;
const BLOCK_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 1 << 20;

/// Describes the measured values, or fails if one of them is better than `limits` allow.
pub(crate) fn verify(limits: &MemberLimits, directory: &Path) -> anyhow::Result<String> {
    let path = directory.join("verify-conditions");
    let mut options = File::options();
    options.read(true).write(true).create(true).custom_flags(nix::libc::O_DIRECT);
    let file = options.open(&path).with_context(|| path.display().to_string())?;
    fs::remove_file(&path)?;

    let mut buffer = vec![1; CHUNK_BYTES + BLOCK_BYTES];
    let aligned_offset = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let chunk = &mut buffer[aligned_offset..][..CHUNK_BYTES];

    let listener = TcpListener::bind((DELAYED_ADDRESS, 0))?;
    let connect = || TcpStream::connect(listener.local_addr()?).map(drop);
    let mut observations = vec![
        check_latency("per round trip", limits.peer_round_trip, connect)?,
        check_latency("per sync", limits.sync_delay, || file.sync_data())?,
    ];

    let write_rate = measure_rate(|| file.write_all_at(&chunk[..BLOCK_BYTES], 0))?;
    observations.push(check_rate("writes/s", write_rate, limits.iops as f64)?);
    let read_rate = measure_rate(|| file.read_exact_at(&mut chunk[..BLOCK_BYTES], 0))?;
    observations.push(check_rate("reads/s", read_rate, limits.iops as f64)?);
    let mb_per_second = measure_rate(|| file.write_all_at(chunk, 0))? * CHUNK_BYTES as f64 / MB;
    observations.push(check_rate("MB/s", mb_per_second, limits.mb_per_second as f64)?);

    if let Some(cpus) = limits.cpus {
        observations.push(check_rate("percent of a CPU", measure_cpus() * 100.0, cpus * 100.0)?);
    }
    Ok(observations.join(", "))
}

/// Checks the fastest of several samples, because other load slows some of them down.
fn check_latency(
    label: &str,
    delay: Duration,
    operation: impl Fn() -> io::Result<()>,
) -> anyhow::Result<String> {
    let mut latency = Duration::MAX;
    for _ in 0..LATENCY_SAMPLES {
        let started_at = Instant::now();
        operation()?;
        latency = latency.min(started_at.elapsed());
    }

    ensure!(latency >= delay, "measured {latency:.1?} {label}, despite a delay of {delay:?}");
    Ok(format!("{latency:.1?} {label}"))
}

fn check_rate(unit: &str, rate: f64, limit: f64) -> anyhow::Result<String> {
    ensure!(
        rate <= limit * RATE_TOLERANCE,
        "measured {rate:.0} {unit}, despite a limit of {limit}"
    );
    Ok(format!("{rate:.0} {unit}"))
}

/// Returns how many times `operation` completes per second.
fn measure_rate(mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    let warm_up_end = Instant::now() + RATE_WARM_UP;
    while Instant::now() < warm_up_end {
        operation()?;
    }

    let started_at = Instant::now();
    let mut count = 0.0;
    while started_at.elapsed() < RATE_MEASUREMENT_TIME {
        operation()?;
        count += 1.0;
    }
    Ok(count / started_at.elapsed().as_secs_f64())
}

/// Returns the fraction of a CPU that a busy thread gets.
fn measure_cpus() -> f64 {
    let read_cpu_time = || Duration::from_nanos(process::read_stats(std::process::id()).cpu_ns);
    let started_at = Instant::now();
    let initial_cpu_time = read_cpu_time();
    while started_at.elapsed() < RATE_MEASUREMENT_TIME {
        hint::spin_loop();
    }
    (read_cpu_time() - initial_cpu_time).div_duration_f64(started_at.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_fails_if_delay_or_limit_has_no_effect() {
        assert!(check_latency("per sync", Duration::from_secs(3600), || Ok(())).is_err());
        assert!(check_rate("reads/s", 1000.0, 500.0).is_err());
        assert_eq!(check_rate("reads/s", 550.0, 500.0).unwrap(), "550 reads/s");
    }
}
