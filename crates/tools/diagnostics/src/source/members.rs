//! Connects to each member of a cluster, and fetches its status and recent activity.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_client::{Client, ClientOptions, ConnectError, http_get};
use mainstay_insight::unix_now_ms;
use mainstay_proto::{etcdserverpb as api, mainstaypb as pb};
use parking_lot::Mutex;
use tonic::{Code, Response, Status};

use crate::{InspectedCluster, InspectedMember, ReportSpan, ScrapedMetrics};

/// Minimum time between two recorded metric scrapes of an upstream member. The first report waits
/// this long, because rates need two scrapes.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of sampling intervals whose activity is kept for each upstream member.
const SCRAPED_PERIODS_MAX: usize = 720;
/// A member that takes longer than this to report its status is considered down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Awaits a gRPC call and returns its message, or `DeadlineExceeded` after `timeout`.
pub(crate) async fn call_with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let result = tokio::time::timeout(timeout, call).await;
    Ok(result.map_err(|_| Status::deadline_exceeded("the request timed out"))??.into_inner())
}

/// Returns whether a member responded, but rejected the user.
pub(super) fn is_access_denied(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument)
}

/// Returns whether a learner responded to a call that only voters serve, such as a login.
pub(super) fn is_rejected_by_learner(status: &Status) -> bool {
    status.message().contains("not supported for learner")
}

/// Connections to the members of a cluster, which are reused from one report to the next.
pub(super) struct ClusterConnections {
    /// A client for calls that any of `endpoints` may serve.
    pub(super) shared_client: Client,
    /// The connection that replaces `shared_client` while that does not respond.
    pub(super) substitute: Mutex<Option<MemberConnection>>,
    /// The members of the last member list, by ID.
    pub(super) known_members: Mutex<BTreeMap<u64, KnownMember>>,
    /// When any member last responded, in Unix milliseconds.
    pub(super) last_response_ms: AtomicI64,
    pub(super) timeout: Duration,
    pub(super) endpoints: Vec<String>,
    pub(super) options: ClientOptions,
    /// Clients for individual members, by endpoint.
    connections: Mutex<BTreeMap<String, Client>>,
    /// The scrapes of upstream members, by member ID.
    scrapes: Mutex<BTreeMap<u64, ScrapeHistory>>,
}

/// A working connection to a member, with the status that the member reported on it.
#[derive(Clone)]
pub(super) struct MemberConnection {
    pub(super) endpoint: String,
    pub(super) client: Client,
    pub(super) status: api::StatusResponse,
}

impl MemberConnection {
    pub(super) fn reaches(&self, member_id: u64) -> bool {
        self.status.header.is_some_and(|header| header.member_id == member_id)
    }
}

/// What earlier reports have found out about a member.
#[derive(Clone, Default)]
pub(super) struct KnownMember {
    pub(super) name: String,
    /// Where and when (in Unix milliseconds) the member last responded.
    pub(super) last_response: Option<(String, i64)>,
    /// The member's advertised URLs, if it did not respond the last time.
    silent_urls: Vec<String>,
}

/// The latest metrics of an upstream member, and the activity computed from earlier scrapes.
struct ScrapeHistory {
    last_scrape_ms: i64,
    last_metrics: ScrapedMetrics,
    periods: VecDeque<pb::Period>,
}

impl ClusterConnections {
    pub(super) fn new(
        client: Client,
        endpoints: Vec<String>,
        options: ClientOptions,
        timeout: Duration,
    ) -> ClusterConnections {
        ClusterConnections {
            shared_client: client,
            substitute: Mutex::default(),
            known_members: Mutex::default(),
            last_response_ms: unix_now_ms().into(),
            timeout,
            endpoints,
            options,
            connections: Mutex::default(),
            scrapes: Mutex::default(),
        }
    }

    /// Returns the client for calls that any member may serve.
    pub(super) fn client(&self) -> Client {
        let substitute = self.substitute.lock();
        substitute.as_ref().map_or(&self.shared_client, |connection| &connection.client).clone()
    }

    pub(super) async fn connect(&self, endpoint: &str) -> Result<MemberConnection, Status> {
        let cached_client = self.connections.lock().get(endpoint).cloned();
        if let Some(client) = cached_client {
            let result = self.fetch_status(endpoint, client).await;
            let Err(status) = &result else { return result };

            // The member may have restarted, or the token may have expired.
            self.connections.lock().remove(endpoint);
            if status.code() == Code::DeadlineExceeded {
                return result;
            }
        }

        // The login has no timeout of its own.
        let client = tokio::time::timeout(self.timeout, Client::connect(endpoint, &self.options))
            .await
            .unwrap_or(Err(ConnectError::TimedOut))
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let connection = self.fetch_status(endpoint, client).await?;
        self.connections.lock().insert(endpoint.to_owned(), connection.client.clone());
        Ok(connection)
    }

    pub(super) async fn fetch_status(
        &self,
        endpoint: &str,
        client: Client,
    ) -> Result<MemberConnection, Status> {
        let status =
            call_with_timeout(STATUS_TIMEOUT, client.maintenance().status(api::StatusRequest {}))
                .await?;
        self.last_response_ms.store(unix_now_ms(), Ordering::Relaxed);
        Ok(MemberConnection { endpoint: endpoint.to_owned(), client, status })
    }

    /// Lists all members by name, and connects to each. The configured endpoints are preferred to
    /// the advertised URLs, which may be unreachable through a tunnel or from a container.
    pub(super) async fn connect_to_members(
        &self,
    ) -> Result<Vec<(api::Member, Result<MemberConnection, Status>)>, Status> {
        // Try the URLs of silent members at once, so that their timeouts do not add up.
        let mut urls = self.endpoints.clone();
        urls.extend(self.known_members.lock().values().flat_map(|known| known.silent_urls.clone()));
        let results = join_all(urls.iter().map(|url| self.connect(url))).await;
        let attempts = Vec::from_iter(urls.into_iter().zip(results));

        // An upstream learner rejects `MemberList`, so prefer a voter.
        let client = attempts[..self.endpoints.len()]
            .iter()
            .flat_map(|(_, result)| result)
            .find(|connection| !connection.status.is_learner)
            .map_or_else(|| self.client(), |connection| connection.client.clone());
        let member_list = call_with_timeout(
            self.timeout,
            client.cluster().member_list(api::MemberListRequest::default()),
        )
        .await?;

        let connections = join_all(
            member_list.members.iter().map(|member| self.connect_to_member(member, &attempts)),
        )
        .await;
        let mut members: Vec<_> = member_list.members.into_iter().zip(connections).collect();
        members.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        self.remember_members(&members);
        Ok(members)
    }

    /// Finds `member` among the `attempts` so far, or else tries its advertised URLs in order.
    async fn connect_to_member(
        &self,
        member: &api::Member,
        attempts: &[(String, Result<MemberConnection, Status>)],
    ) -> Result<MemberConnection, Status> {
        let mut open_connections = attempts.iter().flat_map(|(_, result)| result);
        if let Some(connection) = open_connections.find(|connection| connection.reaches(member.id))
        {
            return Ok(connection.clone());
        }

        // A member has no client URLs until its first startup.
        let mut last_error = Status::unavailable("it has not started");
        for url in &member.client_ur_ls {
            let result = match attempts.iter().find(|(attempted_url, _)| attempted_url == url) {
                Some((_, result)) => result.clone(),
                None => self.connect(url).await,
            };
            last_error = match result {
                Ok(connection) if connection.reaches(member.id) => return Ok(connection),
                Ok(_) => Status::unavailable(format!("another member responds at {url}")),
                Err(error) => error,
            };
        }
        Err(last_error)
    }

    fn remember_members(&self, members: &[(api::Member, Result<MemberConnection, Status>)]) {
        let mut known_members = self.known_members.lock();
        known_members.retain(|id, _| members.iter().any(|(member, _)| member.id == *id));
        for (member, connection) in members {
            let known = known_members.entry(member.id).or_default();
            known.name.clone_from(&member.name);
            known.silent_urls.clear();
            match connection {
                Ok(connection) => {
                    known.last_response = Some((connection.endpoint.clone(), unix_now_ms()));
                }
                Err(_) => known.silent_urls.clone_from(&member.client_ur_ls),
            }
        }
    }

    fn last_response_ms_of(&self, member_id: u64) -> Option<i64> {
        let known_members = self.known_members.lock();
        known_members.get(&member_id)?.last_response.as_ref().map(|(_, time_ms)| *time_ms)
    }

    pub(super) async fn fetch_state(&self, span: ReportSpan) -> Result<InspectedCluster, Status> {
        let connections = self.connect_to_members().await?;

        // Return authentication failures as errors, instead of showing the member as down.
        let mut failures =
            connections.iter().filter_map(|(_, connection)| connection.as_ref().err());
        if let Some(status) = failures.find(|status| is_access_denied(status)) {
            return Err(status.clone());
        }

        let members = join_all(connections.into_iter().map(|(entry, connection)| async move {
            let name = if entry.name.is_empty() { format!("{:x}", entry.id) } else { entry.name };
            let url = entry.client_ur_ls.into_iter().next().unwrap_or_default();
            let member = InspectedMember {
                id: entry.id,
                name,
                url,
                is_learner: entry.is_learner,
                last_response_ms: self.last_response_ms_of(entry.id),
                ..InspectedMember::default()
            };
            match connection {
                Ok(connection) => self.fetch_activity(member, connection, span, true).await,
                Err(status) if member.is_learner && is_rejected_by_learner(&status) => {
                    InspectedMember {
                        rejects_login: true,
                        missing_data_reason: Some("a learner accepts no login".to_owned()),
                        ..member
                    }
                }
                Err(status) => InspectedMember {
                    missing_data_reason: Some(status.message().to_owned()),
                    ..member
                },
            }
        }))
        .await;

        // The `Alarm` RPC writes to the Raft log and needs a quorum, so take the alarms from the
        // status responses instead.
        let errors: Vec<&String> = members
            .iter()
            .flat_map(|member| &member.status)
            .flat_map(|status| &status.errors)
            .collect();
        let is_active =
            |kind: &api::AlarmType| errors.iter().any(|error| error.contains(kind.as_str_name()));
        let active_alarms =
            [api::AlarmType::Nospace, api::AlarmType::Corrupt].into_iter().filter(is_active);
        let alarms = active_alarms
            .map(|kind| api::AlarmMember { alarm: kind.into(), ..Default::default() })
            .collect();
        Ok(InspectedCluster { span, members, alarms, snapshot: None })
    }

    /// Fetches the status and activity of whichever member [`Self::client`] is connected to.
    pub(super) async fn fetch_any_member(&self, span: ReportSpan) -> InspectedMember {
        let endpoint = self.endpoints.first().map_or("", String::as_str);
        let Ok(connection) = self.fetch_status(endpoint, self.client()).await else {
            return InspectedMember::default();
        };
        self.fetch_activity(InspectedMember::default(), connection, span, false).await
    }

    async fn fetch_activity(
        &self,
        member: InspectedMember,
        connection: MemberConnection,
        span: ReportSpan,
        needs_rates: bool,
    ) -> InspectedMember {
        let MemberConnection { endpoint, client, status } = connection;
        let ReportSpan { until, seconds, periods, event_seconds } = span;
        let request = pb::ActivityRequest { until, seconds, periods, event_seconds };
        let response = call_with_timeout(self.timeout, client.insight().activity(request)).await;

        let member = InspectedMember {
            url: endpoint,
            status: Some(status),
            client: Some((client, self.timeout)),
            ..member
        };
        match response {
            Ok(activity) => {
                let missing_data_reason =
                    (!activity.counts_requests).then(|| "it runs with --insight=false".to_owned());
                InspectedMember {
                    metrics: ScrapedMetrics::parse(&activity.metrics),
                    activity,
                    is_mainstay: true,
                    missing_data_reason,
                    ..member
                }
            }
            Err(status) if status.code() == Code::Unimplemented => {
                self.fetch_upstream_activity(member, span, needs_rates).await
            }
            Err(status) => {
                InspectedMember { missing_data_reason: Some(status.message().to_owned()), ..member }
            }
        }
    }

    /// Derives the activity of an upstream member from successive scrapes of its metrics.
    async fn fetch_upstream_activity(
        &self,
        member: InspectedMember,
        span: ReportSpan,
        needs_rates: bool,
    ) -> InspectedMember {
        let is_first_scrape = !self.scrapes.lock().contains_key(&member.id);
        let mut metrics = self.scrape_metrics(&member, needs_rates).await;
        if is_first_scrape && needs_rates && !metrics.is_empty() {
            tokio::time::sleep(SCRAPE_INTERVAL).await;
            metrics = self.scrape_metrics(&member, true).await;
        }

        let end_ms = if span.until > 0 { span.until } else { unix_now_ms() };
        let overlaps_span = |period: &&pb::Period| {
            period.end > end_ms - i64::from(span.seconds) * 1000 && period.start <= end_ms
        };
        let periods = self
            .scrapes
            .lock()
            .get(&member.id)
            .map(|history| history.periods.iter().filter(overlaps_span).cloned().collect());
        let activity = pb::ActivityResponse {
            until: end_ms,
            periods: periods.unwrap_or_default(),
            ..Default::default()
        };

        let missing_data_reason = if metrics.is_empty() {
            "it runs upstream etcd and does not serve /metrics here"
        } else {
            "it runs upstream etcd"
        };
        InspectedMember {
            metrics,
            activity,
            is_upstream: true,
            missing_data_reason: Some(missing_data_reason.to_owned()),
            ..member
        }
    }

    /// Fetches a member's metrics. The result is empty if the request fails.
    async fn scrape_metrics(
        &self,
        member: &InspectedMember,
        should_record_activity: bool,
    ) -> ScrapedMetrics {
        let request = http_get(&member.url, &self.options, "/metrics");
        let Ok(Ok(body)) = tokio::time::timeout(self.timeout, request).await else {
            return ScrapedMetrics::default();
        };

        let metrics = ScrapedMetrics::parse(&body);
        if should_record_activity {
            self.record_scraped_activity(member.id, &metrics);
        }
        metrics
    }

    /// Records the activity since the member's previous scrape, unless that scrape is too recent.
    fn record_scraped_activity(&self, member_id: u64, metrics: &ScrapedMetrics) {
        let now_ms = unix_now_ms();
        let mut scrapes = self.scrapes.lock();
        let history = scrapes.entry(member_id).or_insert_with(|| ScrapeHistory {
            last_scrape_ms: now_ms,
            last_metrics: metrics.clone(),
            periods: VecDeque::new(),
        });
        if now_ms - history.last_scrape_ms < SCRAPE_INTERVAL.as_millis() as i64 {
            return;
        }

        history.periods.push_back(pb::Period {
            start: history.last_scrape_ms,
            end: now_ms,
            ..metrics.activity_since_scrape(&history.last_metrics)
        });
        history.periods.drain(..history.periods.len().saturating_sub(SCRAPED_PERIODS_MAX));
        history.last_scrape_ms = now_ms;
        history.last_metrics = metrics.clone();
    }
}
