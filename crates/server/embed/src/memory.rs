//! Charges the key index to the memory budget.

use std::sync::Arc;
use std::time::Duration;

use mainstay_limits::memory::{ClientBudget, MemoryAccount, MemoryBudget};
use mainstay_member_runtime::MemberHandle;

/// How often the memory usage of the key index is updated.
const INDEX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Charges the key index, leases and auth data to the budget, and warns as they grow beyond half
/// of it. Never returns.
pub(crate) async fn track_index_memory(member: MemberHandle, budget: Arc<MemoryBudget>) {
    let mut memory_reservation =
        ClientBudget::new(&budget, "").force_reserve(MemoryAccount::Index, 0);
    let mut last_measured_change_count = 0;
    let mut index_bytes = 0;
    let mut warning_threshold = budget.pressure_threshold() / 2;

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
            warning_threshold = total_bytes + budget.pressure_threshold() / 8;
            tracing::warn!(
                "index-bytes" = total_bytes,
                "budget-bytes" = budget.pressure_threshold(),
                "the key index and the leases use more than half of the memory budget; compact, \
                 delete keys, or raise the memory limit"
            );
        }

        tokio::time::sleep(INDEX_POLL_INTERVAL).await;
    }
}
