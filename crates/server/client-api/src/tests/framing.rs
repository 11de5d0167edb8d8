//! Tests for gRPC framing over HTTP/2, including malformed requests.

use std::io::Write as _;

use bytes::{Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{Method, StatusCode};
use mainstay_grpc::{Code, errors};
use mainstay_proto::{Message as _, etcdserverpb as pb};

use super::client::{
    GrpcClient, compressed_grpc_frame, create_watcher_frame, grpc_frame, next_message,
    read_response, run, wait_until,
};
use super::member::{MEMBER_ID, TestMember};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn put_request(key: &'static str, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn range_request(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

#[test]
fn grpc_range_returns_value_written_by_put() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let reply: pb::PutResponse = client.call(PUT, &put_request("k", "v")).await.ok();
        let header = reply.header.expect("a header");
        assert_eq!(
            (header.cluster_id, header.member_id),
            (server.handle.identity().cluster.0, MEMBER_ID)
        );
        assert_eq!((header.revision, header.raft_term), (2, 2));

        let response = client.call(RANGE, &range_request("k")).await;
        assert_eq!(response.http_status, StatusCode::OK);
        assert_eq!(response.headers["content-type"], "application/grpc");
        let reply: pb::RangeResponse = response.ok();
        assert_eq!((reply.count, reply.more, &reply.kvs[0].value[..]), (1, false, &b"v"[..]));
    });
}

#[test]
fn grpc_message_is_reassembled_from_chunks_of_any_size() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let body = grpc_frame(&put_request("k", vec![9; 300]).encode_to_vec());
        for chunk_len in [1, 3, 7, 200] {
            let (response, mut stream) = client.open(client.request(PUT)).await;
            for offset in (0..body.len()).step_by(chunk_len) {
                let end = body.len().min(offset + chunk_len);
                stream.send_data(body.slice(offset..end), false).expect("sent");
            }
            stream.send_data(Bytes::new(), true).expect("sent");
            let _: pb::PutResponse = read_response(response).await.ok();
        }
    });
}

#[test]
fn unknown_grpc_path_returns_unimplemented() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        for (path, text) in [
            ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
            ("/nope.Nope/Range", "unknown service nope.Nope"),
            ("//etcdserverpb.KV/Range", "unknown service /etcdserverpb.KV"),
        ] {
            let response = client.call(path, &range_request("k")).await;
            response.assert_status(Code::Unimplemented, text);
            assert_eq!(response.http_status, StatusCode::OK);
            assert_eq!(response.messages.len(), 0, "trailers only");
        }
    });
}

#[test]
fn grpc_rejects_invalid_content_type_method_and_timeout() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let request_with_header = |name: &'static str, value: &'static str| {
            let mut request = client.request(RANGE);
            request.headers_mut().insert(name, value.parse().expect("a value"));
            request
        };
        let range_body = || grpc_frame(&range_request("k").encode_to_vec());

        let response =
            client.send(request_with_header("content-type", "text/html"), range_body()).await;
        let expected_message = "invalid gRPC request content-type \"text/html\"";
        response.assert_status(Code::InvalidArgument, expected_message);
        assert_eq!(response.http_status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
        let response = client
            .send(request_with_header("content-type", "application/grpcfoo"), range_body())
            .await;
        assert_eq!(response.http_status, StatusCode::UNSUPPORTED_MEDIA_TYPE);

        let response = client
            .send(request_with_header("content-type", "application/grpc+proto"), range_body())
            .await;
        let _: pb::RangeResponse = response.ok();

        let mut request = client.request(RANGE);
        *request.method_mut() = Method::PUT;
        let response = client.send(request, range_body()).await;
        assert_eq!(
            (response.http_status, response.code),
            (StatusCode::METHOD_NOT_ALLOWED, Some(13))
        );

        let response = client.send(request_with_header("grpc-timeout", "1x"), range_body()).await;
        assert_eq!((response.http_status, response.code), (StatusCode::BAD_REQUEST, Some(13)));
    });
}

/// Compresses `message` with gzip, and frames it with the compression flag set.
fn gzip_frame(message: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(message).expect("compression succeeds");
    compressed_grpc_frame(&encoder.finish().expect("compression succeeds"))
}

#[test]
fn gzip_requests_are_decompressed_and_validated() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let gzip_request = |path| {
            let mut request = client.request(path);
            request.headers_mut().insert("grpc-encoding", "gzip".parse().expect("a value"));
            request
        };

        let put = put_request("k", vec![7; 5_000]).encode_to_vec();
        let _: pb::PutResponse = client.send(gzip_request(PUT), gzip_frame(&put)).await.ok();

        // A client may still send individual messages uncompressed.
        let range = range_request("k").encode_to_vec();
        let reply: pb::RangeResponse =
            client.send(gzip_request(RANGE), grpc_frame(&range)).await.ok();
        assert_eq!(reply.kvs[0].value, vec![7; 5_000]);

        let max_bytes = 1_572_864 + 524_288;
        let response = client.send(gzip_request(PUT), gzip_frame(&vec![0; 100 << 20])).await;
        let text =
            format!("grpc: received message after decompression larger than max {max_bytes}");
        response.assert_status(Code::ResourceExhausted, &text);

        let full_frame = gzip_frame(&put);
        let mut truncated_frame =
            BytesMut::from(&grpc_frame(&full_frame[5..full_frame.len() - 9])[..]);
        truncated_frame[0] = 1;
        let response = client.send(gzip_request(PUT), truncated_frame.freeze()).await;
        assert_eq!(response.code, Some(Code::Internal as u8), "{}", response.text);
    });
}

#[test]
fn grpc_rejects_unsupported_compression() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let body = grpc_frame(&range_request("k").encode_to_vec());
        let mut request = client.request(RANGE);
        request.headers_mut().insert("grpc-encoding", "deflate".parse().expect("a value"));
        let expected_message = "grpc: Decompressor is not installed for grpc-encoding \"deflate\"";
        client
            .send(request, body.clone())
            .await
            .assert_status(Code::Unimplemented, expected_message);

        let mut flagged_frame = BytesMut::from(&body[..]);
        flagged_frame[0] = 1;
        let expected_message = "grpc: compressed flag set with identity or empty encoding";
        let response = client.send(client.request(RANGE), flagged_frame.clone().freeze()).await;
        response.assert_status(Code::Internal, expected_message);

        flagged_frame[0] = 9;
        let response = client.send(client.request(RANGE), flagged_frame.freeze()).await;
        response.assert_status(Code::Internal, "grpc: received unexpected payload format 9");
    });
}

#[test]
fn oversized_message_is_rejected_by_length_prefix_alone() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let max_bytes = 1_572_864 + 524_288;
        let (response, mut stream) = client.open(client.request(PUT)).await;
        let mut prefix = BytesMut::from(&[0u8][..]);
        prefix.extend_from_slice(&(max_bytes as u32 + 1).to_be_bytes());
        stream.send_data(prefix.freeze(), false).expect("sent");

        let text =
            format!("grpc: received message larger than max ({} vs. {max_bytes})", max_bytes + 1);
        read_response(response).await.assert_status(Code::ResourceExhausted, &text);
    });
}

#[test]
fn grpc_layer_accepts_value_as_large_as_max_request_bytes() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let value = vec![1; 1_572_864];
        let (response, mut stream) = client.open(client.request(PUT)).await;
        let mut body = grpc_frame(&put_request("k", value).encode_to_vec());

        while !body.is_empty() {
            stream.reserve_capacity(body.len());
            let capacity = std::future::poll_fn(|cx| stream.poll_capacity(cx))
                .await
                .expect("the stream is open")
                .expect("capacity");
            let chunk = body.split_to(capacity.min(body.len()));
            stream.send_data(chunk, body.is_empty()).expect("sent");
        }

        // This error comes from the member, whose limit covers the whole log entry.
        let error = errors::REQUEST_TOO_LARGE;
        read_response(response).await.assert_status(error.code, error.message);
    });
}

#[test]
fn malformed_message_returns_internal_error() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let response = client.send(client.request(RANGE), grpc_frame(b"\x0a\xff")).await;
        assert_eq!(response.code, Some(Code::Internal as u8));
        assert!(
            response.text.starts_with("grpc: error unmarshalling request: "),
            "{}",
            response.text
        );

        let truncated_frame = grpc_frame(b"abcdef").slice(..8);
        let response = client.send(client.request(RANGE), truncated_frame).await;
        response.assert_status(Code::Internal, "unexpected EOF");

        let response = client.send(client.request(RANGE), Bytes::new()).await;
        response.assert_status(Code::Internal, "unexpected EOF");
    });
}

#[test]
fn grpc_timeout_fails_proposed_write_as_timed_out_and_drops_handler() {
    let server = TestMember::start();
    let _stall = server.stall_disk();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let mut request = client.request(PUT);
        request.headers_mut().insert("grpc-timeout", "20m".parse().expect("a value"));
        let body = grpc_frame(&put_request("k", "").encode_to_vec());

        let response = client.send(request, body).await;
        // Go's client would repeat the write after `DeadlineExceeded`.
        response.assert_status(Code::Unavailable, "etcdserver: request timed out");
        wait_until(|| server.handle.proposals_pending() == 0).await;
    });
}

#[test]
fn stream_reset_drops_handler() {
    let server = TestMember::start();
    let _stall = server.stall_disk();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let (_response, mut stream) = client.open(client.request(PUT)).await;
        stream.send_data(grpc_frame(&put_request("k", "").encode_to_vec()), true).expect("sent");
        wait_until(|| server.handle.proposals_pending() == 1).await;
        stream.send_reset(h2::Reason::CANCEL);
        wait_until(|| server.handle.proposals_pending() == 0).await;

        // The same holds for a streaming call that is reset before its first response.
        let (_response, mut stream) = client.open(client.request(WATCH)).await;
        wait_until(|| server.watch_stream_count() == 1).await;
        stream.send_reset(h2::Reason::CANCEL);
        wait_until(|| server.watch_stream_count() == 0).await;
    });
}

#[test]
fn bidi_stream_responds_to_each_complete_message() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let renewal_frame = |id| grpc_frame(&pb::LeaseKeepAliveRequest { id }.encode_to_vec());
        let (response, mut stream) =
            client.open(client.request("/etcdserverpb.Lease/LeaseKeepAlive")).await;
        stream.send_data(renewal_frame(1), false).expect("sent");
        let mut body = response.await.expect("headers come with the first message").into_body();
        let mut buffer = BytesMut::new();
        let mut next_lease_id = async || {
            let message = next_message(&mut body, &mut buffer).await?;
            Some(pb::LeaseKeepAliveResponse::decode(message).expect("a response").id)
        };
        assert_eq!(next_lease_id().await, Some(1));

        // Send two messages and the beginning of a third in one frame.
        let mut batch = BytesMut::new();
        for id in [2, 3, 4] {
            batch.extend_from_slice(&renewal_frame(id));
        }
        let last_bytes = batch.split_off(batch.len() - 1);
        stream.send_data(batch.freeze(), false).expect("sent");
        assert_eq!(next_lease_id().await, Some(2));
        assert_eq!(next_lease_id().await, Some(3));

        stream.send_data(last_bytes.freeze(), true).expect("sent");
        assert_eq!(next_lease_id().await, Some(4));

        assert_eq!(next_lease_id().await, None);
        let trailers = body.trailers().await.expect("readable").expect("trailers");
        assert_eq!(trailers["grpc-status"], "0");
    });
}

#[test]
fn unread_response_stream_applies_backpressure_to_handler() {
    let server = TestMember::start();
    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let (response, mut stream) = client.open(client.request(WATCH)).await;
        stream.send_data(create_watcher_frame(), false).expect("sent");
        let mut body = response.await.expect("a response").into_body();

        // The handler has 4 MiB to send, and waits for the flow control window.
        for _ in 0..64 {
            server.put("k", vec![7; 64 << 10]).await;
        }
        let sent_responses = || server.handle.stats().watch_send.counts().iter().sum::<u64>();
        let sent_while_unread = sent_responses();
        assert!(sent_while_unread < 32, "{sent_while_unread}");

        let mut buffer = BytesMut::new();
        let mut event_count = 0;
        while event_count < 64 {
            let message = next_message(&mut body, &mut buffer).await.expect("a message");
            event_count += pb::WatchResponse::decode(message).expect("a response").events.len();
        }
        wait_until(|| sent_responses() > sent_while_unread).await;
    });
}
