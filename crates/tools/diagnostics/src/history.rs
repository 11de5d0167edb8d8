//! The revisions of one key, and what has changed between them.

use bytes::Bytes;
use mainstay_kube_objects::{Change, Object};
use mainstay_proto::mainstaypb as pb;
use tonic::Code;

use crate::report::{Cell, Report, plural};
use crate::{Error, Source};

/// Changed fields that a row names.
const CHANGES_SHOWN: usize = 3;

/// One revision of a key.
#[derive(Clone)]
pub struct Revision {
    /// Its number.
    pub revision: i64,
    /// The value, or `None` for a deletion.
    pub object: Option<Object>,
    /// Size of the value.
    pub bytes: u64,
    /// Number of writes since the key was created; 0 for a deletion.
    pub version: i64,
    /// Time and client, if a member remembers them.
    pub writer: Option<pb::Writer>,
}

/// The newest revisions of a key.
#[derive(Clone)]
pub struct History {
    /// The key.
    pub key: Bytes,
    /// The newest first. The last may be one more than was asked for, as the base of a comparison.
    all: Vec<Revision>,
    limit: usize,
    notes: Vec<String>,
}

/// Returns a note if some of the `wanted` revisions have no known client.
pub(crate) fn lack_of_writers(
    source: &Source,
    wanted: usize,
    writers: &[pb::Writer],
) -> Option<String> {
    let note = match () {
        () if source.is_snapshot() => "A snapshot does not record times or clients.",
        () if source.is_etcd() => "Upstream etcd does not report times or clients.",
        () => {
            "Members report the clients of recent writes only to root. Deletions by an \
             expired lease have no client."
        }
    };
    (wanted > 0 && (writers.is_empty() || writers.iter().any(|it| it.client.is_empty())))
        .then(|| note.to_owned())
}

fn is_compacted(error: &Error) -> bool {
    matches!(error, Error::Call(status) if status.code() == Code::OutOfRange)
}

impl History {
    /// Fetches at most `limit` revisions. Secrets are masked unless `is_revealed`.
    ///
    /// # Errors
    /// The caller may not read the key.
    pub async fn fetch(
        source: &Source,
        key: Bytes,
        limit: usize,
        is_revealed: bool,
    ) -> Result<History, Error> {
        let listed = source
            .revisions(pb::HistoryRequest { key: key.clone(), limit: limit as u32 + 1 })
            .await?;
        let mut all = Vec::<Revision>::new();
        let mut next = 0;
        while all.len() <= limit {
            // Upstream etcd lists no revisions. Each value tells where to look for the one before.
            if let Some(listed) = &listed {
                let Some(it) = listed.revisions.get(all.len()) else { break };
                if it.is_deletion {
                    all.push(Revision {
                        revision: it.revision,
                        object: None,
                        bytes: 0,
                        version: 0,
                        writer: None,
                    });
                    continue;
                }
                next = it.revision.max(listed.compact_revision);
            }
            let found = match source.get(&key, next).await {
                Err(error) if is_compacted(&error) => None,
                found => found?,
            };
            let Some(kv) = found else { break };
            let object = Some(Object::decode(&key, &kv.value, kv.mod_revision).reveal(is_revealed));
            all.push(Revision {
                revision: kv.mod_revision,
                object,
                bytes: kv.value.len() as u64,
                version: kv.version,
                writer: None,
            });
            next = (kv.mod_revision - 1).max(1);
        }
        let writers = source.writers(all.iter().take(limit).map(|it| it.revision).collect()).await;
        all.iter_mut().for_each(|it| {
            it.writer = writers.iter().find(|writer| writer.revision == it.revision).cloned()
        });
        let end = match all.last() {
            Some(_) if all.len() > limit => Some("There are older revisions."),
            Some(oldest) if oldest.version != 1 => Some("Older revisions are compacted."),
            None if listed.is_none() => Some(
                "Upstream etcd cannot look up a deleted key. To search a snapshot of it, pass \
                 --snapshot FILE.",
            ),
            _ => None,
        };
        let notes = [
            end.map(str::to_owned),
            lack_of_writers(source, all.len(), &writers),
            source.staleness(),
        ];
        Ok(History { key, all, limit, notes: notes.into_iter().flatten().collect() })
    }

    /// Returns the revisions, the newest first, each with the value before it.
    pub fn revisions(&self) -> impl Iterator<Item = (&Revision, Option<&Object>)> {
        let older = |at: usize| self.all.get(at + 1).and_then(|it| it.object.as_ref());
        self.all.iter().take(self.limit).enumerate().map(move |(at, it)| (it, older(at)))
    }

    /// Returns the changed fields of each revision, or `None` where two values are not known.
    pub fn changes(&self) -> Vec<Option<Vec<Change>>> {
        self.revisions().map(|(it, older)| Some(it.object.as_ref()?.changes(older?))).collect()
    }

    fn sentence(&self, changes: &[Option<Vec<Change>>]) -> String {
        let Some(newest) = self.all.first() else {
            return format!(
                "{} does not exist and has no history.",
                Cell::Key(self.key.clone()).text()
            );
        };
        let Some(object) = &newest.object else {
            return format!("The key was deleted at revision {}.", newest.revision);
        };
        let sentence = format!(
            "{}, written {}.",
            object.describe(),
            plural(newest.version.unsigned_abs(), "time", "times")
        );
        let paths: Vec<Vec<&str>> = changes
            .iter()
            .flatten()
            .map(|it| it.iter().map(|it| it.path.as_str()).collect())
            .collect();
        let writes = paths.iter().take_while(|it| Some(*it) == paths.first()).count();
        match paths.first().map(Vec::as_slice) {
            Some([]) if writes > 2 => {
                format!("{sentence} The last {writes} writes changed nothing.")
            }
            Some([path]) if writes > 2 && !path.is_empty() => {
                format!("{sentence} The last {writes} writes changed only {path}.")
            }
            _ => sentence,
        }
    }

    /// Lists the revisions with their changes.
    pub fn report(&self) -> Report {
        let changes = self.changes();
        let row = |((it, _), changes): ((&Revision, _), &Option<Vec<Change>>)| {
            let change = match changes {
                Some(changes) => describe(changes),
                None => match it.version {
                    0 => "deleted",
                    1 => "created",
                    _ => "",
                }
                .to_owned(),
            };
            let time = it.writer.as_ref().map(|it| Cell::Time(it.time));
            let client = it.writer.as_ref().map(|it| it.client.as_str());
            let size = it.object.as_ref().map(|_| Cell::Bytes(it.bytes));
            let manager = it.object.as_ref().and_then(Object::manager);
            vec![
                Cell::Revision(it.revision),
                time.into(),
                size.into(),
                client.into(),
                manager.into(),
                change.into(),
            ]
        };
        let columns = &["revision", "time", "size", "client", "manager", "change"];
        Report::new(self.sentence(&changes))
            .with_rows(columns, self.revisions().zip(&changes).map(row))
            .with_notes(self.notes.clone())
    }
}

fn describe(changes: &[Change]) -> String {
    let shown = changes
        .iter()
        .take(CHANGES_SHOWN)
        .map(|it| format!("{} {}", it.path, it.what).trim_start().to_owned());
    let rest = (changes.len() > CHANGES_SHOWN)
        .then(|| format!("and {} more", changes.len() - CHANGES_SHOWN));
    if changes.is_empty() {
        "no field".to_owned()
    } else {
        shown.chain(rest).collect::<Vec<_>>().join("; ")
    }
}
