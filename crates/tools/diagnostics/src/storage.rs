//! Reports about which prefixes and keys use the space in the database.

use bytes::Bytes;
use mainstay_proto::mainstaypb as pb;
use mainstay_types::format_bytes;

use crate::keys::ListPage;
use crate::report::{DiagnosticReport, ReportCell, format_micros, fraction_of, pluralize};
use crate::{DatabaseOverview, Error, InspectedCluster, ReportSource, ReportSpan};

/// Minimum observation time for a growth rate, because a database grows in a burst at startup.
const GROWTH_WINDOW_MILLIS_MIN: i64 = 600_000;
const NO_HISTORY_NOTE: &str = "Upstream etcd does not report the size of the history. These \
                               figures come from reading all live keys.";

/// The storage used by the keys under a prefix.
#[derive(Clone, Debug, Default)]
pub struct StorageUsage {
    /// The total usage. Its `prefix` is the requested prefix.
    pub total: pb::UsageRow,
    /// The usage of the nested prefixes and keys that were fetched, largest first.
    pub rows: Vec<pb::UsageRow>,
    /// Where `rows` lie in the whole list.
    pub page: ListPage,
    /// Whether history sizes are known. Upstream etcd does not report them.
    pub has_history: bool,
    /// A warning if the sizes may be out of date.
    pub staleness_warning: Option<String>,
    /// One member's activity in the last hour, from which growth is computed.
    pub cluster: InspectedCluster,
}

/// Returns the combined size of a row's live data and history, in bytes.
pub fn stored_bytes(row: &pb::UsageRow) -> u64 {
    row.live_bytes.saturating_add(row.history_bytes)
}

/// Returns the growth rate of the largest database in bytes per hour, if it is growing.
pub(crate) fn db_growth_bytes_per_hour(cluster: &InspectedCluster) -> Option<u64> {
    let periods = &cluster.member_with_largest_db()?.activity.periods;
    let first_period = periods.first()?;
    let last_period = periods.last()?;
    let window_ms = last_period.end.saturating_sub(first_period.end);
    if window_ms < GROWTH_WINDOW_MILLIS_MIN {
        return None;
    }

    // The bytes in use rise and fall with each compaction, and the file grows only once its free
    // pages run out. Count only the growth that shows in both.
    let file_growth = last_period.db_bytes.checked_sub(first_period.db_bytes)?;
    let in_use_growth = last_period.db_bytes_in_use.checked_sub(first_period.db_bytes_in_use)?;
    let bytes_per_hour = (file_growth.min(in_use_growth) as f64 * 3.6e6 / window_ms as f64) as u64;
    (bytes_per_hour > 0).then_some(bytes_per_hour)
}

/// Returns the hours until the database reaches its quota, if it is growing.
pub(crate) fn hours_until_quota_reached(cluster: &InspectedCluster) -> Option<f64> {
    let db = cluster.db()?;
    Some(
        db.quota?.saturating_sub(db.bytes_in_use) as f64
            / db_growth_bytes_per_hour(cluster)? as f64,
    )
}

impl StorageUsage {
    /// Fetches the largest rows under `prefix`. For an empty prefix, they are key groups such as
    /// `/registry/pods/`.
    ///
    /// # Errors
    /// Fails if the member does not respond or denies access to any part of the prefix.
    pub async fn fetch(source: &ReportSource, prefix: Bytes) -> Result<StorageUsage, Error> {
        StorageUsage::fetch_page(source, prefix, None, 0).await
    }

    /// Like [`StorageUsage::fetch`], for at most `limit` rows that follow `after`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`StorageUsage::fetch`].
    pub async fn fetch_page(
        source: &ReportSource,
        prefix: Bytes,
        after: Option<pb::ListPosition>,
        limit: u32,
    ) -> Result<StorageUsage, Error> {
        let request = pb::UsageRequest { by_group: prefix.is_empty(), prefix, limit, after };
        let usage = source.fetch_usage(request).await?;
        let has_history = !source.is_upstream();
        let span = ReportSpan { event_seconds: 0, ..ReportSpan::ending_now(3600, 12) };
        Ok(StorageUsage {
            total: usage.total.unwrap_or_default(),
            page: ListPage::new(usage.skipped, usage.rows.len(), usage.count, usage.next),
            rows: usage.rows,
            has_history,
            staleness_warning: source.list_staleness_warning().await,
            cluster: source.fetch_single_member_state(span).await,
        })
    }

    /// Fetches further pages until there are at least `row_count` rows, or all if that is 0.
    ///
    /// # Errors
    /// Fails under the same conditions as [`StorageUsage::fetch`].
    pub async fn extend_to(
        &mut self,
        source: &ReportSource,
        row_count: usize,
    ) -> Result<(), Error> {
        while let Some(after) = self.page.next_unless_filled(self.rows.len(), row_count) {
            let prefix = self.total.prefix.clone();
            let request = pb::UsageRequest {
                by_group: prefix.is_empty(),
                prefix,
                limit: 0,
                after: Some(after),
            };
            let usage = source.fetch_usage(request).await?;
            self.page.append(ListPage::new(
                usage.skipped,
                usage.rows.len(),
                usage.count,
                usage.next,
            ));
            self.rows.extend(usage.rows);
        }
        Ok(())
    }

    /// Breaks the database size down into live, history, overhead and free bytes. Returns `None`
    /// if the usage was fetched for a prefix, or the database size is unknown.
    pub fn db_breakdown(&self) -> Option<(DatabaseOverview, Vec<(&'static str, u64)>)> {
        let db = self.cluster.db().filter(|_| self.total.prefix.is_empty())?;

        let mut size_categories = vec![("live", self.total.live_bytes)];
        if self.has_history {
            size_categories.push(("history", self.total.history_bytes));
        }
        size_categories.push((
            if self.has_history { "overhead" } else { "history and overhead" },
            db.bytes_in_use.saturating_sub(stored_bytes(&self.total)),
        ));
        size_categories.push(("free", db.bytes.saturating_sub(db.bytes_in_use)));
        Some((db, size_categories))
    }

    /// Describes the size, quota usage and growth of the whole database in one line.
    pub fn describe_db(&self) -> Option<String> {
        let (db, size_categories) = self.db_breakdown()?;
        let quota_text = db.quota.map(|quota_bytes| {
            format!(
                " of {} ({})",
                format_bytes(quota_bytes),
                ReportCell::Percent(fraction_of(db.bytes, quota_bytes)).to_text()
            )
        });
        let size_categories: Vec<_> = size_categories
            .iter()
            .map(|(name, bytes)| format!("{name} {}", format_bytes(*bytes)))
            .collect();
        let forecast = hours_until_quota_reached(&self.cluster)
            .filter(|hours| *hours < 24.0 * 30.0)
            .map(|hours| {
                format!(
                    " At this rate it will be full in {}.",
                    format_micros((hours * 3.6e9) as u64)
                )
            });

        Some(format!(
            "The database uses {}{}: {}.{}",
            format_bytes(db.bytes),
            quota_text.unwrap_or_default(),
            size_categories.join(", "),
            forecast.unwrap_or_default()
        ))
    }

    /// Returns how much a prefix has grown since the oldest activity record that includes sizes.
    fn growth_bytes(&self, row: &pb::UsageRow) -> Option<i64> {
        let periods = &self.cluster.member_with_largest_db()?.activity.periods;
        let now_ms = periods.last()?.end;
        let oldest_period = periods
            .iter()
            .find(|period| !period.sizes.is_empty())
            .filter(|period| now_ms - period.end >= GROWTH_WINDOW_MILLIS_MIN)?;

        let old_row = oldest_period.sizes.iter().find(|old_row| old_row.prefix == row.prefix)?;
        Some(stored_bytes(row).cast_signed() - stored_bytes(old_row).cast_signed())
    }

    /// Returns the cell that names a row: a prefix that can be broken down further, or a key.
    pub fn key_or_prefix_cell(&self, row: &pb::UsageRow) -> ReportCell {
        let is_prefix =
            row.prefix.is_empty() || row.prefix.ends_with(b"/") && row.prefix != self.total.prefix;
        if is_prefix {
            ReportCell::Prefix(row.prefix.clone())
        } else {
            ReportCell::Key(row.prefix.clone())
        }
    }

    /// Lists the usage of each prefix, with notes about the database as a whole.
    pub fn report(&self) -> DiagnosticReport {
        let total_bytes = stored_bytes(&self.total);
        let key_count_text = pluralize(self.total.keys, "key", "keys");
        let summary = match self.rows.first() {
            Some(usage) => format!(
                "{} holds {} of {} in {key_count_text}.",
                self.key_or_prefix_cell(usage).to_text(),
                ReportCell::Percent(fraction_of(stored_bytes(usage), total_bytes)).to_text(),
                format_bytes(total_bytes)
            ),
            None if total_bytes > 0 => {
                format!("{} in {key_count_text}.", format_bytes(total_bytes))
            }
            None if self.total.prefix.is_empty() => "There are no keys.".to_owned(),
            None => {
                format!(
                    "No key starts with {}.",
                    ReportCell::Prefix(self.total.prefix.clone()).to_text()
                )
            }
        };

        let build_row = |usage: &pb::UsageRow| {
            let history = self.has_history.then_some(ReportCell::Bytes(usage.history_bytes));
            let growth = self.growth_bytes(usage).map(ReportCell::Growth);
            vec![
                self.key_or_prefix_cell(usage),
                ReportCell::Count(usage.keys),
                ReportCell::Bytes(usage.live_bytes),
                history.into(),
                growth.into(),
                ReportCell::Share(fraction_of(stored_bytes(usage), total_bytes)),
            ]
        };

        let is_never_compacted = self.cluster.db().is_some_and(|db| {
            db.compact_revision.is_some_and(|revision| revision <= 0) && db.revision > 1
        });
        let notes = [
            is_never_compacted.then_some("The history has never been compacted."),
            (!self.has_history).then_some(NO_HISTORY_NOTE),
        ];

        DiagnosticReport { summary, unfetched_rows: self.page.later_rows, ..Default::default() }
            .with_rows(
                &["prefix", "keys", "live", "history", "last hour", "share"],
                self.rows.iter().map(build_row),
            )
            .with_notes(self.staleness_warning.clone())
            .with_notes(self.describe_db())
            .with_notes(notes.into_iter().flatten().map(str::to_owned))
    }
}
