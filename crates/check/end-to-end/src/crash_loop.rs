//! Crash tests, which repeatedly start a member and kill it with SIGKILL.

use crate::LaunchSpec;
use crate::load::{Load, LoadOptions};

const WRITER_COUNT: usize = 16;

/// For each of `write_counts`, kills the member under load after that many acknowledged writes,
/// restarts it and verifies its data. Returns the total number of acknowledged writes.
///
/// # Panics
/// Panics if the member does not start or its data fails verification.
pub fn run_crash_loop(
    seed: u64,
    spec: &LaunchSpec,
    write_counts: impl IntoIterator<Item = usize>,
) -> usize {
    let load = Load::new(LoadOptions::bursts(seed, WRITER_COUNT));
    let mut member = spec.run();
    let mut acknowledged = 0;
    for (kill_index, write_count) in write_counts.into_iter().enumerate() {
        let endpoint = member.endpoint();
        load.run_burst(&endpoint, write_count, || member.kill()).expect("the member is reachable");

        member = spec.run();
        let phase = format!("seed {seed}, kill {kill_index}");
        let report = member.verify_load(&load, &phase);
        eprintln!("{phase}: {report:?}");
        acknowledged += report.acknowledged;
    }
    member.stop();
    acknowledged
}
