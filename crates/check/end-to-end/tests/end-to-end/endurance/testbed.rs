//! The cluster of the endurance test, and what happens to it in a round and in a day.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_end_to_end::{EtcdKind, TestDirectory, long_timeouts};
use mainstay_types::MemberId;

use super::clock::MemberClock;
use super::load::ChurnLoad;
use super::sample::{ArchiveSample, MemberSample, Sample, scrape};

pub(super) const VOTERS: [usize; 3] = [0, 1, 2];

/// Minimum real time of a round. It keeps the load light, and lets the tasks that a jump of the
/// clocks has started finish before the next one.
const ROUND_REAL_TIME_MIN: Duration = Duration::from_millis(1_200);

const MEMBER_FLAGS: [&str; 14] = [
    // These limits are reached early in the run, although the load is light.
    "--snapshot-count=100",
    "--max-wals=1",
    "--max-snapshots=2",
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=50",
    // These periodic tasks are off by default.
    "--corrupt-check-time=1h",
    "--feature-gates=CompactHashCheck=true,LeaseCheckpoint=true",
    // A jump of the clocks must not end lasting connections, which would hide their leaks.
    "--grpc-keepalive-timeout=240h",
    "--raft-read-timeout=240h",
    "--raft-write-timeout=240h",
    // The writes of a round reach the archive within that round.
    "--archive-interval=500ms",
    // These suit a busy machine and unoptimized binaries.
    long_timeouts::LONG_ELECTION_TIMEOUT_FLAG,
    "--heartbeat-interval=200",
    "--bcrypt-cost=4",
];

/// Three members that are never restarted, with their clients, their clock and their archive.
pub(super) struct Testbed {
    pub(super) load: ChurnLoad,
    pub(super) cluster: ProcessCluster,
    /// What the test has found wrong so far. It goes on, because one run should show all faults.
    pub(super) findings: Vec<String>,
    clock: MemberClock,
    round_count: usize,
    round_start: Instant,
    /// Holds the clock and the archive. Declared last, so that it outlives the members.
    directory: TestDirectory,
}

impl Testbed {
    pub(super) fn start(archive_retention: Duration) -> Testbed {
        let directory = TestDirectory::new("endurance-archive");
        let clock = MemberClock::new(directory.path());
        let mut spec = ClusterSpec::unmixed("endurance", EtcdKind::Mainstay, VOTERS.len())
            .with_mutual_tls()
            .flag(&format!("--archive-url=file://{}/archive", directory.path().display()))
            .flag(&format!("--archive-retention={}s", archive_retention.as_secs()));
        spec.flags.extend(MEMBER_FLAGS.map(str::to_owned));
        spec.env_vars = clock.env_vars();

        let mut cluster = spec.create();
        for member in VOTERS {
            let audit_dir = audit_dir(&cluster, member);
            fs::create_dir(&audit_dir).expect("the directory is writable");
            let flag = format!("--audit-log-path={}/audit.log", audit_dir.display());
            cluster.nodes[member].add_flag(&flag);
            cluster.nodes[member].add_flag("--audit-log-maxsize=1");
            cluster.nodes[member].add_flag("--audit-log-maxbackup=1");
        }
        cluster.start_members();
        clock.assert_used_by(cluster.nodes[0].pid().expect("the member is running"));

        let endpoints = cluster.nodes.iter().map(|node| node.endpoint()).collect();
        let load = ChurnLoad::start(endpoints, cluster.client_options());
        let findings = Vec::new();
        let round_start = Instant::now();
        Testbed { load, cluster, findings, clock, round_count: 0, round_start, directory }
    }

    pub(super) fn archive_dir(&self) -> PathBuf {
        self.directory.path().join("archive")
    }

    /// Advances the clocks by `length`, and runs the clients once.
    pub(super) fn run_round(&mut self, length: Duration) {
        self.pace();
        self.round_start = Instant::now();
        // Each jump ends an interval of the members' statistics, which keep up to 360 intervals.
        // With two jumps per round, they are full well before the middle of a soak.
        self.jump(length / 2);
        self.jump(length / 2);
        self.load.run_round(self.round_count);
        self.round_count += 1;
    }

    /// Advances the clocks, and waits until the archive has noticed.
    fn jump(&mut self, length: Duration) {
        self.clock.advance(length);
        let archive_dir = self.archive_dir();
        // The last object was written either before the jump, or after it.
        let middle_of_jump = self.clock.now() - length / 2;
        self.cluster.eventually("the archive has an object from after the jump", |_| {
            ArchiveSample::take(&archive_dir)
                .last_written_at()
                .filter(|time| *time > middle_of_jump)
        });
    }

    fn pace(&self) {
        std::thread::sleep(ROUND_REAL_TIME_MIN.saturating_sub(self.round_start.elapsed()));
    }

    /// Changes the leader and the certificate, maintains one member, and adds and removes a learner.
    pub(super) fn run_daily_operations(&mut self, day: usize) {
        let next_leader = (self.cluster.wait_for_leader() + 1) % VOTERS.len();
        self.cluster.move_leader(next_leader);
        self.load.run_maintenance(day % VOTERS.len());
        self.add_and_remove_learner(next_leader);
        self.cluster.renew_certificate();
    }

    fn add_and_remove_learner(&mut self, leader: usize) {
        let cluster = &mut self.cluster;
        let learner = cluster.new_node(EtcdKind::Mainstay);
        let peer_urls = [cluster.nodes[learner].peer_url()];
        // A request that fails may still take effect, so only the list of members counts.
        let find_learner = |cluster: &ProcessCluster| {
            let members = cluster.list_members(leader).ok()?;
            Some(members.into_iter().find(|member| member.peer_ur_ls == peer_urls))
        };
        let added_member = cluster.eventually("the learner is added", |cluster| {
            let _ = cluster.add_member(leader, learner, true);
            find_learner(cluster)?
        });
        cluster.nodes[learner].id = added_member.id;

        cluster.join(learner, &VOTERS);
        cluster.eventually("the learner has caught up", |cluster| cluster.status(learner).ok());
        let label = format!("=\"{}\"", MemberId(added_member.id));
        assert!(scrape(cluster, leader).contains(&label), "no series has the label {label}");

        cluster.eventually("the learner is removed", |cluster| {
            let _ = cluster.remove_member(leader, learner);
            find_learner(cluster)?.is_none().then_some(())
        });
        cluster.nodes[learner].kill();
        fs::remove_dir_all(cluster.nodes[learner].data_dir()).expect("the directory is writable");
    }

    /// Records the members that still report metrics about a learner.
    pub(super) fn check_metrics_of_removed_members(&mut self) {
        let learners = &self.cluster.nodes[VOTERS.len()..];
        let labels: Vec<String> =
            learners.iter().map(|node| format!("=\"{}\"", MemberId(node.id))).collect();
        for member in VOTERS {
            let page = scrape(&mut self.cluster, member);
            let is_stale = |line: &&str| labels.iter().any(|label| line.contains(label));
            if let Some(line) = page.lines().find(is_stale) {
                self.findings.push(format!("m{} reports a removed member: {line}", member + 1));
            }
        }
    }

    /// Measures the cluster at the end of a round.
    pub(super) fn sample(&mut self) -> Sample {
        self.pace();
        Sample {
            members: VOTERS.map(|member| MemberSample::take(&mut self.cluster, member)).into(),
            archive: ArchiveSample::take(&self.archive_dir()),
            progress_notification_count: self.load.progress_notification_count,
        }
    }
}

pub(super) fn audit_dir(cluster: &ProcessCluster, member: usize) -> PathBuf {
    cluster.nodes[member].data_dir().with_extension("audit")
}
