//! Determines the memory limit, and charges the key index to the memory budget.

use std::sync::Arc;
use std::time::Duration;

use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryBudget};
use mainstay_limits::{ClientLimits, LimitOverrides};
use mainstay_member_runtime::MemberHandle;

/// How often the memory usage of the key index is updated.
const INDEX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The unit suffixes of `GOMEMLIMIT` (see Go's `runtime` package), with their powers of two.
const GOMEMLIMIT_UNITS: [(&str, u32); 6] =
    [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40), ("B", 0), ("", 0)];

/// Creates the limits and the memory budget of a member or proxy. The memory limit defaults to that
/// of the process. `GOMEMLIMIT` is honored as well, because existing etcd manifests set it.
pub fn create_budget(overrides: &LimitOverrides) -> Arc<MemoryBudget> {
    let go_limit = std::env::var("GOMEMLIMIT").ok().and_then(|value| limit_from_gomemlimit(&value));
    let process_limit = mainstay_env_os::memory_limit().into_iter().chain(go_limit).min();
    let budget = MemoryBudget::new(ClientLimits::new(overrides, process_limit));

    tracing::info!("memory-limit-bytes" = budget.limit(), "set the memory budget");
    Arc::new(budget)
}

/// Charges the key index, leases and auth data to the budget, and warns as they grow beyond half
/// of it. Never returns.
pub(crate) async fn track_index_memory(member: MemberHandle, budget: Arc<MemoryBudget>) {
    let mut memory_reservation =
        ClientBudget::new(&budget, "").force_reserve(MemoryAccount::Index, 0);
    let mut last_measured_change_count = 0;
    let mut index_bytes = 0;
    let mut warning_threshold = budget.shared_bytes() / 2;

    loop {
        let key_index = member.view().key_index().clone();
        // Measure the index again only if its change count has moved by more than 1/64.
        if key_index.change_count().abs_diff(last_measured_change_count)
            > last_measured_change_count / 64
        {
            last_measured_change_count = key_index.change_count();
            index_bytes = key_index.memory_bytes();
        }
        drop(key_index);

        let total_bytes =
            index_bytes + member.lease_table().memory_bytes() + member.auth().memory_bytes();
        memory_reservation.resize(total_bytes);
        if total_bytes > warning_threshold {
            warning_threshold = total_bytes + budget.shared_bytes() / 8;
            tracing::warn!(
                "index-bytes" = total_bytes,
                "budget-bytes" = budget.shared_bytes(),
                "the key index and the leases use more than half of the memory budget; compact, \
                 delete keys, or raise the memory limit"
            );
        }

        tokio::time::sleep(INDEX_POLL_INTERVAL).await;
    }
}

/// Converts a `GOMEMLIMIT` value to a limit of at least 128 MiB. A small value only makes upstream
/// collect garbage more often, so it must not cause this member to reject ordinary calls.
fn limit_from_gomemlimit(value: &str) -> Option<u64> {
    parse_gomemlimit(value).map(|bytes| bytes.max(128 << 20))
}

/// Parses a `GOMEMLIMIT` value into bytes. Returns `None` for `off` and for malformed values.
fn parse_gomemlimit(value: &str) -> Option<u64> {
    let (number, shift) = GOMEMLIMIT_UNITS
        .iter()
        .find_map(|(unit, shift)| Some((value.strip_suffix(unit)?, shift)))?;
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gomemlimit_parser_rejects_decimal_units() {
        let limits = ["512MiB", "2GiB", "7B", "1000", "off", "1MB", ""].map(parse_gomemlimit);
        assert_eq!(limits, [Some(512 << 20), Some(2 << 30), Some(7), Some(1000), None, None, None]);
    }

    #[test]
    fn gomemlimit_below_128_mib_is_raised_to_128_mib() {
        assert_eq!(["0", "1GiB"].map(limit_from_gomemlimit), [Some(128 << 20), Some(1 << 30)]);
    }
}
