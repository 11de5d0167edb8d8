//! Watcher that moves from member to member and checks that it never misses a revision.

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

use super::LoadTarget;
use super::clients::SharedLoadState;
use crate::load::observe::{ChangeHistory, append_watch_events};

/// How long the watcher stays connected to one member.
const TIME_PER_MEMBER: Duration = Duration::from_secs(4);
/// The watcher moves on early if a member sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_millis(1500);

type WatchChannels = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

/// Watches all keys from `start_revision`. The stream stays open until the sender is dropped.
async fn open_watch(endpoint: &str, start_revision: i64) -> anyhow::Result<WatchChannels> {
    let options = crate::long_timeouts::options();
    let client = Client::connect(endpoint, &options).await?;

    let (request_sender, request_receiver) = mpsc::channel(1);
    let create_request = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    };
    request_sender.try_send(pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create_request)),
    })?;

    let responses = client.watch().watch(ReceiverStream::new(request_receiver)).await?;
    Ok((request_sender, responses.into_inner()))
}

/// Adds the events of a response. Their revisions must continue the history without a gap.
fn add_next_response(
    history: &mut ChangeHistory,
    start_revision: i64,
    response: &pb::WatchResponse,
) -> anyhow::Result<()> {
    let history_end =
        history.last_key_value().map_or(start_revision - 1, |(revision, _)| *revision);
    let mut last_revision = history_end;
    for event in &response.events {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        // Events may share a revision, but only within one response.
        let is_next_revision = revision == last_revision + 1;
        let continues_revision = revision == last_revision && last_revision != history_end;
        if !is_next_revision && !continues_revision {
            bail!("revision {revision} follows {last_revision} (history ended at {history_end})");
        }
        last_revision = revision;
    }

    append_watch_events(history, response)
}

/// Collects the history up to the final revision, which is set when the load stops.
pub(super) async fn watch(shared: Rc<SharedLoadState>) -> anyhow::Result<ChangeHistory> {
    let start_revision = shared.with_record(|record| record.initial_revision) + 1;
    let mut history = ChangeHistory::new();
    let mut attempt = 0;
    let mut deadline: Option<Instant> = None;

    loop {
        if shared.has_failed() {
            bail!("another task of the load failed");
        }

        let last_revision =
            history.last_key_value().map_or(start_revision - 1, |(revision, _)| *revision);
        if let Some(final_revision) = shared.final_revision.get() {
            if last_revision >= final_revision {
                return Ok(history);
            }
            let deadline = deadline.get_or_insert_with(|| Instant::now() + TIMEOUT);
            if Instant::now() > *deadline {
                bail!("the watcher stalled at revision {last_revision} of {final_revision}");
            }
        }

        attempt += 1;
        let Some(LoadTarget { member, endpoint }) = pick_target(&shared, attempt) else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let watch_result = timeout(SILENCE_MAX, open_watch(&endpoint, last_revision + 1)).await;
        let (_request_sender, mut responses) = match watch_result {
            Ok(Ok(channels)) => channels,
            _ => {
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };

        if let Err(cause) = read_stream(&shared, &mut responses, &mut history, start_revision).await
        {
            let error =
                anyhow!("watching member {} from {}: {cause}", member + 1, last_revision + 1);
            shared.fail(anyhow!("{error}"));
            return Err(error);
        }
        shared.with_record(|record| record.watch_resumptions += 1);
    }
}

/// Reads one member's stream until it is time to move on. A closed stream is not an error.
async fn read_stream(
    shared: &SharedLoadState,
    responses: &mut Streaming<pb::WatchResponse>,
    history: &mut ChangeHistory,
    start_revision: i64,
) -> anyhow::Result<()> {
    let start = Instant::now();
    while start.elapsed() < TIME_PER_MEMBER {
        let last_revision = history.last_key_value().map_or(0, |(revision, _)| *revision);
        if shared.final_revision.get().is_some_and(|final_revision| last_revision >= final_revision)
        {
            return Ok(());
        }

        let Ok(Ok(Some(response))) = timeout(SILENCE_MAX, responses.message()).await else {
            return Ok(());
        };
        if response.canceled && response.compact_revision == 0 {
            return Ok(());
        }

        add_next_response(history, start_revision, &response)?;
        if let Some((revision, _)) = history.last_key_value() {
            shared.with_record(|record| record.watched_revision = *revision);
        }
    }
    Ok(())
}

/// Picks a member round-robin, preferring members that are not currently allowed to fail.
fn pick_target(shared: &SharedLoadState, attempt: usize) -> Option<LoadTarget> {
    let is_removed = |member| shared.with_record(|record| record.removed_members.contains(&member));
    let may_fail = |member| shared.with_record(|record| record.are_failures_allowed(member));

    let targets = shared.targets.borrow();
    let current_targets: Vec<&LoadTarget> =
        targets.iter().filter(|target| !is_removed(target.member)).collect();
    let healthy_targets: Vec<&LoadTarget> =
        current_targets.iter().filter(|target| !may_fail(target.member)).copied().collect();

    let candidates = if healthy_targets.is_empty() { current_targets } else { healthy_targets };
    if candidates.is_empty() {
        return None;
    }
    Some(candidates[attempt % candidates.len()].clone())
}

/// Reads one member's changes from `start_revision` to `end_revision`, inclusive.
pub(super) async fn read_history(
    endpoint: &str,
    start_revision: i64,
    end_revision: i64,
) -> anyhow::Result<ChangeHistory> {
    let mut history = ChangeHistory::new();
    let read_changes = async {
        if start_revision > end_revision {
            return Ok(());
        }
        let (_request_sender, mut responses) = open_watch(endpoint, start_revision).await?;
        while history.last_key_value().is_none_or(|(revision, _)| *revision < end_revision) {
            let response = responses.message().await?;
            add_next_response(&mut history, start_revision, &response.context("the watch ended")?)?;
        }
        anyhow::Ok(())
    };

    timeout(TIMEOUT, read_changes)
        .await
        .map_err(|_| anyhow!("timed out reading the history"))??;
    Ok(history)
}
