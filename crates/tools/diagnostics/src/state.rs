//! What the members of a cluster have told at one moment.

use std::time::Duration;

use futures_util::future::join_all;
use mainstay_client::Client;
use mainstay_insight::{add_counts, merge, percentile};
use mainstay_proto::{etcdserverpb as api, mainstaypb as pb};
use tonic::Status;

use crate::Metrics;
use crate::report::{Cell, Report, count, duration, plural, time};
use crate::source::within;

/// The time that a report covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Its end in milliseconds since 1970; 0 is now.
    pub until: i64,
    /// Its length for rates.
    pub seconds: u32,
    /// Most periods that it is divided into.
    pub periods: u32,
    /// Its length for slow requests and events.
    pub event_seconds: u32,
}

impl Span {
    /// Returns the span that ends now.
    pub fn last(seconds: u32, periods: u32) -> Span {
        Span { until: 0, seconds, periods, event_seconds: seconds }
    }

    /// Returns words such as `in the last 10 s` for the span of slow requests and events.
    pub(crate) fn event_words(self) -> String {
        let length = duration(u64::from(self.event_seconds) * 1_000_000);
        if self.until == 0 {
            format!("in the last {length}")
        } else {
            format!("in the {length} before {}", time(self.until))
        }
    }
}

/// The size and the age of a db.
#[derive(Clone, Copy, Debug, Default)]
pub struct Db {
    /// Size of the file.
    pub bytes: u64,
    /// Its part that is not free.
    pub bytes_in_use: u64,
    /// `--quota-backend-bytes`, if it is known and set.
    pub quota: Option<u64>,
    /// The newest revision.
    pub revision: i64,
    /// The last compaction; at most 0 if there was none.
    pub compact_revision: Option<i64>,
}

/// One member.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// Its id.
    pub id: u64,
    /// Its name, or the id before its first start.
    pub name: String,
    /// The URL at which it was asked.
    pub url: String,
    /// Whether it does not vote.
    pub is_learner: bool,
    /// `None` if it is down.
    pub status: Option<api::StatusResponse>,
    /// For upstream etcd this has only periods, without rows.
    pub activity: pb::ActivityResponse,
    /// Whether it has told its activity itself.
    pub is_mainstay: bool,
    /// Whether it is known to run upstream etcd. A member that failed to respond is neither.
    pub is_upstream: bool,
    /// Why it is down, or tells nothing about its requests.
    pub lack: Option<String>,
    /// Its `/metrics`.
    pub metrics: Metrics,
    /// The connection, and the timeout of a call.
    pub(crate) client: Option<(Client, Duration)>,
}

impl Member {
    /// Returns whether the member says that it leads.
    pub fn leads(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.leader == self.id)
    }

    /// Returns `leader`, `follower`, `learner`, `no leader` or `down`.
    pub fn role(&self) -> &'static str {
        match &self.status {
            None => "down",
            Some(_) if self.leads() => "leader",
            Some(status) if status.leader == 0 => "no leader",
            Some(_) if self.is_learner => "learner",
            Some(_) => "follower",
        }
    }

    /// Returns the bytes of an account of the memory budget.
    pub(crate) fn memory(&self, account: &str) -> u64 {
        let mut samples = self.metrics.samples("mainstay_memory_bytes");
        samples
            .find(|it| crate::metrics::label(it.0, "account") == account)
            .map_or(0, |it| it.1 as u64)
    }

    /// Returns one period for all that end at `from` or later.
    pub fn since(&self, from: i64) -> pb::Period {
        merge(self.activity.periods.iter().filter(|it| it.end >= from).cloned())
    }

    /// Returns the db, unless the member is down.
    pub fn db(&self) -> Option<Db> {
        let status = self.status.as_ref()?;
        let quota = self
            .metrics
            .get("etcd_server_quota_backend_bytes")
            .map_or(status.db_size_quota, |it| it as i64);
        Some(Db {
            bytes: status.db_size.unsigned_abs(),
            bytes_in_use: status.db_size_in_use.unsigned_abs(),
            quota: (quota > 0).then_some(quota.unsigned_abs()),
            revision: status.header.map_or(0, |header| header.revision),
            compact_revision: self
                .metrics
                .get("etcd_debugging_mvcc_compact_revision")
                .map(|it| it as i64),
        })
    }

    /// Changes settings of the member, and returns all of them.
    ///
    /// # Errors
    /// The member is down, is upstream etcd, or refuses a value or the caller.
    pub async fn change_settings(
        &self,
        request: pb::ChangeSettingsRequest,
    ) -> Result<Vec<pb::Setting>, Status> {
        let client = self.client.as_ref().filter(|_| self.is_mainstay);
        let (client, timeout) =
            client.ok_or_else(|| Status::unavailable(self.lack.clone().unwrap_or_default()))?;
        Ok(within(*timeout, client.insight().change_settings(request)).await?.settings)
    }
}

/// Returns the length of a period in seconds, which is never 0.
pub(crate) fn seconds_of(period: &pb::Period) -> f64 {
    period.end.saturating_sub(period.start).max(1000) as f64 / 1000.0
}

/// A cluster or a snapshot at one moment.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The time that was asked for.
    pub span: Span,
    /// By name. A snapshot has none.
    pub members: Vec<Member>,
    /// The raised alarms.
    pub alarms: Vec<api::AlarmMember>,
    /// The db, if the source is a snapshot.
    pub snapshot: Option<Db>,
}

impl State {
    /// Returns the member with the largest db.
    pub fn fullest(&self) -> Option<&Member> {
        self.members.iter().max_by_key(|member| member.db().map(|db| db.bytes))
    }

    /// Returns the largest db.
    pub fn db(&self) -> Option<Db> {
        self.snapshot.or_else(|| self.fullest()?.db())
    }

    /// Returns the entries that a member has not applied, of those that another has.
    pub fn lag(&self, member: &Member) -> Option<u64> {
        let applied = |member: &Member| member.status.as_ref().map(|it| it.raft_applied_index);
        Some(self.members.iter().filter_map(applied).max()? - applied(member)?)
    }

    /// Returns a note for each member that tells nothing about `what`.
    pub fn lacks(&self, what: &str) -> Vec<String> {
        let note = |member: &Member| {
            Some(format!("The {what} of {} are missing: {}.", member.name, member.lack.as_ref()?))
        };
        let snapshot = self.snapshot.map(|_| format!("A snapshot has no {what}."));
        self.members.iter().filter_map(note).chain(snapshot).collect()
    }

    /// Returns the report for a question that no member can answer, or else `None`.
    pub(crate) fn without_answer(&self, what: &str) -> Option<Report> {
        let sentence =
            format!("Only members that run Mainstay report their {what}, and only to root.");
        self.members
            .iter()
            .all(|it| it.lack.is_some())
            .then(|| Report::new(sentence).with_notes(self.lacks(what)))
    }

    /// Counts the watchers of each member that runs Mainstay. The worst come first. Also returns
    /// whether all of these members responded.
    pub async fn watchers(&self) -> (Vec<(String, pb::WatcherGroup)>, bool) {
        let of_members =
            join_all(self.members.iter().filter(|it| it.is_mainstay).map(|member| async move {
                let (client, timeout) = member.client.as_ref()?;
                let response = within(*timeout, client.insight().watchers(pb::WatchersRequest {}))
                    .await
                    .ok()?;
                Some(
                    response
                        .groups
                        .into_iter()
                        .map(|group| (member.name.clone(), group))
                        .collect::<Vec<_>>(),
                )
            }));
        let responses = of_members.await;
        let is_complete = responses.iter().all(Option::is_some);
        let mut all: Vec<_> = responses.into_iter().flatten().flatten().collect();
        all.sort_by_key(|(_, group)| std::cmp::Reverse((group.blocked > 0, group.watchers)));
        (all, is_complete)
    }

    /// Returns the members with their load since `from`.
    pub fn members_report(&self, from: i64) -> Report {
        let row = |member: &Member| {
            let period = Some(member.since(from)).filter(|it| it.end > 0);
            let of = |cell: &dyn Fn(&pb::Period) -> Option<Cell>| {
                Cell::from(period.as_ref().and_then(cell))
            };
            let rate = |it: &pb::Period, counts: &Option<pb::Counts>| {
                Some(Cell::Rate(counts.as_ref()?.requests as f64 / seconds_of(it)))
            };
            let program = if member.is_mainstay { "Mainstay" } else { "etcd" };
            vec![
                member.name.as_str().into(),
                member.role().into(),
                self.lag(member).map(Cell::Count).into(),
                of(&|it| rate(it, &it.reads)),
                of(&|it| rate(it, &it.writes)),
                of(&|it| percentile(&all_requests(it).latency, 0.99).map(Cell::Micros)),
                of(&|it| percentile(&it.syncs, 0.99).map(Cell::Micros)),
                of(&|it| Some(Cell::Percent(it.cpu_micros as f64 / 1e6 / seconds_of(it)))),
                of(&|it| Some(Cell::Bytes(it.resident_bytes))),
                member.db().map(|db| Cell::Bytes(db.bytes)).into(),
                member.status.as_ref().map(|it| format!("{program} {}", it.version)).into(),
            ]
        };
        let columns = &[
            "member", "role", "lag", "reads/s", "writes/s", "p99", "sync p99", "cpu", "memory",
            "db", "version",
        ];
        Report::new(self.summary()).with_rows(columns, self.members.iter().map(row))
    }

    /// Returns the accounts of the memory budget, for each member that has one.
    pub fn memory_report(&self) -> Report {
        const COLUMNS: &[&str] = &[
            "member",
            "budget",
            "index",
            "connections",
            "calls",
            "untrusted",
            "requests",
            "responses",
            "replication",
            "waiting",
        ];
        let row = |member: &Member| {
            let metrics = &member.metrics;
            let budget = Cell::Bytes(metrics.get("mainstay_memory_budget_bytes")? as u64);
            let accounts =
                COLUMNS[2..COLUMNS.len() - 1].iter().map(|it| Cell::Bytes(member.memory(it)));
            let waiting = Cell::Count(metrics.get("mainstay_memory_waiting")? as u64);
            Some(
                [member.name.as_str().into(), budget]
                    .into_iter()
                    .chain(accounts)
                    .chain([waiting])
                    .collect(),
            )
        };
        let waiting: f64 =
            self.members.iter().filter_map(|it| it.metrics.get("mainstay_memory_waiting")).sum();
        let sentence = match waiting as u64 {
            0 => "No calls are waiting for memory.".to_owned(),
            waiting => {
                format!("{} for memory.", plural(waiting, "call is waiting", "calls are waiting"))
            }
        };
        Report::new(sentence).with_rows(COLUMNS, self.members.iter().filter_map(row))
    }

    /// Returns one sentence about the members and the leader.
    pub fn summary(&self) -> String {
        let revision = count(self.db().map_or(0, |db| db.revision.unsigned_abs()));
        let all = self.members.len();
        let up = self.members.iter().filter(|it| it.status.is_some()).count();
        let members = if up == all {
            plural(all as u64, "member is", "members are")
        } else {
            format!("{up} of {all} members are")
        };
        match self.members.iter().find(|member| member.leads()) {
            _ if self.snapshot.is_some() => format!("The snapshot is at revision {revision}."),
            Some(leader) => {
                format!("{members} up at revision {revision}, and {} is the leader.", leader.name)
            }
            None => format!("{members} up at revision {revision}, and none of them is the leader."),
        }
    }
}

/// Returns the reads and the writes of a period together.
pub fn all_requests(period: &pb::Period) -> pb::Counts {
    let mut all = period.reads.clone().unwrap_or_default();
    add_counts(&mut all, period.writes.as_ref());
    all
}
