//! Generates load on a single member and verifies its data after a restart.
//!
//! Several writers, a watcher and a reader run until the member is killed or enough operations are
//! acknowledged ([`DurabilityLoad::run`]). Afterwards [`DurabilityLoad::verify`] reads the whole
//! history since the last check from the restarted member, and checks that
//!
//! * each acknowledged operation appears exactly once and in full, with the right revision, value,
//!   version, create revision and lease;
//! * each unacknowledged operation appears either in full or not at all;
//! * there are no other changes, and no revision is missing;
//! * what the watcher and the reader saw matches the history;
//! * the leases and the compact revision are as acknowledged.

pub(crate) mod model;
pub(crate) mod observe;
mod verify;
pub(crate) mod writer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::SplitMix64;
use tokio::sync::Notify;
use tokio::task::{JoinSet, LocalSet};

use model::WriterState;
use observe::{Observations, run_reader, run_watcher};
use writer::LoadWriter;

pub use verify::VerificationStats;

/// Prefix of every key that the load writes.
pub const LOAD_KEY_PREFIX: &str = "load/";
const WRITERS_PER_CONNECTION: usize = 4;

/// Workload for a single member, which tracks the expected data across restarts.
pub struct DurabilityLoad {
    writers: Vec<LoadWriter>,
    rng: SplitMix64,
    /// Revision up to which the history was checked.
    verified_revision: i64,
    /// State of the writers at the start of the last run.
    initial_states: Vec<WriterState>,
    /// Revision of the latest acknowledged compaction.
    compact_revision: i64,
    /// Results of the watcher and the reader since the last check.
    observations: Observations,
}

/// Operation counts of one call to [`DurabilityLoad::run`].
#[derive(Clone, Copy, Debug)]
pub struct LoadRunSummary {
    /// Number of acknowledged operations.
    pub acknowledged: usize,
    /// Number of operations without a reply.
    pub unanswered: usize,
}

async fn connect(endpoint: &str) -> anyhow::Result<Client> {
    Client::connect(endpoint, &crate::long_timeouts::options()).await.map_err(anyhow::Error::from)
}

/// Counters that the writers update and the run waits for.
#[derive(Default)]
struct WriterProgress {
    acknowledged: Cell<usize>,
    active_writers: Cell<usize>,
    should_stop: Cell<bool>,
    changed: Notify,
}

impl DurabilityLoad {
    /// Creates a load with `writer_count` writers. The same seed yields the same operations.
    pub fn new(seed: u64, writer_count: usize) -> DurabilityLoad {
        DurabilityLoad {
            writers: (0..writer_count).map(|index| LoadWriter::new(index, seed)).collect(),
            rng: SplitMix64::new(!seed),
            verified_revision: 1,
            initial_states: vec![WriterState::default(); writer_count],
            compact_revision: 0,
            observations: Observations::default(),
        }
    }

    /// Returns the revision up to which the history was checked.
    pub fn verified_revision(&self) -> i64 {
        self.verified_revision
    }

    /// Writes to `endpoint` until `count` operations are acknowledged or every writer has failed.
    /// Then calls `on_finish`, which may kill the member, and waits for the outstanding replies.
    ///
    /// # Errors
    /// Fails if the member is unreachable.
    ///
    /// # Panics
    /// Panics if a writer panics.
    pub async fn run(
        &mut self,
        endpoint: &str,
        count: usize,
        on_finish: impl FnOnce(),
    ) -> anyhow::Result<LoadRunSummary> {
        let mut clients = Vec::new();
        for _ in 0..self.writers.len().div_ceil(WRITERS_PER_CONNECTION) + 1 {
            clients.push(connect(endpoint).await?);
        }
        let observer_client = clients.pop().expect("there is one extra connection");

        let progress = Rc::new(WriterProgress::default());
        progress.active_writers.set(self.writers.len());
        let local_set = LocalSet::new();
        let mut writer_tasks = JoinSet::new();
        for writer in std::mem::take(&mut self.writers) {
            let client = clients[writer.index / WRITERS_PER_CONNECTION].clone();
            writer_tasks
                .spawn_local_on(run_writer(writer, client, Rc::clone(&progress)), &local_set);
        }

        let observations = Rc::new(RefCell::new(Observations::default()));
        let read_prefix =
            format!("{LOAD_KEY_PREFIX}{:03}/", self.rng.below(writer_tasks.len() as u64));
        let observer_tasks = [
            local_set.spawn_local(run_watcher(
                observer_client.clone(),
                self.verified_revision + 1,
                Rc::clone(&observations),
            )),
            local_set.spawn_local(run_reader(
                observer_client.clone(),
                read_prefix,
                Rc::clone(&observations),
            )),
        ];
        let compaction_target = self.pick_compact_revision();
        let compaction_task = local_set.spawn_local(compact_to(observer_client, compaction_target));

        let workload = local_set.run_until(async {
            while progress.acknowledged.get() < count && progress.active_writers.get() > 0 {
                progress.changed.notified().await;
            }
            on_finish();
            progress.should_stop.set(true);

            let writers = writer_tasks.join_all().await;
            for task in &observer_tasks {
                task.abort();
            }
            let compact_revision = compaction_task.await.expect("the compaction task panicked");
            self.compact_revision = self.compact_revision.max(compact_revision);
            writers
        });
        self.writers = workload.await;
        self.writers.sort_by_key(|writer| writer.index);
        self.observations = observations.take();

        let sent_ops = self.writers.iter().flat_map(|writer| &writer.sent_ops);
        Ok(LoadRunSummary {
            acknowledged: sent_ops.clone().filter(|op| op.revision.is_some()).count(),
            unanswered: sent_ops.filter(|op| op.revision.is_none()).count(),
        })
    }

    /// Picks a revision to compact during the run, in about half of all runs. Only history that has
    /// already been verified is compacted.
    fn pick_compact_revision(&mut self) -> Option<i64> {
        let revision = self.verified_revision - self.rng.below(50) as i64;
        let should_compact = self.rng.below(2) == 0;
        (should_compact && revision > self.compact_revision.max(1)).then_some(revision)
    }
}

async fn run_writer(
    mut writer: LoadWriter,
    client: Client,
    progress: Rc<WriterProgress>,
) -> LoadWriter {
    while !progress.should_stop.get() {
        let is_acknowledged = writer.send_next_op(&client).await;
        if !is_acknowledged {
            break;
        }
        progress.acknowledged.set(progress.acknowledged.get() + 1);
        progress.changed.notify_one();
    }

    progress.active_writers.set(progress.active_writers.get() - 1);
    progress.changed.notify_one();
    writer
}

/// Compacts to `revision`, if any. Returns the revision if acknowledged, and 0 otherwise.
async fn compact_to(client: Client, revision: Option<i64>) -> i64 {
    let Some(revision) = revision else { return 0 };
    let request = pb::CompactionRequest { revision, physical: false };
    client.kv().compact(request).await.map_or(0, |_| revision)
}
