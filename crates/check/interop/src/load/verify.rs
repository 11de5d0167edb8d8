//! Checks a member's data after a restart.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

use super::model::{KeyChange, KeyState, WriterOp, WriterState};
use super::observe::{
    ChangeHistory, Observations, PrefixRead, prefix_end, read_history, read_prefix,
};
use super::writer::LoadWriter;
use super::{DurabilityLoad, LOAD_KEY_PREFIX, connect};

/// Counts of what [`DurabilityLoad::verify`] checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VerificationStats {
    /// Number of acknowledged operations.
    pub acknowledged: usize,
    /// Operations without a reply that took effect.
    pub unanswered_applied: usize,
    /// Operations without a reply that had no effect.
    pub unanswered_lost: usize,
    /// Revisions in the history.
    pub revisions: usize,
    /// Revisions that the watcher had seen.
    pub watched: usize,
}

impl VerificationStats {
    /// Adds the statistics of another check.
    pub fn add(&mut self, other: VerificationStats) {
        self.acknowledged += other.acknowledged;
        self.unanswered_applied += other.unanswered_applied;
        self.unanswered_lost += other.unanswered_lost;
        self.revisions += other.revisions;
        self.watched += other.watched;
    }
}

impl DurabilityLoad {
    /// Checks that the member at `endpoint` has retained everything it acknowledged in the last
    /// run, and contains no unexplained changes. The next run continues from the verified state.
    ///
    /// # Errors
    /// Fails if a request fails, or the member's keys, history, leases or compact revision do not
    /// match what the clients observed.
    pub async fn verify(&mut self, endpoint: &str) -> anyhow::Result<VerificationStats> {
        let client = connect(endpoint).await?;
        let PrefixRead { revision, rows: actual_rows, .. } =
            read_prefix(&client, LOAD_KEY_PREFIX).await?;
        if revision < self.verified_revision {
            bail!("the revision went back from {} to {revision}", self.verified_revision);
        }

        let history = tokio::time::timeout(
            TIMEOUT,
            read_history(&client, self.verified_revision + 1, revision),
        )
        .await
        .map_err(|_| anyhow!("no history up to revision {revision}"))??;
        check_no_revision_gaps(&history, self.verified_revision, revision)?;
        let leases = list_leases(&client).await?;

        let mut stats =
            VerificationStats { revisions: history.len(), ..VerificationStats::default() };
        let mut unexplained_changes = history.clone();
        let initial_states: Vec<WriterState> = self.initial_states.clone();
        for (writer, initial_state) in self.writers.iter_mut().zip(&initial_states) {
            replay_writer_ops(writer, initial_state, &mut unexplained_changes, &leases, &mut stats)
                .map_err(|error| anyhow!("writer {}: {error}", writer.index))?;
        }
        if let Some((revision, changes)) = unexplained_changes.first_key_value() {
            bail!("no operation explains revision {revision}: {changes:?}");
        }

        check_keys_match_model(&self.writers, &actual_rows)?;
        check_leases(&self.writers, &leases)?;
        stats.watched =
            check_observations(&self.observations, &history, &initial_states, revision)?;
        self.check_compaction(&client).await?;

        self.verified_revision = revision;
        self.observations = Observations::default();
        self.initial_states = self.writers.iter().map(|writer| writer.state.clone()).collect();
        Ok(stats)
    }

    /// Checks that reads below the acknowledged compact revision are still rejected.
    async fn check_compaction(&self, client: &Client) -> anyhow::Result<()> {
        if self.compact_revision < 2 {
            return Ok(());
        }

        let request = pb::RangeRequest {
            key: LOAD_KEY_PREFIX.into(),
            revision: self.compact_revision - 1,
            ..Default::default()
        };
        match client.kv().range(request).await {
            Err(status) if status.message().contains("has been compacted") => Ok(()),
            other => Err(anyhow!(
                "a read below compact revision {} gave {other:?}",
                self.compact_revision
            )),
        }
    }
}

/// Checks that `history` contains exactly the revisions after `verified_revision`, up to and
/// including `current_revision`.
fn check_no_revision_gaps(
    history: &ChangeHistory,
    verified_revision: i64,
    current_revision: i64,
) -> anyhow::Result<()> {
    let expected_revisions: Vec<i64> = (verified_revision + 1..=current_revision).collect();
    let actual_revisions: Vec<i64> = history.keys().copied().collect();
    if actual_revisions == expected_revisions {
        return Ok(());
    }

    let missing_revisions: Vec<&i64> = expected_revisions
        .iter()
        .filter(|revision| !history.contains_key(revision))
        .take(5)
        .collect();
    Err(anyhow!(
        "of the revisions {} to {current_revision}, {missing_revisions:?} are missing",
        verified_revision + 1
    ))
}

/// Replays a writer's operations on its initial state, and removes the changes that they account
/// for from `unexplained_changes`.
fn replay_writer_ops(
    writer: &mut LoadWriter,
    initial_state: &WriterState,
    unexplained_changes: &mut ChangeHistory,
    leases: &BTreeSet<i64>,
    stats: &mut VerificationStats,
) -> anyhow::Result<()> {
    let mut state = initial_state.clone();
    let prefix = writer.prefix();

    for sent_op in std::mem::take(&mut writer.sent_ops) {
        // Only a writer's last operation can be unacknowledged, so any remaining change to its keys
        // must come from that operation. An operation that changes only leases creates no
        // revision, so 0 serves as a placeholder.
        let applied_revision = match sent_op.revision {
            Some(revision) => Some(revision),
            None => unexplained_changes
                .iter()
                .find(|(_, changes)| {
                    changes.iter().any(|change| change.key.starts_with(prefix.as_bytes()))
                })
                .map(|(revision, _)| *revision)
                .or_else(|| was_lease_op_applied(&state, &sent_op.op, leases).then_some(0)),
        };
        let Some(revision) = applied_revision else {
            stats.unanswered_lost += 1;
            continue;
        };

        let expected_changes = state.apply(&sent_op.op, revision);
        if !expected_changes.is_empty() {
            let actual_changes = unexplained_changes.remove(&revision).unwrap_or_default();
            check_op_key_changes(&sent_op.op, revision, &expected_changes, &actual_changes)?;
        }
        match sent_op.revision {
            Some(_) => stats.acknowledged += 1,
            None => stats.unanswered_applied += 1,
        }
    }

    writer.state = state;
    Ok(())
}

/// Returns whether an operation without key changes has taken effect on the leases.
fn was_lease_op_applied(state: &WriterState, op: &WriterOp, leases: &BTreeSet<i64>) -> bool {
    match op {
        WriterOp::Grant(id) => leases.contains(id),
        WriterOp::Revoke(id) => {
            let has_attached_keys = state.rows.values().any(|row| row.lease == *id);
            !has_attached_keys && !leases.contains(id)
        }
        WriterOp::Put(_) | WriterOp::Delete(_) | WriterOp::Txn(_) => false,
    }
}

fn check_op_key_changes(
    op: &WriterOp,
    revision: i64,
    expected: &[KeyChange],
    actual: &[KeyChange],
) -> anyhow::Result<()> {
    if expected == actual {
        return Ok(());
    }
    Err(abbreviated_error(&format!(
        "{op:?} at revision {revision}: expected {expected:?}, found {actual:?}"
    )))
}

/// Builds an error from `message`, without the padding of large values.
fn abbreviated_error(message: &str) -> anyhow::Error {
    anyhow!(message.replace("xxxxxxxxxxxxxxxx", ""))
}

/// Checks that the member's current rows match the writers' models.
fn check_keys_match_model(
    writers: &[LoadWriter],
    actual_rows: &[(Bytes, KeyState)],
) -> anyhow::Result<()> {
    let expected_rows: BTreeMap<&Bytes, &KeyState> =
        writers.iter().flat_map(|writer| &writer.state.rows).collect();
    let actual_rows: BTreeMap<&Bytes, &KeyState> =
        actual_rows.iter().map(|(key, row)| (key, row)).collect();

    for key in expected_rows.keys().chain(actual_rows.keys()) {
        let expected_row = expected_rows.get(key);
        let actual_row = actual_rows.get(key);
        if expected_row != actual_row {
            return Err(abbreviated_error(&format!(
                "{key:?}: expected {expected_row:?}, found {actual_row:?}"
            )));
        }
    }
    Ok(())
}

async fn list_leases(client: &Client) -> anyhow::Result<BTreeSet<i64>> {
    let response = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
    Ok(response.leases.iter().map(|lease| lease.id).collect())
}

fn check_leases(writers: &[LoadWriter], actual_ids: &BTreeSet<i64>) -> anyhow::Result<()> {
    let expected_ids: BTreeSet<i64> =
        writers.iter().flat_map(|writer| writer.state.leases.iter().copied()).collect();
    if expected_ids == *actual_ids {
        return Ok(());
    }

    let lost_ids: Vec<_> = expected_ids.difference(actual_ids).collect();
    let unexpected_ids: Vec<_> = actual_ids.difference(&expected_ids).collect();
    Err(anyhow!("lost leases: {lost_ids:?}, unexpected leases: {unexpected_ids:?}"))
}

/// Checks what the watcher and the reader saw against the history after the restart. Returns the
/// number of revisions that the watcher saw.
fn check_observations(
    observations: &Observations,
    history: &ChangeHistory,
    initial_states: &[WriterState],
    current_revision: i64,
) -> anyhow::Result<usize> {
    let watched_history = &observations.watched_history;
    for ((watched_revision, watched_changes), (revision, changes)) in
        watched_history.iter().zip(history)
    {
        if watched_revision != revision || watched_changes != changes {
            return Err(abbreviated_error(&format!(
                "watched {watched_changes:?} at {watched_revision}, and {revision} is \
                     {changes:?} now"
            )));
        }
    }
    if watched_history.len() > history.len() {
        bail!("the watcher saw revisions that no longer exist");
    }

    if let Some(read) = &observations.last_read {
        check_read_matches_history(read, history, initial_states, current_revision)?;
    }
    Ok(watched_history.len())
}

/// Checks that `read` returned the rows that existed at its revision according to `history`.
fn check_read_matches_history(
    read: &PrefixRead,
    history: &ChangeHistory,
    initial_states: &[WriterState],
    current_revision: i64,
) -> anyhow::Result<()> {
    let PrefixRead { revision, prefix, rows } = read;
    if *revision > current_revision {
        bail!("the reader saw revision {revision}, but the member is at {current_revision}");
    }

    let has_prefix = |key: &Bytes| *key >= prefix.as_bytes() && *key < prefix_end(prefix);
    let mut expected_rows: BTreeMap<&Bytes, &KeyState> = initial_states
        .iter()
        .flat_map(|state| &state.rows)
        .filter(|(key, _)| has_prefix(key))
        .collect();
    let changes = history.range(..=revision).flat_map(|(_, changes)| changes);
    for change in changes.filter(|change| has_prefix(&change.key)) {
        if let Some(row) = &change.row {
            expected_rows.insert(&change.key, row);
        } else {
            expected_rows.remove(&change.key);
        }
    }

    let actual_rows: BTreeMap<&Bytes, &KeyState> =
        rows.iter().map(|(key, row)| (key, row)).collect();
    if actual_rows != expected_rows {
        return Err(abbreviated_error(&format!(
            "the reader saw {actual_rows:?} at revision {revision}, expected {expected_rows:?}"
        )));
    }
    Ok(())
}
