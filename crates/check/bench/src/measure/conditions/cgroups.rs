//! Limits the disk and the CPU of a member with cgroups. The code for cgroup v2 is untested.
//!
//! cgroup v1 limits and counts reads, direct writes and the writes that a sync causes, but not the
//! kernel's background writeback.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context as _;

use super::limits::MemberLimits;
use crate::measure::disk_usage::DiskCounter;

const ROOT: &str = "/sys/fs/cgroup";
const V1_DISK_ROOT: &str = "/sys/fs/cgroup/blkio";
const V1_CPU_ROOT: &str = "/sys/fs/cgroup/cpu";
/// Prefix of every cgroup's name. It is followed by the ID of the owning process.
const NAME_PREFIX: &str = "mainstay-bench-";
/// The period to which a CPU quota applies by default, also in Kubernetes.
const CPU_PERIOD_US: f64 = 100_000.0;

/// The cgroups of one member, which are removed on drop.
pub(super) struct MemberCgroups {
    paths: Vec<PathBuf>,
}

impl MemberCgroups {
    /// Creates cgroups that limit the use of `device`. Also returns the counter of that use.
    pub(super) fn create(
        limits: &MemberLimits,
        device: &Path,
    ) -> anyhow::Result<(MemberCgroups, DiskCounter)> {
        let device_number = fs::read_to_string(device.join("dev"))?.trim().to_owned();
        let iops = limits.iops;
        let bps = limits.mb_per_second * 1_000_000;
        let cpu_quota = limits.cpus.map(|cpus| format!("{:.0}", cpus * CPU_PERIOD_US));
        let mut cgroups = MemberCgroups { paths: Vec::new() };

        if is_v2() {
            let path = cgroups.add(ROOT)?;
            let disk_limits =
                format!("{device_number} riops={iops} wiops={iops} rbps={bps} wbps={bps}");
            set_limit(&path, "io.max", &disk_limits)?;
            if let Some(cpu_quota) = cpu_quota {
                set_limit(&path, "cpu.max", &cpu_quota)?;
            }
            return Ok((cgroups, DiskCounter::CgroupV2(path)));
        }

        let path = cgroups.add(V1_DISK_ROOT)?;
        for (name, limit) in
            [("read_iops", iops), ("write_iops", iops), ("read_bps", bps), ("write_bps", bps)]
        {
            let file_name = format!("blkio.throttle.{name}_device");
            set_limit(&path, &file_name, &format!("{device_number} {limit}"))?;
        }
        if let Some(cpu_quota) = cpu_quota {
            set_limit(&cgroups.add(V1_CPU_ROOT)?, "cpu.cfs_quota_us", &cpu_quota)?;
        }
        Ok((cgroups, DiskCounter::CgroupV1(path)))
    }

    fn add(&mut self, parent: &str) -> anyhow::Result<PathBuf> {
        static NEXT_SERIAL: AtomicU32 = AtomicU32::new(0);

        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        let path = Path::new(parent).join(format!("{NAME_PREFIX}{}-{serial}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create a cgroup in {parent}"))?;
        self.paths.push(path.clone());
        Ok(path)
    }

    /// Returns a command that joins the cgroups and then executes `command` in place.
    pub(super) fn wrap(&self, mut command: Command) -> Command {
        for path in &self.paths {
            let mut shell = Command::new("sh");
            shell.args(["-c", r#"echo $$ > "$0" && exec "$@""#]).arg(path.join("cgroup.procs"));
            shell.arg(command.get_program()).args(command.get_args());
            command = shell;
        }
        command
    }
}

impl Drop for MemberCgroups {
    fn drop(&mut self) {
        for path in &self.paths {
            // If this fails, the next run removes the cgroup.
            let _ = fs::remove_dir(path);
        }
    }
}

pub(super) fn is_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

fn set_limit(cgroup: &Path, file_name: &str, value: &str) -> anyhow::Result<()> {
    let path = cgroup.join(file_name);
    fs::write(&path, value)
        .with_context(|| format!("cannot set {}; its controller must be enabled", path.display()))
}

/// Removes the cgroups of earlier runs that were killed.
pub(super) fn remove_orphans() {
    let directories = [ROOT, V1_DISK_ROOT, V1_CPU_ROOT].into_iter().flat_map(fs::read_dir);
    for entry in directories.flatten().flatten() {
        if let Some(suffix) = entry.file_name().to_string_lossy().strip_prefix(NAME_PREFIX)
            && let Some((owner_pid, _)) = suffix.split_once('-')
            && !Path::new("/proc").join(owner_pid).exists()
        {
            // The kernel refuses to remove a cgroup that still has processes.
            let _ = fs::remove_dir(entry.path());
        }
    }
}
