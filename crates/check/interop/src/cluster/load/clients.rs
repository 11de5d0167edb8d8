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

use super::record::{LoadRecord, RecordedFailure, RecordedRead, RecordedWrite};
use super::{
    KEYS_PER_WRITER, LoadCommand, LoadTarget, PREFIX, READ_PAUSE, REPLY_TIMEOUT, WRITE_PAUSE,
    WRITERS_PER_MEMBER, watcher,
};
use crate::load::observe::ChangeHistory;

/// Delay before the next request after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(3);
/// Number of revisions by which compaction lags behind the watcher.
const COMPACTION_LAG_REVISIONS: i64 = 300;

/// State that all tasks of a load share.
pub(super) struct SharedLoadState {
    pub(super) record: Arc<Mutex<LoadRecord>>,
    should_stop: Cell<bool>,
    pub(super) targets: std::cell::RefCell<Vec<LoadTarget>>,
    /// Revision at which the watcher stops. Set once the clients have stopped.
    pub(super) final_revision: Cell<Option<i64>>,
    /// Error of the first check that failed, which stops the load.
    first_error: std::cell::RefCell<Option<anyhow::Error>>,
}

impl SharedLoadState {
    pub(super) fn with_record<T>(&self, action: impl FnOnce(&mut LoadRecord) -> T) -> T {
        action(&mut self.record.lock().expect("the lock is not poisoned"))
    }

    /// Stops the load and records `error`, unless an earlier one was recorded.
    pub(super) fn fail(&self, error: anyhow::Error) {
        self.should_stop.set(true);
        self.first_error.borrow_mut().get_or_insert(error);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.first_error.borrow().is_some()
    }
}

/// Runs the load until `commands` stops it, and returns the history that the watcher saw.
pub(super) async fn run(
    seed: u64,
    record: Arc<Mutex<LoadRecord>>,
    mut commands: mpsc::UnboundedReceiver<LoadCommand>,
    stopped_sender: mpsc::UnboundedSender<()>,
    should_compact: bool,
) -> anyhow::Result<ChangeHistory> {
    let shared = Rc::new(SharedLoadState {
        record,
        should_stop: Cell::new(false),
        targets: std::cell::RefCell::default(),
        final_revision: Cell::new(None),
        first_error: std::cell::RefCell::default(),
    });

    let watcher_task = spawn_local(watcher::watch(Rc::clone(&shared)));
    let mut client_tasks = JoinSet::new();
    if should_compact {
        client_tasks.spawn_local(run_compactor(Rc::clone(&shared)));
    }

    while let Some(command) = commands.recv().await {
        match command {
            LoadCommand::AddMember(target) => {
                shared.targets.borrow_mut().push(target.clone());
                let first_writer = target.member * WRITERS_PER_MEMBER;
                for writer in first_writer..first_writer + WRITERS_PER_MEMBER {
                    client_tasks.spawn_local(run_writer(
                        Rc::clone(&shared),
                        target.clone(),
                        writer,
                        seed,
                    ));
                }
                client_tasks.spawn_local(run_reader(Rc::clone(&shared), target, seed));
            }
            LoadCommand::StopClients => {
                shared.should_stop.set(true);
                while client_tasks.join_next().await.is_some() {}
                // The receiver is dropped if the test has failed.
                let _ = stopped_sender.send(());
            }
            LoadCommand::StopWatcherAt(revision) => {
                shared.final_revision.set(Some(revision));
                break;
            }
        }
    }

    let watch_result = watcher_task.await?;
    match shared.first_error.borrow_mut().take() {
        Some(error) => Err(error),
        None => watch_result,
    }
}

/// Client that connects to its member on first use.
struct MemberClient {
    member: usize,
    endpoint: String,
    client: Option<Client>,
}

impl MemberClient {
    fn new(LoadTarget { member, endpoint }: LoadTarget) -> MemberClient {
        MemberClient { member, endpoint, client: None }
    }

    async fn get_or_connect(&mut self) -> anyhow::Result<Client> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let client = Client::connect(&self.endpoint, &crate::long_timeouts::options())
            .await
            .map_err(|e| anyhow!("no connection: {e}"))?;
        Ok(self.client.insert(client).clone())
    }

    /// Returns whether the member is still under load.
    fn is_active(&self, shared: &SharedLoadState) -> bool {
        !shared.should_stop.get()
            && !shared.with_record(|record| record.removed_members.contains(&self.member))
    }
}

/// Awaits a gRPC call for at most [`REPLY_TIMEOUT`].
async fn with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> anyhow::Result<T> {
    match tokio::time::timeout(REPLY_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(anyhow!("{:?}: {}", status.code(), status.message())),
        Err(_) => Err(anyhow!("no response within {REPLY_TIMEOUT:?}")),
    }
}

/// A request in flight, with the state at send time that is needed to detect a stale reply.
struct PendingRequest {
    /// Either `"read"` or `"write"`.
    kind: &'static str,
    member: usize,
    sent_at: Duration,
    /// Highest revision that any client had received by `sent_at`.
    acknowledged_revision: i64,
}

impl PendingRequest {
    fn new(shared: &SharedLoadState, kind: &'static str, member: usize) -> PendingRequest {
        shared.with_record(|record| PendingRequest {
            kind,
            member,
            sent_at: record.elapsed(),
            acknowledged_revision: record.acknowledged_revision,
        })
    }
}

/// Sends random writes to `target`, one at a time, and records their results.
async fn run_writer(shared: Rc<SharedLoadState>, target: LoadTarget, writer: usize, seed: u64) {
    let member = target.member;
    let mut rng = SplitMix64::new(seed ^ (writer as u64 + 1) << 32);
    let mut connection = MemberClient::new(target);
    let mut sequence = 0u64;

    while connection.is_active(&shared) {
        sequence += 1;
        let (puts, deleted_key) = generate_write(&mut rng, writer, sequence);
        let request = PendingRequest::new(&shared, "write", member);
        let result = send_write(&mut connection, &puts, deleted_key.as_deref()).await;
        let revision = result.as_ref().ok().map(|header| header.revision);
        let min_pause = if result.is_err() { RETRY_PAUSE } else { WRITE_PAUSE };

        let check_result = shared.with_record(|record| {
            record.writes.push(RecordedWrite {
                member,
                puts,
                deleted_key,
                sent_at: request.sent_at,
                revision,
            });
            record_result(record, &request, result)?;
            if revision.is_some() {
                record.acknowledged_writes += 1;
                *record.acknowledged_writes_by_member.entry(member).or_default() += 1;
            }
            Ok(())
        });
        if let Err(error) = check_result {
            shared.fail(error);
        }

        tokio::time::sleep(shared.with_record(|record| record.next_pause(member, min_pause))).await;
    }
}

/// Records the reply to `request`, or its failure. Returns an error only if the reply is stale.
fn record_result(
    record: &mut LoadRecord,
    request: &PendingRequest,
    result: anyhow::Result<pb::ResponseHeader>,
) -> anyhow::Result<()> {
    match result {
        Ok(header) => {
            // A write must create a new revision, whereas a read may return the latest one.
            let min_revision = request.acknowledged_revision + i64::from(request.kind == "write");
            record.record_reply(request.member, request.sent_at, min_revision, &header)
        }
        Err(error) => {
            record.failures.push(RecordedFailure {
                member: request.member,
                sent_at: request.sent_at,
                failed_at: record.elapsed(),
                request_kind: request.kind,
                message: error.to_string(),
            });
            Ok(())
        }
    }
}

/// Returns random puts, whose first value is unique, and sometimes a key to delete.
fn generate_write(
    rng: &mut SplitMix64,
    writer: usize,
    sequence: u64,
) -> (Vec<(String, String)>, Option<String>) {
    let format_key = |index: u64| format!("{PREFIX}{writer:03}/{index:02}");
    let key_index = rng.below(KEYS_PER_WRITER);
    let max_padding = if rng.below(50) == 0 { 8_000 } else { 60 };
    let padding = "x".repeat(rng.below(max_padding) as usize);
    let mut puts = vec![(format_key(key_index), format!("{writer}-{sequence}-{padding}"))];

    let other_key_index = (key_index + 1 + rng.below(KEYS_PER_WRITER - 2)) % KEYS_PER_WRITER;
    match rng.below(10) {
        0..7 => (puts, None),
        7 => {
            puts.push((format_key(other_key_index), format!("{writer}-{sequence}+")));
            (puts, None)
        }
        _ => (puts, Some(format_key(other_key_index))),
    }
}

/// Sends a single put as a `Put` request, and anything more as a transaction.
async fn send_write(
    connection: &mut MemberClient,
    puts: &[(String, String)],
    deleted_key: Option<&str>,
) -> anyhow::Result<pb::ResponseHeader> {
    let client = connection.get_or_connect().await?;
    let put_request = |(key, value): &(String, String)| pb::PutRequest {
        key: key.clone().into(),
        value: value.clone().into(),
        ..Default::default()
    };

    let header = if let ([single_put], None) = (puts, deleted_key) {
        with_timeout(client.kv().put(put_request(single_put))).await?.header
    } else {
        let put_ops = puts.iter().map(|put| Request::RequestPut(put_request(put)));
        let delete_request =
            |key: &str| pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        let delete_op = deleted_key.map(|key| Request::RequestDeleteRange(delete_request(key)));
        let success = put_ops
            .chain(delete_op)
            .map(|request| pb::RequestOp { request: Some(request) })
            .collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        with_timeout(client.kv().txn(txn)).await?.header
    };

    header.context("the response has no header")
}

/// Sends linearizable reads of random keys to `target` and records their results.
async fn run_reader(shared: Rc<SharedLoadState>, target: LoadTarget, seed: u64) {
    let member = target.member;
    let mut rng = SplitMix64::new(seed ^ (member as u64 + 1) << 48);
    let mut connection = MemberClient::new(target);

    while connection.is_active(&shared) {
        let member_count = shared.targets.borrow().len() as u64;
        let writer = rng.below(member_count * WRITERS_PER_MEMBER as u64);
        let key = format!("{PREFIX}{writer:03}/{:02}", rng.below(KEYS_PER_WRITER));
        let request = PendingRequest::new(&shared, "read", member);
        let result = send_read(&mut connection, key).await;
        let min_pause = if result.is_err() { RETRY_PAUSE } else { READ_PAUSE };

        let check_result = shared.with_record(|record| match result {
            Ok((header, read)) => {
                record.reads.push(read);
                record_result(record, &request, Ok(header))
            }
            Err(error) => record_result(record, &request, Err(error)),
        });
        if let Err(error) = check_result {
            shared.fail(error);
        }

        tokio::time::sleep(shared.with_record(|record| record.next_pause(member, min_pause))).await;
    }
}

async fn send_read(
    connection: &mut MemberClient,
    key: String,
) -> anyhow::Result<(pb::ResponseHeader, RecordedRead)> {
    let request = pb::RangeRequest { key: key.clone().into(), ..Default::default() };
    let client = connection.get_or_connect().await?;
    let response = with_timeout(client.kv().range(request)).await?;

    let header = response.header.context("the response has no header")?;
    let entry = response
        .kvs
        .first()
        .map(|kv| (String::from_utf8_lossy(&kv.value).into_owned(), kv.mod_revision));
    let read = RecordedRead { member: connection.member, key, revision: header.revision, entry };
    Ok((header, read))
}

/// Periodically compacts revisions that the watcher has already seen, rotating through the members.
/// Failures are ignored.
async fn run_compactor(shared: Rc<SharedLoadState>) {
    let mut attempt = 0;
    while !shared.should_stop.get() {
        let next_compaction = tokio::time::Instant::now() + COMPACTION_INTERVAL;
        while !shared.should_stop.get() && tokio::time::Instant::now() < next_compaction {
            tokio::time::sleep(RETRY_PAUSE).await;
        }

        attempt += 1;
        let endpoint = {
            let targets = shared.targets.borrow();
            let healthy_targets: Vec<&LoadTarget> = targets
                .iter()
                .filter(|target| {
                    !shared.with_record(|record| record.are_failures_allowed(target.member))
                })
                .collect();
            if healthy_targets.is_empty() {
                continue;
            }
            healthy_targets[attempt % healthy_targets.len()].endpoint.clone()
        };

        let revision =
            shared.with_record(|record| record.watched_revision) - COMPACTION_LAG_REVISIONS;
        if shared.should_stop.get()
            || revision <= shared.with_record(|record| record.compact_revision)
        {
            continue;
        }
        let Ok(client) = Client::connect(&endpoint, &crate::long_timeouts::options()).await else {
            continue;
        };

        // Record the revision first, because the compaction may take effect even without a reply.
        shared.with_record(|record| record.compact_revision = revision);
        let request = pb::CompactionRequest { revision, physical: false };
        let _ = with_timeout(client.kv().compact(request)).await;
    }
}
