//! Detects stalls of the machine, so that they can be told apart from pauses of a server.
//!
//! A timer thread on each CPU records how late it wakes up. As root it has real-time priority, so
//! only the kernel or the hypervisor can delay it. Another thread observes the disk's counters,
//! without using the disk. Stalls are underestimated by up to two [`SAMPLE_INTERVAL`]s.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use mainstay_bench_os::{allowed_cpus, pin_to_cpu, request_real_time_priority};

use crate::measure::disk_usage::DeviceStats;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// The longest stalls during a measurement.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MachineStalls {
    /// Time in which a CPU was not available to a timer thread.
    pub(crate) cpu_ms: f64,
    /// Time in which the disk had pending operations, but completed no read or write.
    pub(crate) disk_ms: f64,
}

impl fmt::Display for MachineStalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "stalls: CPU {:.0}, disk {:.0}", self.cpu_ms, self.disk_ms)
    }
}

/// Background threads that record the longest stalls. They exit when the monitor is dropped.
#[derive(Default)]
pub(crate) struct StallMonitor {
    longest_cpu_ms: Arc<AtomicU64>,
    longest_disk_ms: Arc<AtomicU64>,
}

impl StallMonitor {
    /// Starts observing all CPUs, and the disk whose sysfs directory is `device`.
    pub(crate) fn start(device: Option<PathBuf>) -> StallMonitor {
        let monitor = StallMonitor::default();
        for cpu in allowed_cpus().unwrap_or_default() {
            let longest_ms = Arc::downgrade(&monitor.longest_cpu_ms);
            thread::spawn(move || observe_cpu(cpu, &longest_ms));
        }
        if let Some(device) = device {
            let longest_ms = Arc::downgrade(&monitor.longest_disk_ms);
            thread::spawn(move || observe_disk(&device, &longest_ms));
        }
        monitor
    }

    pub(crate) fn stop(self) -> MachineStalls {
        MachineStalls {
            cpu_ms: self.longest_cpu_ms.load(Ordering::Relaxed) as f64,
            disk_ms: self.longest_disk_ms.load(Ordering::Relaxed) as f64,
        }
    }
}

fn observe_cpu(cpu: usize, longest_ms: &Weak<AtomicU64>) {
    request_real_time_priority();
    // A thread that cannot be pinned still detects stalls of the whole machine.
    let _ = pin_to_cpu(cpu);

    loop {
        let due_at = Instant::now() + SAMPLE_INTERVAL;
        thread::sleep(SAMPLE_INTERVAL);
        let Some(longest_ms) = longest_ms.upgrade() else { return };
        longest_ms.fetch_max(due_at.elapsed().as_millis() as u64, Ordering::Relaxed);
    }
}

fn observe_disk(device: &Path, longest_ms: &Weak<AtomicU64>) {
    let mut previous_stats = DeviceStats::read(device);
    let mut progressed_at = Instant::now();
    loop {
        thread::sleep(SAMPLE_INTERVAL);
        let Some(longest_ms) = longest_ms.upgrade() else { return };

        let sampled_at = Instant::now();
        let stats = DeviceStats::read(device);
        if previous_stats.pending_operations > 0 && stats.operations == previous_stats.operations {
            let stall = sampled_at - progressed_at;
            longest_ms.fetch_max(stall.as_millis() as u64, Ordering::Relaxed);
        } else {
            progressed_at = Instant::now();
        }
        previous_stats = stats;
    }
}

#[cfg(test)]
mod tests {
    use mainstay_testing::{TestDirectory, until};

    use super::*;

    #[test]
    fn disk_counts_as_stalled_only_with_pending_operations() {
        let start_monitor = |device: &TestDirectory, stat| {
            std::fs::write(device.path().join("stat"), stat).unwrap();
            StallMonitor::start(Some(device.path().to_owned()))
        };
        let idle_device = TestDirectory::new("idle-disk");
        let hung_device = TestDirectory::new("hung-disk");
        let idle_monitor = start_monitor(&idle_device, "5 0 0 0 5 0 0 0 0");
        let hung_monitor = start_monitor(&hung_device, "5 0 0 0 5 0 0 0 1");

        until("the stall is detected", || {
            hung_monitor.longest_disk_ms.load(Ordering::Relaxed) > 30
        });
        assert_eq!(idle_monitor.stop().disk_ms, 0.0);
    }
}
