//! Lists of keys, which members serve in pages.

use mainstay_proto::mainstaypb::{self as pb, keys_request::Order};
use mainstay_types::{format_bytes, shell_quote_key};

use crate::report::{DiagnosticReport, ReportCell, pluralize};
use crate::{Error, ReportSource};

/// The place of some consecutive rows in a longer list.
#[derive(Clone, Debug, Default)]
pub struct ListPage {
    /// The number of rows before them.
    pub earlier_rows: u64,
    /// The number of rows after them.
    pub later_rows: u64,
    /// The position to continue from, if there are later rows.
    pub next: Option<pb::ListPosition>,
}

impl ListPage {
    pub(crate) fn new(
        earlier_rows: u64,
        row_count: usize,
        total_rows: u64,
        next: Option<pb::ListPosition>,
    ) -> ListPage {
        let later_rows = total_rows.saturating_sub(earlier_rows).saturating_sub(row_count as u64);
        ListPage { earlier_rows, later_rows, next }
    }

    /// Returns the next position, unless there are enough rows. 0 wanted rows means all.
    pub(crate) fn next_unless_filled(
        &self,
        row_count: usize,
        wanted_rows: usize,
    ) -> Option<pb::ListPosition> {
        self.next.clone().filter(|_| wanted_rows == 0 || row_count < wanted_rows)
    }

    pub(crate) fn append(&mut self, next_page: ListPage) {
        *self = ListPage { earlier_rows: self.earlier_rows, ..next_page };
    }
}

/// Consecutive keys that match a request, in the requested order.
pub struct KeyList {
    request: pb::KeysRequest,
    rows: Vec<pb::KeyRow>,
    /// The number of matching keys on all pages.
    match_count: u64,
    /// Where the keys lie in the whole list.
    pub page: ListPage,
    /// A warning if the list may be out of date.
    pub staleness_warning: Option<String>,
}

impl KeyList {
    /// Fetches one page.
    ///
    /// # Errors
    /// Fails if the member does not respond or denies access to any part of the prefix.
    pub async fn fetch_page(
        source: &ReportSource,
        request: pb::KeysRequest,
    ) -> Result<KeyList, Error> {
        let pb::KeysResponse { rows, count, skipped, next } =
            source.list_keys(request.clone()).await?;
        Ok(KeyList {
            request,
            page: ListPage::new(skipped, rows.len(), count, next),
            rows,
            match_count: count,
            staleness_warning: source.list_staleness_warning().await,
        })
    }

    /// Fetches pages until there are `request.limit` keys, or all keys if that is 0.
    ///
    /// # Errors
    /// Fails under the same conditions as [`KeyList::fetch_page`].
    pub async fn fetch(source: &ReportSource, request: pb::KeysRequest) -> Result<KeyList, Error> {
        let mut list = KeyList::fetch_page(source, request.clone()).await?;
        while let Some(after) =
            list.page.next_unless_filled(list.rows.len(), request.limit as usize)
        {
            let limit = request.limit.saturating_sub(list.rows.len() as u32);
            let next_request = pb::KeysRequest { after: Some(after), limit, ..request.clone() };
            let next_list = KeyList::fetch_page(source, next_request).await?;
            list.rows.extend(next_list.rows);
            list.page.append(next_list.page);
        }
        Ok(list)
    }

    /// Lists the keys with their sizes or, if they are ordered by time, with their last change.
    pub async fn report(&self, source: &ReportSource) -> DiagnosticReport {
        let report = match self.request.order() {
            Order::Deletion | Order::Change => self.changes_report(source).await,
            Order::Name | Order::Size | Order::Version => self.sizes_report(source),
        };
        DiagnosticReport { unfetched_rows: self.page.later_rows, ..report }
            .with_notes(self.staleness_warning.clone())
    }

    fn sizes_report(&self, source: &ReportSource) -> DiagnosticReport {
        let key_count_text = pluralize(self.match_count, "key", "keys");
        let top_row = self.rows.first().filter(|_| self.page.earlier_rows == 0);
        let summary = match (self.request.order(), top_row) {
            _ if self.match_count == 0 => "No key matches.".to_owned(),
            (Order::Size, Some(row)) => {
                format!("The largest of {key_count_text} is {}.", format_bytes(row.live_bytes))
            }
            (Order::Version, Some(row)) => format!(
                "The most rewritten of {key_count_text} was written {}.",
                pluralize(row.version.unsigned_abs(), "time", "times")
            ),
            _ => format!("{}.", pluralize(self.match_count, "key matches", "keys match")),
        };

        let build_row = |row: &pb::KeyRow| {
            let history = (!source.is_upstream()).then_some(ReportCell::Bytes(row.history_bytes));
            vec![
                ReportCell::Key(row.key.clone()),
                ReportCell::Bytes(row.live_bytes),
                history.into(),
                ReportCell::Count(row.version.unsigned_abs()),
                ReportCell::Revision(row.mod_revision),
            ]
        };
        let columns = &["key", "live", "history", "writes", "revision"];
        DiagnosticReport::new(summary).with_rows(columns, self.rows.iter().map(build_row))
    }

    async fn changes_report(&self, source: &ReportSource) -> DiagnosticReport {
        let revisions = Vec::from_iter(self.rows.iter().map(|row| row.mod_revision));
        let writers = source.fetch_writers(&revisions).await;
        let build_row = |row: &pb::KeyRow| {
            let writer = writers.get(row.mod_revision);
            let change = match row.version {
                0 => "deleted",
                1 => "created",
                _ => "updated",
            };
            let time = writer.map(|writer| ReportCell::Time(writer.time));
            let client = writer.map(|writer| writer.client.as_str());
            vec![
                ReportCell::Key(row.key.clone()),
                change.into(),
                ReportCell::Revision(row.mod_revision),
                time.into(),
                client.into(),
            ]
        };

        let is_search = !self.request.contains.is_empty();
        let noun = if is_search { "matching key" } else { "key" };
        let key_count_text = pluralize(self.match_count, noun, &format!("{noun}s"));
        let summary = match self.request.order() {
            Order::Deletion if source.is_upstream() => {
                "Upstream etcd cannot list deleted keys. To list them from a snapshot of it, pass \
                 --snapshot FILE."
                    .to_owned()
            }
            Order::Deletion => {
                let verb = if self.match_count == 1 { "was" } else { "were" };
                format!("{key_count_text} {verb} deleted since the last compaction.")
            }
            _ => format!("The latest changes to {key_count_text}."),
        };

        let columns = &["key", "change", "revision", "time", "client"];
        DiagnosticReport::new(summary)
            .with_rows(columns, self.rows.iter().map(build_row))
            .with_notes(writers.note.clone())
    }

    /// Returns a note with the command that shows the last value of the first deleted key.
    pub async fn describe_how_to_see_deleted_value(&self, source: &ReportSource) -> Option<String> {
        let row = self.rows.iter().find(|row| row.version == 0)?;
        let revision = row.mod_revision - 1;
        // A compaction at the revision of the deletion keeps the tombstone but discards the value.
        source.get(&row.key, revision).await.ok()?;
        let key = shell_quote_key(&row.key);
        Some(format!("To see a deleted value: etcdctl show --rev {revision} {key}"))
    }
}
