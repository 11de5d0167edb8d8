//! Watcher that moves from member to member, and must miss no revision.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::drive::Shared;
use crate::load::observe::{History, add_response};

/// Time that the watcher stays at a member.
const STAY_TIME: Duration = Duration::from_secs(4);
/// Time without events after which the watcher leaves a member earlier.
const SILENCE_MAX: Duration = Duration::from_millis(1500);

type Stream = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

/// Opens a watch on all keys from a revision on. The stream lasts as long as the sender.
async fn open(endpoint: &str, from: i64) -> anyhow::Result<Stream> {
    let options = crate::patient::options();
    let client = Client::connect(endpoint, &options).await?;
    let (requests, stream) = mpsc::channel(1);
    let create = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: from,
        ..Default::default()
    };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.try_send(create)?;
    let answers = client.watch().watch(ReceiverStream::new(stream)).await;
    let answers = answers?;
    Ok((requests, answers.into_inner()))
}

/// Adds the events of a response. Their revisions must continue the history without a gap.
fn add_next_response(
    history: &mut History,
    from: i64,
    answer: &pb::WatchResponse,
) -> anyhow::Result<()> {
    let before = history.last_key_value().map_or(from - 1, |(revision, _)| *revision);
    let mut last = before;
    for event in &answer.events {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        if revision != last + 1 && (revision != last || last == before) {
            bail!("revision {revision} comes after {last} (answer after {before})");
        }
        last = revision;
    }
    add_response(history, answer)
}

/// Watches until the last revision, which is set at the end of the load.
pub(super) async fn watch(shared: Rc<Shared>) -> anyhow::Result<History> {
    let from = shared.with(|record| record.from) + 1;
    let mut history = History::new();
    let mut turn = 0;
    let mut end: Option<Instant> = None;
    loop {
        if shared.has_failed() {
            bail!("failed");
        }
        let seen = history.last_key_value().map_or(from - 1, |(revision, _)| *revision);
        if let Some(until) = shared.until.get() {
            if seen >= until {
                return Ok(history);
            }
            let end = end.get_or_insert_with(|| Instant::now() + TIMEOUT);
            if Instant::now() > *end {
                bail!("watched up to {seen}, and the end is {until}");
            }
        }
        turn += 1;
        let Some((n, endpoint)) = next_member(&shared, turn) else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let mut stream = match timeout(SILENCE_MAX, open(&endpoint, seen + 1)).await {
            Ok(Ok(stream)) => stream,
            _ => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        read_stream(&shared, &mut stream, &mut history, from)
            .await
            .map_err(|why| anyhow!("watching member {} from {}: {why}", n + 1, seen + 1))
            .inspect_err(|why| shared.fail(anyhow!("{why}")))?;
        shared.with(|record| record.resumed += 1);
    }
}

/// Reads one member's stream for a while. The end of the stream is no error.
async fn read_stream(
    shared: &Shared,
    (_open, answers): &mut Stream,
    history: &mut History,
    from: i64,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < STAY_TIME {
        let seen = history.last_key_value().map_or(0, |(revision, _)| *revision);
        if shared.until.get().is_some_and(|until| seen >= until) {
            return Ok(());
        }
        let Ok(Ok(Some(answer))) = timeout(SILENCE_MAX, answers.message()).await else {
            return Ok(());
        };
        if answer.canceled && answer.compact_revision == 0 {
            return Ok(());
        }
        add_next_response(history, from, &answer)?;
        if let Some((revision, _)) = history.last_key_value() {
            shared.with(|record| record.watched = *revision);
        }
    }
    Ok(())
}

/// Returns the next member that is not being stopped, or any member if all are.
fn next_member(shared: &Shared, turn: usize) -> Option<(usize, String)> {
    let members = shared.members.borrow();
    let there = |n: &usize| !shared.with(|record| record.removed.contains(n));
    let calm = |n: &usize| !shared.with(|record| record.may_fail(*n));
    let there: Vec<&(usize, String)> = members.iter().filter(|(n, _)| there(n)).collect();
    let calm: Vec<&(usize, String)> = there.iter().filter(|(n, _)| calm(n)).copied().collect();
    let some = if calm.is_empty() { there } else { calm };
    (!some.is_empty()).then(|| some[turn % some.len()].clone())
}

/// Reads all changes from revision `from` to `to` from one member.
pub(super) async fn read_history(endpoint: &str, from: i64, to: i64) -> anyhow::Result<History> {
    let mut history = History::new();
    let all = async {
        if from > to {
            return Ok(());
        }
        let (_open, mut answers) = open(endpoint, from).await?;
        while history.last_key_value().is_none_or(|(revision, _)| *revision < to) {
            let answer = answers.message().await?;
            add_next_response(&mut history, from, &answer.context("the watch ended")?)?;
        }
        anyhow::Ok(())
    };
    timeout(TIMEOUT, all).await.map_err(|_| anyhow!("it does not come"))??;
    Ok(history)
}
