//! The revisions of one key, and what has changed between them.

use bytes::Bytes;
use mainstay_kube_objects::{CHANGES_MAX, DecodedValue, FieldChange};
use mainstay_proto::mainstaypb as pb;

use crate::report::{DiagnosticReport, ReportCell, pluralize};
use crate::{Error, ReportSource};

/// Maximum number of changed fields listed in one row.
const LISTED_CHANGES_MAX: usize = 3;

/// One revision of a key.
#[derive(Clone)]
pub struct DecodedRevision {
    /// The revision at which the key was written or deleted.
    pub revision: i64,
    /// The value, or `None` for a deletion.
    pub object: Option<DecodedValue>,
    /// Size of the value in bytes.
    pub bytes: u64,
    /// Number of writes since the key was created; 0 for a deletion.
    pub version: i64,
    /// The time and client of the write, if a member still has a record of it.
    pub writer: Option<pb::Writer>,
}

/// Consecutive revisions of a key.
#[derive(Clone)]
pub struct DecodedKeyHistory {
    /// The key that the revisions belong to.
    pub key: Bytes,
    /// Newest first. May hold one entry beyond `limit`, so that the oldest revision shown has a
    /// predecessor to be compared with.
    revisions: Vec<DecodedRevision>,
    limit: usize,
    max_revision: i64,
    /// Whether the revisions end because the older ones are compacted.
    is_compacted: bool,
    notes: Vec<String>,
    /// A warning if newer revisions may be missing.
    pub staleness_warning: Option<String>,
}

/// Selects revisions of a key.
#[derive(Clone, Debug, Default)]
pub struct HistoryQuery {
    /// The key.
    pub key: Bytes,
    /// Omits newer revisions, unless it is 0.
    pub max_revision: i64,
    /// The maximum number of revisions, or 0 for all.
    pub limit: usize,
    /// Whether to unmask Secrets.
    pub should_reveal: bool,
}

/// Reads the revisions of a key, from newer to older ones.
struct HistoryReader<'a> {
    source: &'a ReportSource,
    query: &'a HistoryQuery,
    wanted_count: usize,
    revisions: Vec<DecodedRevision>,
    is_compacted: bool,
}

impl HistoryReader<'_> {
    /// Reads the revisions that the source lists. Returns false for upstream etcd, which cannot.
    async fn read_listed_revisions(&mut self) -> Result<bool, Error> {
        let mut max_revision = self.query.max_revision;
        loop {
            let limit = u32::try_from(self.wanted_count - self.revisions.len()).unwrap_or(u32::MAX);
            let request = pb::HistoryRequest { key: self.query.key.clone(), limit, max_revision };
            let Some(list) = self.source.list_revisions(request).await? else { return Ok(false) };
            self.is_compacted =
                list.revisions.is_empty() && (1..list.compact_revision).contains(&max_revision);

            for entry in &list.revisions {
                // Reads below the compaction revision fail, so a value that was written earlier
                // must be read at the compaction revision.
                if entry.is_deletion {
                    self.revisions.push(DecodedRevision::deletion(entry.revision));
                } else if self.read_at(entry.revision.max(list.compact_revision)).await?.is_none() {
                    return Ok(true);
                }
            }

            match list.revisions.last() {
                Some(oldest) if list.more && self.revisions.len() < self.wanted_count => {
                    max_revision = oldest.revision - 1;
                }
                _ => return Ok(true),
            }
        }
    }

    /// Finds each older value by reading just before the write that replaced it.
    async fn read_backwards(&mut self) -> Result<(), Error> {
        let mut read_revision = self.query.max_revision;
        while self.revisions.len() < self.wanted_count
            && let Some(written_revision) = self.read_at(read_revision).await?
        {
            read_revision = (written_revision - 1).max(1);
        }
        Ok(())
    }

    /// Adds the value that the key had at `revision`, if any, and returns when it was written.
    async fn read_at(&mut self, revision: i64) -> Result<Option<i64>, Error> {
        let HistoryQuery { key, should_reveal, .. } = self.query;
        let kv = match self.source.get(key, revision).await {
            Ok(Some(kv)) => kv,
            Ok(None) => return Ok(None),
            Err(Error::Call(status)) if status.message().contains("has been compacted") => {
                self.is_compacted = true;
                return Ok(None);
            }
            Err(error) => return Err(error),
        };

        let object = DecodedValue::decode(key, &kv.value, kv.mod_revision).reveal(*should_reveal);
        self.revisions.push(DecodedRevision {
            revision: kv.mod_revision,
            object: Some(object),
            bytes: kv.value.len() as u64,
            version: kv.version,
            writer: None,
        });
        Ok(Some(kv.mod_revision))
    }
}

impl DecodedRevision {
    fn deletion(revision: i64) -> DecodedRevision {
        DecodedRevision { revision, object: None, bytes: 0, version: 0, writer: None }
    }
}

impl DecodedKeyHistory {
    /// Fetches the revisions that `query` selects.
    ///
    /// # Errors
    /// Fails if the source cannot be read or denies access to the key.
    pub async fn fetch(
        source: &ReportSource,
        query: HistoryQuery,
    ) -> Result<DecodedKeyHistory, Error> {
        let limit = if query.limit == 0 { usize::MAX } else { query.limit };
        let mut reader = HistoryReader {
            source,
            query: &query,
            wanted_count: limit.saturating_add(1),
            revisions: Vec::new(),
            is_compacted: false,
        };
        let has_list = reader.read_listed_revisions().await?;
        if !has_list {
            reader.read_backwards().await?;
        }
        let HistoryReader { mut revisions, is_compacted, .. } = reader;

        let numbers = Vec::from_iter(revisions.iter().take(limit).map(|entry| entry.revision));
        let writers = source.fetch_writers(&numbers).await;
        for entry in &mut revisions {
            entry.writer = writers.get(entry.revision).cloned();
        }

        let end_note = match revisions.last() {
            Some(_) if revisions.len() > limit => Some("There are older revisions."),
            Some(oldest) if oldest.version != 1 => Some("Older revisions are compacted."),
            _ if !has_list && !is_compacted => Some(
                "Upstream etcd does not list what a key held before a deletion. To search a \
                 snapshot of it, pass --snapshot FILE.",
            ),
            _ => None,
        };
        let staleness_warning = source.staleness_warning();
        let notes = [end_note.map(str::to_owned), writers.note, staleness_warning.clone()];
        Ok(DecodedKeyHistory {
            key: query.key,
            revisions,
            limit,
            max_revision: query.max_revision,
            is_compacted,
            notes: notes.into_iter().flatten().collect(),
            staleness_warning,
        })
    }

    /// Returns the newest revision that is older than those of [`Self::revisions`], if any.
    pub fn next_revision(&self) -> Option<i64> {
        self.revisions.get(self.limit).map(|entry| entry.revision)
    }

    /// Returns the revisions, newest first, each paired with the previous value.
    pub fn revisions(&self) -> impl Iterator<Item = (&DecodedRevision, Option<&DecodedValue>)> {
        let previous_value =
            |index: usize| self.revisions.get(index + 1).and_then(|entry| entry.object.as_ref());
        self.revisions
            .iter()
            .take(self.limit)
            .enumerate()
            .map(move |(index, entry)| (entry, previous_value(index)))
    }

    /// Returns the changed fields of each revision, or `None` if the old or new value is missing.
    pub fn changes(&self) -> Vec<Option<Vec<FieldChange>>> {
        self.revisions()
            .map(|(entry, previous_value)| Some(entry.object.as_ref()?.changes(previous_value?)))
            .collect()
    }

    fn summarize(&self, changes: &[Option<Vec<FieldChange>>]) -> String {
        let Some(newest_revision) = self.revisions.first() else {
            let key = ReportCell::Key(self.key.clone()).to_text();
            return match self.max_revision {
                0 => format!("{key} does not exist."),
                revision if self.is_compacted => format!("Revision {revision} is compacted."),
                revision => format!("{key} did not exist at revision {revision}."),
            };
        };
        let Some(object) = &newest_revision.object else {
            return format!("The key was deleted at revision {}.", newest_revision.revision);
        };

        let writes = pluralize(newest_revision.version.unsigned_abs(), "time", "times");
        if self.max_revision > 0 {
            let revision = self.max_revision;
            return format!("At revision {revision}: {}, written {writes}.", object.describe());
        }
        let summary = format!("{}, written {writes}.", object.describe());

        // Count the latest writes that all changed the same fields.
        let paths_by_write: Vec<Vec<&str>> = changes
            .iter()
            .map_while(Option::as_ref)
            .map(|write_changes| write_changes.iter().map(|change| change.path.as_str()).collect())
            .collect();
        let repeat_count = paths_by_write
            .iter()
            .take_while(|paths| Some(*paths) == paths_by_write.first())
            .count();
        match paths_by_write.first().map(Vec::as_slice) {
            Some([]) if repeat_count > 2 => {
                format!("{summary} The last {repeat_count} writes changed nothing.")
            }
            Some([path]) if repeat_count > 2 && !path.is_empty() => {
                format!("{summary} The last {repeat_count} writes changed only {path}.")
            }
            _ => summary,
        }
    }

    /// Lists the revisions with their changes.
    pub fn report(&self) -> DiagnosticReport {
        let changes = self.changes();
        let build_row =
            |((entry, _), changes): ((&DecodedRevision, _), &Option<Vec<FieldChange>>)| {
                let change = match changes {
                    Some(changes) => describe_changes(changes),
                    None => match entry.version {
                        0 => "deleted",
                        1 => "created",
                        _ => "",
                    }
                    .to_owned(),
                };

                let time = entry.writer.as_ref().map(|writer| ReportCell::Time(writer.time));
                let client = entry.writer.as_ref().map(|writer| writer.client.as_str());
                let size = entry.object.as_ref().map(|_| ReportCell::Bytes(entry.bytes));
                let field_manager =
                    entry.object.as_ref().and_then(DecodedValue::last_field_manager);
                vec![
                    ReportCell::Revision(entry.revision),
                    time.into(),
                    size.into(),
                    client.into(),
                    field_manager.into(),
                    change.into(),
                ]
            };

        let columns = &["revision", "time", "size", "client", "manager", "change"];
        DiagnosticReport::new(self.summarize(&changes))
            .with_rows(columns, self.revisions().zip(&changes).map(build_row))
            .with_notes(self.notes.clone())
    }
}

fn describe_changes(changes: &[FieldChange]) -> String {
    let descriptions = changes
        .iter()
        .take(LISTED_CHANGES_MAX)
        .map(|change| format!("{} {}", change.path, change.description).trim_start().to_owned());
    let qualifier = if changes.len() >= CHANGES_MAX { "at least " } else { "" };
    let overflow_note = (changes.len() > LISTED_CHANGES_MAX)
        .then(|| format!("and {qualifier}{} more", changes.len() - LISTED_CHANGES_MAX));
    if changes.is_empty() {
        "no field".to_owned()
    } else {
        descriptions.chain(overflow_note).collect::<Vec<_>>().join("; ")
    }
}
