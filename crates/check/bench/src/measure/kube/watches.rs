//! The watches of the Kubernetes workload. Each must receive one event per change, in order.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use mainstay_proto::etcdserverpb as pb;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::objects::{KubeObjects, KubeResource};
use crate::measure::grpc_client::{Connection, Endpoint, GrpcCall, GrpcError, encode_message};
use crate::measure::loads::fetch_revision;

/// Number of API servers. Each has one connection, with a stream for each resource.
pub(crate) const API_SERVERS: usize = 3;

/// The number of events that a watch has received, or the error that terminated it.
type WatchProgress = anyhow::Result<u64>;

/// The open watches of all API servers. Dropping this closes their streams.
#[derive(Default)]
pub(crate) struct KubeWatches {
    readers: JoinSet<()>,
    progress: Vec<(KubeResource, watch::Receiver<WatchProgress>)>,
}

impl KubeWatches {
    /// Opens the watches of all API servers, spread over `endpoints`.
    pub(crate) async fn open(
        endpoints: &[Endpoint],
        objects: &KubeObjects,
    ) -> Result<Self, GrpcError> {
        let mut watches = KubeWatches::default();
        for endpoint in endpoints.iter().cycle().take(API_SERVERS) {
            // A linearizable read blocks until this member has applied all initial objects.
            fetch_revision(endpoint).await?;

            let connection = Connection::open(endpoint).await?;
            for resource in KubeResource::ALL {
                watches.add(&connection, resource, objects).await?;
            }
        }
        Ok(watches)
    }

    /// Opens a single watch of the pods.
    pub(crate) async fn open_for_pods(
        connection: &Connection,
        objects: &KubeObjects,
    ) -> Result<Self, GrpcError> {
        let mut watches = KubeWatches::default();
        watches.add(connection, KubeResource::Pods, objects).await?;
        Ok(watches)
    }

    async fn add(
        &mut self,
        connection: &Connection,
        resource: KubeResource,
        objects: &KubeObjects,
    ) -> Result<(), GrpcError> {
        let call = create_watch(connection, resource, objects.revision + 1).await?;
        let (sender, receiver) = watch::channel(Ok(0));
        self.readers.spawn(read_events(call, objects.revision, sender));
        self.progress.push((resource, receiver));
        Ok(())
    }

    /// Waits until every watch has received exactly one event per acknowledged change. Returns the
    /// total number of events.
    pub(crate) async fn verify(
        mut self,
        objects: &KubeObjects,
        timeout: Duration,
    ) -> WatchProgress {
        let deadline = Instant::now() + timeout;
        let mut total_events = 0;
        for (resource, progress) in &mut self.progress {
            let expected_count = objects.changes[*resource as usize].load(Ordering::Relaxed);
            let all_events_received = progress.wait_for(|state| match state {
                Ok(event_count) => *event_count >= expected_count,
                Err(_) => true,
            });
            // A timeout is ignored here, because the check below reports the missing events.
            let _ = timeout_at(deadline, all_events_received).await;

            let event_count =
                *progress.borrow().as_ref().map_err(|error| anyhow!("{resource:?}: {error:#}"))?;
            if event_count != expected_count {
                bail!("{resource:?}: {event_count} events of {expected_count} arrived");
            }
            total_events += event_count;
        }
        Ok(total_events)
    }
}

async fn create_watch(
    connection: &Connection,
    resource: KubeResource,
    start_revision: i64,
) -> Result<GrpcCall, GrpcError> {
    let create_request = pb::WatchCreateRequest {
        key: resource.prefix(),
        range_end: resource.prefix_end(),
        start_revision,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create_request));

    let mut call = connection.open_stream("/etcdserverpb.Watch/Watch").await?;
    call.send(encode_message(&pb::WatchRequest { request_union }), false)?;

    let response = next_response(&mut call).await?;
    if !response.created || response.canceled {
        return Err(GrpcError::Malformed("a watcher was not created".into()));
    }
    Ok(call)
}

async fn next_response(call: &mut GrpcCall) -> Result<pb::WatchResponse, GrpcError> {
    let message =
        call.next().await?.ok_or_else(|| GrpcError::Malformed("the watch stream ended".into()))?;
    pb::WatchResponse::decode(message).map_err(|error| GrpcError::Malformed(error.to_string()))
}

async fn read_events(
    mut call: GrpcCall,
    mut last_revision: i64,
    progress: watch::Sender<WatchProgress>,
) {
    let mut event_count = 0;
    loop {
        let result = next_response(&mut call).await.map_err(anyhow::Error::from);
        match result.and_then(|response| validate_events(&response, &mut last_revision)) {
            Ok(new_events) => event_count += new_events,
            Err(error) => {
                progress.send_modify(|state| *state = Err(error));
                return;
            }
        }
        progress.send_modify(|state| *state = Ok(event_count));
    }
}

/// Validates the events of a response, advances `last_revision`, and returns the event count.
fn validate_events(response: &pb::WatchResponse, last_revision: &mut i64) -> anyhow::Result<u64> {
    if response.canceled {
        bail!("the watcher was canceled: {}", response.cancel_reason);
    }

    for event in &response.events {
        let kv = event.kv.as_ref().context("an event has no key")?;
        if kv.mod_revision <= *last_revision {
            bail!("event {} follows event {last_revision}", kv.mod_revision);
        }
        if kv.create_revision != kv.mod_revision && event.prev_kv.is_none() {
            bail!("event {} lacks the previous value", kv.mod_revision);
        }
        *last_revision = kv.mod_revision;
    }
    Ok(response.events.len() as u64)
}

#[cfg(test)]
mod tests {
    use mainstay_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn watch_response(mod_revision: i64, has_prev_kv: bool) -> pb::WatchResponse {
        let kv = Some(KeyValue { create_revision: 5, mod_revision, ..Default::default() });
        let prev_kv = has_prev_kv.then(KeyValue::default);
        let events = vec![Event { kv, prev_kv, ..Default::default() }];
        pb::WatchResponse { events, ..Default::default() }
    }

    #[test]
    fn watch_validation_rejects_duplicate_revision_missing_prev_kv_and_cancellation() {
        let mut last_revision = 4;
        assert_eq!(validate_events(&watch_response(5, false), &mut last_revision).unwrap(), 1);
        assert_eq!(validate_events(&pb::WatchResponse::default(), &mut last_revision).unwrap(), 0);
        assert_eq!(validate_events(&watch_response(6, true), &mut last_revision).unwrap(), 1);

        assert!(validate_events(&watch_response(6, true), &mut last_revision).is_err());
        assert!(validate_events(&watch_response(7, false), &mut last_revision).is_err());
        let canceled = pb::WatchResponse { canceled: true, ..Default::default() };
        assert!(validate_events(&canceled, &mut last_revision).is_err());
    }

    #[tokio::test]
    async fn watch_verification_fails_on_missing_or_extra_events() {
        let objects = KubeObjects::default();
        objects.changes[KubeResource::Pods as usize].store(2, Ordering::Relaxed);

        for progress in [Ok(1), Ok(2), Ok(3), Err(anyhow!("ended"))] {
            let should_succeed = matches!(progress, Ok(2));
            let (_sender, receiver) = watch::channel(progress);
            let mut watches = KubeWatches::default();
            watches.progress.push((KubeResource::Pods, receiver));
            assert_eq!(watches.verify(&objects, Duration::ZERO).await.is_ok(), should_succeed);
        }
    }
}
