//! Watches of the Kubernetes mix. Each must get one event for each change, in order.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use mainstay_proto::etcdserverpb as pb;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::objects::{Objects, Resource};
use crate::measure::grpc_client::{Call, Connection, Endpoint, GrpcError, frame};
use crate::measure::loads::revision;

/// Number of API servers. Each has one connection, with a stream for each resource.
pub(crate) const API_SERVERS: usize = 3;

/// Number of events that a watch has got, or the error that ended the watch.
type Progress = anyhow::Result<u64>;

/// Open watches. Dropping them closes their streams.
#[derive(Default)]
pub(crate) struct Watches {
    readers: JoinSet<()>,
    progress: Vec<(Resource, watch::Receiver<Progress>)>,
}

impl Watches {
    /// Opens the watches of all API servers, spread over `endpoints`.
    pub(crate) async fn open(endpoints: &[Endpoint], objects: &Objects) -> Result<Self, GrpcError> {
        let mut watches = Watches::default();
        for endpoint in endpoints.iter().cycle().take(API_SERVERS) {
            // A linearizable read waits until this member has applied the fill.
            revision(endpoint).await?;
            let connection = Connection::open(endpoint).await?;
            for resource in Resource::ALL {
                let call = create(&connection, resource, objects.revision + 1).await?;
                let (sender, receiver) = watch::channel(Ok(0));
                watches.readers.spawn(read(call, objects.revision, sender));
                watches.progress.push((resource, receiver));
            }
        }
        Ok(watches)
    }

    /// Waits for the events of all acknowledged changes, and returns their number.
    pub(crate) async fn verify(mut self, objects: &Objects, timeout: Duration) -> Progress {
        let deadline = Instant::now() + timeout;
        let mut all = 0;
        for (resource, progress) in &mut self.progress {
            let expected = objects.changes[*resource as usize].load(Ordering::Relaxed);
            let done = progress.wait_for(|now| !matches!(now, Ok(events) if *events < expected));
            // After a timeout the comparison below tells how many events are missing.
            let _ = timeout_at(deadline, done).await;
            let events = *progress.borrow().as_ref().map_err(|e| anyhow!("{resource:?}: {e:#}"))?;
            if events != expected {
                bail!("{resource:?}: {events} events of {expected} arrived");
            }
            all += events;
        }
        Ok(all)
    }
}

async fn create(connection: &Connection, resource: Resource, from: i64) -> Result<Call, GrpcError> {
    let create = pb::WatchCreateRequest {
        key: resource.prefix(),
        range_end: resource.prefix_end(),
        start_revision: from,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let mut call = connection.stream("/etcdserverpb.Watch/Watch").await?;
    call.send(frame(&pb::WatchRequest { request_union }), false)?;
    let answer = next(&mut call).await?;
    if !answer.created || answer.canceled {
        return Err(GrpcError::Malformed("a watcher was not created".into()));
    }
    Ok(call)
}

async fn next(call: &mut Call) -> Result<pb::WatchResponse, GrpcError> {
    let message = call.next().await?;
    let message = message.ok_or_else(|| GrpcError::Malformed("the watch stream ended".into()))?;
    pb::WatchResponse::decode(message).map_err(|e| GrpcError::Malformed(e.to_string()))
}

async fn read(mut call: Call, mut revision: i64, progress: watch::Sender<Progress>) {
    let mut events = 0;
    loop {
        let answer = next(&mut call).await.map_err(anyhow::Error::from);
        match answer.and_then(|answer| check(&answer, &mut revision)) {
            Ok(more) => events += more,
            Err(error) => return progress.send_modify(|now| *now = Err(error)),
        }
        progress.send_modify(|now| *now = Ok(events));
    }
}

/// Checks and counts the events of a response. `revision` is that of the watch's last event.
fn check(answer: &pb::WatchResponse, revision: &mut i64) -> anyhow::Result<u64> {
    if answer.canceled {
        bail!("the watcher was canceled: {}", answer.cancel_reason);
    }
    for event in &answer.events {
        let kv = event.kv.as_ref().context("an event has no key")?;
        if kv.mod_revision <= *revision {
            bail!("event {} follows event {revision}", kv.mod_revision);
        }
        if kv.create_revision != kv.mod_revision && event.prev_kv.is_none() {
            bail!("event {} lacks the previous value", kv.mod_revision);
        }
        *revision = kv.mod_revision;
    }
    Ok(answer.events.len() as u64)
}

#[cfg(test)]
mod tests {
    use mainstay_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn response(mod_revision: i64, with_previous: bool) -> pb::WatchResponse {
        let kv = Some(KeyValue { create_revision: 5, mod_revision, ..Default::default() });
        let prev_kv = with_previous.then(KeyValue::default);
        let events = vec![Event { kv, prev_kv, ..Default::default() }];
        pb::WatchResponse { events, ..Default::default() }
    }

    #[test]
    fn events_need_their_order_and_previous_values() {
        let mut revision = 4;
        assert_eq!(check(&response(5, false), &mut revision).unwrap(), 1);
        assert_eq!(check(&pb::WatchResponse::default(), &mut revision).unwrap(), 0);
        assert_eq!(check(&response(6, true), &mut revision).unwrap(), 1);
        assert!(check(&response(6, true), &mut revision).is_err());
        assert!(check(&response(7, false), &mut revision).is_err());
        let canceled = pb::WatchResponse { canceled: true, ..Default::default() };
        assert!(check(&canceled, &mut revision).is_err());
    }

    #[tokio::test]
    async fn missing_and_surplus_events_are_errors() {
        let objects = Objects::default();
        objects.changes[Resource::Pods as usize].store(2, Ordering::Relaxed);
        for progress in [Ok(1), Ok(2), Ok(3), Err(anyhow!("ended"))] {
            let is_right = matches!(progress, Ok(2));
            let (_sender, receiver) = watch::channel(progress);
            let mut watches = Watches::default();
            watches.progress.push((Resource::Pods, receiver));
            assert_eq!(watches.verify(&objects, Duration::ZERO).await.is_ok(), is_right);
        }
    }
}
