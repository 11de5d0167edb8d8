//! Load on a single member, and the check of its data after a restart.
//!
//! Several writers, a watcher and a reader run until the member is killed or enough operations are
//! acknowledged ([`Load::run`]). Afterwards [`Load::verify`] reads the whole history since the last
//! check from the restarted member, and checks that
//!
//! * each acknowledged operation is there exactly once and completely, with its revision, value,
//!   version, creation and lease;
//! * each operation without a reply is there completely or not at all;
//! * there are no other changes, and no revision is missing;
//! * the results of watcher and reader match the history;
//! * leases and the compaction are as acknowledged.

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

use model::State;
use observe::{Observed, read, watch};
use writer::Writer;

pub use verify::Figures;

/// Prefix of all keys of the load.
pub const PREFIX: &str = "load/";
/// Number of writers that share a connection.
const WRITERS_PER_CONNECTION: usize = 4;

/// Writers with their state, over all runs of a member.
pub struct Load {
    writers: Vec<Writer>,
    numbers: SplitMix64,
    /// Revision up to which the history was checked.
    verified: i64,
    /// State of the writers at the start of the last run.
    initial_states: Vec<State>,
    /// Highest acknowledged compaction.
    compacted: i64,
    /// Results of the watcher and the reader since the last check.
    seen: Observed,
}

/// Summary of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunSummary {
    /// Number of acknowledged operations.
    pub acknowledged: usize,
    /// Number of operations without a reply.
    pub unanswered: usize,
}

/// Connects, or returns the reason of the failure.
async fn connect(endpoint: &str) -> anyhow::Result<Client> {
    Client::connect(endpoint, &crate::patient::options()).await.map_err(anyhow::Error::from)
}

/// Counters that the writers update and the run waits for.
#[derive(Default)]
struct Progress {
    acknowledged: Cell<usize>,
    writing: Cell<usize>,
    quit: Cell<bool>,
    progressed: Notify,
}

impl Load {
    /// Returns a load with `writers` writers. Equal seeds give equal operations.
    pub fn new(seed: u64, writers: usize) -> Load {
        Load {
            writers: (0..writers).map(|n| Writer::new(n, seed)).collect(),
            numbers: SplitMix64::new(!seed),
            verified: 1,
            initial_states: vec![State::default(); writers],
            compacted: 0,
            seen: Observed::default(),
        }
    }

    /// Returns the revision up to which the history was checked.
    pub fn verified(&self) -> i64 {
        self.verified
    }

    /// Writes to `endpoint` until `count` operations are acknowledged, then calls `end`, which may
    /// kill the member, and waits for the last replies. Ends earlier if all writers fail.
    ///
    /// # Errors
    /// Connecting fails.
    ///
    /// # Panics
    /// A writer panics.
    pub async fn run(
        &mut self,
        endpoint: &str,
        count: usize,
        end: impl FnOnce(),
    ) -> anyhow::Result<RunSummary> {
        let mut clients = Vec::new();
        for _ in 0..self.writers.len().div_ceil(WRITERS_PER_CONNECTION) + 1 {
            clients.push(connect(endpoint).await?);
        }
        let observers = clients.pop().expect("one more than the writers need");
        let progress = Rc::new(Progress::default());
        progress.writing.set(self.writers.len());
        let local = LocalSet::new();
        let mut writing = JoinSet::new();
        for writer in std::mem::take(&mut self.writers) {
            let client = clients[writer.number / WRITERS_PER_CONNECTION].clone();
            writing.spawn_local_on(write(writer, client, Rc::clone(&progress)), &local);
        }
        let seen = Rc::new(RefCell::new(Observed::default()));
        let at = format!("{PREFIX}{:03}/", self.numbers.below(writing.len() as u64));
        let looking = [
            local.spawn_local(watch(observers.clone(), self.verified + 1, Rc::clone(&seen))),
            local.spawn_local(read(observers.clone(), at, Rc::clone(&seen))),
        ];
        let compact = self.compaction();
        let compacting = local.spawn_local(compact_to(observers, compact));
        let writers = local.run_until(async {
            while progress.acknowledged.get() < count && progress.writing.get() > 0 {
                progress.progressed.notified().await;
            }
            end();
            progress.quit.set(true);
            let writers = writing.join_all().await;
            looking.iter().for_each(tokio::task::JoinHandle::abort);
            let compacted = compacting.await.expect("does not panic");
            self.compacted = self.compacted.max(compacted);
            writers
        });
        self.writers = writers.await;
        self.writers.sort_by_key(|writer| writer.number);
        self.seen = seen.take();
        let answered = |sent: &&writer::Sent| sent.acknowledged.is_some();
        let sent = || self.writers.iter().flat_map(|writer| &writer.sent);
        Ok(RunSummary {
            acknowledged: sent().filter(answered).count(),
            unanswered: sent().filter(|sent| !answered(sent)).count(),
        })
    }

    /// Returns a revision for a compaction during the run, in about half of the runs. Only checked
    /// revisions are compacted.
    fn compaction(&mut self) -> Option<i64> {
        let to = self.verified - self.numbers.below(50) as i64;
        let wants = self.numbers.below(2) == 0;
        (wants && to > self.compacted.max(1)).then_some(to)
    }
}

async fn write(mut writer: Writer, client: Client, progress: Rc<Progress>) -> Writer {
    while !progress.quit.get() && writer.step(&client).await {
        progress.acknowledged.set(progress.acknowledged.get() + 1);
        progress.progressed.notify_one();
    }
    progress.writing.set(progress.writing.get() - 1);
    progress.progressed.notify_one();
    writer
}

/// Compacts, and returns the revision once it is acknowledged; 0 without an acknowledgement.
async fn compact_to(client: Client, revision: Option<i64>) -> i64 {
    let Some(revision) = revision else { return 0 };
    let request = pb::CompactionRequest { revision, physical: false };
    client.kv().compact(request).await.map_or(0, |_| revision)
}
