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
    let mut next_warning_bytes = 0;

    loop {
        let index_bytes = member.view_summary().index_bytes;
        let total_bytes =
            index_bytes + member.lease_table().memory_bytes() + member.auth().memory_bytes();
        memory_reservation.resize(total_bytes);
        if total_bytes > next_warning_bytes.max(budget.pressure_threshold() / 2) {
            next_warning_bytes = total_bytes + budget.pressure_threshold() / 8;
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
