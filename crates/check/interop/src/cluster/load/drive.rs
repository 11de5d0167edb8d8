//! Writers, readers and the compaction task of a load.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::SplitMix64;
use pb::request_op::Request;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_local};

use super::record::{Failure, Read, Record, Write};
use super::{KEYS, LoadCommand, PREFIX, READ_PAUSE, REPLY_TIMEOUT, WRITE_PAUSE, WRITERS, watcher};
use crate::load::observe::History;

/// Pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Interval of compactions, and their distance behind the watcher, in revisions.
const COMPACT_EVERY: Duration = Duration::from_secs(3);
const COMPACT_BEHIND: i64 = 300;

/// State that all tasks of a load share.
pub(super) struct Shared {
    pub(super) record: Arc<Mutex<Record>>,
    quit: Cell<bool>,
    /// Members under load, with their endpoints.
    pub(super) members: std::cell::RefCell<Vec<(usize, String)>>,
    /// Last revision for the watcher.
    pub(super) until: Cell<Option<i64>>,
    /// First failed check, which ends the load.
    first_error: std::cell::RefCell<Option<anyhow::Error>>,
}

impl Shared {
    pub(super) fn with<T>(&self, with: impl FnOnce(&mut Record) -> T) -> T {
        with(&mut self.record.lock().expect("nobody panics with it"))
    }

    /// Ends the load with this error.
    pub(super) fn fail(&self, why: anyhow::Error) {
        self.quit.set(true);
        self.first_error.borrow_mut().get_or_insert(why);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.first_error.borrow().is_some()
    }
}

/// Runs the load until it is told to end, and returns the watcher's history.
pub(super) async fn run(
    seed: u64,
    record: Arc<Mutex<Record>>,
    mut orders: mpsc::UnboundedReceiver<LoadCommand>,
    quiet: mpsc::UnboundedSender<()>,
    compacting: bool,
) -> anyhow::Result<History> {
    let shared = Rc::new(Shared {
        record,
        quit: Cell::new(false),
        members: std::cell::RefCell::default(),
        until: Cell::new(None),
        first_error: std::cell::RefCell::default(),
    });
    let watching = spawn_local(watcher::watch(Rc::clone(&shared)));
    let mut working = JoinSet::new();
    if compacting {
        working.spawn_local(compact(Rc::clone(&shared)));
    }
    while let Some(order) = orders.recv().await {
        match order {
            LoadCommand::Member(n, endpoint) => {
                shared.members.borrow_mut().push((n, endpoint.clone()));
                for writer in n * WRITERS..(n + 1) * WRITERS {
                    let at = (n, endpoint.clone());
                    working.spawn_local(write(Rc::clone(&shared), at, writer, seed));
                }
                working.spawn_local(read(Rc::clone(&shared), (n, endpoint), seed));
            }
            LoadCommand::Quit => {
                shared.quit.set(true);
                while working.join_next().await.is_some() {}
                // The receiver is dropped if the test has failed.
                let _ = quiet.send(());
            }
            LoadCommand::Until(revision) => {
                shared.until.set(Some(revision));
                break;
            }
        }
    }
    let watched = watching.await?;
    match shared.first_error.borrow_mut().take() {
        Some(why) => Err(why),
        None => watched,
    }
}

/// Client of one member, which connects on demand.
struct MemberClient {
    member: usize,
    endpoint: String,
    client: Option<Client>,
}

impl MemberClient {
    fn new((member, endpoint): (usize, String)) -> MemberClient {
        MemberClient { member, endpoint, client: None }
    }

    async fn client(&mut self) -> anyhow::Result<Client> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let client = Client::connect(&self.endpoint, &crate::patient::options()).await;
        let client = client.map_err(|e| anyhow!("no connection: {e}"))?;
        Ok(self.client.insert(client).clone())
    }

    /// Returns whether the member is still under load.
    fn is_active(&self, shared: &Shared) -> bool {
        !shared.quit.get() && !shared.with(|record| record.removed.contains(&self.member))
    }
}

/// Waits for a reply with a timeout.
async fn with_timeout<T>(
    asked: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> anyhow::Result<T> {
    match tokio::time::timeout(REPLY_TIMEOUT, asked).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(anyhow!("{:?}: {}", status.code(), status.message())),
        Err(_) => Err(anyhow!("no answer in {REPLY_TIMEOUT:?}")),
    }
}

async fn write(shared: Rc<Shared>, at: (usize, String), writer: usize, seed: u64) {
    let mut numbers = SplitMix64::new(seed ^ (writer as u64 + 1) << 32);
    let mut line = MemberClient::new(at);
    let mut sequence = 0u64;
    while line.is_active(&shared) {
        sequence += 1;
        let (puts, deletes) = next_write(&mut numbers, writer, sequence);
        let (sent, floor) = shared.with(|record| (record.now(), record.floor));
        let asked = async {
            let client = line.client().await?;
            send(&client, &puts, deletes.as_deref()).await
        };
        let answer = asked.await;
        let revision = answer.as_ref().ok().map(|(revision, _)| *revision);
        let failed = answer.is_err();
        let member = line.member;
        let noted = shared.with(|record| {
            record.writes.push(Write { member, puts, deletes, sent, revision });
            record_result(record, "write", member, (sent, floor), answer)?;
            if revision.is_some() {
                record.acknowledged += 1;
                *record.by_member.entry(member).or_default() += 1;
            }
            Ok(())
        });
        if let Err(why) = noted {
            shared.fail(why);
        }
        let shortest = if failed { RETRY_PAUSE } else { WRITE_PAUSE };
        tokio::time::sleep(shared.with(|record| record.pause(line.member, shortest))).await;
    }
}

/// Records a reply or a failure.
fn record_result(
    record: &mut Record,
    what: &'static str,
    member: usize,
    (sent, floor): (Duration, i64),
    answer: anyhow::Result<(i64, u64)>,
) -> anyhow::Result<()> {
    match answer {
        // The revision of a write must be higher than any before, that of a read may be equal.
        Ok(told) => record.record_reply(member, sent, floor + i64::from(what == "write"), told),
        Err(error) => {
            let at = record.now();
            let message = error.to_string();
            record.failures.push(Failure { member, sent, at, what, message });
            Ok(())
        }
    }
}

/// Returns random puts, whose first value is unique, and sometimes a key to delete.
fn next_write(
    numbers: &mut SplitMix64,
    writer: usize,
    sequence: u64,
) -> (Vec<(String, String)>, Option<String>) {
    let key = |n: u64| format!("{PREFIX}{writer:03}/{n:02}");
    let at = numbers.below(KEYS);
    let size = if numbers.below(50) == 0 { 8_000 } else { 60 };
    let padding = "x".repeat(numbers.below(size) as usize);
    let mut puts = vec![(key(at), format!("{writer}-{sequence}-{padding}"))];
    let other = (at + 1 + numbers.below(KEYS - 2)) % KEYS;
    match numbers.below(10) {
        0..7 => (puts, None),
        7 => {
            puts.push((key(other), format!("{writer}-{sequence}+")));
            (puts, None)
        }
        _ => (puts, Some(key(other))),
    }
}

async fn send(
    client: &Client,
    puts: &[(String, String)],
    deletes: Option<&str>,
) -> anyhow::Result<(i64, u64)> {
    let put = |(key, value): &(String, String)| pb::PutRequest {
        key: key.clone().into(),
        value: value.clone().into(),
        ..Default::default()
    };
    let header = if let ([only], None) = (puts, deletes) {
        with_timeout(client.kv().put(put(only))).await?.header
    } else {
        let puts = puts.iter().map(|one| Request::RequestPut(put(one)));
        let delete =
            |key: &str| pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        let deletes = deletes.map(|key| Request::RequestDeleteRange(delete(key)));
        let op = |request| pb::RequestOp { request: Some(request) };
        let success = puts.chain(deletes).map(op).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        with_timeout(client.kv().txn(txn)).await?.header
    };
    let header = header.context("an answer without a header")?;
    Ok((header.revision, header.raft_term))
}

async fn read(shared: Rc<Shared>, at: (usize, String), seed: u64) {
    let mut numbers = SplitMix64::new(seed ^ (at.0 as u64 + 1) << 48);
    let mut line = MemberClient::new(at);
    while line.is_active(&shared) {
        let members = shared.members.borrow().len() as u64;
        let writer = numbers.below(members * WRITERS as u64);
        let key = format!("{PREFIX}{writer:03}/{:02}", numbers.below(KEYS));
        let (sent, floor) = shared.with(|record| (record.now(), record.floor));
        let request = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
        let asked = async {
            let told = with_timeout(line.client().await?.kv().range(request)).await?;
            let header = told.header.as_ref().context("an answer without a header")?;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let found = told.kvs.first().map(|kv| (text(&kv.value), kv.mod_revision));
            anyhow::Ok(((header.revision, header.raft_term), found))
        };
        let told = asked.await;
        let failed = told.is_err();
        let member = line.member;
        let noted = shared.with(|record| {
            let (told, found) = match told {
                Ok((told, found)) => (Ok(told), found),
                Err(message) => (Err(message), None),
            };
            if let Ok((revision, _)) = told {
                record.reads.push(Read { member, key, revision, found });
            }
            record_result(record, "read", member, (sent, floor), told)
        });
        if let Err(why) = noted {
            shared.fail(why);
        }
        let shortest = if failed { RETRY_PAUSE } else { READ_PAUSE };
        tokio::time::sleep(shared.with(|record| record.pause(line.member, shortest))).await;
    }
}

/// Compacts behind the watcher, through one member after another. Failures are ignored.
async fn compact(shared: Rc<Shared>) {
    let mut turn = 0;
    while !shared.quit.get() {
        let pause = tokio::time::Instant::now() + COMPACT_EVERY;
        while !shared.quit.get() && tokio::time::Instant::now() < pause {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        turn += 1;
        let endpoint = {
            let members = shared.members.borrow();
            let alive: Vec<&(usize, String)> =
                members.iter().filter(|(n, _)| !shared.with(|r| r.may_fail(*n))).collect();
            if alive.is_empty() {
                continue;
            }
            alive[turn % alive.len()].1.clone()
        };
        let revision = shared.with(|r| r.watched) - COMPACT_BEHIND;
        if shared.quit.get() || revision <= shared.with(|r| r.compacted) {
            continue;
        }
        let Ok(client) = Client::connect(&endpoint, &crate::patient::options()).await else {
            continue;
        };
        // Record the revision first, because the compaction may take effect even without a reply.
        shared.with(|record| record.compacted = revision);
        let request = pb::CompactionRequest { revision, physical: false };
        let _ = with_timeout(client.kv().compact(request)).await;
    }
}
