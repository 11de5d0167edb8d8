//! The rules of `etcdctl doctor`. Each is a pure function; docs/guides/insight.md lists the
//! thresholds.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mainstay_archive::ArchiveHealth;
use mainstay_events::EventKind;
use mainstay_insight::percentile;
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_types::{format_bytes, shell_quote_key};

use self::Rule::{Many, Once, PerMember};
use super::Severity::{Critical, Warning};
use super::certificates::{check_certificate_expiry, check_client_certificate_expiry};
use super::unavailable::check_unavailable_member;
use super::{ClusterFacts, Finding, RuleInput, Severity};
use crate::InspectedMember;
use crate::clients::{count_empty_leases, describe_top_lease_granter};
use crate::events;
use crate::metrics::label_value;
use crate::report::{
    ReportCell, format_count, format_local_time, format_micros, fraction_of, pluralize,
};
use crate::state::period_seconds;
use crate::storage::{db_growth_bytes_per_hour, hours_until_quota_reached, stored_bytes};
use crate::traffic::{ClusterTraffic, client_name, sum_traffic_by};

/// The check of a rule. One faulty member, client or prefix must not hide another.
pub(super) enum Rule {
    /// Has one finding for the whole cluster.
    Once(fn(&ClusterFacts) -> Option<Finding>),
    /// Is applied to each member.
    PerMember(fn(&ClusterFacts, &InspectedMember) -> Option<Finding>),
    /// Has a finding for each of its subjects, such as clients or prefixes.
    Many(fn(&ClusterFacts) -> Vec<Finding>),
}

impl Rule {
    pub(super) fn apply(&self, facts: &ClusterFacts) -> Vec<Finding> {
        match self {
            Once(check) => Vec::from_iter(check(facts)),
            PerMember(check) => {
                facts.cluster.members.iter().filter_map(|member| check(facts, member)).collect()
            }
            Many(check) => check(facts),
        }
    }
}

/// The name, input and check of each rule. Findings of equal severity are listed in this order.
pub(super) const RULES: &[(&str, RuleInput, Rule)] = &[
    ("split", RuleInput::Endpoints, Once(check_split)),
    ("quorum", RuleInput::Members, Once(check_quorum)),
    ("alarm", RuleInput::Keys, Many(check_alarms)),
    ("stuck", RuleInput::Mainstay, PerMember(check_stuck_threads)),
    ("damage", RuleInput::Mainstay, PerMember(check_damaged_pages)),
    ("undecodable", RuleInput::Values, Once(check_undecodable_values)),
    ("member-down", RuleInput::Members, PerMember(check_member_down)),
    ("unavailable", RuleInput::Status, PerMember(check_unavailable_member)),
    ("member-behind", RuleInput::Status, PerMember(check_member_lag)),
    ("archive", RuleInput::Archive, Once(check_archive)),
    ("disk-space", RuleInput::Mainstay, PerMember(check_disk_space)),
    ("quota", RuleInput::Metrics, Once(check_quota)),
    ("compaction", RuleInput::Compaction, Once(check_compaction)),
    ("dominant-prefix", RuleInput::Keys, Once(check_dominant_prefix)),
    ("prefix-quota", RuleInput::Mainstay, Many(check_prefix_quota)),
    ("rewritten-key", RuleInput::Traffic, Many(check_frequently_rewritten_key)),
    ("large-value", RuleInput::Keys, Once(check_large_value)),
    ("slow-sync", RuleInput::Metrics, Once(check_slow_sync)),
    ("slow-peer", RuleInput::Metrics, Once(check_slow_peer)),
    ("cpu-limit", RuleInput::Mainstay, PerMember(check_cpu_limit)),
    ("memory", RuleInput::Mainstay, PerMember(check_memory)),
    ("elections", RuleInput::Metrics, Once(check_elections)),
    ("large-lists", RuleInput::Traffic, Many(check_large_lists)),
    ("watchers", RuleInput::Watchers, Many(check_watchers)),
    ("empty-leases", RuleInput::Leases, Once(check_empty_leases)),
    ("certificate", RuleInput::Mainstay, PerMember(check_certificate_expiry)),
    ("client-certificate", RuleInput::Mainstay, Many(check_client_certificate_expiry)),
    ("encryption", RuleInput::Values, Many(check_encryption)),
    ("versions", RuleInput::Status, Once(check_mixed_versions)),
    ("settings", RuleInput::Mainstay, Many(check_settings)),
];

/// Upstream's default quota, assumed if the source does not report one.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// Length of the recent time window that the traffic, disk and CPU rules examine.
const LOAD_WINDOW_MILLIS: i64 = 300_000;
pub(super) const SECONDS_PER_DAY: f64 = 86_400.0;

/// Builds the result of a rule that has fired. `Diagnosis::add_findings` fills in the rule name.
pub(super) fn report_finding(
    severity: Severity,
    problem: String,
    cause: impl Into<String>,
    next_step: impl Into<String>,
) -> Option<Finding> {
    Some(Finding { rule: "", severity, problem, cause: cause.into(), next_step: next_step.into() })
}

/// Joins names with commas, in alphabetical order and without repetitions.
pub(super) fn join_distinct<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    Vec::from_iter(BTreeSet::from_iter(names)).join(", ")
}

fn read_positive_metric(member: &InspectedMember, metric: &str) -> Option<f64> {
    member.metrics.get(metric).filter(|value| *value > 0.0)
}

fn format_percent(part: u64, whole: u64) -> String {
    ReportCell::Percent(fraction_of(part, whole)).to_text()
}

/// The likely cause of a problem, and what the user should do about it.
struct CauseAndRemedy {
    cause: String,
    next_step: String,
}

impl ClusterFacts {
    fn quota_bytes(&self) -> u64 {
        self.cluster.db().and_then(|db| db.quota).unwrap_or(DEFAULT_QUOTA_BYTES)
    }

    pub(super) fn find_member(
        &self,
        predicate: impl Fn(&InspectedMember) -> bool,
    ) -> Option<&InspectedMember> {
        self.cluster.members.iter().find(|member| predicate(member))
    }

    /// Returns whether `metric` is positive on any member.
    pub(super) fn has_positive_metric(&self, metric: &str) -> bool {
        self.cluster.members.iter().any(|member| read_positive_metric(member, metric).is_some())
    }

    /// Returns the seconds elapsed since the Unix timestamp in `metric`, if it is set.
    fn metric_age_seconds(&self, member: &InspectedMember, metric: &str) -> Option<f64> {
        member
            .metrics
            .get(metric)
            .filter(|time| *time > 0.0)
            .map(|time| self.now_ms as f64 / 1000.0 - time)
    }

    /// Returns a sentence about what uses most of the database, and a command to run next.
    fn explain_db_size(&self) -> CauseAndRemedy {
        let total = &self.storage.total;
        let db = self.cluster.db().unwrap_or_default();
        let free_bytes = db.bytes.saturating_sub(db.bytes_in_use);

        match self.storage.rows.first() {
            _ if free_bytes > db.bytes / 2 => CauseAndRemedy {
                cause: format!("{} of the file consists of free pages.", format_bytes(free_bytes)),
                next_step: "etcdctl defrag --cluster".into(),
            },
            _ if self.history_bytes() > total.live_bytes => CauseAndRemedy {
                cause: format!("History uses {}.", format_bytes(self.history_bytes())),
                next_step: format!(
                    "etcdctl compaction {} && etcdctl defrag --cluster",
                    db.revision
                ),
            },
            Some(largest_row) => {
                let cause = format!(
                    "{} holds {} of the data.",
                    self.storage.key_or_prefix_cell(largest_row).to_text(),
                    format_percent(stored_bytes(largest_row), stored_bytes(total))
                );
                let next_step = format!("etcdctl du {}", shell_quote_key(&largest_row.prefix));
                CauseAndRemedy { cause, next_step }
            }
            None => CauseAndRemedy {
                cause: "The database has no keys.".into(),
                next_step: "etcdctl du".into(),
            },
        }
    }

    /// Returns the size of the history. For upstream etcd this is a conservative estimate, which
    /// allows for the pages of live keys being half empty.
    fn history_bytes(&self) -> u64 {
        let total_usage = &self.storage.total;
        let db = self.cluster.db().unwrap_or_default();
        if self.storage.has_history {
            total_usage.history_bytes
        } else {
            db.bytes_in_use.saturating_sub(2 * total_usage.live_bytes + 100 * total_usage.keys)
        }
    }
}

fn check_split(facts: &ClusterFacts) -> Option<Finding> {
    report_finding(
        Critical,
        "The endpoints do not belong to one cluster.".into(),
        facts.agreement.conflict.as_ref()?,
        "Check --endpoints. If old members have returned after a restore or recovery, or members \
         were restored differently, each side may hold the only copy of some writes. Before you \
         change anything, run etcdctl snapshot save for each endpoint. Then stop one side, and \
         keep its data directories.",
    )
}

fn check_quorum(facts: &ClusterFacts) -> Option<Finding> {
    // A learner never campaigns, so it keeps reporting a leader that is gone.
    let voters = || facts.cluster.members.iter().filter(|member| !member.is_learner);
    if voters().flat_map(|member| &member.status).any(|status| status.leader != 0) {
        return None;
    }

    let responding_voters = voters().filter(|member| member.status.is_some()).count();
    let voter_count = voters().count();

    let (cause, next_step) = if responding_voters > voter_count / 2 {
        (
            "Enough voting members respond, but they cannot reach each other or an election \
             is in progress."
                .to_owned(),
            "etcdctl events",
        )
    } else {
        (
            format!("Only {responding_voters} of {voter_count} voting members respond."),
            "Start the other members. If they are lost, keep all remaining data directories and \
             run etcdutl recover on them: they are newer than any snapshot.",
        )
    };

    report_finding(
        Critical,
        "The cluster has no leader and cannot accept writes.".into(),
        cause,
        next_step,
    )
}

fn check_alarms(facts: &ClusterFacts) -> Vec<Finding> {
    [check_corrupt_alarm(facts), check_nospace_alarm(facts)].into_iter().flatten().collect()
}

fn check_corrupt_alarm(facts: &ClusterFacts) -> Option<Finding> {
    let alarms = facts.cluster.alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
    let member_ids = Vec::from_iter(alarms.map(|alarm| alarm.member_id));
    if member_ids.is_empty() {
        return None;
    }

    // A snapshot has no members, and an alarm need not have the ID of a current one.
    let members = facts.cluster.members.iter().filter(|member| member_ids.contains(&member.id));
    let names = join_distinct(members.map(|member| member.name.as_str()));
    let names = if names.is_empty() { "a member" } else { &names };
    report_finding(
        Critical,
        "The CORRUPT alarm is active.".into(),
        format!("The data of {names} differs from that of the others."),
        "etcdctl alarm list; etcdctl endpoint hashkv --cluster",
    )
}

fn check_nospace_alarm(facts: &ClusterFacts) -> Option<Finding> {
    facts.cluster.alarms.iter().find(|alarm| alarm.alarm() == AlarmType::Nospace)?;

    let members = facts.cluster.members.iter();
    let full_members =
        members.filter(|member| read_positive_metric(member, "mainstay_disk_full").is_some());
    let names = join_distinct(full_members.map(|member| member.name.as_str()));
    let CauseAndRemedy { cause, next_step } = if names.is_empty() {
        facts.explain_db_size()
    } else {
        CauseAndRemedy {
            cause: format!("The disk is full on {names}."),
            next_step: "Free up disk space".to_owned(),
        }
    };

    report_finding(
        Critical,
        "The NOSPACE alarm is active, so writes are rejected.".into(),
        cause,
        format!("{next_step}; then etcdctl alarm disarm"),
    )
}

fn check_stuck_threads(_: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    read_positive_metric(member, "mainstay_stuck_threads")?;
    report_finding(
        Critical,
        format!("A thread of {} is making no progress.", member.name),
        "The most common cause is an unresponsive disk.",
        "etcdctl events",
    )
}

fn check_damaged_pages(_: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    let damaged_pages = read_positive_metric(member, "mainstay_db_damaged_pages_total")?;

    let problem = format!(
        "{} has found {} in its database.",
        member.name,
        pluralize(damaged_pages as u64, "damaged page", "damaged pages")
    );
    report_finding(
        Critical,
        problem,
        "The disk returned different data than was written.",
        "Check the member's log. Copy its data directory to another disk before you repair it or \
         replace the disk.",
    )
}

/// Checks the archive's health. Combines the members' metrics in the same way as the alert rules.
fn check_archive(facts: &ClusterFacts) -> Option<Finding> {
    let members = &facts.cluster.members;
    let read_lag = |member: &InspectedMember| member.metrics.get("mainstay_archive_lag_seconds");
    // Prefer the lag reported by the member that writes the archive, because only that member
    // checks the archive by reading it back.
    let archiving_members =
        members.iter().filter(|member| member.metrics.get("mainstay_archive_active") > Some(0.0));
    let lag_seconds = archiving_members
        .filter_map(read_lag)
        .reduce(f64::min)
        .or_else(|| members.iter().filter_map(read_lag).reduce(f64::min))?;

    let latest_timestamp_ms = |metric| {
        let timestamps = members.iter().filter_map(|member| member.metrics.get(metric));
        (timestamps.fold(0.0, f64::max) * 1000.0) as u64
    };

    let now_ms = facts.now_ms.cast_unsigned();
    let health = ArchiveHealth {
        // Derive this time from the reported lag, so that a wrong local clock cancels out.
        restorable_until: now_ms.saturating_sub((lag_seconds * 1000.0) as u64),
        oldest_base: latest_timestamp_ms("mainstay_archive_oldest_base_timestamp_seconds"),
        newest_base: latest_timestamp_ms("mainstay_archive_base_timestamp_seconds"),
        verified_at: latest_timestamp_ms("mainstay_archive_verified_timestamp_seconds"),
        has_conflict: facts.has_positive_metric("mainstay_archive_conflict"),
    };
    let problem = health.check(now_ms).err()?;

    report_finding(
        Warning,
        format!("The backup needs attention: {problem}."),
        problem.explanation(),
        problem.remedy(),
    )
}

fn check_undecodable_values(facts: &ClusterFacts) -> Option<Finding> {
    let values = facts.values.as_ref()?;
    let (key, error) = values.undecodable.first()?;

    let problem = format!(
        "{} cannot be decoded, so every list request for the resource fails.",
        pluralize(values.undecodable_count, "value", "values")
    );
    report_finding(
        Critical,
        problem,
        format!("{}: {error}.", ReportCell::Key(key.clone()).to_text()),
        format!("etcdctl history {}", shell_quote_key(key)),
    )
}

fn check_member_down(facts: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    if member.is_up() {
        return None;
    }

    let InspectedMember { id, name, url, .. } = member;
    let problem = match member.last_response_ms {
        Some(time_ms) => format!("No response from {name} since {}.", format_local_time(time_ms)),
        None => format!("No response from {name}."),
    };
    let reason = member.missing_data_reason.as_deref().unwrap_or_default();

    let mut next_step = format!("Check the log of {name}, and start it again.");
    // A member can be removed only with a quorum.
    if facts.find_member(InspectedMember::is_leader).is_some() {
        next_step += &format!(
            " If it is lost for good, keep its data directory and replace it: etcdctl member \
             remove {id:x}"
        );
    }
    report_finding(Warning, problem, format!("{url} {reason}.").trim_start(), next_step)
}

fn check_member_lag(facts: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    // Upstream rejects proposals once the applied index is this far behind the commit index.
    let lag = facts.cluster.applied_index_lag(member).filter(|lag| *lag > 5000)?;
    let problem = format!("{} is {} entries behind.", member.name, format_count(lag));
    report_finding(
        Warning,
        problem,
        "It is catching up, or its disk or its network is too slow.",
        "etcdctl slow",
    )
}

fn check_disk_space(_: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    if read_positive_metric(member, "mainstay_disk_full").is_some() {
        return report_finding(
            Critical,
            format!("The disk of {} is full.", member.name),
            "The member cannot accept writes until space is available.",
            "Free up disk space.",
        );
    }

    let free_bytes = member.metrics.get("mainstay_disk_free_bytes")? as u64;
    let reserve_bytes = member.metrics.get("mainstay_disk_reserve_bytes").unwrap_or_default();
    let required_bytes = member.db().map_or(0, |db| db.bytes_in_use) + reserve_bytes as u64;
    if free_bytes >= required_bytes {
        return None;
    }

    let problem =
        format!("The disk of {} has only {} free.", member.name, format_bytes(free_bytes));
    report_finding(
        Warning,
        problem,
        "A defragmentation or a snapshot from the leader needs space for a second copy of the \
         database.",
        "Free up disk space.",
    )
}

fn check_quota(facts: &ClusterFacts) -> Option<Finding> {
    if !facts.cluster.alarms.is_empty() {
        return None;
    }

    // Quotas may differ, and the first member that reaches its own stops all writes.
    let dbs = facts.cluster.members.iter().filter_map(InspectedMember::db);
    let used_fractions = dbs.filter_map(|db| Some(fraction_of(db.bytes, db.quota?)));
    let used_fraction = used_fractions.reduce(f64::max)?;
    let hours_to_quota = hours_until_quota_reached(&facts.cluster)
        .filter(|hours| *hours < 24.0 && used_fraction > 0.25);

    let CauseAndRemedy { cause, next_step } = facts.explain_db_size();
    let (problem, cause) = match hours_to_quota.zip(db_growth_bytes_per_hour(&facts.cluster)) {
        Some((hours, growth_bytes)) => (
            format!(
                "The database will reach its quota in about {}.",
                format_micros((hours * 3.6e9) as u64)
            ),
            format!("It is growing by {} per hour. {cause}", format_bytes(growth_bytes)),
        ),
        None if used_fraction >= 0.8 => (
            format!(
                "The database uses {} of its quota.",
                ReportCell::Percent(used_fraction).to_text()
            ),
            cause,
        ),
        None => return None,
    };

    let is_critical = used_fraction >= 0.95 || hours_to_quota.is_some_and(|hours| hours < 12.0);
    report_finding(if is_critical { Critical } else { Warning }, problem, cause, next_step)
}

fn check_compaction(facts: &ClusterFacts) -> Option<Finding> {
    let db = facts.cluster.db()?;
    let history_bytes = facts.history_bytes();
    let live_bytes = facts.storage.total.live_bytes;
    if history_bytes <= live_bytes.saturating_mul(2).max(facts.quota_bytes() / 100) {
        return None;
    }

    let seconds_since_compaction = |member: &InspectedMember| {
        facts
            .metric_age_seconds(member, "etcd_debugging_mvcc_db_compaction_last")
            .or_else(|| facts.metric_age_seconds(member, "process_start_time_seconds"))
    };
    let cause = match facts.cluster.member_with_largest_db().and_then(seconds_since_compaction) {
        _ if db.compact_revision? <= 0 => "The history has never been compacted.",
        Some(seconds) if seconds > SECONDS_PER_DAY => {
            "The history has not been compacted for a day."
        }
        _ => return None,
    };

    let problem = format!(
        "History uses {}, while the live keys use only {}.",
        format_bytes(history_bytes),
        format_bytes(live_bytes)
    );
    let next_step = format!(
        "etcdctl compaction {}; then start the members with --auto-compaction-retention=1h",
        db.revision
    );
    report_finding(Warning, problem, cause, next_step)
}

fn check_dominant_prefix(facts: &ClusterFacts) -> Option<Finding> {
    let total_bytes = facts.storage.total.live_bytes;
    let largest_row = facts.storage.rows.iter().max_by_key(|row| row.live_bytes)?;
    // Only Kubernetes prefixes count: other applications often keep all keys under one prefix.
    let is_dominant = largest_row.prefix.starts_with(b"/registry/")
        && largest_row.live_bytes > (total_bytes / 2).max(facts.quota_bytes() / 4);
    if !is_dominant {
        return None;
    }

    let problem = format!(
        "{} holds {} of the live data.",
        facts.storage.key_or_prefix_cell(largest_row).to_text(),
        format_percent(largest_row.live_bytes, total_bytes)
    );
    let cause = format!(
        "{} use {}. Delete objects with kubectl, not directly in etcd.",
        pluralize(largest_row.keys, "key", "keys"),
        format_bytes(largest_row.live_bytes)
    );
    report_finding(
        Warning,
        problem,
        cause,
        format!("etcdctl du {}", shell_quote_key(&largest_row.prefix)),
    )
}

fn check_prefix_quota(facts: &ClusterFacts) -> Vec<Finding> {
    let mut full_prefixes = Vec::new();
    for member in &facts.cluster.members {
        let quotas = member.metrics.samples("mainstay_prefix_quota_bytes");
        let usages = member.metrics.samples("mainstay_prefix_quota_used_bytes");
        for ((labels, quota_bytes), (_, used_bytes)) in quotas.zip(usages) {
            if used_bytes >= quota_bytes * 0.9 {
                full_prefixes.push((label_value(labels, "prefix"), used_bytes, quota_bytes));
            }
        }
    }
    // Each member reports every prefix. The one with the least room decides.
    full_prefixes.sort_by_key(|(prefix, used, quota)| (*prefix, (quota - used) as i64));
    full_prefixes.dedup_by_key(|(prefix, ..)| *prefix);

    let findings = full_prefixes.into_iter().filter_map(|(prefix, used_bytes, quota_bytes)| {
        let problem = format!(
            "{prefix} uses {} of its quota.",
            format_percent(used_bytes as u64, quota_bytes as u64)
        );
        let cause = format!(
            "At {}, new keys are rejected (--prefix-quota).",
            format_bytes(quota_bytes as u64)
        );
        report_finding(
            if used_bytes >= quota_bytes { Critical } else { Warning },
            problem,
            cause,
            format!("etcdctl du {}", shell_quote_key(prefix.as_bytes())),
        )
    });
    findings.collect()
}

fn check_frequently_rewritten_key(facts: &ClusterFacts) -> Vec<Finding> {
    let traffic = ClusterTraffic::since(&facts.cluster, facts.now_ms - LOAD_WINDOW_MILLIS);
    let writes = traffic
        .keys
        .iter()
        .filter(|row| matches!(row.operation.as_str(), "put" | "update" | "txn"));
    let mut keys = sum_traffic_by(writes, |row| &row.name);
    keys.sort_by_key(|key| Reverse(key.counts.request_bytes));

    let findings = keys.iter().filter_map(|key| {
        let writes_per_second = key.counts.requests as f64 / traffic.seconds;
        let bytes_per_second = key.counts.request_bytes as f64 / traffic.seconds;
        if key.counts.requests < 100 || writes_per_second < 1.0 || bytes_per_second < 100_000.0 {
            return None;
        }

        let problem = format!(
            "{} is written {} times per second.",
            ReportCell::Key(key.heaviest_row.name.clone()).to_text(),
            ReportCell::Rate(writes_per_second).to_text()
        );
        let cause = format!(
            "That adds {} of history per minute.",
            format_bytes((bytes_per_second * 60.0) as u64)
        );
        report_finding(
            Warning,
            problem,
            cause,
            format!("etcdctl history {}", shell_quote_key(&key.heaviest_row.name)),
        )
    });
    findings.collect()
}

fn check_large_value(facts: &ClusterFacts) -> Option<Finding> {
    // The threshold is above the 1 MiB that Kubernetes allows in a ConfigMap or a Secret.
    let row = facts.largest_keys.first().filter(|row| row.live_bytes > 1_300_000)?;

    let problem = format!(
        "{} has a size of {}.",
        ReportCell::Key(row.key.clone()).to_text(),
        format_bytes(row.live_bytes)
    );
    report_finding(
        Warning,
        problem,
        "By default, a member rejects requests larger than 1.5 MiB (--max-request-bytes).",
        "etcdctl du --keys",
    )
}

/// Has one finding for all slow disks, because several usually have a common cause.
fn check_slow_sync(facts: &ClusterFacts) -> Option<Finding> {
    let mut names = Vec::new();
    let mut causes = Vec::new();
    for member in &facts.cluster.members {
        if let Some(cause) = describe_slow_syncs(facts, member) {
            names.push(member.name.as_str());
            causes.push(cause);
        }
    }

    let (problem, next_step) = match names[..] {
        [] => return None,
        [name] => (format!("The disk of {name} is slow."), "etcdctl slow"),
        _ => (
            format!("The disks of {} are slow.", join_distinct(names)),
            "Check any storage that they share; etcdctl slow",
        ),
    };
    report_finding(Warning, problem, causes.join(" "), next_step)
}

fn describe_slow_syncs(facts: &ClusterFacts, member: &InspectedMember) -> Option<String> {
    let sync_buckets = if member.is_mainstay {
        member.activity_since(facts.now_ms - LOAD_WINDOW_MILLIS).syncs
    } else {
        member.metrics.wal_sync_buckets()
    };
    // A p99 needs 100 samples, and the slowest disks do not complete that many.
    let (quantile, share) = match sync_buckets.iter().sum::<u64>() {
        0..5 => return None,
        5..100 => (0.5, "Half"),
        100.. => (0.99, "1%"),
    };
    // The threshold matches the alert EtcdDiskSlow, and upstream's.
    let micros = percentile(&sync_buckets, quantile).filter(|micros| *micros > 500_000)?;
    Some(format!(
        "{share} of the log syncs of {} take {} or more.",
        member.name,
        format_micros(micros)
    ))
}

/// Has one finding for all slow links, because a distant member has many.
fn check_slow_peer(facts: &ClusterFacts) -> Option<Finding> {
    let mut links = Vec::new();
    let mut shortest_micros = u64::MAX;
    for member in &facts.cluster.members {
        for peer in &facts.cluster.members {
            let median_micros = measure_round_trip_micros(member, peer);
            if let Some(micros) = median_micros.filter(|micros| *micros > 150_000) {
                links.push(format!("from {} to {}", member.name, peer.name));
                shortest_micros = shortest_micros.min(micros);
            }
        }
    }
    if links.is_empty() {
        return None;
    }

    report_finding(
        Warning,
        format!("The network is slow {}.", links.join(", ")),
        format!("Half of the round trips take {} or more.", format_micros(shortest_micros)),
        "Check the network and --heartbeat-interval.",
    )
}

/// Returns the median round trip from `member` to `peer`, if it has measured enough of them.
fn measure_round_trip_micros(member: &InspectedMember, peer: &InspectedMember) -> Option<u64> {
    let buckets =
        member.metrics.latency_buckets("etcd_network_peer_round_trip_time_seconds", |labels| {
            label_value(labels, "To") == format!("{:x}", peer.id)
        });
    percentile(&buckets, 0.5).filter(|_| buckets.iter().sum::<u64>() >= 5)
}

fn check_cpu_limit(facts: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    let recent_activity = member.activity_since(facts.now_ms - LOAD_WINDOW_MILLIS);
    let throttled_fraction =
        recent_activity.throttled_micros as f64 / 1e6 / period_seconds(&recent_activity);
    if throttled_fraction <= 0.1 {
        return None;
    }

    let cause = format!(
        "Its cgroup was throttled {} of the time.",
        ReportCell::Percent(throttled_fraction.min(1.0)).to_text()
    );
    report_finding(
        Warning,
        format!("{} is throttled by its CPU limit.", member.name),
        cause,
        "Remove the CPU limit from its container or systemd unit.",
    )
}

fn check_memory(_: &ClusterFacts, member: &InspectedMember) -> Option<Finding> {
    if let Some(memory_consumer) =
        member.activity.memory_holders.iter().max_by_key(|holder| holder.bytes)
    {
        let client = &memory_consumer.client;
        let size = format_bytes(memory_consumer.bytes);
        let cause = format!(
            "The client at {client} holds most of it: {size} for {}.",
            memory_consumer.account
        );
        let next_step = "Make that client request less data at a time, or raise the memory limit.";
        return report_finding(
            Warning,
            format!("{} is low on memory for clients.", member.name),
            cause,
            next_step,
        );
    }

    let index_bytes = member.memory_account_bytes("index");
    let budget_bytes = member.metrics.get("mainstay_memory_budget_bytes")? as u64;
    if index_bytes <= budget_bytes / 2 {
        return None;
    }

    let problem =
        format!("The key index of {} uses more than half of its memory budget.", member.name);
    let cause = format!(
        "Keys, their history and leases use {} of {}.",
        format_bytes(index_bytes),
        format_bytes(budget_bytes)
    );
    report_finding(Warning, problem, cause, "Compact, delete keys, or raise the memory limit.")
}

fn check_elections(facts: &ClusterFacts) -> Option<Finding> {
    let mut unplanned_elections = events::collect_events(&facts.cluster);
    unplanned_elections.retain(|event| event.kind == EventKind::Election && !event.is_planned);
    if let [_, _, .., last_election] = &unplanned_elections[..] {
        let problem =
            format!("The leader has changed {} times in an hour.", unplanned_elections.len());
        return report_finding(
            Warning,
            problem,
            format!("{} won the last election {}.", last_election.member, last_election.detail),
            "etcdctl events",
        );
    }

    // Upstream members record no events, so use the average rate since their startup.
    facts.cluster.members.iter().filter(|member| !member.is_mainstay).find_map(|member| {
        let leader_changes = member.metrics.get("etcd_server_leader_changes_seen_total")?;
        let uptime_hours = facts.metric_age_seconds(member, "process_start_time_seconds")? / 3600.0;
        let is_too_frequent = leader_changes > 2.0 + 3.0 * uptime_hours.max(1.0);
        if !is_too_frequent {
            return None;
        }

        let problem = format!(
            "{} has seen {leader_changes} leaders in {}.",
            member.name,
            format_micros((uptime_hours * 3.6e9) as u64)
        );
        report_finding(
            Warning,
            problem,
            "Upstream etcd does not report the cause.",
            "Search the logs for \"slow fdatasync\".",
        )
    })
}

fn check_large_lists(facts: &ClusterFacts) -> Vec<Finding> {
    let traffic = ClusterTraffic::since(&facts.cluster, facts.now_ms - LOAD_WINDOW_MILLIS);
    let unpaginated_lists =
        sum_traffic_by(traffic.groups.iter().filter(|row| row.operation == "list all"), |row| {
            (&row.client, &row.name)
        });
    // A single full list at client startup is normal, so only repeated lists are reported.
    let large_lists = unpaginated_lists.iter().filter(|list_traffic| {
        list_traffic.counts.requests >= 5
            && list_traffic.counts.response_bytes / list_traffic.counts.requests >= 8 << 20
    });

    let findings = large_lists.filter_map(|list_traffic| {
        let problem = format!(
            "{} repeatedly lists {} without a limit.",
            client_name(list_traffic.heaviest_row),
            ReportCell::Prefix(list_traffic.heaviest_row.name.clone()).to_text()
        );
        let cause = format!(
            "Each of {} responses used {} of memory.",
            format_count(list_traffic.counts.requests),
            format_bytes(list_traffic.counts.response_bytes / list_traffic.counts.requests)
        );
        report_finding(
            Warning,
            problem,
            cause,
            "Make the client paginate or use a watch. If the client is kube-apiserver, its audit \
             log identifies the original caller.",
        )
    });
    findings.collect()
}

fn check_watchers(facts: &ClusterFacts) -> Vec<Finding> {
    let faulty_groups = facts
        .watchers
        .iter()
        .filter(|(_, group)| group.blocked > 0 && group.lag >= 1000 || group.watchers >= 10_000);

    let findings = faulty_groups.filter_map(|(_, group)| {
        let prefix = ReportCell::Prefix(group.prefix.clone()).to_text();
        let (problem, cause) = match group.blocked {
            0 => (
                format!(
                    "{} has {} watchers on {prefix}.",
                    group.client,
                    format_count(group.watchers)
                ),
                "A client that never cancels its watches leaks them.".to_owned(),
            ),
            _ => (
                format!("{} is not reading its events on {prefix}.", group.client),
                format!(
                    "It is {} revisions behind, and a compaction will cancel its watches.",
                    format_count(group.lag.unsigned_abs())
                ),
            ),
        };
        report_finding(Warning, problem, cause, "etcdctl top --view watches")
    });
    findings.collect()
}

fn check_empty_leases(facts: &ClusterFacts) -> Option<Finding> {
    let leases = facts.leases.as_ref()?;
    let empty_count = count_empty_leases(leases);
    if empty_count < 1000 || empty_count <= leases.leases / 2 {
        return None;
    }

    let cause = describe_top_lease_granter(&facts.cluster)
        .unwrap_or_else(|| "A client grants leases but neither uses nor revokes them.".to_owned());
    report_finding(
        Warning,
        format!(
            "{} of {} leases have no keys.",
            format_count(empty_count),
            format_count(leases.leases)
        ),
        cause,
        "etcdctl top --view leases",
    )
}

fn check_encryption(facts: &ClusterFacts) -> Vec<Finding> {
    let groups = facts.values.iter().flat_map(|values| &values.encryption);
    let mixed_groups = groups.filter(|(_, usages)| usages.len() > 1);

    let findings = mixed_groups.filter_map(|(group, usages)| {
        let (name, rarest_usage) = usages.iter().min_by_key(|(_, usage)| usage.value_count)?;

        let problem = format!(
            "The values of {} are not all encrypted with the same key.",
            ReportCell::Prefix(group.clone()).to_text()
        );
        let cause = format!(
            "{} {}, such as {}.",
            pluralize(rarest_usage.value_count, "has", "have"),
            name.as_deref().unwrap_or("no encryption"),
            ReportCell::Key(rarest_usage.example_key.clone()).to_text()
        );
        report_finding(
            Warning,
            problem,
            cause,
            "Before a key is retired, rewrite the objects: kubectl get RESOURCE -A -o json | \
             kubectl replace -f -",
        )
    });
    findings.collect()
}

fn check_mixed_versions(facts: &ClusterFacts) -> Option<Finding> {
    let versions = facts
        .cluster
        .members
        .iter()
        .flat_map(|member| &member.status)
        .map(|status| status.version.as_str());
    let minor_versions: Vec<_> = versions
        .filter_map(|version| Some(version.rsplit_once('.')?.0))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    if minor_versions.len() <= 1 {
        return None;
    }

    let problem = format!("The members run versions {}.", minor_versions.join(" and "));
    report_finding(
        Warning,
        problem,
        "An upgrade was started but has not been completed.",
        "etcdctl endpoint status --cluster -w table",
    )
}

fn check_settings(facts: &ClusterFacts) -> Vec<Finding> {
    let mut changed_settings = BTreeMap::<_, Vec<_>>::new();
    for member in &facts.cluster.members {
        for setting in &member.activity.settings {
            // A change with an expiry time is meant to be temporary, so it is not reported.
            if setting.value != setting.value_at_start && setting.until == 0 {
                let names = changed_settings.entry((&setting.name, &setting.value)).or_default();
                names.push(member.name.as_str());
            }
        }
    }

    let findings = changed_settings.into_iter().filter_map(|((name, value), member_names)| {
        report_finding(
            Warning,
            format!("{name} is {value:?} on {} only until a restart.", join_distinct(member_names)),
            "The value was set with etcdctl settings.",
            format!(
                "Add it to the member's flags, or run: etcdctl settings reset {}",
                shell_quote_key(name.as_bytes())
            ),
        )
    });
    findings.chain(check_equal_quotas(facts)).collect()
}

fn check_equal_quotas(facts: &ClusterFacts) -> Option<Finding> {
    let quotas: BTreeSet<u64> = facts
        .cluster
        .members
        .iter()
        .filter(|member| member.is_mainstay)
        .filter_map(|member| member.db()?.quota)
        .collect();
    if quotas.len() <= 1 {
        return None;
    }

    let cause = format!(
        "The quotas range from {} to {}, and reaching the smallest one stops all writes.",
        format_bytes(*quotas.first()?),
        format_bytes(*quotas.last()?)
    );
    report_finding(
        Warning,
        "The members have different quotas.".into(),
        cause,
        "Set the same --quota-backend-bytes on all members.",
    )
}
