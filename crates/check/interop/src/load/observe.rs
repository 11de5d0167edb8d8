//! The watcher and reader that run alongside the writers, and helpers that fetch a member's data.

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

use super::LOAD_KEY_PREFIX;
use super::model::{KeyChange, KeyState};

/// Key changes, grouped by revision.
pub(crate) type ChangeHistory = BTreeMap<i64, Vec<KeyChange>>;

/// All keys under a prefix, as read at one revision.
#[derive(Debug)]
pub(crate) struct PrefixRead {
    pub(crate) revision: i64,
    pub(crate) prefix: String,
    pub(crate) rows: Vec<(Bytes, KeyState)>,
}

/// What the watcher and the reader saw during one run.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    pub(crate) watched_history: ChangeHistory,
    pub(crate) last_read: Option<PrefixRead>,
}

/// Returns the range end for `prefix`, which must end with `/`.
pub(crate) fn prefix_end(prefix: &str) -> Bytes {
    let stem = prefix.strip_suffix('/').expect("prefixes end in a slash");
    format!("{stem}0").into()
}

/// Watches all keys of the load. The stream stays open until the returned sender is dropped.
async fn open_watch(
    client: &Client,
    start_revision: i64,
) -> anyhow::Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>)> {
    let (request_sender, request_receiver) = mpsc::channel(1);
    let create_request = pb::WatchCreateRequest {
        key: LOAD_KEY_PREFIX.into(),
        range_end: prefix_end(LOAD_KEY_PREFIX),
        start_revision,
        ..Default::default()
    };
    request_sender.try_send(pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create_request)),
    })?;

    let responses = client.watch().watch(ReceiverStream::new(request_receiver)).await?;
    Ok((request_sender, responses.into_inner()))
}

/// Appends the events of `response` to `history`. Fails if the watch was canceled.
pub(crate) fn append_watch_events(
    history: &mut ChangeHistory,
    response: &pb::WatchResponse,
) -> anyhow::Result<()> {
    if response.canceled {
        bail!("the watch was canceled: {response:?}");
    }

    for event in &response.events {
        let kv = event.kv.as_ref().context("the event has no key")?;
        let is_delete = event.r#type == mvccpb::event::EventType::Delete as i32;
        let change = KeyChange {
            key: kv.key.clone(),
            row: (!is_delete).then(|| KeyState::from_key_value(kv)),
        };
        history.entry(kv.mod_revision).or_default().push(change);
    }
    Ok(())
}

/// Records watch events until the stream fails, usually because the member was killed.
pub(crate) async fn run_watcher(
    client: Client,
    start_revision: i64,
    observations: Rc<RefCell<Observations>>,
) {
    let Ok((_request_sender, mut responses)) = open_watch(&client, start_revision).await else {
        return;
    };
    while let Ok(Some(response)) = responses.message().await {
        if append_watch_events(&mut observations.borrow_mut().watched_history, &response).is_err() {
            return;
        }
    }
}

/// Repeatedly reads one writer's keys until a request fails, and keeps the latest result.
pub(crate) async fn run_reader(
    client: Client,
    prefix: String,
    observations: Rc<RefCell<Observations>>,
) {
    while let Ok(read) = read_prefix(&client, &prefix).await {
        observations.borrow_mut().last_read = Some(read);
    }
}

/// Reads all keys under `prefix` at the current revision.
pub(crate) async fn read_prefix(client: &Client, prefix: &str) -> anyhow::Result<PrefixRead> {
    let request = pb::RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix),
        ..Default::default()
    };
    let response = client.kv().range(request).await?.into_inner();
    let revision = response.header.as_ref().context("no header")?.revision;
    let rows =
        response.kvs.iter().map(|kv| (kv.key.clone(), KeyState::from_key_value(kv))).collect();
    Ok(PrefixRead { revision, prefix: prefix.to_owned(), rows })
}

/// Uses a watch to read all changes from `start_revision` to `end_revision`, inclusive.
pub(crate) async fn read_history(
    client: &Client,
    start_revision: i64,
    end_revision: i64,
) -> anyhow::Result<ChangeHistory> {
    let mut history = ChangeHistory::new();
    if start_revision > end_revision {
        return Ok(history);
    }

    let (_request_sender, mut responses) = open_watch(client, start_revision).await?;
    // The load is the only writer, so every revision has an event under its prefix. If the last
    // one is missing, this loop waits until the caller's timeout.
    while history.last_key_value().is_none_or(|(revision, _)| *revision < end_revision) {
        let response = responses.message().await?;
        append_watch_events(&mut history, &response.context("the watch ended")?)?;
    }
    Ok(history)
}
