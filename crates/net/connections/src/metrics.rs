//! Metrics for the memory budget and for clients rejected by a limit.

use mainstay_limits::memory::{MemoryAccount, MemoryBudget};
use mainstay_limits::{Limit, REFUSALS_METRIC, REFUSALS_METRIC_HELP};
use mainstay_metrics::{MetricSample, MetricsTable, Type};

/// Adds the rejection counters and the memory budget gauges to `table`.
pub fn add_limit_metrics(table: &mut MetricsTable, budget: &MemoryBudget) {
    let sample_refusals = |limit: &Limit| {
        let refusals = budget.client_limits().refusals(*limit);
        MetricSample::Value(vec![("reason", limit.name().to_owned())], refusals as f64)
    };
    table.add(
        Type::Counter,
        REFUSALS_METRIC,
        REFUSALS_METRIC_HELP,
        Limit::ALL.iter().map(sample_refusals).collect(),
    );

    let sample_accounts = |read_value: fn(&MemoryBudget, MemoryAccount) -> usize| {
        let sample_account = |account: MemoryAccount| {
            MetricSample::Value(
                vec![("account", account.name().to_owned())],
                read_value(budget, account) as f64,
            )
        };
        MemoryAccount::ALL.map(sample_account).into()
    };

    let help = "Bytes reserved in each account of the memory budget.";
    table.add(
        Type::Gauge,
        "mainstay_memory_bytes",
        help,
        sample_accounts(MemoryBudget::used_bytes),
    );

    let help = "Number of reservations waiting in each account of the memory budget.";
    table.add(
        Type::Gauge,
        "mainstay_memory_waiting",
        help,
        sample_accounts(MemoryBudget::waiter_count),
    );

    let help = "Memory use in bytes at which large requests and responses start to wait.";
    let samples = vec![MetricSample::Value(Vec::new(), budget.pressure_threshold() as f64)];
    table.add(Type::Gauge, "mainstay_memory_budget_bytes", help, samples);

    let help = "Measured bytes of memory that the kernel cannot reclaim.";
    let samples = vec![MetricSample::Value(Vec::new(), budget.measured_bytes() as f64)];
    table.add(Type::Gauge, "mainstay_memory_used_bytes", help, samples);
}
