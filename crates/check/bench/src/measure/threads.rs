//! Reads per-thread CPU time and context switches from `/proc/PID/task`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::measure::process::parse_proc_field;

/// Identifies the threads whose costs are added together in the report.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ThreadGroup {
    /// "leader", "followers", or "server" for a single member.
    pub(crate) member_role: &'static str,
    pub(crate) thread_name: String,
}

/// The resources that a thread group uses per operation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ThreadCost {
    pub(crate) cpu_us: f64,
    /// Voluntary context switches: how often a thread went to sleep.
    pub(crate) context_switches: f64,
}

#[derive(Clone, Debug)]
struct ThreadStats {
    group: ThreadGroup,
    cpu_ns: u64,
    context_switches: u64,
}

/// The counters of a set of threads at one point in time, keyed by thread ID.
#[derive(Clone, Debug, Default)]
pub(crate) struct ThreadSnapshot(BTreeMap<u64, ThreadStats>);

impl ThreadSnapshot {
    /// Reads all threads of these processes. If they form a cluster, `leader_pid` is its leader.
    pub(crate) fn read(pids: &[u32], leader_pid: Option<u32>) -> ThreadSnapshot {
        let mut threads = BTreeMap::new();
        for pid in pids {
            let role = match leader_pid {
                None => "server",
                Some(leader_pid) if leader_pid == *pid => "leader",
                Some(_) => "followers",
            };
            let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { continue };
            threads
                .extend(tasks.flatten().filter_map(|task| read_thread_stats(&task.path(), role)));
        }
        ThreadSnapshot(threads)
    }

    /// Returns the cost per operation since `baseline`. Threads that have exited are not counted.
    pub(crate) fn costs_since(
        &self,
        baseline: &ThreadSnapshot,
        operations: f64,
    ) -> BTreeMap<ThreadGroup, ThreadCost> {
        let mut costs = BTreeMap::<ThreadGroup, ThreadCost>::new();
        for (thread_id, thread) in &self.0 {
            let previous_stats = baseline.0.get(thread_id);
            let previous_cpu_ns = previous_stats.map_or(0, |stats| stats.cpu_ns);
            let previous_switches = previous_stats.map_or(0, |stats| stats.context_switches);

            let cost = costs.entry(thread.group.clone()).or_default();
            cost.cpu_us += thread.cpu_ns.saturating_sub(previous_cpu_ns) as f64 / 1e3 / operations;
            cost.context_switches +=
                thread.context_switches.saturating_sub(previous_switches) as f64 / operations;
        }
        costs
    }
}

/// Returns the ID and the counters of the thread that `directory` describes.
fn read_thread_stats(directory: &Path, role: &'static str) -> Option<(u64, ThreadStats)> {
    let status = fs::read_to_string(directory.join("status")).ok()?;
    let name = status.lines().find_map(|line| line.strip_prefix("Name:"))?.trim();
    // The first field of `schedstat` is the CPU time in nanoseconds, whereas `stat` only has
    // ticks. Some kernels lack the file.
    let schedstat = fs::read_to_string(directory.join("schedstat")).unwrap_or_default();

    let thread = ThreadStats {
        group: ThreadGroup { member_role: role, thread_name: name.to_owned() },
        cpu_ns: parse_proc_field(&schedstat, ""),
        context_switches: parse_proc_field(&status, "voluntary_ctxt_switches:"),
    };
    Some((parse_proc_field(&status, "Pid:"), thread))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_group_cost_includes_new_threads_but_not_exited_ones() {
        let group = ThreadGroup { member_role: "followers", thread_name: "log".to_owned() };
        let thread_stats = |cpu_ns, context_switches| ThreadStats {
            group: group.clone(),
            cpu_ns,
            context_switches,
        };
        let first_snapshot =
            ThreadSnapshot([(1, thread_stats(1_000, 10)), (2, thread_stats(9_000, 90))].into());
        let second_snapshot =
            ThreadSnapshot([(1, thread_stats(4_000, 14)), (3, thread_stats(2_000, 2))].into());

        let expected_cost = ThreadCost { cpu_us: 2.5, context_switches: 3.0 };
        assert_eq!(
            second_snapshot.costs_since(&first_snapshot, 2.0),
            [(group, expected_cost)].into()
        );
    }
}
