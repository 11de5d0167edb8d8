//! The memory settings that apply to the whole process.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use mainstay_limits::LimitOverrides;
use mainstay_limits::memory::MemoryBudget;
use rustix::thread::{CapabilitySet, capabilities};

/// Creates the memory budget of the member or proxy.
pub(crate) fn create_budget(overrides: &LimitOverrides) -> Arc<MemoryBudget> {
    mainstay_env_os::heap::set_collector(mainstay_allocator::purge);
    mainstay_embed::binaries::create_budget(overrides, mainstay_allocator::purge)
}

/// Disables transparent huge pages, which the allocator requests wherever the system allows them.
///
/// Huge pages cost both latency and memory. The first access to one waits until the kernel has
/// zeroed 2 MiB, which takes 3 ms on a virtual machine whose host allocates memory on demand.
/// In addition, a third of the memory in huge pages is never used.
pub(crate) fn disable_huge_pages() {
    // A kernel without huge pages returns an error, which is harmless.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Locks the process's memory (`--memory-mlock`), so that no page is ever swapped out.
///
/// # Errors
///
/// Fails if `mlockall` fails or the amount of locked memory is limited, because every allocation
/// would fail once the member reached that limit.
pub(crate) fn lock_memory() -> anyhow::Result<()> {
    use rustix::mm::MlockAllFlags;

    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
    if limit.is_some() && !has_ipc_lock_capability() {
        bail!(
            "--memory-mlock needs an unlimited RLIMIT_MEMLOCK (ulimit -l, LimitMEMLOCK= \
                    of systemd) or the capability IPC_LOCK"
        );
    }

    // `ONFAULT` locks pages on first use, because the allocator reserves more than it needs.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    rustix::mm::mlockall(flags).map_err(|error| anyhow!("--memory-mlock: {error}"))
}

/// Returns whether the process has `CAP_IPC_LOCK`, which exempts it from `RLIMIT_MEMLOCK`.
fn has_ipc_lock_capability() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK))
}
