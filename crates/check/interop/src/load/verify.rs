//! Checks a member's data after a restart.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

use super::model::{Change, Op, Row, State};
use super::observe::{History, Observed, history, prefix_end, rows};
use super::writer::Writer;
use super::{Load, PREFIX, connect};

/// Statistics of a check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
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

impl Figures {
    /// Adds the statistics of another check.
    pub fn add(&mut self, other: Figures) {
        self.acknowledged += other.acknowledged;
        self.unanswered_applied += other.unanswered_applied;
        self.unanswered_lost += other.unanswered_lost;
        self.revisions += other.revisions;
        self.watched += other.watched;
    }
}

impl Load {
    /// Checks that the member at `endpoint` has all acknowledged data of the last run; the list is
    /// in the module documentation of [`Load`]. The next run continues from this state.
    ///
    /// # Errors
    /// A check has failed.
    pub async fn verify(&mut self, endpoint: &str) -> anyhow::Result<Figures> {
        let client = connect(endpoint).await?;
        let (revision, found) = rows(&client, PREFIX).await?;
        if revision < self.verified {
            bail!("revision {revision}, and it was {} before", self.verified);
        }
        let told = tokio::time::timeout(TIMEOUT, history(&client, self.verified + 1, revision));
        let told = told.await.map_err(|_| anyhow!("no history up to revision {revision}"))??;
        check_gapless(&told, self.verified, revision)?;
        let leases = leases(&client).await?;
        let mut figures = Figures { revisions: told.len(), ..Figures::default() };
        let mut left = told.clone();
        let before: Vec<State> = self.initial_states.clone();
        for (writer, base) in self.writers.iter_mut().zip(&before) {
            replay(writer, base, &mut left, &leases, &mut figures)
                .map_err(|why| anyhow!("writer {}: {why}", writer.number))?;
        }
        if let Some((revision, changes)) = left.first_key_value() {
            bail!("nobody did what revision {revision} did: {changes:?}");
        }
        check_rows(&self.writers, &found)?;
        check_leases(&self.writers, &leases)?;
        figures.watched = check_seen(&self.seen, &told, &before, revision)?;
        self.check_compaction(&client).await?;
        self.verified = revision;
        self.seen = Observed::default();
        self.initial_states = self.writers.iter().map(|writer| writer.state.clone()).collect();
        Ok(figures)
    }

    /// Checks that revisions below the acknowledged compaction are still refused.
    async fn check_compaction(&self, client: &Client) -> anyhow::Result<()> {
        if self.compacted < 2 {
            return Ok(());
        }
        let request = pb::RangeRequest {
            key: PREFIX.into(),
            revision: self.compacted - 1,
            ..Default::default()
        };
        match client.kv().range(request).await {
            Err(status) if status.message().contains("has been compacted") => Ok(()),
            other => Err(anyhow!("compacted to {}, and {other:?} below it", self.compacted)),
        }
    }
}

/// Checks that every revision has changes. All of them come from the load.
fn check_gapless(told: &History, from: i64, to: i64) -> anyhow::Result<()> {
    let expected: Vec<i64> = (from + 1..=to).collect();
    let found: Vec<i64> = told.keys().copied().collect();
    if found == expected {
        return Ok(());
    }
    let missing: Vec<&i64> = expected.iter().filter(|r| !told.contains_key(r)).take(5).collect();
    Err(anyhow!("of the revisions {} to {to}, {missing:?} are missing", from + 1))
}

/// Replays a writer's operations on its initial state, and removes the explained changes from
/// `left`.
fn replay(
    writer: &mut Writer,
    base: &State,
    left: &mut History,
    leases: &BTreeSet<i64>,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let mut state = base.clone();
    let prefix = writer.prefix();
    for sent in std::mem::take(&mut writer.sent) {
        let happened = match sent.acknowledged {
            Some(revision) => Some(revision),
            None => left
                .iter()
                .find(|(_, changes)| changes.iter().any(|c| c.key.starts_with(prefix.as_bytes())))
                .map(|(revision, _)| *revision)
                .or_else(|| has_taken_effect(&state, &sent.op, leases).then_some(0)),
        };
        let Some(revision) = happened else {
            figures.unanswered_lost += 1;
            continue;
        };
        let expected = state.apply(&sent.op, revision);
        if !expected.is_empty() {
            let found = left.remove(&revision).unwrap_or_default();
            compare(&sent.op, revision, &expected, &found)?;
        }
        match sent.acknowledged {
            Some(_) => figures.acknowledged += 1,
            None => figures.unanswered_applied += 1,
        }
    }
    writer.state = state;
    Ok(())
}

/// Returns whether an operation without key changes has taken effect on the leases.
fn has_taken_effect(state: &State, op: &Op, leases: &BTreeSet<i64>) -> bool {
    match op {
        Op::Grant(id) => leases.contains(id),
        Op::Revoke(id) => {
            let holds = state.rows.values().any(|row| row.lease == *id);
            !holds && !leases.contains(id)
        }
        Op::Put(_) | Op::Delete(_) | Op::Txn(_) => false,
    }
}

fn compare(op: &Op, revision: i64, expected: &[Change], found: &[Change]) -> anyhow::Result<()> {
    if expected == found {
        return Ok(());
    }
    Err(shortened(&format!("{op:?} at {revision} should be {expected:?} and is {found:?}")))
}

/// Shortens large values, which would make a message unreadable.
fn shortened(text: &str) -> anyhow::Error {
    anyhow!(text.replace("xxxxxxxxxxxxxxxx", ""))
}

/// Checks that the current rows match the history.
fn check_rows(writers: &[Writer], found: &[(Bytes, Row)]) -> anyhow::Result<()> {
    let expected: BTreeMap<&Bytes, &Row> =
        writers.iter().flat_map(|writer| &writer.state.rows).collect();
    let found: BTreeMap<&Bytes, &Row> = found.iter().map(|(key, row)| (key, row)).collect();
    for key in expected.keys().chain(found.keys()) {
        let wanted = expected.get(key);
        let is = found.get(key);
        if wanted != is {
            return Err(shortened(&format!("{key:?} should be {wanted:?} and is {is:?}")));
        }
    }
    Ok(())
}

async fn leases(client: &Client) -> anyhow::Result<BTreeSet<i64>> {
    let answer = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await;
    let answer = answer?.into_inner();
    Ok(answer.leases.iter().map(|lease| lease.id).collect())
}

fn check_leases(writers: &[Writer], found: &BTreeSet<i64>) -> anyhow::Result<()> {
    let expected: BTreeSet<i64> =
        writers.iter().flat_map(|writer| writer.state.leases.iter().copied()).collect();
    if expected == *found {
        return Ok(());
    }
    let lost: Vec<_> = expected.difference(found).collect();
    let more: Vec<_> = found.difference(&expected).collect();
    Err(anyhow!("leases {lost:?} are lost, and {more:?} are nobody's"))
}

/// Checks that the results of watcher and reader match the history after the restart.
fn check_seen(
    seen: &Observed,
    told: &History,
    before: &[State],
    revision: i64,
) -> anyhow::Result<usize> {
    for ((seen_at, seen), (at, changes)) in seen.watched.iter().zip(told) {
        if (seen_at, seen) != (at, changes) {
            let why = format!("watched {seen:?} at {seen_at}, and {at} is {changes:?} now");
            return Err(shortened(&why));
        }
    }
    if seen.watched.len() > told.len() {
        bail!("a watcher saw more than there is now");
    }
    let Some((at, prefix, rows)) = &seen.read else { return Ok(seen.watched.len()) };
    if *at > revision {
        bail!("a reader was at revision {at}, and it is {revision} now");
    }
    let inside = |key: &Bytes| *key >= prefix.as_bytes() && *key < prefix_end(prefix);
    let mut expected: BTreeMap<&Bytes, &Row> =
        before.iter().flat_map(|state| &state.rows).filter(|(key, _)| inside(key)).collect();
    for change in told.range(..=at).flat_map(|(_, changes)| changes) {
        match &change.row {
            _ if !inside(&change.key) => {}
            Some(row) => drop(expected.insert(&change.key, row)),
            None => drop(expected.remove(&change.key)),
        }
    }
    let read: BTreeMap<&Bytes, &Row> = rows.iter().map(|(key, row)| (key, row)).collect();
    if read != expected {
        return Err(shortened(&format!("a reader saw {read:?} at {at}, where {expected:?} was")));
    }
    Ok(seen.watched.len())
}
