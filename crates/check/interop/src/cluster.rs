//! Test clusters with members of Mainstay and of the real etcd.
//!
//! [`Cluster`] owns the processes and sends requests to them. [`Load`] writes, reads and watches
//! through all members, and checks the results. [`Relays`] relays the connections between peers,
//! and can block them.

mod implementation;
mod load;
mod node;
mod relays;
mod requests;
pub mod scenarios;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use implementation::{Implementation, RealVersion};
pub use load::{Load, Report};
use mainstay_client::Login;
use mainstay_testing::TIMEOUT;
use mainstay_testing::{Hosts, HostsError};
pub use node::Node;
pub use relays::Relays;
pub use requests::NodeStatus;

use crate::signal::Signal;
use crate::{Directory, missing};

/// Number of additional hosts, for members that join later.
const SPARE_HOSTS: usize = 2;

/// Settings of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Part of the directory's name.
    pub name: &'static str,
    /// Implementation of each member.
    pub implementations: Vec<Implementation>,
    /// Replaces the binary of the implementation, until [`Node::binary`] is changed.
    pub binary: Option<PathBuf>,
    /// Flags of every member.
    pub flags: Vec<String>,
    /// Additional flags of Mainstay's members.
    pub ours: Vec<String>,
    /// Whether a [`Relays`] relays the connections between peers.
    pub with_relays: bool,
    /// Whether each member has a host of its own.
    pub on_hosts: bool,
    /// Entries that remain in the log behind a snapshot, for slow followers; 0 is the default.
    pub catch_up: u64,
}

impl Plan {
    /// Returns settings for members `m1`, `m2`, ... of these implementations.
    pub fn new(name: &'static str, makes: &[Implementation]) -> Plan {
        Plan { name, implementations: makes.to_vec(), ..Plan::default() }
    }

    /// Adds a flag for every member.
    #[must_use]
    pub fn flag(mut self, flag: &str) -> Plan {
        self.flags.push(flag.to_owned());
        self
    }

    /// Adds a flag for Mainstay's members.
    #[must_use]
    pub fn our_flag(mut self, flag: &str) -> Plan {
        self.ours.push(flag.to_owned());
        self
    }

    /// Adds a [`Relays`] between the members.
    #[must_use]
    pub fn with_relays(mut self) -> Plan {
        self.with_relays = true;
        self
    }

    /// Gives each member a network namespace, where the machine allows it.
    #[must_use]
    pub fn on_hosts(mut self) -> Plan {
        self.on_hosts = true;
        self
    }

    /// Takes snapshots often, and keeps only few log entries behind them.
    #[must_use]
    pub fn short_logs(mut self) -> Plan {
        self.catch_up = 10;
        self.flag("--snapshot-count=100")
    }

    /// Starts the cluster and waits until every member is healthy. Returns `None` when a binary is
    /// missing, or the machine allows no hosts.
    ///
    /// # Panics
    /// A member ends, or is not healthy in time.
    pub fn start(self) -> Option<Cluster> {
        for make in [Implementation::Ours, Implementation::Go] {
            if self.implementations.contains(&make) {
                make.binary()?;
            }
        }
        let hosts = match self.on_hosts {
            true => Some(hosts(self.implementations.len() + SPARE_HOSTS)?),
            false => None,
        };
        let directory = Directory::new(self.name);
        let wire = self.with_relays.then(Relays::new).map(Arc::new);
        // The runtime has its own thread, because connections may close while no test waits for a
        // reply.
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().expect("an event loop");
        let mut cluster = Cluster {
            nodes: Vec::new(),
            failed_go_transfers: Vec::new(),
            relays: wire,
            login: None,
            hosts,
            runtime,
            plan: self,
            directory,
        };
        for make in cluster.plan.implementations.clone() {
            cluster.new_node(make);
        }
        let initial = cluster.initial_cluster();
        for n in 0..cluster.nodes.len() {
            let mut flags = vec![initial.clone(), "--initial-cluster-state=new".to_owned()];
            if cluster.nodes[n].implementation == Implementation::Ours {
                let version = RealVersion::of_this_run().cluster_version();
                flags.push(format!("--initial-cluster-version={version}"));
            }
            cluster.spawn(n, &flags);
        }
        cluster.wait_all_healthy();
        cluster.learn_ids();
        Some(cluster)
    }
}

/// Creates hosts for `count` members. Returns `None` after recording why this is not possible.
fn hosts(count: usize) -> Option<Arc<Hosts>> {
    match Hosts::new(count) {
        Ok(hosts) => Some(Arc::new(hosts)),
        Err(HostsError::Missing(_)) => {
            missing("ip", "apt-get install iproute2");
            None
        }
        Err(why) => {
            let remedy = format!("run the tests as root outside a container ({why})");
            missing("the right to make network namespaces", &remedy);
            None
        }
    }
}

/// Running cluster, whose processes are killed on drop.
pub struct Cluster {
    /// Members in the order of their creation, including removed ones.
    pub nodes: Vec<Node>,
    /// Relays between the members.
    pub relays: Option<Arc<Relays>>,
    /// Credentials for the requests of [`Cluster::query`].
    pub login: Option<Login>,
    /// Times of leadership transfers that etcd gave up. Its leader drops all proposals meanwhile.
    failed_go_transfers: Vec<std::ops::Range<Instant>>,
    hosts: Option<Arc<Hosts>>,
    runtime: tokio::runtime::Runtime,
    plan: Plan,
    /// Last field, so that the processes end before their data is removed.
    directory: Directory,
}

impl Cluster {
    /// Creates a member that is neither started nor part of the cluster.
    pub fn new_node(&mut self, make: Implementation) -> usize {
        let n = self.nodes.len();
        let name = format!("m{}", n + 1);
        let dir = self.directory.path().join(format!("{name}.etcd"));
        // A member that does not run yet does not hold its ports, so the system may return them
        // again.
        let of = |node: &Node| [node.client_port, node.peer_port, node.advertised_peer_port];
        let mut taken: BTreeSet<u16> = self.nodes.iter().flat_map(of).collect();
        let mut node = loop {
            let node = Node::new(&name, make, dir.clone(), self.plan.flags.clone());
            if of(&node).iter().all(|port| !taken.contains(port)) {
                break node;
            }
        };
        taken.extend(of(&node));
        node.catch_up = self.plan.catch_up;
        node.binary = self.plan.binary.clone();
        node.ours = self.plan.ours.clone();
        if let Some(hosts) = &self.hosts {
            node.on(hosts, n);
        }
        if let Some(wire) = &self.relays {
            node.advertised_peer_port = wire.start_relay(n, node.peer_port, &taken);
        }
        self.nodes.push(node);
        n
    }

    /// Returns the directory of the cluster.
    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// Returns `--initial-cluster` with all members that were not removed.
    pub fn initial_cluster(&self) -> String {
        let pair = |node: &Node| format!("{}={}", node.name, node.peer_url());
        let pairs: Vec<String> = self.nodes.iter().map(pair).collect();
        format!("--initial-cluster={}", pairs.join(","))
    }

    /// Starts member `n` with additional flags.
    ///
    /// # Panics
    /// The member runs already, or its binary is missing.
    pub fn spawn(&mut self, n: usize, flags: &[String]) {
        self.nodes[n].spawn(flags).expect("the binary was there a moment ago");
        if let (Some(wire), Some(pid)) = (&self.relays, self.nodes[n].pid()) {
            wire.record_process(n, pid);
        }
    }

    /// Blocks all data from `from` to `to`.
    ///
    /// # Panics
    /// The plan has neither wires nor hosts.
    pub fn cut(&self, from: usize, to: usize) {
        match (&self.relays, &self.hosts) {
            (Some(wire), _) => wire.cut(from, to),
            (None, Some(hosts)) => hosts.cut(from, to).expect("it made the hosts"),
            (None, None) => panic!("nothing lies between the members"),
        }
    }

    /// Blocks all data between the members of `some` and those of `others`, in both directions.
    ///
    /// # Panics
    /// As in [`Cluster::cut`].
    pub fn partition(&self, some: &[usize], others: &[usize]) {
        for (a, b) in some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b))) {
            self.cut(a, b);
            self.cut(b, a);
        }
    }

    /// Ends all blocks.
    ///
    /// # Panics
    /// The hosts no longer exist.
    pub fn heal(&self) {
        if let Some(wire) = &self.relays {
            wire.heal();
        }
        if let Some(hosts) = &self.hosts {
            hosts.heal().expect("it made the hosts");
        }
    }

    /// Restarts member `n` on its data, and waits until it is healthy.
    ///
    /// # Panics
    /// As in [`Cluster::wait_healthy`].
    pub fn restart(&mut self, n: usize) {
        self.spawn(n, &[]);
        self.wait_healthy(n);
    }

    /// Sends SIGTERM, waits for the end, and returns the time it took.
    ///
    /// # Panics
    /// The member does not end.
    pub fn stop(&mut self, n: usize) -> Duration {
        let begun = Instant::now();
        self.nodes[n].signal(Signal::TERM);
        self.nodes[n].wait_end();
        begun.elapsed()
    }

    /// Waits until member `n` has ended by itself, and returns its exit status.
    ///
    /// # Panics
    /// The member does not end in time.
    pub fn wait_ended(&mut self, n: usize) -> std::process::ExitStatus {
        let what = format!("member {} ends by itself", n + 1);
        self.eventually(&what, |cluster| cluster.nodes[n].ended())
    }

    /// Waits until `look` returns a value.
    ///
    /// # Panics
    /// There is no value in time. The message has the members' last log lines.
    pub fn eventually<T>(
        &mut self,
        what: &str,
        mut look: impl FnMut(&mut Cluster) -> Option<T>,
    ) -> T {
        let begun = Instant::now();
        loop {
            if let Some(answer) = look(self) {
                return answer;
            }
            if begun.elapsed() > TIMEOUT {
                let tails: Vec<String> = (self.nodes.iter())
                    .map(|node| {
                        format!("--- {} {:?}\n{}", node.name, node.implementation, node.log_tail())
                    })
                    .collect();
                panic!("not within {TIMEOUT:?}: {what}\n{}", tails.join("\n"));
            }
            // A look may start a program, so a long wait looks less often.
            let pause = (begun.elapsed() / 8).min(Duration::from_millis(250));
            std::thread::sleep(pause + Duration::from_millis(10));
        }
    }

    /// Waits until member `n` replies to a linearizable read.
    ///
    /// # Panics
    /// The member ends, or is not healthy in time.
    pub fn wait_healthy(&mut self, n: usize) {
        self.eventually(&format!("member {} is healthy", n + 1), |cluster| {
            let node = &mut cluster.nodes[n];
            if let Some(status) = node.ended() {
                let name = &node.name;
                let make = node.implementation;
                panic!("{name} ({make:?}) ended with {status}:\n{}", node.log_tail());
            }
            cluster.linearizable(n).ok()
        });
    }

    /// Waits until every running member is healthy.
    ///
    /// # Panics
    /// As in [`Cluster::wait_healthy`].
    pub fn wait_all_healthy(&mut self) {
        for n in self.running() {
            self.wait_healthy(n);
        }
    }

    /// Returns the members that run and are not paused.
    pub fn running(&self) -> Vec<usize> {
        let works = |n: &usize| self.nodes[*n].runs() && !self.nodes[*n].paused();
        (0..self.nodes.len()).filter(works).collect()
    }
}
