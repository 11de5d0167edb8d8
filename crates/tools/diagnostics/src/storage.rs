//! What fills the db.

use bytes::Bytes;
use mainstay_proto::mainstaypb::{self as pb, keys_request::Order};
use mainstay_types::format_bytes;

use crate::report::{Cell, Report, duration, plural, share, shell_word};
use crate::{Db, Error, Source, Span, State};

/// The growth of a db is judged only after this time, because a start fills it in a burst.
const GROWTH_MILLIS_MIN: i64 = 600_000;
const NO_HISTORY: &str = "Upstream etcd does not report the size of the history. These figures come from reading \
     all live keys.";

/// The sizes below a prefix.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    /// The sum, whose `prefix` is the one that was asked for.
    pub total: pb::UsageRow,
    /// The largest first.
    pub rows: Vec<pb::UsageRow>,
    /// False for upstream etcd.
    pub has_history: bool,
    /// A warning if no quorum has confirmed the sizes.
    pub staleness: Option<String>,
    /// The last hour of one member.
    pub state: State,
}

/// Returns the bytes of a row, with its history.
pub fn stored_bytes(row: &pb::UsageRow) -> u64 {
    row.live_bytes.saturating_add(row.history_bytes)
}

/// Returns the bytes by which the largest db has grown in an hour.
pub(crate) fn hourly_growth(state: &State) -> Option<u64> {
    let periods = &state.fullest()?.activity.periods;
    let first = periods.first()?;
    let last = periods.last()?;
    let millis = Some(last.end.saturating_sub(first.end)).filter(|it| *it >= GROWTH_MILLIS_MIN)?;
    // Free pages take up growth until they run out, and history comes and goes.
    let grown = last
        .db_bytes
        .checked_sub(first.db_bytes)?
        .min(last.db_bytes_in_use.checked_sub(first.db_bytes_in_use)?);
    Some((grown as f64 * 3.6e6 / millis as f64) as u64).filter(|it| *it > 0)
}

/// Returns the hours until the db reaches its quota, if it grows.
pub(crate) fn hours_left(state: &State) -> Option<f64> {
    let db = state.db()?;
    Some(db.quota?.saturating_sub(db.bytes_in_use) as f64 / hourly_growth(state)? as f64)
}

impl Storage {
    /// Fetches the sizes. Without a prefix the rows are groups, such as `/registry/pods/`.
    ///
    /// # Errors
    /// The caller may not read the whole prefix.
    pub async fn fetch(source: &Source, prefix: Bytes) -> Result<Storage, Error> {
        let usage = source
            .usage(pb::UsageRequest { by_group: prefix.is_empty(), prefix, limit: 0 })
            .await?;
        let has_history = !source.is_etcd();
        let span = Span { event_seconds: 0, ..Span::last(3600, 12) };
        Ok(Storage {
            total: usage.total.unwrap_or_default(),
            rows: usage.rows,
            has_history,
            staleness: source.staleness(),
            state: source.state_of_one(span).await,
        })
    }

    /// Returns the names and the sizes of the parts of the whole db.
    pub fn parts(&self) -> Option<(Db, Vec<(&'static str, u64)>)> {
        let db = self.state.db().filter(|_| self.total.prefix.is_empty())?;
        let mut parts = vec![("live", self.total.live_bytes)];
        parts.extend(self.has_history.then_some(("history", self.total.history_bytes)));
        parts.push((
            if self.has_history { "overhead" } else { "history and overhead" },
            db.bytes_in_use.saturating_sub(stored_bytes(&self.total)),
        ));
        parts.push(("free", db.bytes.saturating_sub(db.bytes_in_use)));
        Some((db, parts))
    }

    /// Returns a line about the whole db.
    pub fn db_line(&self) -> Option<String> {
        let (db, parts) = self.parts()?;
        let quota = db.quota.map(|it| {
            format!(" of {} ({})", format_bytes(it), Cell::Percent(share(db.bytes, it)).text())
        });
        let parts: Vec<_> =
            parts.iter().map(|(name, bytes)| format!("{name} {}", format_bytes(*bytes))).collect();
        let full = hours_left(&self.state).filter(|hours| *hours < 24.0 * 30.0).map(|hours| {
            format!(" At this rate it will be full in {}.", duration((hours * 3.6e9) as u64))
        });
        Some(format!(
            "The database uses {}{}: {}.{}",
            format_bytes(db.bytes),
            quota.unwrap_or_default(),
            parts.join(", "),
            full.unwrap_or_default()
        ))
    }

    fn growth(&self, row: &pb::UsageRow) -> Option<i64> {
        let periods = &self.state.fullest()?.activity.periods;
        let now = periods.last()?.end;
        let then = periods
            .iter()
            .find(|it| !it.sizes.is_empty())
            .filter(|it| now - it.end >= GROWTH_MILLIS_MIN)?;
        Some(
            stored_bytes(row).cast_signed()
                - stored_bytes(then.sizes.iter().find(|it| it.prefix == row.prefix)?).cast_signed(),
        )
    }

    /// Returns a row's cell: a prefix that can be opened, or a key.
    pub fn name_of(&self, row: &pb::UsageRow) -> Cell {
        let is_prefix =
            row.prefix.is_empty() || row.prefix.ends_with(b"/") && row.prefix != self.total.prefix;
        if is_prefix { Cell::Prefix(row.prefix.clone()) } else { Cell::Key(row.prefix.clone()) }
    }

    /// Lists the rows.
    pub fn report(&self) -> Report {
        let total = stored_bytes(&self.total);
        let keys = plural(self.total.keys, "key", "keys");
        let sentence = match self.rows.first() {
            Some(it) => format!(
                "{} holds {} of {} in {keys}.",
                self.name_of(it).text(),
                Cell::Percent(share(stored_bytes(it), total)).text(),
                format_bytes(total)
            ),
            None if self.total.prefix.is_empty() => "There are no keys.".to_owned(),
            None => {
                format!("No key starts with {}.", Cell::Prefix(self.total.prefix.clone()).text())
            }
        };
        let row = |it: &pb::UsageRow| {
            let history = self.has_history.then_some(Cell::Bytes(it.history_bytes));
            let growth = self.growth(it).map(Cell::Growth);
            vec![
                self.name_of(it),
                Cell::Count(it.keys),
                Cell::Bytes(it.live_bytes),
                history.into(),
                growth.into(),
                Cell::Share(share(stored_bytes(it), total)),
            ]
        };
        let never = self
            .state
            .db()
            .is_some_and(|db| db.compact_revision.is_some_and(|it| it <= 0) && db.revision > 1);
        let notes = [
            never.then_some("The history has never been compacted."),
            (!self.has_history).then_some(NO_HISTORY),
        ];
        let report = Report::new(sentence).with_rows(
            &["prefix", "keys", "live", "history", "last hour", "share"],
            self.rows.iter().map(row),
        );
        report
            .with_notes(self.staleness.clone())
            .with_notes(self.db_line())
            .with_notes(notes.into_iter().flatten().map(str::to_owned))
    }
}

/// Lists keys in the order of the request.
///
/// # Errors
/// The caller may not read the whole prefix.
pub async fn keys(source: &Source, request: pb::KeysRequest) -> Result<Report, Error> {
    let order = request.order();
    let found = source.keys(request).await?;
    if matches!(order, Order::Deletion | Order::Change) {
        return Ok(changes(source, order, &found).await.with_notes(source.staleness()));
    }
    let all = plural(found.count, "key", "keys");
    let sentence = match (order, found.rows.first()) {
        (_, None) => "No key matches.".to_owned(),
        (Order::Size, Some(it)) => {
            format!("The largest of {all} is {}.", format_bytes(it.live_bytes))
        }
        (Order::Version, Some(it)) => format!(
            "The most rewritten of {all} was written {}.",
            plural(it.version.unsigned_abs(), "time", "times")
        ),
        _ => format!("{}.", plural(found.count, "key matches", "keys match")),
    };
    let row = |it: &pb::KeyRow| {
        let history = (!source.is_etcd()).then_some(Cell::Bytes(it.history_bytes));
        vec![
            Cell::Key(it.key.clone()),
            Cell::Bytes(it.live_bytes),
            history.into(),
            Cell::Count(it.version.unsigned_abs()),
            Cell::Revision(it.mod_revision),
        ]
    };
    Ok(Report::new(sentence)
        .with_rows(&["key", "live", "history", "writes", "revision"], found.rows.iter().map(row))
        .with_notes(source.staleness()))
}

async fn changes(source: &Source, order: Order, found: &pb::KeysResponse) -> Report {
    let writers = source.writers(found.rows.iter().map(|it| it.mod_revision).collect()).await;
    let row = |it: &pb::KeyRow| {
        let writer = writers.iter().find(|writer| writer.revision == it.mod_revision);
        let change = match it.version {
            0 => "deleted",
            1 => "created",
            _ => "updated",
        };
        let time = writer.map(|it| Cell::Time(it.time));
        let client = writer.map(|it| it.client.as_str());
        vec![
            Cell::Key(it.key.clone()),
            change.into(),
            Cell::Revision(it.mod_revision),
            time.into(),
            client.into(),
        ]
    };
    let sentence = match order {
        Order::Deletion if source.is_etcd() => {
            "Upstream etcd cannot list deleted keys. To list them from a snapshot of it, pass \
             --snapshot FILE."
                .to_owned()
        }
        Order::Deletion => format!(
            "{} deleted since the last compaction.",
            plural(found.count, "key was", "keys were")
        ),
        _ => format!("The latest changes to {}.", plural(found.count, "key", "keys")),
    };
    let mut deleted = found.rows.iter().find(|it| it.version == 0);
    // A deletion at the revision of a compaction outlives its value.
    if let Some(it) = deleted
        && source.get(&it.key, it.mod_revision - 1).await.is_err()
    {
        deleted = None;
    }
    let hint = deleted.map(|it| {
        format!(
            "To see a deleted value: etcdctl show --rev {} {}",
            it.mod_revision - 1,
            shell_word(&it.key)
        )
    });
    let report = Report::new(sentence)
        .with_rows(&["key", "change", "revision", "time", "client"], found.rows.iter().map(row));
    report.with_notes(hint).with_notes(crate::history::lack_of_writers(
        source,
        found.rows.len(),
        &writers,
    ))
}
