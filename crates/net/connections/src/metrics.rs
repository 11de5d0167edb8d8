//! The metrics of the memory budget and of refusals.

use mainstay_limits::memory::{Account, Budget};
use mainstay_limits::{Limit, METRIC, METRIC_HELP};
use mainstay_metrics::{Sample, Table, Type};

/// Adds the metrics.
pub fn report_limits(table: &mut Table, budget: &Budget) {
    let refusals =
        |it: &Limit| Sample::Value(vec![("reason", it.name().to_owned())], it.refusals() as f64);
    table.add(Type::Counter, METRIC, METRIC_HELP, Limit::ALL.iter().map(refusals).collect());
    let by_account = |value: fn(&Budget, Account) -> usize| {
        let sample = |it: Account| {
            Sample::Value(vec![("account", it.name().to_owned())], value(budget, it) as f64)
        };
        Account::ALL.map(sample).into()
    };
    let help = "Bytes reserved in each account of the memory budget.";
    table.add(Type::Gauge, "mainstay_memory_bytes", help, by_account(Budget::used));
    let help = "Number of reservations waiting in each account of the memory budget.";
    table.add(Type::Gauge, "mainstay_memory_waiting", help, by_account(Budget::waiting));
    let help = "Bytes of the memory limit that the key index and clients share.";
    let shared = vec![Sample::Value(Vec::new(), budget.shared() as f64)];
    table.add(Type::Gauge, "mainstay_memory_budget_bytes", help, shared);
}
