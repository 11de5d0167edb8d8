//! The work of building up and draining a backlog is linear in its length.
//!
//! Valgrind counts the instructions, so the result does not depend on the machine's load.

use std::process::Command;

use bytes::Bytes;
use mainstay_raft_node::RaftInput;
use mainstay_types::MemberId;

use crate::cluster::TestCluster;

/// In the process that Valgrind runs, this variable holds the number of writes.
const WRITE_COUNT_VARIABLE: &str = "BACKLOG_WRITE_COUNT";

/// Proposes writes one by one while all disks stall, and then lets the disks catch up.
fn stall_and_recover(write_count: u64) {
    let mut cluster = TestCluster::with_config(3, |config| {
        config.raft.max_unapplied_bytes = u64::MAX;
        config.snapshot_count = u64::MAX;
    });
    cluster.run_ticks(40);
    let leader = cluster.leader();
    let members: Vec<MemberId> = cluster.members.keys().copied().collect();
    let applied_count = cluster.applied[&leader].len();

    cluster.stalled_disks = members.clone();
    for id in 1..=write_count {
        let data = Bytes::from(id.to_string());
        let member = members[id as usize % members.len()];
        cluster.feed(member, RaftInput::Propose { id, data, patience_ticks: None });
        cluster.deliver_messages();
    }

    cluster.stalled_disks.clear();
    for (member, write_id) in std::mem::take(&mut cluster.last_stalled_writes) {
        cluster.feed(member, RaftInput::Persisted(write_id));
    }
    cluster.run_ticks(40);
    assert_eq!(cluster.applied[&leader].len() - applied_count, write_count as usize);
}

/// Runs the current test again under Valgrind, and returns the number of its instructions.
fn count_instructions(write_count: u64) -> u64 {
    let test_binary = std::env::current_exe().expect("a running test has a path");
    let thread = std::thread::current();
    let output = Command::new("valgrind")
        .args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"])
        .arg(test_binary)
        .args(["--ignored", "--exact", thread.name().expect("a test's thread has its name")])
        .env(WRITE_COUNT_VARIABLE, write_count.to_string())
        .output()
        .expect("this test needs Valgrind, which .ci/tools installs");

    let report = String::from_utf8_lossy(&output.stderr);
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    let line = report.lines().find_map(|line| line.split_once("refs:"));
    let (_, count) = line.unwrap_or_else(|| panic!("no count of instructions: {report}"));
    count.trim().replace(',', "").parse().expect("the count is a number")
}

#[test]
#[ignore = "needs Valgrind"]
fn recovery_from_stalled_disks_takes_linear_work() {
    if let Ok(write_count) = std::env::var(WRITE_COUNT_VARIABLE) {
        return stall_and_recover(write_count.parse().expect("the variable is a number"));
    }

    let short_backlog_work = count_instructions(5_000);
    let long_backlog_work = count_instructions(20_000);
    // Four times as many writes may cost slightly more each, because some maps are trees.
    let ratio = long_backlog_work as f64 / short_backlog_work as f64;
    eprintln!("the ratio is {ratio:.2}");
    assert!((3.0..4.3).contains(&ratio), "{long_backlog_work} / {short_backlog_work} = {ratio}");
}
