//! Mainstay and upstream etcd take turns on one data directory, after a clean shutdown or
//! after SIGKILL under load. Both must return the same data.
//!
//! The directory is copied before each switch. The previous implementation restarts on the copy,
//! and both must recover the same state from the same files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::member_state::{MemberState, disarm_alarm, raise_alarm, read_state};
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_end_to_end::{
    EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamVersion, require_tool,
};
use mainstay_testing::gate_or_soak;

/// Number of times that a soak run swaps the implementation on one directory.
const SOAK_SWAP_COUNT: usize = 4;
/// Number of acknowledged operations between two swaps.
const OPERATIONS_PER_SWAP: usize = 250;

/// How a member is stopped before the other implementation takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopMode {
    Clean,
    Kill,
}

struct SwapFixture {
    directory: TestDirectory,
    load: Load,
    runtime: tokio::runtime::Runtime,
    gobolt: PathBuf,
    swap_number: usize,
}

impl SwapFixture {
    fn block_on<T>(&self, future: impl Future<Output = anyhow::Result<T>>) -> T {
        let swap_number = self.swap_number;
        self.runtime.block_on(future).unwrap_or_else(|error| panic!("swap {swap_number}: {error}"))
    }

    /// Starts the given implementation on the directory, at upstream's cluster version.
    fn start(spec: &LaunchSpec, kind: EtcdKind) -> StandaloneMember {
        let mut spec = spec.with_kind(kind).flag("--snapshot-count=100");
        if kind == EtcdKind::Mainstay {
            spec.flags.push(spec.upstream_version.initial_cluster_version_flag());
        }
        spec.run()
    }

    /// Writes to the member, then stops or kills it. For a clean shutdown, also verifies its data
    /// and returns its final state.
    fn run_load_and_stop(
        &self,
        member: StandaloneMember,
        stop_mode: StopMode,
    ) -> Option<MemberState> {
        let endpoint = member.endpoint();
        if stop_mode == StopMode::Kill {
            let result = self.load.run_burst(&endpoint, OPERATIONS_PER_SWAP, || member.kill());
            result.expect("the member is reachable");
            return None;
        }

        member.run_load(&self.load, OPERATIONS_PER_SWAP);
        member.verify_load(&self.load, &format!("before swap {}", self.swap_number));
        if self.swap_number.is_multiple_of(2) {
            self.block_on(raise_alarm(&endpoint));
        }
        let final_state = self.block_on(read_state(&member));
        member.stop();
        Some(final_state)
    }

    /// Starts both implementations on identical files. Returns the state that both report, and the
    /// new member, which takes over the directory.
    fn switch_implementation(
        &self,
        spec: &LaunchSpec,
        old_kind: EtcdKind,
    ) -> (MemberState, StandaloneMember) {
        let copy = self.directory.path().join(format!("copy-{}.etcd", self.swap_number));
        copy_dir_recursively(&spec.data_dir, &copy);
        self.check_db_integrity(&copy);
        let copy_spec = LaunchSpec { data_dir: copy, ..spec.clone() };
        let member = SwapFixture::start(&copy_spec, old_kind);
        let old_state = self.block_on(read_state(&member));
        member.stop();
        self.check_db_integrity(&copy_spec.data_dir);

        let new_kind = old_kind.other();
        let member = SwapFixture::start(spec, new_kind);
        let new_state = self.block_on(read_state(&member));
        let differences = new_state.differences(&old_state);
        assert_eq!(differences, "", "swap {}: {new_kind:?} after {old_kind:?}", self.swap_number);

        let report = member.verify_load(&self.load, &format!("swap {}", self.swap_number));
        eprintln!(
            "swap {}: {old_kind:?} to {new_kind:?}: {report:?}, {new_state}",
            self.swap_number
        );
        (new_state, member)
    }

    /// Checks the database's integrity with Go's bbolt.
    fn check_db_integrity(&self, data_dir: &Path) {
        let db = data_dir.join("member/snap/db");
        let copy = self.directory.path().join("checked.db");
        fs::copy(&db, &copy).unwrap_or_else(|error| panic!("{}: {error}", db.display()));
        let output =
            Command::new(&self.gobolt).arg("check").arg(&copy).output().expect("gobolt runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "swap {}: {}: {stderr}", self.swap_number, db.display());
    }
}

fn copy_dir_recursively(source: &Path, destination: &Path) {
    let status =
        Command::new("cp").arg("-a").arg(source).arg(destination).status().expect("cp runs");
    assert!(status.success(), "{} could not be copied", source.display());
}

/// Builds the command-line wrapper around Go's bbolt from the bolt crate's tests.
fn build_gobolt(directory: &Path) -> PathBuf {
    let go = require_tool("go");
    let program = directory.join("gobolt");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../../storage/bolt/tests/gobolt");
    let mut build = Command::new(go);
    let result = build.args(["build", "-o"]).arg(&program).arg(".").current_dir(source).status();
    assert!(result.is_ok_and(|status| status.success()), "gobolt must build");
    program
}

/// Lets both implementations take turns on a directory that `initial_kind` creates.
fn check_implementation_swaps(
    version: UpstreamVersion,
    initial_kind: EtcdKind,
    stop_mode: StopMode,
) {
    let directory = TestDirectory::new(&format!("swap-{initial_kind:?}-{stop_mode:?}"));
    let spec =
        LaunchSpec::new(initial_kind, &directory.path().join("m.etcd")).with_upstream(version);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let mut fixture = SwapFixture {
        load: Load::new(LoadOptions::bursts(SOAK_SWAP_COUNT as u64 + initial_kind as u64, 8)),
        runtime: runtime.expect("the runtime starts"),
        gobolt: build_gobolt(directory.path()),
        swap_number: 0,
        directory,
    };

    let mut kind = initial_kind;
    let mut member = SwapFixture::start(&spec, kind);
    for swap_number in 0..gate_or_soak(2, SOAK_SWAP_COUNT) {
        fixture.swap_number = swap_number;
        let final_state = fixture.run_load_and_stop(member, stop_mode);
        let (new_state, next_member) = fixture.switch_implementation(&spec, kind);
        assert_eq!(
            new_state.cluster_version,
            version.reported_cluster_version(),
            "the cluster version must not change"
        );
        if let Some(final_state) = final_state {
            assert_eq!(
                new_state.differences(&final_state),
                "",
                "swap {swap_number}: the state changed since the shutdown"
            );
        }

        fixture.block_on(disarm_alarm(&next_member.endpoint()));
        member = next_member;
        kind = kind.other();
    }

    assert!(has_snap_file(&spec.data_dir), "no startup used a .snap file");
    member.stop();
}

fn has_snap_file(data_dir: &Path) -> bool {
    let entries = fs::read_dir(data_dir.join("member/snap")).expect("the directory is readable");
    entries
        .flatten()
        .any(|entry| entry.path().extension().is_some_and(|extension| extension == "snap"))
}

#[test]
#[ignore = "soak: a variant of another test in this file"]
fn soak_mainstay_data_dir_swaps_to_upstream_and_back_after_clean_shutdown() {
    check_implementation_swaps(UpstreamVersion::from_env(), EtcdKind::Mainstay, StopMode::Clean);
}

#[test]
#[ignore = "needs upstream etcd and Go"]
fn mainstay_data_dir_swaps_to_upstream_and_back_after_sigkill() {
    check_implementation_swaps(UpstreamVersion::from_env(), EtcdKind::Mainstay, StopMode::Kill);
}

#[test]
#[ignore = "needs upstream etcd and Go"]
fn upstream_data_dir_swaps_to_mainstay_and_back_after_clean_shutdown() {
    check_implementation_swaps(UpstreamVersion::from_env(), EtcdKind::Upstream, StopMode::Clean);
}

#[test]
#[ignore = "soak: a variant of another test in this file"]
fn soak_upstream_data_dir_swaps_to_mainstay_and_back_after_sigkill() {
    check_implementation_swaps(UpstreamVersion::from_env(), EtcdKind::Upstream, StopMode::Kill);
}

#[test]
#[ignore = "needs upstream etcd and Go"]
fn etcd_3_5_data_dir_swaps_to_mainstay_and_back_after_sigkill() {
    check_implementation_swaps(UpstreamVersion::V3516, EtcdKind::Upstream, StopMode::Kill);
}
