//! The audit policy, which decides which calls are recorded and in how much detail.

use std::cmp::Ordering;

use mainstay_user_files::yaml::YamlError;
use serde::Deserialize;

use crate::policy_file::parse_rules;
use crate::record::{AuditRecord, RequestSummary, escape_key};

/// How much of a call is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditDetail {
    /// The call is not recorded.
    None,
    /// Records the caller, the method and the result.
    Call,
    /// Also records the keys, names and IDs in the request.
    Keys,
}

/// Restricts a rule to successful or to failed calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OutcomeFilter {
    /// Successful and failed calls.
    #[default]
    All,
    /// Successful calls.
    Done,
    /// Failed calls.
    Failed,
}

/// A policy rule, which applies if all of its lists match. An omitted list matches every call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuditRule {
    pub(crate) detail: AuditDetail,
    /// Method names, such as `Put` or `etcdserverpb.KV/Put`.
    pub(crate) calls: Vec<String>,
    /// User names. `""` matches callers without credentials.
    pub(crate) users: Option<Vec<String>>,
    /// Key prefixes. The rule applies if all keys and ranges of the call are under these prefixes.
    /// If only some are, it sets a minimum level of detail, and later rules are consulted.
    pub(crate) prefixes: Vec<String>,
    pub(crate) outcomes: OutcomeFilter,
}

/// An ordered list of rules in which the first match wins. A call that matches no rule is
/// recorded with its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditPolicy {
    rules: Vec<AuditRule>,
}

/// Frequent calls that only read data or renew leases. By default, only failures are recorded.
const READ_CALLS: &[&str] = &[
    "Range",
    "RangeStream",
    "LeaseKeepAlive",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "AuthStatus",
    "etcdserverpb.Maintenance/Status",
    "mainstaypb.Upgrade/Status",
    "mainstaypb.Insight/Usage",
    "mainstaypb.Insight/Keys",
    "mainstaypb.Insight/History",
    "mainstaypb.Insight/Writers",
    "mainstaypb.Insight/Activity",
    "mainstaypb.Insight/Watchers",
    "mainstaypb.Insight/LeaseGroups",
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/Watch",
    "grpc.health.v1.Health/List",
];

impl Default for AuditPolicy {
    /// Records all calls with their keys, except for successful reads.
    fn default() -> AuditPolicy {
        let calls = READ_CALLS.iter().map(|call| (*call).to_owned()).collect();
        let skip_successful_reads = AuditRule {
            detail: AuditDetail::None,
            calls,
            users: None,
            prefixes: Vec::new(),
            outcomes: OutcomeFilter::Done,
        };
        AuditPolicy { rules: vec![skip_successful_reads] }
    }
}

impl AuditPolicy {
    /// Parses the contents of a policy file. `known_calls` lists every method, in the form
    /// `package.Service/Method`.
    ///
    /// # Errors
    /// Fails if the YAML is invalid, or if a rule has an empty condition or names an unknown call.
    /// Such a rule would match always or never, which could go unnoticed.
    pub fn parse(yaml: &str, known_calls: &[&str]) -> Result<AuditPolicy, YamlError> {
        let policy = AuditPolicy { rules: parse_rules(yaml, known_calls)? };
        if !known_calls.iter().any(|call| policy.may_record(call)) {
            tracing::warn!("the audit policy records no calls");
        }
        Ok(policy)
    }

    /// Returns whether calls to this method may be recorded, for any caller or result.
    pub fn may_record(&self, call: &str) -> bool {
        self.may_record_success(call, None)
            || self.may_record_outcome(call, None, OutcomeFilter::Failed)
    }

    /// Returns whether a successful call to this method may be recorded, for any caller. `None`
    /// stands for any request.
    pub(crate) fn may_record_success(&self, call: &str, request: Option<&RequestSummary>) -> bool {
        self.may_record_outcome(call, request, OutcomeFilter::Done)
    }

    fn may_record_outcome(
        &self,
        call: &str,
        request: Option<&RequestSummary>,
        outcome: OutcomeFilter,
    ) -> bool {
        let may_match = |rule: &&AuditRule| {
            let has_outcome = rule.outcomes == OutcomeFilter::All || rule.outcomes == outcome;
            let may_have_keys = rule.matches_keys(request)
                || request.is_none_or(|request| rule.may_cover_any_key(request));
            has_outcome && rule.matches_call(call) && may_have_keys
        };
        for rule in self.rules.iter().filter(may_match) {
            if rule.detail > AuditDetail::None {
                return true;
            }

            let is_unconditional = rule.users.is_none() && rule.matches_keys(request);
            if is_unconditional {
                return false;
            }
        }
        true
    }

    /// Returns the level of detail for this call.
    pub(crate) fn detail_for(&self, record: &AuditRecord) -> AuditDetail {
        let request = record.request.as_ref();
        let mut min_detail = AuditDetail::None;
        for rule in self.rules.iter().filter(|rule| rule.matches_ignoring_keys(record)) {
            if rule.matches_keys(request) {
                return rule.detail.max(min_detail);
            }
            if request.is_some_and(|request| rule.may_cover_any_key(request)) {
                min_detail = min_detail.max(rule.detail);
            }
        }
        AuditDetail::Keys
    }
}

impl AuditRule {
    fn matches_call(&self, call: &str) -> bool {
        self.calls.is_empty()
            || self.calls.iter().any(|name_in_rule| method_name_matches(name_in_rule, call))
    }

    fn matches_ignoring_keys(&self, record: &AuditRecord) -> bool {
        let has_succeeded = record.code == "OK";
        let matches_outcome = match self.outcomes {
            OutcomeFilter::All => true,
            OutcomeFilter::Done => has_succeeded,
            OutcomeFilter::Failed => !has_succeeded,
        };

        matches_outcome
            && self.matches_call(record.call)
            && self.users.as_ref().is_none_or(|users| users.contains(&record.user))
    }

    /// Returns whether the rule has no prefixes, or they are known to cover the whole request.
    fn matches_keys(&self, request: Option<&RequestSummary>) -> bool {
        self.prefixes.is_empty() || request.is_some_and(|request| self.covers_all_keys(request))
    }

    /// Returns whether any key or range of the call may overlap one of the prefixes.
    fn may_cover_any_key(&self, request: &RequestSummary) -> bool {
        request.omitted_items > 0
            || request.items.iter().any(|item| {
                self.prefixes
                    .iter()
                    .any(|prefix| range_may_overlap_prefix(&item.key, &item.range_end, prefix))
            })
    }

    /// Returns whether the call has keys, and all of them are under the prefixes.
    fn covers_all_keys(&self, request: &RequestSummary) -> bool {
        request.omitted_items == 0
            && !request.items.is_empty()
            && request.items.iter().all(|item| {
                self.prefixes
                    .iter()
                    .any(|prefix| is_within_prefix(&item.key, &item.range_end, prefix))
            })
    }
}

/// Returns whether a full or short method name from a rule refers to `call`.
pub(crate) fn method_name_matches(name_in_rule: &str, call: &str) -> bool {
    // A streamed range returns the same keys, so it must not bypass a rule for `Range`.
    [call, call.strip_suffix("Stream").unwrap_or(call)].into_iter().any(|call| {
        name_in_rule == call
            || call.rsplit_once('/').is_some_and(|(_, method)| method == name_in_rule)
    })
}

/// Returns false only if the range certainly contains no key with this prefix.
///
/// Escape sequences do not sort like the bytes they represent, so a range is assumed to overlap
/// whenever the comparison could depend on one.
fn range_may_overlap_prefix(key: &str, range_end: &str, prefix: &str) -> bool {
    let compare_to_prefix = |bound: &str| {
        let first_difference = bound.bytes().zip(prefix.bytes()).find(|(a, b)| a != b);
        let has_no_escapes = !prefix.contains('\\');
        first_difference.filter(|(a, _)| *a != b'\\' && has_no_escapes).map(|(a, b)| a.cmp(&b))
    };

    let starts_after = compare_to_prefix(key).is_some_and(Ordering::is_gt);
    let ends_before =
        prefix.starts_with(range_end) || compare_to_prefix(range_end).is_some_and(Ordering::is_lt);
    key.starts_with(prefix) || !starts_after && !ends_before
}

/// Returns whether the whole range is under `prefix`. The start key must have the prefix, and
/// the range end must be empty, have the prefix too, or equal [`prefix_end`].
fn is_within_prefix(key: &str, range_end: &str, prefix: &str) -> bool {
    key.starts_with(prefix)
        && (range_end.is_empty()
            || range_end.starts_with(prefix)
            || range_end == prefix_end(prefix))
}

/// Returns the smallest key that is greater than every key with this prefix. Clients use it as
/// the range end for `--prefix`.
fn prefix_end(prefix: &str) -> String {
    let mut bytes = prefix.as_bytes().to_vec();
    while let Some(last_byte) = bytes.last_mut() {
        if *last_byte < u8::MAX {
            *last_byte += 1;
            return escape_key(&bytes);
        }
        bytes.pop();
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_overlap_check_excludes_only_ranges_outside_prefix() {
        for (key, range_end, overlaps) in [
            ("/r/secrets/a", "", true),
            ("/r/secrets", "", false),
            ("/r/secrets", "/r/secrett", true),
            ("/r/", "/r0", true),
            (r"\x00", r"\x00", true),
            ("/r/pods/", r"\x00", true),
            ("/r/pods/", "/r/pods0", false),
            ("/r/pods/", "/r/secrets/", false),
            ("/r/secrets0", r"\x00", false),
        ] {
            assert_eq!(
                range_may_overlap_prefix(key, range_end, "/r/secrets/"),
                overlaps,
                "{key} {range_end}"
            );
        }
    }

    #[test]
    fn audit_rule_for_range_call_also_applies_to_range_stream() {
        assert!(method_name_matches("Range", "etcdserverpb.KV/RangeStream"));
        assert!(!method_name_matches("RangeStream", "etcdserverpb.KV/Range"));
    }
}
