//! Metrics for the memory budget and for clients rejected by a limit.

use mainstay_limits::memory::{Account, Budget};
use mainstay_limits::{Limit, METRIC, METRIC_HELP};
use mainstay_metrics::{Sample, Table, Type};

/// Adds the rejection counters and the memory budget gauges to `table`.
// RENAME report_limits=add_limit_metrics
pub fn report_limits(table: &mut Table, budget: &Budget) {
    let sample_refusals = |limit: &Limit| {
        Sample::Value(vec![("reason", limit.name().to_owned())], limit.refusals() as f64)
    };
    table.add(Type::Counter, METRIC, METRIC_HELP, Limit::ALL.iter().map(sample_refusals).collect());

    let sample_accounts = |read_value: fn(&Budget, Account) -> usize| {
        let sample_account = |account: Account| {
            Sample::Value(
                vec![("account", account.name().to_owned())],
                read_value(budget, account) as f64,
            )
        };
        Account::ALL.map(sample_account).into()
    };

    let help = "Bytes reserved in each account of the memory budget.";
    table.add(Type::Gauge, "mainstay_memory_bytes", help, sample_accounts(Budget::used));

    let help = "Number of reservations waiting in each account of the memory budget.";
    table.add(Type::Gauge, "mainstay_memory_waiting", help, sample_accounts(Budget::waiting));

    let help = "Bytes of the memory limit that the key index and clients share.";
    let samples = vec![Sample::Value(Vec::new(), budget.shared() as f64)];
    table.add(Type::Gauge, "mainstay_memory_budget_bytes", help, samples);
}
