//! Runs a workload against one member in a cgroup, and records what happens.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory};
use mainstay_testing::{EtcdProcess, MemoryCgroup};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{LightClient, check_recovery};
use super::link::ClientLink;
use super::support::{anonymous_mib, preload_for_16_shards};
use super::workload::{ClientGroup, DiskBehavior, Workload};
use crate::fault::SyscallFault;
use crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG;

/// Time after which clients count as hanging. Mainstay may wait 30 s for a frozen reader.
const DEADLINE: Duration = Duration::from_secs(90);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const DISK_FAULT_DURATION: Duration = Duration::from_secs(4);
/// Clients stay frozen until the others have finished, and for longer than `stall-seconds`.
const FREEZE_DURATION_MIN: Duration = Duration::from_secs(6);

pub(super) struct Outcome {
    /// The most anonymous memory that the member had.
    pub(super) peak_mib: u64,
    pub(super) duration: Duration,
    pub(super) service: Service,
}

pub(super) enum Service {
    /// Every client was served.
    Complete,
    /// Heavy clients were refused or disconnected, but everything else worked.
    Partial(anyhow::Error),
    /// The member used too much memory, hung, failed the light client, or did not recover.
    Failed(anyhow::Error),
}

/// Runs `workload`, and gives up as soon as the member uses more than its limit.
pub(super) fn run_in_container(kind: EtcdKind, workload: &Workload) -> Outcome {
    let allowed_mib = workload.limit_mib;
    let directory = TestDirectory::new("memory-parity");
    let spec = LaunchSpec::new(kind, &directory.path().join("m.etcd"))
        .flag("--quota-backend-bytes=-1")
        .flag(LONG_ELECTION_TIMEOUT_FLAG);
    let spec = LaunchSpec { uses_development_binary: true, ..spec };
    let cgroup = MemoryCgroup::new("parity", workload.limit_mib << 20)
        .unwrap_or_else(|error| panic!("{error}"));

    // The environment is left out, because it tunes Go's garbage collector.
    let member_command = spec.command();
    let mut command = cgroup.command(member_command.get_program().as_ref());
    command.args(member_command.get_args());
    if matches!(kind, EtcdKind::Mainstay) {
        command.env("LD_PRELOAD", preload_for_16_shards(&directory));
    }
    let process = EtcdProcess::spawn_with_log_file(command, &spec.log_path());
    let endpoint = format!("127.0.0.1:{}", spec.ports.client);
    process.wait_healthy(&endpoint);

    let start_time = Instant::now();
    let mut peak_mib = 0;
    let sample_memory = async {
        while let Some(used_mib) = anonymous_mib(process.pid()) {
            peak_mib = peak_mib.max(used_mib);
            if peak_mib > allowed_mib {
                break;
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    let runtime = Runtime::new().expect("the runtime starts");
    // On a shared runtime, the light client would wait for thousands of this test's own tasks.
    let heavy_runtime = Runtime::new().expect("the runtime starts");
    let mut result = runtime.block_on(async {
        tokio::select! {
            result = run_clients(workload, &spec, process.pid(), &endpoint, &heavy_runtime) => result,
            () = sample_memory => Err(anyhow!("needs more than {allowed_mib} MiB")),
            () = sleep(DEADLINE) => Err(anyhow!("clients hang")),
        }
    });

    // This also ends the disk fault, whose tracer would hold back the exit status.
    drop(runtime);
    drop(heavy_runtime);
    if anonymous_mib(process.pid()).is_none() {
        result = Err(anyhow!("exited with {}", process.wait_for_exit()));
    }
    let service = result.unwrap_or_else(Service::Failed);
    Outcome { peak_mib, duration: start_time.elapsed(), service }
}

async fn run_clients(
    workload: &Workload,
    spec: &LaunchSpec,
    pid: u32,
    endpoint: &str,
    heavy_runtime: &Runtime,
) -> anyhow::Result<Service> {
    for group in &workload.groups {
        group.write_keys(endpoint).await.context("initial keys")?;
    }
    let light_client = LightClient::connect(endpoint).await.context("light client")?;

    // These faults only make writes pile up in the member, to test its memory budget. A volume could
    // not slow down a single file, and its unwritable pages would count against the cgroup's limit.
    let disk_fault = match workload.disk {
        DiskBehavior::Healthy => None,
        DiskBehavior::Stalled => Some(SyscallFault::stall_syncs(pid)),
        DiskBehavior::SlowDatabase => {
            let path = spec.data_dir.join("member/snap/db").display().to_string();
            Some(SyscallFault::inject(pid, "fsync,fdatasync", "delay_exit=1500ms", &path))
        }
    };
    tokio::spawn(async move {
        sleep(DISK_FAULT_DURATION).await;
        drop(disk_fault);
    });

    let heavy_clients = async {
        let groups = run_groups(workload.groups.clone(), endpoint.to_owned());
        let service = heavy_runtime.spawn(groups).await.expect("no client panics");
        check_recovery(endpoint).await.context("after the workload")?;
        Ok(service)
    };
    tokio::select! {
        result = heavy_clients => result,
        error = light_client.run() => Err(error.context("light client")),
    }
}

pub(super) async fn run_groups(all_groups: Vec<ClientGroup>, endpoint: String) -> Service {
    let is_thawed = watch::Sender::new(false);
    let shortest_freeze = sleep(FREEZE_DURATION_MIN);
    let mut active_groups = JoinSet::new();
    let mut frozen_groups = JoinSet::new();
    for group in all_groups {
        let member = endpoint.clone();
        let link_endpoint = group.link.open(member.clone(), is_thawed.subscribe()).await;
        let groups =
            if group.link == ClientLink::Frozen { &mut frozen_groups } else { &mut active_groups };
        groups.spawn(async move { group.run(&member, &link_endpoint).await.context(group) });
    }

    // The results keep the connections open.
    let mut results = active_groups.join_all().await;
    if !frozen_groups.is_empty() {
        shortest_freeze.await;
        is_thawed.send_replace(true);
        results.extend(frozen_groups.join_all().await);
    }
    results.into_iter().find_map(Result::err).map_or(Service::Complete, Service::Partial)
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB, {:.1?}, ", self.peak_mib, self.duration)?;
        match &self.service {
            Service::Complete => write!(f, "served all"),
            Service::Partial(error) => write!(f, "did not serve {error:#}"),
            Service::Failed(error) => write!(f, "{error:#}"),
        }
    }
}
