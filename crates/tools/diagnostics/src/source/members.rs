//! Reaches each member of a cluster, and asks what it has done.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures_util::future::join_all;
use mainstay_client::{Client, Options, http_get};
use mainstay_insight::now;
use mainstay_proto::{etcdserverpb as api, mainstaypb as pb};
use parking_lot::Mutex;
use tonic::{Code, Response, Status};

use crate::{Member, Metrics, Span, State};

/// Least time between two scrapes of upstream etcd, which is also the wait for the first rates.
const SCRAPE_INTERVAL: Duration = Duration::from_secs(1);
/// Periods that are kept for a member that is upstream etcd.
const SCRAPED_PERIODS_MAX: usize = 720;
/// A member that needs longer for its status counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the message of a call, unless that takes longer than `timeout`.
pub(crate) async fn within<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let result = tokio::time::timeout(timeout, call).await;
    Ok(result.map_err(|_| Status::deadline_exceeded("the request timed out"))??.into_inner())
}

pub(super) struct Cluster {
    /// Goes to any of `endpoints`.
    pub(super) client: Client,
    pub(super) timeout: Duration,
    endpoints: Vec<String>,
    options: Options,
    connections: Mutex<BTreeMap<String, Client>>,
    scrapes: Mutex<BTreeMap<u64, Scrapes>>,
}

/// A member that has responded at an endpoint.
#[derive(Clone)]
struct Reached {
    endpoint: String,
    client: Client,
    status: api::StatusResponse,
}

/// The last samples of upstream etcd with their time, and the periods before them.
struct Scrapes {
    last: (i64, Metrics),
    periods: VecDeque<pb::Period>,
}

impl Cluster {
    pub(super) fn new(
        client: Client,
        endpoints: Vec<String>,
        options: Options,
        timeout: Duration,
    ) -> Cluster {
        Cluster {
            client,
            timeout,
            endpoints,
            options,
            connections: Mutex::default(),
            scrapes: Mutex::default(),
        }
    }

    async fn reach(&self, endpoint: &str) -> Result<Reached, Status> {
        let known = self.connections.lock().remove(endpoint);
        let client = match known {
            Some(client) => client,
            None => Client::connect(endpoint, &self.options)
                .await
                .map_err(|why| Status::unavailable(why.to_string()))?,
        };
        let status =
            within(STATUS_TIMEOUT, client.maintenance().status(api::StatusRequest {})).await?;
        // After a failure the next attempt connects and logs in anew.
        self.connections.lock().insert(endpoint.to_owned(), client.clone());
        Ok(Reached { endpoint: endpoint.to_owned(), client, status })
    }

    /// Returns all members. The given endpoints come before the URLs that members advertise, which
    /// a tunnel or a container may not reach.
    async fn members(&self) -> Result<Vec<(api::Member, Result<Reached, Status>)>, Status> {
        let given = join_all(self.endpoints.iter().map(|endpoint| self.reach(endpoint))).await;
        let given: Vec<Reached> = given.into_iter().flatten().collect();
        // A learner of upstream etcd lists no members.
        let client =
            given.iter().find(|it| !it.status.is_learner).map_or(&self.client, |it| &it.client);
        let listed =
            within(self.timeout, client.cluster().member_list(api::MemberListRequest::default()))
                .await?;
        let found = join_all(listed.members.iter().map(|member| self.find(member, &given))).await;
        let mut members: Vec<_> = listed.members.into_iter().zip(found).collect();
        members.sort_by(|a, b| a.0.name.cmp(&b.0.name));
        Ok(members)
    }

    async fn find(&self, member: &api::Member, given: &[Reached]) -> Result<Reached, Status> {
        let is_it =
            |reached: &Reached| reached.status.header.is_some_and(|it| it.member_id == member.id);
        let mut found = given
            .iter()
            .find(|it| is_it(it))
            .cloned()
            .ok_or_else(|| Status::unavailable("it has not started"));
        for url in &member.client_ur_ls {
            if found.is_err() {
                let another = || Status::unavailable(format!("another member responds at {url}"));
                found = self
                    .reach(url)
                    .await
                    .and_then(|reached| Some(reached).filter(is_it).ok_or_else(another));
            }
        }
        found
    }

    pub(super) async fn state(&self, span: Span) -> Result<State, Status> {
        let found = self.members().await?;
        // A member that refuses the caller is not down.
        let mut failures = found.iter().filter_map(|(_, reached)| reached.as_ref().err());
        let is_refusal = |it: &&Status| {
            matches!(
                it.code(),
                Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument
            )
        };
        if let Some(refusal) = failures.find(is_refusal) {
            return Err(refusal.clone());
        }
        let members = join_all(found.into_iter().map(|(listed, reached)| async move {
            let name =
                if listed.name.is_empty() { format!("{:x}", listed.id) } else { listed.name };
            let url = listed.client_ur_ls.into_iter().next().unwrap_or_default();
            let member = Member {
                id: listed.id,
                name,
                url,
                is_learner: listed.is_learner,
                ..Member::default()
            };
            match reached {
                Ok(reached) => self.ask(member, reached, span, true).await,
                Err(status) => Member { lack: Some(status.message().to_owned()), ..member },
            }
        }));
        let members = members.await;
        // The call for alarms would write to the log, and needs a quorum. Each status names them.
        let errors: Vec<&String> =
            members.iter().flat_map(|it| &it.status).flat_map(|it| &it.errors).collect();
        let is_raised =
            |kind: &api::AlarmType| errors.iter().any(|it| it.contains(kind.as_str_name()));
        let raised =
            [api::AlarmType::Nospace, api::AlarmType::Corrupt].into_iter().filter(is_raised);
        let alarms = raised
            .map(|kind| api::AlarmMember { alarm: kind.into(), ..Default::default() })
            .collect();
        Ok(State { span, members, alarms, snapshot: None })
    }

    pub(super) async fn any_member(&self, span: Span) -> Member {
        let Ok(status) =
            within(STATUS_TIMEOUT, self.client.maintenance().status(api::StatusRequest {})).await
        else {
            return Member::default();
        };
        let endpoint = self.endpoints.first().cloned().unwrap_or_default();
        self.ask(
            Member::default(),
            Reached { endpoint, client: self.client.clone(), status },
            span,
            false,
        )
        .await
    }

    async fn ask(&self, member: Member, reached: Reached, span: Span, wants_rates: bool) -> Member {
        let Reached { endpoint, client, status } = reached;
        let Span { until, seconds, periods, event_seconds } = span;
        let request = pb::ActivityRequest { until, seconds, periods, event_seconds };
        let response = within(self.timeout, client.insight().activity(request)).await;
        let member = Member {
            url: endpoint,
            status: Some(status),
            client: Some((client, self.timeout)),
            ..member
        };
        match response {
            Ok(activity) => {
                let lack =
                    (!activity.counts_requests).then(|| "it runs with --insight=false".to_owned());
                Member {
                    metrics: Metrics::parse(&activity.metrics),
                    activity,
                    is_mainstay: true,
                    lack,
                    ..member
                }
            }
            Err(status) if status.code() == Code::Unimplemented => {
                self.ask_etcd(member, span, wants_rates).await
            }
            Err(status) => Member { lack: Some(status.message().to_owned()), ..member },
        }
    }

    async fn ask_etcd(&self, member: Member, span: Span, wants_rates: bool) -> Member {
        let is_first = !self.scrapes.lock().contains_key(&member.id);
        let mut metrics = self.scrape(&member, wants_rates).await;
        if is_first && wants_rates && !metrics.is_empty() {
            tokio::time::sleep(SCRAPE_INTERVAL).await;
            metrics = self.scrape(&member, true).await;
        }
        let until = if span.until > 0 { span.until } else { now() };
        let is_within =
            |it: &&pb::Period| it.end > until - i64::from(span.seconds) * 1000 && it.start <= until;
        let periods = self
            .scrapes
            .lock()
            .get(&member.id)
            .map(|it| it.periods.iter().filter(is_within).cloned().collect());
        let activity = pb::ActivityResponse {
            until,
            periods: periods.unwrap_or_default(),
            ..Default::default()
        };
        let lack = if metrics.is_empty() {
            "it runs upstream etcd and does not serve /metrics here"
        } else {
            "it runs upstream etcd"
        };
        Member { metrics, activity, is_upstream: true, lack: Some(lack.to_owned()), ..member }
    }

    async fn scrape(&self, member: &Member, keeps_period: bool) -> Metrics {
        let text =
            tokio::time::timeout(self.timeout, http_get(&member.url, &self.options, "/metrics"))
                .await;
        let Ok(Ok(text)) = text else { return Metrics::default() };
        let (metrics, end, mut all) = (Metrics::parse(&text), now(), self.scrapes.lock());
        if keeps_period {
            let scrapes = all.entry(member.id).or_insert_with(|| Scrapes {
                last: (end, metrics.clone()),
                periods: VecDeque::new(),
            });
            if end - scrapes.last.0 >= SCRAPE_INTERVAL.as_millis() as i64 {
                let (start, earlier) = std::mem::replace(&mut scrapes.last, (end, metrics.clone()));
                scrapes.periods.push_back(pb::Period {
                    start,
                    end,
                    ..metrics.period_since(&earlier)
                });
                scrapes.periods.drain(..scrapes.periods.len().saturating_sub(SCRAPED_PERIODS_MAX));
            }
        }
        metrics
    }

    /// Only the member that a client has called knows it, so all are asked.
    pub(super) async fn writers(&self, revisions: Vec<i64>) -> Vec<pb::Writer> {
        let reached =
            self.members().await.unwrap_or_default().into_iter().filter_map(|it| it.1.ok());
        let request = &pb::WritersRequest { revisions };
        let responses = join_all(reached.map(|it| async move {
            within(self.timeout, it.client.insight().writers(request.clone())).await
        }))
        .await;
        let mut writers: Vec<_> = responses
            .into_iter()
            .flatten()
            .flat_map(|it| it.writers)
            .filter(|it| it.time > 0)
            .collect();
        writers.sort_by_key(|it| (it.revision, it.client.is_empty(), it.time));
        writers.dedup_by_key(|it| it.revision);
        writers
    }
}
