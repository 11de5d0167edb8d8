//! Watcher and reader beside the writers, and reads of a member's history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::PREFIX;
use super::model::{Change, Row};

/// Changes by their revision.
pub(crate) type History = BTreeMap<i64, Vec<Change>>;

/// Reply to a reader: revision, prefix, and the rows.
pub(crate) type Answer = (i64, String, Vec<(Bytes, Row)>);

/// Results of the watcher and the reader in one run.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) watched: History,
    /// Newest reply to the reader.
    pub(crate) read: Option<Answer>,
}

/// Returns the range end for `prefix`, which must end with `/`.
pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    let body = prefix.strip_suffix('/').expect("prefixes end in a slash");
    format!("{body}0").into()
}

/// Opens a watch on all keys of the load. The stream lasts as long as the sender.
async fn open_watch(
    client: &Client,
    from: i64,
) -> anyhow::Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>)> {
    let (requests, stream) = mpsc::channel(1);
    let create = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX),
        start_revision: from,
        ..Default::default()
    };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.try_send(create)?;
    let answers = client.watch().watch(ReceiverStream::new(stream)).await;
    Ok((requests, answers?.into_inner()))
}

/// Adds the events of a response.
pub(crate) fn add_response(
    history: &mut History,
    answer: &pb::WatchResponse,
) -> anyhow::Result<()> {
    if answer.canceled {
        bail!("the watch was canceled: {answer:?}");
    }
    for event in &answer.events {
        let kv = event.kv.as_ref().context("an event without a key")?;
        let deleted = event.r#type == mvccpb::event::EventType::Delete as i32;
        let change = Change { key: kv.key.clone(), row: (!deleted).then(|| Row::of(kv)) };
        history.entry(kv.mod_revision).or_default().push(change);
    }
    Ok(())
}

/// Watches until the member ends.
pub(crate) async fn watch(client: Client, from: i64, seen: Rc<RefCell<Observed>>) {
    let Ok((_open, mut answers)) = open_watch(&client, from).await else { return };
    while let Ok(Some(answer)) = answers.message().await {
        if add_response(&mut seen.borrow_mut().watched, &answer).is_err() {
            return;
        }
    }
}

/// Reads one writer's keys repeatedly until the member ends.
pub(crate) async fn read(client: Client, prefix: String, seen: Rc<RefCell<Observed>>) {
    while let Ok((revision, rows)) = rows(&client, &prefix).await {
        seen.borrow_mut().read = Some((revision, prefix.clone(), rows));
    }
}

/// Returns the current rows of a prefix, with the revision.
pub(crate) async fn rows(
    client: &Client,
    prefix: &str,
) -> anyhow::Result<(i64, Vec<(Bytes, Row)>)> {
    let request = pb::RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix),
        ..Default::default()
    };
    let answer = client.kv().range(request).await?.into_inner();
    let revision = answer.header.as_ref().context("no header")?.revision;
    Ok((revision, answer.kvs.iter().map(|kv| (kv.key.clone(), Row::of(kv))).collect()))
}

/// Returns all changes from revision `from` to `to`, read by a watch.
pub(crate) async fn history(client: &Client, from: i64, to: i64) -> anyhow::Result<History> {
    let mut history = History::new();
    if from > to {
        return Ok(history);
    }
    let (_open, mut answers) = open_watch(client, from).await?;
    // Only the load writes, so every revision has an event here. A missing one would block until
    // the timeout.
    while history.last_key_value().is_none_or(|(revision, _)| *revision < to) {
        let answer = answers.message().await?;
        add_response(&mut history, &answer.context("the watch ended")?)?;
    }
    Ok(history)
}
