//! The revisions of one key, and what has changed between them.

use bytes::Bytes;
use mainstay_kube_objects::{DecodedValue, FieldChange};
use mainstay_proto::mainstaypb as pb;
use tonic::Code;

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

/// The newest revisions of a key.
#[derive(Clone)]
pub struct DecodedKeyHistory {
    /// The key that the revisions belong to.
    pub key: Bytes,
    /// Newest first. May hold one entry beyond `limit`, so that the oldest revision shown has a
    /// predecessor to be compared with.
    revisions: Vec<DecodedRevision>,
    limit: usize,
    notes: Vec<String>,
}

/// Returns a note that explains why some revisions have no known client, if that is the case.
pub(crate) fn missing_writers_note(
    source: &ReportSource,
    revision_count: usize,
    writers: &[pb::Writer],
) -> Option<String> {
    let has_unknown_client =
        writers.is_empty() || writers.iter().any(|writer| writer.client.is_empty());
    if revision_count == 0 || !has_unknown_client {
        return None;
    }

    let note = if source.is_snapshot() {
        "A snapshot does not record times or clients."
    } else if source.is_upstream() {
        "Upstream etcd does not report times or clients."
    } else {
        "Members report the clients of recent writes only to root. Deletions by an \
         expired lease have no client."
    };
    Some(note.to_owned())
}

fn is_compacted(error: &Error) -> bool {
    matches!(error, Error::Call(status) if status.code() == Code::OutOfRange)
}

impl DecodedKeyHistory {
    /// Fetches at most `limit` revisions. Secrets are masked unless `should_reveal` is set.
    ///
    /// # Errors
    /// Fails if the source cannot be read or denies access to the key.
    pub async fn fetch(
        source: &ReportSource,
        key: Bytes,
        limit: usize,
        should_reveal: bool,
    ) -> Result<DecodedKeyHistory, Error> {
        let revision_list = source
            .list_revisions(pb::HistoryRequest {
                key: key.clone(),
                limit: limit as u32 + 1,
                max_revision: 0,
            })
            .await?;

        let mut revisions = Vec::<DecodedRevision>::new();
        let mut read_revision = 0;
        while revisions.len() <= limit {
            // Upstream etcd cannot list a key's revisions. Without a list, each older value is
            // found by reading at one less than the `mod_revision` of the value that replaced it.
            if let Some(revision_list) = &revision_list {
                let Some(entry) = revision_list.revisions.get(revisions.len()) else { break };
                if entry.is_deletion {
                    revisions.push(DecodedRevision {
                        revision: entry.revision,
                        object: None,
                        bytes: 0,
                        version: 0,
                        writer: None,
                    });
                    continue;
                }
                // Reads below the compaction revision fail, so a value that was written earlier
                // must be read at the compaction revision.
                read_revision = entry.revision.max(revision_list.compact_revision);
            }

            let kv = match source.get(&key, read_revision).await {
                Ok(Some(kv)) => kv,
                Ok(None) => break,
                Err(error) if is_compacted(&error) => break,
                Err(error) => return Err(error),
            };
            let object =
                Some(DecodedValue::decode(&key, &kv.value, kv.mod_revision).reveal(should_reveal));
            revisions.push(DecodedRevision {
                revision: kv.mod_revision,
                object,
                bytes: kv.value.len() as u64,
                version: kv.version,
                writer: None,
            });
            read_revision = (kv.mod_revision - 1).max(1);
        }

        let writers = source
            .fetch_writers(revisions.iter().take(limit).map(|entry| entry.revision).collect())
            .await;
        for entry in &mut revisions {
            entry.writer = writers.iter().find(|writer| writer.revision == entry.revision).cloned();
        }

        let truncation_note = match revisions.last() {
            Some(_) if revisions.len() > limit => Some("There are older revisions."),
            Some(oldest) if oldest.version != 1 => Some("Older revisions are compacted."),
            None if revision_list.is_none() => Some(
                "Upstream etcd cannot look up a deleted key. To search a snapshot of it, pass \
                 --snapshot FILE.",
            ),
            _ => None,
        };
        let notes = [
            truncation_note.map(str::to_owned),
            missing_writers_note(source, revisions.len(), &writers),
            source.staleness_warning(),
        ];
        Ok(DecodedKeyHistory {
            key,
            revisions,
            limit,
            notes: notes.into_iter().flatten().collect(),
        })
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
            return format!(
                "{} does not exist and has no history.",
                ReportCell::Key(self.key.clone()).to_text()
            );
        };
        let Some(object) = &newest_revision.object else {
            return format!("The key was deleted at revision {}.", newest_revision.revision);
        };

        let summary = format!(
            "{}, written {}.",
            object.describe(),
            pluralize(newest_revision.version.unsigned_abs(), "time", "times")
        );

        // Count the latest writes that all changed the same fields.
        let paths_by_write: Vec<Vec<&str>> = changes
            .iter()
            .flatten()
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
    let overflow_note = (changes.len() > LISTED_CHANGES_MAX)
        .then(|| format!("and {} more", changes.len() - LISTED_CHANGES_MAX));
    if changes.is_empty() {
        "no field".to_owned()
    } else {
        descriptions.chain(overflow_note).collect::<Vec<_>>().join("; ")
    }
}
