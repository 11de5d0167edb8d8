//! A client may resume a watch from the revision in the header of the last response.

use mainstay_client::Client;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, long_timeouts};
use mainstay_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

use crate::grpc_proxy::start_mainstay_proxy;

/// Together, the puts are several times as large as one chunk of history.
const PUT_COUNT: usize = 100;
const VALUE_BYTES: usize = 80_000;

/// Returns the first response with events of a new watch.
async fn watch_once(client: &Client, start_revision: i64) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest { key: "key".into(), start_revision, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let stream = client.watch().watch(tokio_stream::iter([request])).await;
    let mut responses = stream.expect("the stream opens").into_inner();
    loop {
        let response = responses.message().await.expect("no error").expect("a response");
        if !response.created {
            return response;
        }
    }
}

#[tokio::test]
async fn client_that_resumes_from_header_misses_no_event() {
    let directory = TestDirectory::new("watch-headers");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd")).run();
    let proxy = start_mainstay_proxy(&member.endpoint(), &[]);
    let connect = async |endpoint: String| {
        Client::connect(&endpoint, &long_timeouts::options()).await.expect("the client connects")
    };

    let client = connect(member.endpoint()).await;
    let value = vec![7; VALUE_BYTES].into();
    let put = pb::PutRequest { key: "key".into(), value, ..Default::default() };
    for _ in 0..PUT_COUNT {
        client.kv().put(put.clone()).await.expect("the put succeeds");
    }

    for client in [client, connect(proxy.address.clone()).await] {
        let mut revision = 1;
        let mut event_counts = Vec::new();
        while revision <= PUT_COUNT as i64 {
            let response = watch_once(&client, revision + 1).await;
            revision = response.header.expect("a response has a header").revision;
            event_counts.push(response.events.len());
        }
        assert!(event_counts.len() > 1, "the history arrives in chunks");
        assert_eq!(event_counts.iter().sum::<usize>(), PUT_COUNT);
    }
}
