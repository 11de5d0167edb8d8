//! Connects the memory budget to the measurements of this process.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstay_env_os::{ProcessMemory, heap, threads};
use mainstay_limits::memory::{MemoryAccount, MemoryBudget, MemoryMeter};
use mainstay_limits::{ClientLimits, Limit, LimitOverrides};

/// Creates the limits and the memory budget of a member or proxy. `purge` makes the allocator
/// return its free memory to the kernel.
pub fn create_budget(overrides: &LimitOverrides, purge: fn()) -> Arc<MemoryBudget> {
    let limits = ClientLimits::new(overrides, mainstay_env_os::memory_limit());
    let budget = match ProcessMemory::open(overrides.get(Limit::Memory)) {
        Ok(memory) => MemoryBudget::new(limits, Box::new(ProcessMeter { memory, purge })),
        Err(error) => {
            tracing::warn!(%error, "cannot read /proc, so memory use is estimated, not measured");
            let limit = limits.get_usize(Limit::Memory);
            MemoryBudget::with_limit(limits, limit)
        }
    };

    tracing::info!("memory-limit-bytes" = budget.limit(), "set the memory budget");
    Arc::new(budget)
}

/// Starts the `memory` thread, which keeps `budget` up to date until its thread group is canceled.
///
/// # Errors
/// Fails if the thread cannot be spawned.
pub fn start_memory_thread(budget: Arc<MemoryBudget>) -> io::Result<()> {
    let monitor_memory = move || {
        let mut logged_limit = budget.limit();
        let mut collected_at = Instant::now();
        while threads::sleep(budget.tick()).is_ok() {
            if collected_at.elapsed() >= collection_interval(&budget) {
                collected_at = Instant::now();
                heap::request_collection();
            }
            if budget.limit() != logged_limit {
                logged_limit = budget.limit();
                tracing::info!("memory-limit-bytes" = logged_limit, "the memory limit has changed");
            }
        }
    };
    threads::spawn("memory", monitor_memory).map(drop)
}

/// Returns how often the threads should collect their heaps, which wakes all of them.
fn collection_interval(budget: &MemoryBudget) -> Duration {
    if budget.is_under_pressure() || budget.is_contended(MemoryAccount::Responses) {
        Duration::from_millis(50)
    } else if budget.measured_bytes() > budget.limit() / 4 {
        Duration::from_millis(500)
    } else {
        Duration::from_secs(3)
    }
}

#[derive(Debug)]
struct ProcessMeter {
    memory: ProcessMemory,
    purge: fn(),
}

impl MemoryMeter for ProcessMeter {
    fn used_bytes(&self) -> usize {
        self.memory.used_bytes() as usize
    }

    fn purge(&self) {
        (self.purge)();
    }

    fn refresh(&self) -> usize {
        let limit = self.memory.refresh() as usize;
        // Memory that the allocator only keeps for reuse must not be mistaken for pressure.
        if self.used_bytes() > limit / 4 {
            self.purge();
        }
        limit
    }
}
