//! The status and activity that the members of a cluster reported at one point in time.

use std::time::Duration;

use futures_util::future::join_all;
use mainstay_client::Client;
use mainstay_insight::{add_counts, merge_periods, percentile};
use mainstay_proto::{etcdserverpb as api, mainstaypb as pb};
use tonic::Status;

use crate::ScrapedMetrics;
use crate::metrics::label_value;
use crate::report::{
    DiagnosticReport, ReportCell, format_count, format_local_time, format_micros, pluralize,
};
use crate::source::call_with_timeout;

/// The time span that a report covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportSpan {
    /// The end of the span in milliseconds since the Unix epoch, or 0 for the current time.
    pub until: i64,
    /// The length of the span over which rates are computed.
    pub seconds: u32,
    /// The maximum number of sampling intervals into which the span is divided.
    pub periods: u32,
    /// The length of the span in which slow requests and events are listed.
    pub event_seconds: u32,
}

impl ReportSpan {
    /// Returns a span of `seconds` that ends at the current time.
    pub fn ending_now(seconds: u32, periods: u32) -> ReportSpan {
        ReportSpan { until: 0, seconds, periods, event_seconds: seconds }
    }

    /// Describes the span of slow requests and events, for example `in the last 10 s`.
    pub fn describe_event_span(self) -> String {
        let length = format_micros(u64::from(self.event_seconds) * 1_000_000);
        if self.until == 0 {
            format!("in the last {length}")
        } else {
            format!("in the {length} before {}", format_local_time(self.until))
        }
    }
}

/// The size, quota and revision range of a database.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatabaseOverview {
    /// Size of the database file.
    pub bytes: u64,
    /// Size of the file excluding free pages.
    pub bytes_in_use: u64,
    /// `--quota-backend-bytes`, if it is known and set.
    pub quota: Option<u64>,
    /// The newest revision.
    pub revision: i64,
    /// The revision of the last compaction, if reported. 0 or less means never compacted.
    pub compact_revision: Option<i64>,
}

/// The status, activity and metrics collected from one member.
#[derive(Clone, Debug, Default)]
pub struct InspectedMember {
    /// The ID from the member list.
    pub id: u64,
    /// The member's name, or its ID in hexadecimal if it has never started.
    pub name: String,
    /// The client URL at which the member was queried.
    pub url: String,
    /// Whether the member is a non-voting learner.
    pub is_learner: bool,
    /// Whether the member is up, but reports nothing because it is a learner and cannot log in the
    /// user.
    pub rejects_login: bool,
    /// The member's `Status` response, or `None` if it is down or rejects the login.
    pub status: Option<api::StatusResponse>,
    /// When the member last responded to this program, in milliseconds since the Unix epoch.
    pub last_response_ms: Option<i64>,
    /// Recent activity. For an upstream member, this has totals but no data per key or client.
    pub activity: pb::ActivityResponse,
    /// Whether the member served the `Activity` call, which only Mainstay implements.
    pub is_mainstay: bool,
    /// Whether the member is known to run upstream etcd. If it failed to respond, both this and
    /// `is_mainstay` are false.
    pub is_upstream: bool,
    /// Why the member is down or provides no data about its requests.
    pub missing_data_reason: Option<String>,
    /// The member's metrics, which are empty if they could not be fetched.
    pub metrics: ScrapedMetrics,
    /// The connection, and the timeout of a call.
    pub(crate) client: Option<(Client, Duration)>,
}

impl InspectedMember {
    /// Returns whether the member has responded.
    pub fn is_up(&self) -> bool {
        self.status.is_some() || self.rejects_login
    }

    /// Returns whether the member reports itself as the leader.
    pub fn is_leader(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader == self.id)
    }

    /// Returns `leader`, `follower`, `learner`, `no leader` or `down`.
    pub fn role(&self) -> &'static str {
        match &self.status {
            None if self.rejects_login => "learner",
            None => "down",
            Some(_) if self.is_leader() => "leader",
            Some(status) if status.leader == 0 => "no leader",
            Some(_) if self.is_learner => "learner",
            Some(_) => "follower",
        }
    }

    /// Returns a text like `Mainstay 0.3.0` or `etcd 3.6.5`, or `None` if the member is down.
    fn describe_version(&self) -> Option<String> {
        let etcd_version = &self.status.as_ref()?.version;
        Some(match self.metrics.samples("mainstay_server_version").next() {
            Some((labels, _)) => format!("Mainstay {}", label_value(labels, "version")),
            None => format!("etcd {etcd_version}"),
        })
    }

    /// Returns the bytes charged to one account of the memory budget.
    pub(crate) fn memory_account_bytes(&self, account: &str) -> u64 {
        self.metrics
            .samples("mainstay_memory_bytes")
            .find(|(labels, _)| label_value(labels, "account") == account)
            .map_or(0, |(_, bytes)| bytes as u64)
    }

    /// Sums the activity of all sampling intervals that end at or after `since_ms` (Unix time).
    pub fn activity_since(&self, since_ms: i64) -> pb::Period {
        merge_periods(self.activity.periods.iter().filter(|period| period.end >= since_ms).cloned())
    }

    /// Returns an overview of the member's database, or `None` if the member is down.
    pub fn db(&self) -> Option<DatabaseOverview> {
        let status = self.status.as_ref()?;
        let quota = self
            .metrics
            .get("etcd_server_quota_backend_bytes")
            .map_or(status.db_size_quota, |bytes| bytes as i64);

        Some(DatabaseOverview {
            bytes: status.db_size.unsigned_abs(),
            bytes_in_use: status.db_size_in_use.unsigned_abs(),
            quota: (quota > 0).then_some(quota.unsigned_abs()),
            revision: status.header.map_or(0, |header| header.revision),
            compact_revision: self
                .metrics
                .get("etcd_debugging_mvcc_compact_revision")
                .map(|revision| revision as i64),
        })
    }

    /// Changes settings of the member, and returns all of them.
    ///
    /// # Errors
    /// Fails if the member is down, runs upstream etcd, denies access, or rejects a value.
    pub async fn change_settings(
        &self,
        request: pb::ChangeSettingsRequest,
    ) -> Result<Vec<pb::Setting>, Status> {
        let (client, timeout) =
            self.client.as_ref().filter(|_| self.is_mainstay).ok_or_else(|| {
                Status::unavailable(self.missing_data_reason.clone().unwrap_or_default())
            })?;
        Ok(call_with_timeout(*timeout, client.insight().change_settings(request)).await?.settings)
    }
}

/// Returns the length of a sampling interval in seconds. It is at least 1, and so a safe divisor.
pub(crate) fn period_seconds(period: &pb::Period) -> f64 {
    period.end.saturating_sub(period.start).max(1000) as f64 / 1000.0
}

/// The watchers reported by the Mainstay members of a cluster.
#[derive(Debug)]
pub struct ClusterWatchers {
    /// Each group of watchers, with its member's name. Blocked groups come first, then the largest.
    pub groups: Vec<(String, pb::WatcherGroup)>,
    /// Whether every Mainstay member responded.
    pub is_complete: bool,
}

/// The state of a cluster or a snapshot at one point in time.
#[derive(Clone, Debug, Default)]
pub struct InspectedCluster {
    /// The time span that was requested.
    pub span: ReportSpan,
    /// The members, sorted by name. Empty for a snapshot.
    pub members: Vec<InspectedMember>,
    /// The alarms that are currently active.
    pub alarms: Vec<api::AlarmMember>,
    /// An overview of the database, if the source is a snapshot.
    pub snapshot: Option<DatabaseOverview>,
}

impl InspectedCluster {
    /// Returns the member with the largest database.
    pub fn member_with_largest_db(&self) -> Option<&InspectedMember> {
        self.members.iter().max_by_key(|member| member.db().map(|db| db.bytes))
    }

    /// Returns the snapshot's database, or the largest database of any member.
    pub fn db(&self) -> Option<DatabaseOverview> {
        self.snapshot.or_else(|| self.member_with_largest_db()?.db())
    }

    /// Returns how many entries `member` lags behind the highest applied index in the cluster.
    pub fn applied_index_lag(&self, member: &InspectedMember) -> Option<u64> {
        let applied_index = |member: &InspectedMember| {
            member.status.as_ref().map(|status| status.raft_applied_index)
        };
        Some(self.members.iter().filter_map(applied_index).max()? - applied_index(member)?)
    }

    /// Returns a note for each member that provides no data on `subject`, such as `"events"`.
    pub fn missing_data_notes(&self, subject: &str) -> Vec<String> {
        let build_note = |member: &InspectedMember| {
            Some(format!(
                "The {subject} of {} are missing: {}.",
                member.name,
                member.missing_data_reason.as_ref()?
            ))
        };
        self.members.iter().filter_map(build_note).collect()
    }

    /// Returns a placeholder report if no member provides data on `subject`.
    pub(crate) fn no_data_report(&self, subject: &str) -> Option<DiagnosticReport> {
        if self.snapshot.is_some() {
            return Some(DiagnosticReport::new(format!("A snapshot has no {subject}.")));
        }

        let summary = if self.members.iter().all(|member| member.is_upstream) {
            format!("Only members that run Mainstay report their {subject}.")
        } else {
            format!("No member reports its {subject}.")
        };
        self.members
            .iter()
            .all(|member| member.missing_data_reason.is_some())
            .then(|| DiagnosticReport::new(summary).with_notes(self.missing_data_notes(subject)))
    }

    /// Fetches the watchers of all Mainstay members, grouped by client and prefix.
    pub async fn fetch_watchers(&self) -> ClusterWatchers {
        let responses = join_all(self.members.iter().filter(|member| member.is_mainstay).map(
            |member| async move {
                let (client, timeout) = member.client.as_ref()?;
                let response =
                    call_with_timeout(*timeout, client.insight().watchers(pb::WatchersRequest {}))
                        .await
                        .ok()?;
                Some(
                    response
                        .groups
                        .into_iter()
                        .map(|group| (member.name.clone(), group))
                        .collect::<Vec<_>>(),
                )
            },
        ))
        .await;

        let is_complete = responses.iter().all(Option::is_some);
        let mut groups: Vec<_> = responses.into_iter().flatten().flatten().collect();
        groups.sort_by_key(|(_, group)| std::cmp::Reverse((group.blocked > 0, group.watchers)));
        ClusterWatchers { groups, is_complete }
    }

    /// Lists the members with their load since `since_ms` (Unix time).
    pub fn members_report(&self, since_ms: i64) -> DiagnosticReport {
        let build_row = |member: &InspectedMember| {
            let activity =
                Some(member.activity_since(since_ms)).filter(|activity| activity.end > 0);
            let activity_cell = |build_cell: &dyn Fn(&pb::Period) -> Option<ReportCell>| {
                ReportCell::from(activity.as_ref().and_then(build_cell))
            };
            let rate_cell = |activity: &pb::Period, counts: &Option<pb::Counts>| {
                Some(ReportCell::Rate(counts.as_ref()?.requests as f64 / period_seconds(activity)))
            };

            vec![
                member.name.as_str().into(),
                member.role().into(),
                self.applied_index_lag(member).map(ReportCell::Count).into(),
                activity_cell(&|activity| rate_cell(activity, &activity.reads)),
                activity_cell(&|activity| rate_cell(activity, &activity.writes)),
                activity_cell(&|activity| {
                    percentile(&total_request_counts(activity).latency, 0.99)
                        .map(ReportCell::Micros)
                }),
                activity_cell(&|activity| {
                    percentile(&activity.syncs, 0.99).map(ReportCell::Micros)
                }),
                activity_cell(&|activity| {
                    Some(ReportCell::Percent(
                        activity.cpu_micros as f64 / 1e6 / period_seconds(activity),
                    ))
                }),
                activity_cell(&|activity| Some(ReportCell::Bytes(activity.resident_bytes))),
                member.db().map(|db| ReportCell::Bytes(db.bytes)).into(),
                member.describe_version().into(),
            ]
        };

        let columns = &[
            "member", "role", "lag", "reads/s", "writes/s", "p99", "sync p99", "cpu", "memory",
            "db", "version",
        ];
        DiagnosticReport::new(self.summary()).with_rows(columns, self.members.iter().map(build_row))
    }

    /// Lists the memory usage by account, for each member that has a memory budget.
    pub fn memory_report(&self) -> DiagnosticReport {
        const COLUMNS: &[&str] = &[
            "member",
            "used",
            "budget",
            "index",
            "connections",
            "calls",
            "untrusted",
            "incoming",
            "requests",
            "responses",
            "replication",
            "waiting",
        ];
        let build_row = |member: &InspectedMember| {
            let metrics = &member.metrics;
            let used = ReportCell::Bytes(metrics.get("mainstay_memory_used_bytes")? as u64);
            let budget = ReportCell::Bytes(metrics.get("mainstay_memory_budget_bytes")? as u64);
            // Each column between `budget` and `waiting` is named after its memory account.
            let accounts = COLUMNS[3..COLUMNS.len() - 1]
                .iter()
                .map(|account| ReportCell::Bytes(member.memory_account_bytes(account)));
            let waiting_calls = ReportCell::Count(metrics.get("mainstay_memory_waiting")? as u64);
            Some(
                [member.name.as_str().into(), used, budget]
                    .into_iter()
                    .chain(accounts)
                    .chain([waiting_calls])
                    .collect(),
            )
        };

        let waiting_calls: f64 = self
            .members
            .iter()
            .filter_map(|member| member.metrics.get("mainstay_memory_waiting"))
            .sum();
        let summary = match waiting_calls as u64 {
            0 => "No calls are waiting for memory.".to_owned(),
            waiting_calls => {
                format!(
                    "{} for memory.",
                    pluralize(waiting_calls, "call is waiting", "calls are waiting")
                )
            }
        };
        DiagnosticReport::new(summary).with_rows(COLUMNS, self.members.iter().filter_map(build_row))
    }

    /// Returns one sentence about the members and the leader.
    pub fn summary(&self) -> String {
        let revision = format_count(self.db().map_or(0, |db| db.revision.unsigned_abs()));
        let member_count = self.members.len();
        let responding_count = self.members.iter().filter(|member| member.is_up()).count();
        let members_text = if responding_count == member_count {
            pluralize(member_count as u64, "member is", "members are")
        } else {
            format!("{responding_count} of {member_count} members are")
        };

        match self.members.iter().find(|member| member.is_leader()) {
            _ if self.snapshot.is_some() => format!("The snapshot is at revision {revision}."),
            Some(leader) => {
                format!(
                    "{members_text} up at revision {revision}, and {} is the leader.",
                    leader.name
                )
            }
            None => {
                format!("{members_text} up at revision {revision}, and none of them is the leader.")
            }
        }
    }
}

/// Returns the combined counts of the reads and writes in one sampling interval.
pub fn total_request_counts(period: &pb::Period) -> pb::Counts {
    let mut counts = period.reads.clone().unwrap_or_default();
    add_counts(&mut counts, period.writes.as_ref());
    counts
}
