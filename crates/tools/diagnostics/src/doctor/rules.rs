//! The rules of `etcdctl doctor`. Each is a pure function, and docs/insight.md has its threshold.

use std::collections::BTreeSet;

use mainstay_archive::Health;
use mainstay_events::EventKind;
use mainstay_insight::percentile;
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_types::format_bytes;

use super::Severity::{Critical, Warning};
use super::{Facts, Finding, Needs, Severity};
use crate::Member;
use crate::clients::{empty_leases, top_granter};
use crate::events;
use crate::metrics::label;
use crate::report::{Cell, count, duration, plural, share, shell_word};
use crate::state::seconds_of;
use crate::storage::{hourly_growth, hours_left, stored_bytes};
use crate::traffic::{Traffic, client_of, sums};

type Rule = fn(&Facts) -> Option<Finding>;

/// Of two findings with one severity, the earlier rule comes first.
pub(super) const RULES: &[(&str, Needs, Rule)] = &[
    ("quorum", Needs::Members, quorum),
    ("alarm", Needs::Keys, alarm),
    ("stuck", Needs::Mainstay, stuck),
    ("damage", Needs::Mainstay, damage),
    ("undecodable", Needs::Values, undecodable),
    ("member-down", Needs::Members, member_down),
    ("member-behind", Needs::Status, member_behind),
    ("archive", Needs::Archive, archive),
    ("disk-space", Needs::Mainstay, disk_space),
    ("quota", Needs::Metrics, quota),
    ("compaction", Needs::Compaction, compaction),
    ("dominant-prefix", Needs::Keys, dominant_prefix),
    ("prefix-quota", Needs::Mainstay, prefix_quota),
    ("rewritten-key", Needs::Traffic, rewritten_key),
    ("large-value", Needs::Keys, large_value),
    ("slow-sync", Needs::Metrics, slow_sync),
    ("slow-peer", Needs::Metrics, slow_peer),
    ("cpu-limit", Needs::Mainstay, cpu_limit),
    ("memory", Needs::Mainstay, memory),
    ("elections", Needs::Metrics, elections),
    ("large-lists", Needs::Traffic, large_lists),
    ("watchers", Needs::Watchers, watchers),
    ("empty-leases", Needs::Leases, leases),
    ("certificate", Needs::Mainstay, certificate),
    ("encryption", Needs::Values, encryption),
    ("versions", Needs::Status, versions),
    ("settings", Needs::Mainstay, settings),
];

/// etcd's default, for a source that tells no quota.
const DEFAULT_QUOTA: u64 = 2 << 30;
/// Rules about load look at this much time.
const RECENT_MILLIS: i64 = 300_000;
const DAY_SECONDS: f64 = 86_400.0;

fn found(
    severity: Severity,
    problem: String,
    why: impl Into<String>,
    next: impl Into<String>,
) -> Option<Finding> {
    Some(Finding { rule: "", severity, problem, why: why.into(), next: next.into() })
}

fn percent(part: u64, whole: u64) -> String {
    Cell::Percent(share(part, whole)).text()
}

impl Facts {
    fn quota(&self) -> u64 {
        self.state.db().and_then(|db| db.quota).unwrap_or(DEFAULT_QUOTA)
    }

    fn member(&self, is_it: impl Fn(&Member) -> bool) -> Option<&Member> {
        self.state.members.iter().find(|member| is_it(member))
    }

    /// Returns the first member with a metric above 0, and the value.
    fn raised(&self, metric: &str) -> Option<(&Member, f64)> {
        self.state
            .members
            .iter()
            .find_map(|it| Some((it, it.metrics.get(metric).filter(|value| *value > 0.0)?)))
    }

    /// Returns the seconds since the time in a metric.
    fn age(&self, member: &Member, metric: &str) -> Option<f64> {
        member
            .metrics
            .get(metric)
            .filter(|time| *time > 0.0)
            .map(|time| self.now as f64 / 1000.0 - time)
    }

    /// Returns what fills the db, and the next step.
    fn filling(&self) -> (String, String) {
        let total = &self.storage.total;
        let db = self.state.db().unwrap_or_default();
        let free = db.bytes.saturating_sub(db.bytes_in_use);
        match self.storage.rows.first() {
            _ if free > db.bytes / 2 => (
                format!("{} of the file consists of free pages.", format_bytes(free)),
                "etcdctl defrag --cluster".into(),
            ),
            _ if self.history_bytes() > total.live_bytes => (
                format!("History uses {}.", format_bytes(self.history_bytes())),
                format!("etcdctl compaction {} && etcdctl defrag --cluster", db.revision),
            ),
            Some(it) => {
                let why = format!(
                    "{} holds {} of the data.",
                    self.storage.name_of(it).text(),
                    percent(stored_bytes(it), stored_bytes(total))
                );
                (why, format!("etcdctl du {}", shell_word(&it.prefix)))
            }
            None => ("The database has no keys.".into(), "etcdctl du".into()),
        }
    }

    /// For upstream etcd this is an estimate: pages that hold only live keys may be half empty.
    fn history_bytes(&self) -> u64 {
        let total = &self.storage.total;
        let db = self.state.db().unwrap_or_default();
        if self.storage.has_history {
            total.history_bytes
        } else {
            db.bytes_in_use.saturating_sub(2 * total.live_bytes + 100 * total.keys)
        }
    }
}

fn quorum(facts: &Facts) -> Option<Finding> {
    if facts.member(|it| it.status.as_ref().is_some_and(|status| status.leader != 0)).is_some() {
        return None;
    }
    let voters = || facts.state.members.iter().filter(|it| !it.is_learner);
    let up = voters().filter(|it| it.status.is_some()).count();
    let all = voters().count();
    let (why, next) = if up > all / 2 {
        (
            "Enough voting members respond, but they cannot reach each other or an election \
             is in progress."
                .to_owned(),
            "etcdctl events",
        )
    } else {
        (
            format!("Only {up} of {all} voting members respond."),
            "Start the other members. If they are lost, keep all remaining data directories and \
             run etcdutl recover on them: they are newer than any snapshot.",
        )
    };
    found(Critical, "The cluster has no leader and cannot accept writes.".into(), why, next)
}

fn alarm(facts: &Facts) -> Option<Finding> {
    let alarm = facts.state.alarms.iter().map(|it| it.alarm()).max()?;
    if alarm == AlarmType::Corrupt {
        let why = "The data of a member differs from that of the others.";
        return found(
            Critical,
            "The CORRUPT alarm is active.".into(),
            why,
            "etcdctl alarm list; etcdctl endpoint hashkv --cluster",
        );
    }
    let (why, next) = match facts.raised("mainstay_disk_full") {
        Some((member, _)) => {
            (format!("The disk of {} is full.", member.name), "Free up disk space".to_owned())
        }
        None => facts.filling(),
    };
    found(
        Critical,
        "The NOSPACE alarm is active, so writes are rejected.".into(),
        why,
        format!("{next}; then etcdctl alarm disarm"),
    )
}

fn stuck(facts: &Facts) -> Option<Finding> {
    let (member, _) = facts.raised("mainstay_stuck_threads")?;
    found(
        Critical,
        format!("A thread of {} is making no progress.", member.name),
        "The most common cause is an unresponsive disk.",
        "etcdctl events",
    )
}

fn damage(facts: &Facts) -> Option<Finding> {
    let (member, pages) = facts.raised("mainstay_db_damaged_pages_total")?;
    let problem = format!(
        "{} has found {} in its database.",
        member.name,
        plural(pages as u64, "damaged page", "damaged pages")
    );
    found(
        Critical,
        problem,
        "The disk returned different data than was written.",
        "Check the member's log. Copy its data directory to another disk before you repair it or \
         replace the disk.",
    )
}

/// Combines the members' metrics as the alert rules do.
fn archive(facts: &Facts) -> Option<Finding> {
    let members = &facts.state.members;
    let lag = |member: &Member| member.metrics.get("mainstay_archive_lag_seconds");
    // Only the member that writes the archive reads it back, so its result takes precedence.
    let writers =
        members.iter().filter(|member| member.metrics.get("mainstay_archive_active") > Some(0.0));
    let lag = writers
        .filter_map(lag)
        .reduce(f64::min)
        .or_else(|| members.iter().filter_map(lag).reduce(f64::min))?;
    let latest = |metric| {
        let seconds = members.iter().filter_map(|member| member.metrics.get(metric));
        (seconds.fold(0.0, f64::max) * 1000.0) as u64
    };

    let now = facts.now.cast_unsigned();
    let health = Health {
        // The lag does not depend on this machine's clock.
        restorable_until: now.saturating_sub((lag * 1000.0) as u64),
        oldest_base: latest("mainstay_archive_oldest_base_timestamp_seconds"),
        newest_base: latest("mainstay_archive_base_timestamp_seconds"),
        verified: latest("mainstay_archive_verified_timestamp_seconds"),
        has_conflict: facts.raised("mainstay_archive_conflict").is_some(),
    };
    let problem = health.check(now).err()?;
    found(
        Warning,
        format!("The backup needs attention: {problem}."),
        problem.explanation(),
        problem.remedy(),
    )
}

fn undecodable(facts: &Facts) -> Option<Finding> {
    let values = facts.values.as_ref()?;
    let (key, error) = values.undecodable.first()?;
    let problem = format!(
        "{} cannot be decoded, so every list request for the resource fails.",
        plural(values.undecodable_count, "value", "values")
    );
    found(
        Critical,
        problem,
        format!("{}: {error}.", Cell::Key(key.clone()).text()),
        format!("etcdctl history {}", shell_word(key)),
    )
}

fn member_down(facts: &Facts) -> Option<Finding> {
    let member = facts.member(|it| it.status.is_none())?;
    let down =
        facts.state.members.iter().filter(|it| it.status.is_none()).map(|it| it.name.as_str());
    let why = format!("{} {}.", member.url, member.lack.as_deref().unwrap_or_default());
    found(
        Warning,
        format!("No response from {}.", down.collect::<Vec<_>>().join(", ")),
        why.trim_start(),
        "Check its log. If the member is lost and the others have a quorum, keep its data \
         directory and replace it: etcdctl member remove",
    )
}

fn member_behind(facts: &Facts) -> Option<Finding> {
    if let Some(member) = facts
        .member(|member| member.status.as_ref().is_some_and(|status| status.leader == 0))
        .filter(|_| facts.member(Member::leads).is_some())
    {
        return found(
            Warning,
            format!("{} has no leader.", member.name),
            "It cannot reach the other members.",
            "etcdctl events",
        );
    }
    // etcd refuses proposals at this distance between commit and apply.
    let member = facts.member(|it| facts.state.lag(it) > Some(5000))?;
    let problem = format!("{} is {} entries behind.", member.name, count(facts.state.lag(member)?));
    found(
        Warning,
        problem,
        "It is catching up, or its disk or its network is too slow.",
        "etcdctl slow",
    )
}

fn disk_space(facts: &Facts) -> Option<Finding> {
    let free = |it: &Member| it.metrics.get("mainstay_disk_free_bytes").map(|bytes| bytes as u64);
    if let Some((member, _)) = facts.raised("mainstay_disk_full") {
        return found(
            Critical,
            format!("The disk of {} is full.", member.name),
            "The member cannot accept writes until space is available.",
            "Free up disk space.",
        );
    }
    let needed = |it: &Member| {
        it.db().map_or(0, |db| db.bytes_in_use)
            + it.metrics.get("mainstay_disk_reserve_bytes").unwrap_or_default() as u64
    };
    let member = facts.member(|it| free(it).is_some_and(|free| free < needed(it)))?;
    let problem =
        format!("The disk of {} has only {} free.", member.name, format_bytes(free(member)?));
    found(
        Warning,
        problem,
        "A defragmentation or a snapshot from the leader needs space for a second copy of the \
         database.",
        "Free up disk space.",
    )
}

fn quota(facts: &Facts) -> Option<Finding> {
    let db = facts.state.db().filter(|_| facts.state.alarms.is_empty())?;
    let part = share(db.bytes, db.quota?);
    let hours = hours_left(&facts.state).filter(|hours| *hours < 24.0 && part > 0.25);
    let (why, next) = facts.filling();
    let (problem, why) = match hours.zip(hourly_growth(&facts.state)) {
        Some((hours, growth)) => (
            format!(
                "The database will reach its quota in about {}.",
                duration((hours * 3.6e9) as u64)
            ),
            format!("It is growing by {} per hour. {why}", format_bytes(growth)),
        ),
        None if part >= 0.8 => {
            (format!("The database uses {} of its quota.", Cell::Percent(part).text()), why)
        }
        None => return None,
    };
    found(
        if part >= 0.95 || hours.is_some_and(|it| it < 12.0) { Critical } else { Warning },
        problem,
        why,
        next,
    )
}

fn compaction(facts: &Facts) -> Option<Finding> {
    let db = facts.state.db()?;
    let history = facts.history_bytes();
    let live = facts.storage.total.live_bytes;
    let since = |it: &Member| {
        facts
            .age(it, "etcd_debugging_mvcc_db_compaction_last")
            .or_else(|| facts.age(it, "process_start_time_seconds"))
    };
    let why = match facts.state.fullest().and_then(since) {
        _ if db.compact_revision? <= 0 => "The history has never been compacted.",
        Some(seconds) if seconds > DAY_SECONDS => "The history has not been compacted for a day.",
        _ => return None,
    };
    let problem = format!(
        "History uses {}, while the live keys use only {}.",
        format_bytes(history),
        format_bytes(live)
    );
    let next = format!(
        "etcdctl compaction {}; then start the members with --auto-compaction-retention=1h",
        db.revision
    );
    found(Warning, problem, why, next)
        .filter(|_| history > live.saturating_mul(2).max(facts.quota() / 100))
}

fn dominant_prefix(facts: &Facts) -> Option<Finding> {
    let total = facts.storage.total.live_bytes;
    let top = facts.storage.rows.iter().max_by_key(|it| it.live_bytes)?;
    // An application with a single prefix is no fault.
    let dominates = top.prefix.starts_with(b"/registry/")
        && top.live_bytes > (total / 2).max(facts.quota() / 4);
    let problem = format!(
        "{} holds {} of the live data.",
        facts.storage.name_of(top).text(),
        percent(top.live_bytes, total)
    );
    let why = format!(
        "{} use {}. Delete objects with kubectl, not directly in etcd.",
        plural(top.keys, "key", "keys"),
        format_bytes(top.live_bytes)
    );
    found(Warning, problem, why, format!("etcdctl du {}", shell_word(&top.prefix)))
        .filter(|_| dominates)
}

fn prefix_quota(facts: &Facts) -> Option<Finding> {
    facts.state.members.iter().find_map(|member| {
        let mut both = member
            .metrics
            .samples("mainstay_prefix_quota_bytes")
            .zip(member.metrics.samples("mainstay_prefix_quota_used_bytes"));
        let ((labels, quota), (_, used)) =
            both.find(|((_, quota), (_, used))| *used >= quota * 0.9)?;
        let prefix = label(labels, "prefix");
        let problem = format!("{prefix} uses {} of its quota.", percent(used as u64, quota as u64));
        let why =
            format!("At {}, new keys are rejected (--prefix-quota).", format_bytes(quota as u64));
        found(
            if used >= quota { Critical } else { Warning },
            problem,
            why,
            format!("etcdctl du {}", shell_word(prefix.as_bytes())),
        )
    })
}

fn rewritten_key(facts: &Facts) -> Option<Finding> {
    let traffic = Traffic::since(&facts.state, facts.now - RECENT_MILLIS);
    let writes = traffic
        .keys
        .iter()
        .filter(|row| matches!(row.operation.as_str(), "put" | "update" | "txn"));
    let sum =
        sums(writes, |row| &row.name).into_iter().max_by_key(|sum| sum.counts.request_bytes)?;
    let [rate, bytes] =
        [sum.counts.requests, sum.counts.request_bytes].map(|it| it as f64 / traffic.seconds);
    let problem = format!(
        "{} is written {} times per second.",
        Cell::Key(sum.top.name.clone()).text(),
        Cell::Rate(rate).text()
    );
    let why = format!("That adds {} of history per minute.", format_bytes((bytes * 60.0) as u64));
    found(Warning, problem, why, format!("etcdctl history {}", shell_word(&sum.top.name)))
        .filter(|_| sum.counts.requests >= 100 && rate >= 1.0 && bytes >= 100_000.0)
}

fn large_value(facts: &Facts) -> Option<Finding> {
    // Kubernetes allows a mebibyte in a ConfigMap or a Secret.
    let row = facts.largest.first().filter(|row| row.live_bytes > 1_300_000)?;
    let problem = format!(
        "{} has a size of {}.",
        Cell::Key(row.key.clone()).text(),
        format_bytes(row.live_bytes)
    );
    found(
        Warning,
        problem,
        "By default, a member rejects requests larger than 1.5 MiB (--max-request-bytes).",
        "etcdctl du --keys",
    )
}

fn slow_sync(facts: &Facts) -> Option<Finding> {
    facts.state.members.iter().find_map(|member| {
        let syncs = if member.is_mainstay {
            member.since(facts.now - RECENT_MILLIS).syncs
        } else {
            member.metrics.syncs()
        };
        // The threshold is that of etcd's alert. One slow sync of a few says nothing.
        let p99 = percentile(&syncs, 0.99)
            .filter(|micros| *micros > 500_000 && syncs.iter().sum::<u64>() >= 100)?;
        let why = format!("1% of its log syncs take {} or more.", duration(p99));
        found(Warning, format!("The disk of {} is slow.", member.name), why, "etcdctl slow")
    })
}

fn slow_peer(facts: &Facts) -> Option<Finding> {
    let members = &facts.state.members;
    members.iter().flat_map(|from| members.iter().map(move |to| (from, to))).find_map(
        |(from, to)| {
            let probes =
                from.metrics.buckets("etcd_network_peer_round_trip_time_seconds", |labels| {
                    label(labels, "To") == format!("{:x}", to.id)
                });
            let median = percentile(&probes, 0.5)
                .filter(|micros| *micros > 150_000 && probes.iter().sum::<u64>() >= 5)?;
            let why = format!("Half of the round trips take {} or more.", duration(median));
            found(
                Warning,
                format!("The network from {} to {} is slow.", from.name, to.name),
                why,
                "Check the network and --heartbeat-interval.",
            )
        },
    )
}

fn cpu_limit(facts: &Facts) -> Option<Finding> {
    facts.state.members.iter().find_map(|member| {
        let period = member.since(facts.now - RECENT_MILLIS);
        let part = Some(period.throttled_micros as f64 / 1e6 / seconds_of(&period))
            .filter(|part| *part > 0.1)?;
        let why = format!(
            "Its cgroup was throttled {} of the time.",
            Cell::Percent(part.min(1.0)).text()
        );
        found(
            Warning,
            format!("{} is throttled by its CPU limit.", member.name),
            why,
            "Remove the CPU limit from its container or systemd unit.",
        )
    })
}

fn memory(facts: &Facts) -> Option<Finding> {
    facts.state.members.iter().find_map(|member| {
        if let Some(holder) = member.activity.memory_holders.last() {
            let client = &holder.client;
            let bytes = format_bytes(holder.bytes);
            let why =
                format!("The client at {client} holds most of it: {bytes} for {}.", holder.account);
            let next = "Make that client request less data at a time, or raise the memory limit.";
            return found(
                Warning,
                format!("{} is low on memory for clients.", member.name),
                why,
                next,
            );
        }
        let index = member.memory("index");
        let budget = member.metrics.get("mainstay_memory_budget_bytes")? as u64;
        let problem =
            format!("The key index of {} uses more than half of its memory budget.", member.name);
        let why = format!(
            "Keys, their history and leases use {} of {}.",
            format_bytes(index),
            format_bytes(budget)
        );
        found(Warning, problem, why, "Compact, delete keys, or raise the memory limit.")
            .filter(|_| index > budget / 2)
    })
}

fn elections(facts: &Facts) -> Option<Finding> {
    let mut unplanned = events::entries(&facts.state);
    unplanned.retain(|it| it.kind == EventKind::Election && !it.is_planned);
    if let [_, _, .., last] = &unplanned[..] {
        let problem = format!("The leader has changed {} times in an hour.", unplanned.len());
        return found(
            Warning,
            problem,
            format!("{} won the last election {}.", last.member, last.detail),
            "etcdctl events",
        );
    }
    facts.state.members.iter().filter(|it| !it.is_mainstay).find_map(|member| {
        let changes = member.metrics.get("etcd_server_leader_changes_seen_total")?;
        let hours = facts.age(member, "process_start_time_seconds")? / 3600.0;
        let problem = format!(
            "{} has seen {changes} leaders in {}.",
            member.name,
            duration((hours * 3.6e9) as u64)
        );
        found(
            Warning,
            problem,
            "Upstream etcd does not report the cause.",
            "Search the logs for \"slow fdatasync\".",
        )
        .filter(|_| changes > 2.0 + 3.0 * hours.max(1.0))
    })
}

fn large_lists(facts: &Facts) -> Option<Finding> {
    let traffic = Traffic::since(&facts.state, facts.now - RECENT_MILLIS);
    let lists = sums(traffic.groups.iter().filter(|row| row.operation == "list all"), |row| {
        (&row.client, &row.name)
    });
    // Clients list once when they start.
    let sum = lists.iter().find(|it| {
        it.counts.requests >= 5 && it.counts.response_bytes / it.counts.requests >= 8 << 20
    })?;
    let problem = format!(
        "{} repeatedly lists {} without a limit.",
        client_of(sum.top),
        Cell::Prefix(sum.top.name.clone()).text()
    );
    let why = format!(
        "Each of {} responses used {} of memory.",
        count(sum.counts.requests),
        format_bytes(sum.counts.response_bytes / sum.counts.requests)
    );
    found(
        Warning,
        problem,
        why,
        "Make the client paginate or use a watch. If the client is kube-apiserver, its audit \
         log identifies the original caller.",
    )
}

fn watchers(facts: &Facts) -> Option<Finding> {
    let (_, it) = facts
        .watchers
        .iter()
        .find(|(_, it)| it.blocked > 0 && it.lag >= 1000 || it.watchers >= 10_000)?;
    let prefix = Cell::Prefix(it.prefix.clone()).text();
    let (problem, why) = match it.blocked {
        0 => (
            format!("{} has {} watchers on {prefix}.", it.client, count(it.watchers)),
            "A client that never cancels its watches leaks them.".to_owned(),
        ),
        _ => (
            format!("{} is not reading its events on {prefix}.", it.client),
            format!(
                "It is {} revisions behind, and a compaction will cancel its watches.",
                count(it.lag.unsigned_abs())
            ),
        ),
    };
    found(Warning, problem, why, "etcdctl top --view watches")
}

fn leases(facts: &Facts) -> Option<Finding> {
    let leases = facts.leases.as_ref()?;
    let empty =
        Some(empty_leases(leases)).filter(|empty| *empty >= 1000 && *empty > leases.leases / 2)?;
    let why = top_granter(&facts.state)
        .unwrap_or_else(|| "A client grants leases but neither uses nor revokes them.".to_owned());
    found(
        Warning,
        format!("{} of {} leases have no keys.", count(empty), count(leases.leases)),
        why,
        "etcdctl top --view leases",
    )
}

fn certificate(facts: &Facts) -> Option<Finding> {
    let ends = facts.state.members.iter().flat_map(|member| {
        member
            .metrics
            .samples("mainstay_tls_not_after_timestamp_seconds")
            .map(move |it| (member, it))
    });
    let (member, (labels, end)) = ends.min_by(|a, b| a.1.1.total_cmp(&b.1.1))?;
    let left = Some(end - facts.now as f64 / 1000.0).filter(|left| *left < 14.0 * DAY_SECONDS)?;
    let when = if left > 0.0 {
        format!("expires in {}", duration((left * 1e6) as u64))
    } else {
        "has expired".to_owned()
    };
    let why = format!("{} has not been renewed.", label(labels, "file"));
    found(
        if left < DAY_SECONDS { Critical } else { Warning },
        format!("A certificate of {} {when}.", member.name),
        why,
        "Renew it: kubeadm certs renew all. The member does not need a restart.",
    )
}

fn encryption(facts: &Facts) -> Option<Finding> {
    let (group, kinds) =
        facts.values.as_ref()?.encryption.iter().find(|(_, kinds)| kinds.len() > 1)?;
    let (name, (values, key)) = kinds.iter().min_by_key(|(_, (values, _))| *values)?;
    let problem = format!(
        "The values of {} are not all encrypted with the same key.",
        Cell::Prefix(group.clone()).text()
    );
    let why = format!(
        "{} {}, such as {}.",
        plural(*values, "has", "have"),
        name.as_deref().unwrap_or("no encryption"),
        Cell::Key(key.clone()).text()
    );
    found(
        Warning,
        problem,
        why,
        "Before a key is retired, rewrite the objects: kubectl get RESOURCE -A -o json | kubectl replace -f -",
    )
}

fn versions(facts: &Facts) -> Option<Finding> {
    let versions =
        facts.state.members.iter().flat_map(|it| &it.status).map(|it| it.version.as_str());
    let minors: Vec<_> = versions
        .filter_map(|it| Some(it.rsplit_once('.')?.0))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    let problem = format!("The members run versions {}.", minors.join(" and "));
    found(
        Warning,
        problem,
        "An upgrade was started but has not been completed.",
        "etcdctl endpoint status --cluster -w table",
    )
    .filter(|_| minors.len() > 1)
}

fn settings(facts: &Facts) -> Option<Finding> {
    let all = || {
        facts
            .state
            .members
            .iter()
            .flat_map(|member| member.activity.settings.iter().map(move |it| (member, it)))
    };
    if let Some((member, it)) = all().find(|(_, it)| it.value != it.value_at_start && it.until == 0)
    {
        let problem =
            format!("{} is {:?} on {} only until it restarts.", it.name, it.value, member.name);
        return found(
            Warning,
            problem,
            "The value was set with etcdctl settings.",
            format!(
                "Add it to the member's flags, or run: etcdctl settings reset {}",
                shell_word(it.name.as_bytes())
            ),
        );
    }
    let quotas: BTreeSet<u64> = facts
        .state
        .members
        .iter()
        .filter(|it| it.is_mainstay)
        .filter_map(|it| it.db()?.quota)
        .collect();
    let why = format!(
        "The quotas range from {} to {}, and reaching the smallest one stops all writes.",
        format_bytes(*quotas.first()?),
        format_bytes(*quotas.last()?)
    );
    found(
        Warning,
        "The members have different quotas.".into(),
        why,
        "Set the same --quota-backend-bytes on all members.",
    )
    .filter(|_| quotas.len() > 1)
}
