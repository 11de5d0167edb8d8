//! Finds out who wrote a revision, or why that is unknown. Only the member that received a write
//! records its client, so all members are asked.

use futures_util::future::join_all;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::limits::INSIGHT_ROWS_MAX;
use tonic::{Code, Status};

use super::members::{
    ClusterConnections, MemberConnection, call_with_timeout, is_access_denied,
    is_rejected_by_learner,
};
use crate::ScrapedMetrics;
use crate::report::{format_local_time, pluralize};

/// The times and clients of some revisions.
#[derive(Default)]
pub(crate) struct Writers {
    /// Sorted by revision. A revision of which nothing is known has no record.
    records: Vec<pb::Writer>,
    /// What was observed about the revisions without a known client, if there are any.
    pub(crate) note: Option<String>,
}

/// A member's connection and its records, or the reason why they are missing.
type MemberRecords = Result<(MemberConnection, Vec<pb::Writer>), Status>;

impl Writers {
    pub(super) fn unknown(note: &str) -> Writers {
        Writers { records: Vec::new(), note: Some(note.to_owned()) }
    }

    pub(crate) fn get(&self, revision: i64) -> Option<&pb::Writer> {
        let index = self.records.binary_search_by_key(&revision, |writer| writer.revision).ok()?;
        Some(&self.records[index])
    }
}

impl ClusterConnections {
    pub(super) async fn fetch_writers(&self, revisions: &[i64]) -> Writers {
        let members = match self.connect_to_members().await {
            Ok(members) => members,
            Err(status) => {
                let reason = status.message();
                return Writers::unknown(&format!("The clients could not be looked up: {reason}."));
            }
        };
        let responses = join_all(members.into_iter().map(|(member, connection)| async move {
            (member.name, self.fetch_member_records(connection, revisions).await)
        }))
        .await;

        let errors = || responses.iter().map(|(_, response)| response.as_ref().err());
        if errors().flatten().any(is_access_denied) {
            return Writers::unknown("Members report times and clients only to root.");
        }
        if errors().all(|error| error.is_some_and(|status| status.code() == Code::Unimplemented)) {
            return Writers::unknown("Upstream etcd does not report times or clients.");
        }

        let all_records = responses.iter().flat_map(|(_, response)| response);
        let mut records = Vec::from_iter(all_records.flat_map(|(_, records)| records.clone()));
        records.retain(|writer| writer.time > 0);
        // Keep one record per revision, preferring one that names the client.
        records.sort_by_key(|writer| (writer.revision, writer.client.is_empty(), writer.time));
        records.dedup_by_key(|writer| writer.revision);

        let mut writers = Writers { records, note: None };
        writers.note = self.describe_unknown_clients(&writers, revisions, &responses).await;
        writers
    }

    async fn fetch_member_records(
        &self,
        connection: Result<MemberConnection, Status>,
        revisions: &[i64],
    ) -> MemberRecords {
        let connection = connection?;
        let mut insight = connection.client.insight();
        let mut records = Vec::new();
        for revisions in revisions.chunks(INSIGHT_ROWS_MAX) {
            let request = pb::WritersRequest { revisions: revisions.to_vec() };
            records
                .extend(call_with_timeout(self.timeout, insight.writers(request)).await?.writers);
        }
        Ok((connection, records))
    }

    async fn describe_unknown_clients(
        &self,
        writers: &Writers,
        revisions: &[i64],
        responses: &[(String, MemberRecords)],
    ) -> Option<String> {
        let records = revisions.iter().map(|revision| writers.get(*revision));
        let unknown_records = records.filter(|writer| writer.is_none_or(|it| it.client.is_empty()));
        let times = Vec::from_iter(unknown_records.map(|writer| writer.map_or(0, |it| it.time)));
        let earliest_ms = *times.iter().min()?;

        let gaps =
            join_all(responses.iter().map(|(name, response)| {
                self.describe_missing_records(name, response, earliest_ms)
            }))
            .await;
        let gaps = Vec::from_iter(gaps.into_iter().flatten());
        let changes = pluralize(times.len() as u64, "change", "changes");
        Some(if gaps.is_empty() {
            format!("No member has a record of the client of {changes}.")
        } else {
            format!(
                "The client of {changes} is unknown. Only the member that receives a write \
                 records it, and {}.",
                gaps.join("; ")
            )
        })
    }

    /// Describes why a member cannot know the clients of all its writes since `since_ms`, if so.
    async fn describe_missing_records(
        &self,
        name: &str,
        response: &MemberRecords,
        since_ms: i64,
    ) -> Option<String> {
        let client = match response {
            Ok((connection, _)) => &connection.client,
            // A learner receives no writes, nor does a member before it starts and gets a name.
            Err(status) if name.is_empty() || is_rejected_by_learner(status) => return None,
            Err(status) if status.code() == Code::Unimplemented => {
                return Some(format!("{name} runs upstream etcd"));
            }
            Err(_) => return Some(format!("{name} did not respond")),
        };

        let request = pb::ActivityRequest { seconds: 1, periods: 1, ..Default::default() };
        let activity =
            call_with_timeout(self.timeout, client.insight().activity(request)).await.ok()?;
        if !activity.counts_requests {
            return Some(format!("{name} runs with --insight=false"));
        }

        let start_seconds =
            ScrapedMetrics::parse(&activity.metrics).get("process_start_time_seconds")?;
        let start_ms = (start_seconds * 1000.0) as i64;
        (start_ms > since_ms).then(|| {
            let start = format_local_time(start_ms);
            format!("{name} has forgotten the clients from before its start at {start}")
        })
    }
}
