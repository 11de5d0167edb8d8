//! Checks that every failed request is explained by an announced fault or by an election.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Checker, Rule};
use crate::load::history::{History, Request};

/// Maximum delay between the first and the last member learning of a new leader.
const LEADER_NOTICE_TIME: Duration = Duration::from_millis(500);
/// A pre-vote is plausible only after this long without a response: half the election timeout.
const PRE_VOTE_SILENCE_MIN: Duration = Duration::from_millis(500);
/// Maximum duration of an election on an idle machine.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(3);

impl Checker<'_> {
    pub(super) fn check_failures(&mut self, is_machine_idle: bool) {
        let history = self.history;
        let mut term_starts = BTreeMap::new();
        for sample in &history.terms {
            term_starts.entry(sample.term).or_insert(sample.received_at);
        }
        // The first term began before the load did.
        term_starts.pop_first();

        for (request, message) in history.failures() {
            if !request.op.tests_availability() {
                continue;
            }

            let is_fault = history.may_fail(request.member, request.sent_at, request.finished_at);
            let is_near_request = |elected_at: &Duration| {
                request.sent_at <= *elected_at + LEADER_NOTICE_TIME
                    && *elected_at <= request.finished_at + ELECTION_TIME_MAX
            };
            let has_cause = is_fault
                || term_starts.values().any(is_near_request)
                || (!is_machine_idle && is_during_slow_election(history, request, message));
            let windows = &history.failure_windows;
            let example = format_args!("{request:?}, with new terms {term_starts:?}, {windows:?}");
            self.require(Rule::FailuresHaveCauses, has_cause, example);

            let cause = if is_fault { "fault" } else { "election" };
            let description = format!("{cause}: {:?}: {message}", request.op.kind());
            *self.report.failure_counts.entry(description).or_default() += 1;
        }
    }
}

/// Returns whether the member's responses around the failed `request` indicate an election.
fn is_during_slow_election(history: &History, request: &Request, message: &str) -> bool {
    let samples = || history.terms.iter().filter(|sample| sample.member == request.member);
    let Some(previous) = samples().rfind(|sample| sample.received_at <= request.sent_at) else {
        return false;
    };
    let next = samples().find(|sample| sample.sent_at >= request.finished_at);

    // If the leader stalls, a pre-vote fails pending reads even though the term stays the same.
    let is_pre_vote = message.contains("leader changed")
        && previous.received_at + PRE_VOTE_SILENCE_MIN <= request.finished_at;
    is_pre_vote || next.is_some_and(|next| previous.term < next.term)
}
