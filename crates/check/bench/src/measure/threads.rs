//! CPU time and context switches of the threads of servers, from `/proc/PID/task`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::measure::process::field;

/// Role of a member, and the name of some of its threads.
pub(crate) type Group = (&'static str, String);

/// Cost of the threads of a group for one operation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Cost {
    pub(crate) cpu_us: f64,
    /// Voluntary context switches: how often a thread went to sleep.
    pub(crate) switches: f64,
}

#[derive(Clone, Debug)]
struct Thread {
    group: Group,
    cpu_ns: u64,
    switches: u64,
}

/// Counters of threads at one moment, by thread id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Threads(BTreeMap<u64, Thread>);

impl Threads {
    /// Reads all threads of these processes. `leader` is one of them, if they are a cluster.
    pub(crate) fn read(pids: &[u32], leader: Option<u32>) -> Threads {
        let mut threads = BTreeMap::new();
        for pid in pids {
            let role = match leader {
                None => "server",
                Some(leader) if leader == *pid => "leader",
                Some(_) => "followers",
            };
            let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { continue };
            threads.extend(tasks.flatten().filter_map(|task| read_thread(&task.path(), role)));
        }
        Threads(threads)
    }

    /// Returns the costs since `before`. Threads that have ended meanwhile are missing.
    pub(crate) fn since(&self, before: &Threads, operations: f64) -> BTreeMap<Group, Cost> {
        let mut costs = BTreeMap::<Group, Cost>::new();
        for (id, now) in &self.0 {
            let (cpu_ns, switches) = before.0.get(id).map_or((0, 0), |t| (t.cpu_ns, t.switches));
            let cost = costs.entry(now.group.clone()).or_default();
            cost.cpu_us += now.cpu_ns.saturating_sub(cpu_ns) as f64 / 1e3 / operations;
            cost.switches += now.switches.saturating_sub(switches) as f64 / operations;
        }
        costs
    }
}

fn read_thread(directory: &Path, role: &'static str) -> Option<(u64, Thread)> {
    let status = fs::read_to_string(directory.join("status")).ok()?;
    let name = status.lines().find_map(|line| line.strip_prefix("Name:"))?.trim();
    // `schedstat` begins with nanoseconds, while `stat` only has ticks. Some kernels lack the file.
    let schedstat = fs::read_to_string(directory.join("schedstat")).unwrap_or_default();
    let thread = Thread {
        group: (role, name.to_owned()),
        cpu_ns: field(&schedstat, ""),
        switches: field(&status, "voluntary_ctxt_switches:"),
    };
    Some((field(&status, "Pid:"), thread))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_old_and_new_threads_of_one_name() {
        let group = ("followers", "log".to_owned());
        let thread = |cpu_ns, switches| Thread { group: group.clone(), cpu_ns, switches };
        let before = Threads([(1, thread(1_000, 10)), (2, thread(9_000, 90))].into());
        let after = Threads([(1, thread(4_000, 14)), (3, thread(2_000, 2))].into());
        let cost = Cost { cpu_us: 2.5, switches: 3.0 };
        assert_eq!(after.since(&before, 2.0), [(group, cost)].into());
    }
}
