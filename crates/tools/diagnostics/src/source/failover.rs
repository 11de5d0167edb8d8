//! Finds a member that responds, for a program that outlives the faults of its members.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tonic::Status;

use super::members::{ClusterConnections, MemberConnection, is_access_denied};

/// How long the usual connection may take before the members are tried one by one.
const SUBSTITUTE_DELAY: Duration = Duration::from_millis(500);

/// The failure of all endpoints and known members.
#[derive(Debug, thiserror::Error)]
#[error("no member responds")]
pub struct Outage {
    /// When a member last responded, in milliseconds since the Unix epoch.
    pub last_response_ms: i64,
    /// The endpoints that were tried, sorted by member name.
    pub endpoints: Vec<SilentEndpoint>,
}

/// An endpoint that did not respond.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SilentEndpoint {
    /// The name of the member that last responded there, if any.
    pub member: Option<String>,
    /// The endpoint.
    pub url: String,
    /// The error of the attempt.
    pub reason: String,
}

/// An endpoint that may stand in for the usual connection.
struct Candidate {
    url: String,
    member: Option<String>,
    /// The member that must respond. An advertised URL may lead to another cluster by now.
    required_id: Option<u64>,
}

fn can_serve(connection: &MemberConnection) -> bool {
    connection.status.leader != 0 && !connection.status.is_learner
}

impl ClusterConnections {
    /// Points [`ClusterConnections::client`] at a member that responds, preferably with a leader.
    pub(super) async fn select_member(&self) -> Result<(), Outage> {
        let result = self.choose_connection().await;
        *self.substitute.lock() = result.as_ref().ok().cloned().flatten();
        result.map(drop)
    }

    /// Returns `None` for the usual connection.
    async fn choose_connection(&self) -> Result<Option<MemberConnection>, Outage> {
        let usual_attempt = self.fetch_status("", self.shared_client.clone());
        match tokio::time::timeout(SUBSTITUTE_DELAY, usual_attempt).await {
            Ok(Ok(connection)) if can_serve(&connection) => Ok(None),
            Ok(Err(status)) if is_access_denied(&status) => Ok(None),
            _ => self.find_substitute().await,
        }
    }

    /// Returns `None` if a member rejects the user, because later calls will report that.
    async fn find_substitute(&self) -> Result<Option<MemberConnection>, Outage> {
        let attempt = |candidate| async move {
            let result = self.connect_to_candidate(&candidate).await;
            (candidate, result)
        };
        let mut attempts = FuturesUnordered::from_iter(self.candidates().into_iter().map(attempt));

        let mut last_resort = None;
        let mut endpoints = Vec::new();
        while let Some((Candidate { url, member, .. }, result)) = attempts.next().await {
            match result {
                Ok(connection) if can_serve(&connection) => return Ok(Some(connection)),
                Ok(connection) => last_resort = Some(connection),
                Err(status) if is_access_denied(&status) => return Ok(None),
                Err(status) => {
                    endpoints.push(SilentEndpoint { member, url, reason: status.message().into() });
                }
            }
        }

        endpoints.sort();
        let last_response_ms = self.last_response_ms.load(Ordering::Relaxed);
        last_resort.map(Some).ok_or(Outage { last_response_ms, endpoints })
    }

    async fn connect_to_candidate(
        &self,
        candidate: &Candidate,
    ) -> Result<MemberConnection, Status> {
        let connection = self.connect(&candidate.url).await?;
        if candidate.required_id.is_some_and(|id| !connection.reaches(id)) {
            return Err(Status::unavailable("another member responds there"));
        }
        Ok(connection)
    }

    /// Returns the configured endpoints, and the URLs at which other members have responded.
    fn candidates(&self) -> Vec<Candidate> {
        let endpoints = self.endpoints.iter().cloned();
        let mut candidates =
            Vec::from_iter(endpoints.map(|url| Candidate { url, member: None, required_id: None }));

        for (id, known) in &*self.known_members.lock() {
            let Some((url, _)) = known.last_response.clone() else { continue };
            let member = Some(known.name.clone());
            match candidates.iter_mut().find(|candidate| candidate.url == url) {
                Some(candidate) => candidate.member = member,
                None => candidates.push(Candidate { url, member, required_id: Some(*id) }),
            }
        }
        candidates
    }
}
