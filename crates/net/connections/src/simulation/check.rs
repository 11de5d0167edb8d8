//! The claims of `docs/design/memory.md`, as properties of a simulated history.

use std::time::Duration;

use mainstay_types::limits::{PROPOSAL_WINDOW_BYTES, STALL_SECONDS_MAX};

use super::member::{Closing, ClosingCause, History};
use super::scenario::Scenario;

/// Returns a line for each property that `history` violates, which begins with its name.
pub(super) fn find_violations(scenario: &Scenario, history: &History) -> Vec<String> {
    let mut violations = Vec::new();
    let mut check =
        |holds: bool, description: String| violations.extend((!holds).then_some(description));

    let percent = history.peak_bytes * 100 / scenario.limit;
    check(history.peak_bytes < scenario.limit, format!("limit: the member used {percent}%"));
    check(history.deadlock.is_none(), format!("deadlock: {:?}", history.deadlock));
    check(history.leaked_bytes == 0, format!("leak: {} bytes stay reserved", history.leaked_bytes));

    let wrong_closing = history.closings.iter().find(|closing| !is_justified(scenario, closing));
    check(wrong_closing.is_none(), format!("closing: {wrong_closing:?}"));

    let is_undisturbed = history.refusals.is_empty() && history.closings.is_empty();
    let refusals = &history.refusals;
    let closings = history.closings.len();
    check(
        is_undisturbed || !demand_fits(scenario),
        format!("refusal: the demand fits, but there were {refusals:?} and {closings} closings"),
    );

    // Calls cannot wait, so all but the first four are refused when memory is full.
    let may_be_refused = |percent: usize| scenario.light_client.call_count > 4 && percent >= 90;
    let mut refusal_percents = history.light_refusal_percents.iter();
    let wrong_percent = refusal_percents.find(|percent| !may_be_refused(**percent));
    check(wrong_percent.is_none(), format!("light client: it was refused at {wrong_percent:?}%"));
    let latency = history.light_latency_max;
    let bound = light_latency_bound(scenario);
    check(latency <= bound, format!("light client: it waited {latency:?}, not {bound:?}"));
    violations
}

/// Returns whether all calls fit below the level of pressure, at which waiting begins.
fn demand_fits(scenario: &Scenario) -> bool {
    scenario.demand_bytes() <= scenario.limit / 100 * 81
}

fn is_justified(scenario: &Scenario, closing: &Closing) -> bool {
    match closing.cause {
        ClosingCause::Budget { used_bytes, own_bytes, largest_open_bytes } => {
            used_bytes >= scenario.limit / 10 * 9 && own_bytes >= largest_open_bytes
        }
        ClosingCause::Connection { is_frozen, age } => {
            is_frozen && age >= Duration::from_secs(STALL_SECONDS_MAX)
        }
    }
}

/// A light client's write follows the proposals that the window has admitted. Nothing here depends
/// on the other clients.
fn light_latency_bound(scenario: &Scenario) -> Duration {
    let window_bytes = PROPOSAL_WINDOW_BYTES.min((scenario.limit - scenario.base_bytes) as u64 / 2);
    let window_time = window_bytes as f64 / scenario.disk_bytes_per_second as f64;
    Duration::from_secs_f64(window_time) + 2 * scenario.tick_delay + Duration::from_millis(500)
}

/// How many seeds have reached each situation in which a property can fail.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    seeds: usize,
    with_demand_that_fits: usize,
    with_waiting: usize,
    with_refusals: usize,
    with_closing_of_largest: usize,
    with_closing_of_stalled: usize,
    peak_percent: usize,
    /// On the fastest disk, where the window takes a sixth of a second.
    light_latency_max: Duration,
}

impl Coverage {
    pub(super) fn add(&mut self, scenario: &Scenario, history: &History) {
        let is_by_budget = |closing: &Closing| matches!(closing.cause, ClosingCause::Budget { .. });
        self.seeds += 1;
        self.with_demand_that_fits += usize::from(demand_fits(scenario));
        self.with_waiting += usize::from(history.had_waiters);
        self.with_refusals += usize::from(!history.refusals.is_empty());
        self.with_closing_of_largest += usize::from(history.closings.iter().any(is_by_budget));
        self.with_closing_of_stalled += usize::from(!history.closings.iter().all(is_by_budget));
        self.peak_percent = self.peak_percent.max(history.peak_bytes * 100 / scenario.limit);
        if scenario.disk_bytes_per_second >= 400 << 20 && scenario.tick_delay.is_zero() {
            self.light_latency_max = self.light_latency_max.max(history.light_latency_max);
        }
    }

    pub(super) fn assert_complete(&self) {
        let counts = [
            self.with_demand_that_fits,
            self.with_waiting,
            self.with_refusals,
            self.with_closing_of_largest,
            self.with_closing_of_stalled,
        ];
        assert!(counts.iter().all(|count| *count >= self.seeds / 100), "{self:#?}");
    }
}
