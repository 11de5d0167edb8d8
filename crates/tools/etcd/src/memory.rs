//! Finds the memory limit of the process, and counts the key index in its budget.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use mainstay_limits::Limit;
use mainstay_limits::memory::{Account, Budget, Client};
use mainstay_member_runtime::Handle;

/// Interval at which the memory of the key index is counted.
const INDEX_INTERVAL: Duration = Duration::from_secs(1);

/// Units of `GOMEMLIMIT` (Go, package `runtime`), with their powers of two.
const UNITS: [(&str, u32); 6] =
    [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40), ("B", 0), ("", 0)];

/// The budget of this process, once `--limits` is applied. `GOMEMLIMIT` counts too, because
/// manifests of etcd set it.
pub(crate) static BUDGET: LazyLock<Arc<Budget>> = LazyLock::new(|| {
    if Limit::Memory.get() == 0 {
        let wished = std::env::var("GOMEMLIMIT").ok().and_then(|text| wished_limit(&text));
        let found = mainstay_env_os::memory_limit().into_iter().chain(wished).min();
        Limit::Memory.set(found.unwrap_or(Budget::default().limit() as u64));
    }
    tracing::info!("memory-limit-bytes" = Limit::Memory.get(), "set the memory budget");
    mainstay_allocator::fit_to_limit(Limit::Memory.get());
    Arc::new(Budget::new(Limit::Memory.size()))
});

/// Keeps the key index, the leases and the users counted in the budget, and warns while
/// they grow beyond half of it. Never returns.
pub(crate) async fn count_index(member: Handle) {
    let mut counted = Client::new(&BUDGET, "").count(Account::Index, 0);
    let mut changes = 0;
    let mut index_bytes = 0;
    let mut warns_at = BUDGET.shared() / 2;
    loop {
        let index = member.view().key_index().clone();
        if index.changes().abs_diff(changes) > changes / 64 {
            (changes, index_bytes) = (index.changes(), index.memory_bytes());
        }
        drop(index);
        let bytes = index_bytes + member.lease_table().memory_bytes() + member.auth().bytes();
        counted.resize(bytes);
        if bytes > warns_at {
            warns_at = bytes + BUDGET.shared() / 8;
            tracing::warn!(
                "index-bytes" = bytes,
                "budget-bytes" = BUDGET.shared(),
                "the key index and the leases use more than half of the memory budget; compact, \
                 delete keys, or raise the memory limit"
            );
        }
        tokio::time::sleep(INDEX_INTERVAL).await;
    }
}

/// Returns the limit for a value of `GOMEMLIMIT`. etcd serves under any value, and only collects
/// garbage more often, so a small one must not make this member refuse ordinary calls.
fn wished_limit(text: &str) -> Option<u64> {
    parse_go_limit(text).map(|bytes| bytes.max(128 << 20))
}

/// Returns the bytes of a value of `GOMEMLIMIT`, or `None` for `off` and anything malformed.
fn parse_go_limit(text: &str) -> Option<u64> {
    let (number, shift) =
        UNITS.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))?;
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_go_has_binary_units() {
        let parsed = ["512MiB", "2GiB", "7B", "1000", "off", "1MB", ""].map(parse_go_limit);
        assert_eq!(parsed, [Some(512 << 20), Some(2 << 30), Some(7), Some(1000), None, None, None]);
        assert_eq!(["0", "1GiB"].map(wished_limit), [Some(128 << 20), Some(1 << 30)]);
    }
}
