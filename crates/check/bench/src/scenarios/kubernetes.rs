//! Measures what the users of a real Kubernetes control plane notice of slow or hung disks.
//!
//! The layout is kubeadm's: each of three hosts has a member, an API server, and a controller
//! manager that uses this API server. Only the members' data is on the bad disks. Every round of a
//! case starts a new control plane for each side, and both sides then get the fault concurrently.

mod load;

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use mainstay_testing::{EtcdProcess, KUBERNETES_VARIABLE, KubeApiserver};
use mainstay_volume::FileSystem;

use crate::measure::figures::{Figures, Measure};
use crate::measure::report::print_line;
use crate::measure::servers::remove_data_dir;
use crate::measure::stats::{Side, round_orders};
use crate::scenarios::cluster::{BenchCluster, MEMBER_COUNT};
use crate::scenarios::compare::ComparisonConfig;
use crate::scenarios::select_cases;
use DiskFault::{AllSlow, FollowerHung};

/// How long a fault lasts by default. A controller manager exits if it cannot renew its lease for
/// 10 s, so it must succeed several times.
pub(crate) const DEFAULT_FAULT_TIME: Duration = Duration::from_secs(40);
/// How long the control planes get to finish starting, before the fault begins.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long after a fault an exit of a controller manager still counts.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// What a kubelet allows for one heartbeat.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum DiskFault {
    /// Each operation of every disk takes this many milliseconds.
    AllSlow(u64),
    FollowerHung,
}

/// The members that each API server knows.
#[derive(Clone, Copy)]
enum Endpoints {
    /// Only the one on its host, as with kubeadm and most other distributions.
    Local,
    All,
}

/// A name, its fault, and the configuration of the API servers.
type Case = (&'static str, DiskFault, Endpoints);

const CASES: &[Case] = &[
    ("slow-100ms", AllSlow(100), Endpoints::Local),
    ("slow-300ms", AllSlow(300), Endpoints::Local),
    ("slow-1s", AllSlow(1_000), Endpoints::Local),
    ("slow-1.5s", AllSlow(1_500), Endpoints::Local),
    ("slow-2s", AllSlow(2_000), Endpoints::Local),
    ("hung-follower", FollowerHung, Endpoints::Local),
    ("slow-1s+all-endpoints", AllSlow(1_000), Endpoints::All),
    ("hung-follower+all-endpoints", FollowerHung, Endpoints::All),
];

/// Runs all cases, or those in `selection`, and prints the table.
pub(crate) async fn run_benchmark(
    config: &ComparisonConfig,
    file_system: FileSystem,
    selection: &[String],
) -> anyhow::Result<Figures> {
    let cases = select_cases(CASES, |(name, ..)| name, selection)?;
    ensure!(
        std::env::var_os(KUBERNETES_VARIABLE).is_some(),
        "{KUBERNETES_VARIABLE} is not set; set it with: eval \"$(bash .ci/kubernetes DIRECTORY)\""
    );
    config.print_versions()?;

    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} rounds ({elapsed})")?;
    let progress = ProgressBar::new((cases.len() * config.rounds) as u64).with_style(style);
    progress.enable_steady_tick(Duration::from_secs(1));

    let mut figures = Figures::default();
    for case @ (name, ..) in cases {
        for sides in round_orders(config.rounds) {
            progress.suspend(|| print_line(&format!("# {name}, for {:?}", config.duration)));
            measure_round(config, file_system, case, sides, &mut figures).await.context(*name)?;
            progress.inc(1);
        }
    }
    progress.finish_and_clear();

    print_line(&format!("\nEach pair is ours / theirs.\n\n{}", figures.to_markdown()));
    Ok(figures)
}

/// Starts the `sides` in the given order, and adds one round of a case to `figures`.
async fn measure_round(
    config: &ComparisonConfig,
    file_system: FileSystem,
    &(name, fault, endpoints): &Case,
    sides: [Side; 2],
    figures: &mut Figures,
) -> anyhow::Result<()> {
    // Starting takes much CPU time, so no side gets its fault until both are running.
    let mut planes = Vec::new();
    for side in sides {
        planes.push(ControlPlane::start(config, side, file_system, endpoints).await?);
    }
    tokio::time::sleep(SETTLE_TIME).await;

    for plane in &planes {
        plane.inject_fault(fault).await?;
    }
    let summaries = thread::scope(|scope| {
        let run_load = |servers| scope.spawn(move || load::run(servers, config.duration));
        let loads: Vec<_> = planes.iter().map(|plane| run_load(&plane.servers)).collect();
        thread::sleep(config.duration);
        for plane in &planes {
            plane.cluster.repair_volumes();
        }
        thread::sleep(RECOVERY_TIME);
        let summaries = loads.into_iter().map(|load| load.join().expect("the load does not panic"));
        summaries.collect::<Vec<_>>()
    });

    for (plane, summary) in planes.iter().zip(summaries) {
        plane.cluster.ensure_running()?;
        figures.add_run(name, plane.side, &summary.to_figures());
        figures.add_run(name, plane.side, &[(Measure::ManagerExits, plane.count_exits() as f64)]);
    }
    Ok(())
}

/// The processes of three hosts. They are killed on drop, in the order of the fields.
struct ControlPlane<'a> {
    side: Side,
    /// Each leads with a lease of its own, so that every host shows whether the active controller
    /// manager would have survived there.
    managers: Vec<EtcdProcess>,
    servers: Vec<KubeApiserver>,
    cluster: BenchCluster<'a>,
}

impl<'a> ControlPlane<'a> {
    /// Starts all processes, and waits until they are ready.
    async fn start(
        config: &'a ComparisonConfig,
        side: Side,
        file_system: FileSystem,
        endpoints: Endpoints,
    ) -> anyhow::Result<ControlPlane<'a>> {
        let cluster = BenchCluster::start_on_volumes(config, side, None, file_system).await?;
        let addresses: Vec<String> =
            cluster.members.iter().map(|member| member.server.endpoint.address.clone()).collect();

        let mut servers = Vec::new();
        for host in 0..MEMBER_COUNT {
            let directory = config.directory.join(format!("{}-kubernetes-{host}", side.name()));
            remove_data_dir(&directory)?;
            fs::create_dir(&directory).with_context(|| directory.display().to_string())?;
            let known_addresses = match endpoints {
                Endpoints::Local => &addresses[host..=host],
                Endpoints::All => &addresses,
            };
            let server = KubeApiserver::start_as_host(host, &directory, known_addresses);
            if host == 0 {
                // As with `kubeadm init`, one server creates the first objects. If several race to
                // record the address of the `kubernetes` service, the loser can exit.
                server.wait_ready();
            }
            servers.push(server);
        }

        let mut managers = Vec::new();
        for (host, server) in servers.iter_mut().enumerate() {
            server.wait_ready();
            server.set_request_timeout(REQUEST_DEADLINE);
            managers.push(server.start_controller_manager(&format!("manager-{host}")));
        }
        Ok(ControlPlane { side, managers, servers, cluster })
    }

    async fn inject_fault(&self, fault: DiskFault) -> anyhow::Result<()> {
        ensure!(self.count_exits() == 0, "a controller manager has exited before the fault");
        match fault {
            AllSlow(latency_ms) => {
                for volume in &self.cluster.volumes {
                    volume.set_latency(Duration::from_millis(latency_ms));
                }
            }
            FollowerHung => {
                let leader_index = self.cluster.wait_for_leader().await?;
                self.cluster.volumes[(leader_index + 1) % MEMBER_COUNT].hang();
            }
        }
        Ok(())
    }

    fn count_exits(&self) -> usize {
        self.managers.iter().filter_map(EtcdProcess::exit_status).count()
    }
}
