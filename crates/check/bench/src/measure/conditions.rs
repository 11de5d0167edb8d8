//! Imitates rented machines by limiting the disk, the CPU and the peer network of each member.
//!
//! [`establish`] prepares and verifies the conditions once per scenario, and every member then
//! starts in its own [`MemberSandbox`]. Clients and other processes are not affected.

mod cgroups;
pub(crate) mod limits;
pub(crate) mod network;
pub(crate) mod verification;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::measure::disk_usage::{DiskCounter, find_device};
use cgroups::MemberCgroups;
use limits::Conditions;

/// Prepares the calling thread to start members under `conditions`. Fails unless a process that is
/// started like a member observes the limits. Returns a description of what it observed.
pub(crate) fn establish(
    conditions: Conditions,
    directory: &Path,
) -> anyhow::Result<Option<String>> {
    let Some(limits) = conditions.limits() else { return Ok(None) };
    network::enter_delayed_network(limits.peer_round_trip)?;
    cgroups::remove_orphans();

    let sandbox = MemberSandbox::new(conditions, directory)?;
    // This path stays valid if a build replaces the binary.
    let mut command = sandbox.wrap(Command::new(format!("/proc/{}/exe", std::process::id())));
    command.args(["verify-conditions", &conditions.to_string()]).arg(directory);
    let child = sandbox.spawn(|| Ok(command.stdout(Stdio::piped()).spawn()?))?;

    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "the limits could not be verified");
    Ok(Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()))
}

/// Applies the disk and CPU limits to one member. Drop it after the member has exited.
#[derive(Default)]
pub(crate) struct MemberSandbox {
    cgroups: Option<MemberCgroups>,
    sync_delay: Option<Duration>,
    pub(crate) disk_counter: Option<DiskCounter>,
    /// The sysfs directory of the member's disk.
    pub(crate) device: Option<PathBuf>,
}

impl MemberSandbox {
    /// Creates a sandbox for a member whose data is on the same disk as `directory`.
    pub(crate) fn new(conditions: Conditions, directory: &Path) -> anyhow::Result<MemberSandbox> {
        let device = find_device(directory);
        let Some(limits) = conditions.limits() else {
            let disk_counter = device.clone().map(DiskCounter::Device);
            return Ok(MemberSandbox { disk_counter, device, ..MemberSandbox::default() });
        };

        let device = device.with_context(|| {
            format!("{} is not on a block device; use ext4 or XFS", directory.display())
        })?;
        let (cgroups, disk_counter) = MemberCgroups::create(&limits, &device)?;
        Ok(MemberSandbox {
            cgroups: Some(cgroups),
            sync_delay: Some(limits.sync_delay),
            disk_counter: Some(disk_counter),
            device: Some(device),
        })
    }

    /// Returns a command that runs the program and arguments of `command` in the member's cgroups.
    pub(crate) fn wrap(&self, command: Command) -> Command {
        match &self.cgroups {
            Some(cgroups) => cgroups.wrap(command),
            None => command,
        }
    }

    /// Calls `spawn`, which starts a command from [`Self::wrap`], and delays that process's syncs.
    pub(crate) fn spawn<T: Send>(
        &self,
        spawn: impl FnOnce() -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        match self.sync_delay {
            Some(delay) => mainstay_bench_os::with_delayed_syncs(delay, spawn)
                .context("delaying syncs requires root and Linux 5.19")?,
            None => spawn(),
        }
    }
}

/// Fails if a member under `conditions` cannot also join a separate memory cgroup.
pub(crate) fn ensure_memory_cgroup_is_allowed(conditions: Conditions) -> anyhow::Result<()> {
    ensure!(
        conditions.limits().is_none() || !cgroups::is_v2(),
        "a memory limit together with --conditions {conditions} requires cgroup v1"
    );
    Ok(())
}
