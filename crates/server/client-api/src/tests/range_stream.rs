//! Compares `RangeStream` with `Range` for random requests. The simulator does not run this layer.

use bytes::Bytes;
use futures_util::future::join_all;
use mainstay_grpc::Code;
use mainstay_member_runtime::RequestField;
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::gate_or_soak;
use mainstay_types::SplitMix64;

use super::client::{GrpcClient, GrpcResponse, run};
use super::member::TestMember;

const PUT_COUNT: u64 = 200;

/// Returns one of 100 keys, half of which directly follow another one.
fn random_key(rng: &mut SplitMix64) -> Bytes {
    let suffix = "\0".repeat(rng.index(2));
    format!("k{:02}{suffix}", rng.below(50)).into()
}

/// Returns a number below `bound` in one of `odds` calls, and otherwise 0.
fn random_or_zero(rng: &mut SplitMix64, odds: u64, bound: u64) -> i64 {
    if rng.below(odds) == 0 { rng.below(bound) as i64 } else { 0 }
}

fn random_request(rng: &mut SplitMix64) -> pb::RangeRequest {
    let range_end = match rng.below(8) {
        0 => Bytes::new(),
        1..4 => random_key(rng),
        _ => Bytes::from_static(b"\0"),
    };
    pb::RangeRequest {
        key: random_key(rng),
        range_end,
        limit: random_or_zero(rng, 2, 40),
        revision: random_or_zero(rng, 2, PUT_COUNT),
        sort_order: random_or_zero(rng, 3, 3) as i32,
        sort_target: random_or_zero(rng, 3, 5) as i32,
        serializable: rng.below(2) == 0,
        keys_only: rng.below(3) == 0,
        count_only: rng.below(10) == 0,
        min_mod_revision: random_or_zero(rng, 40, PUT_COUNT),
        max_mod_revision: random_or_zero(rng, 40, PUT_COUNT),
        min_create_revision: random_or_zero(rng, 40, PUT_COUNT),
        max_create_revision: random_or_zero(rng, 40, PUT_COUNT),
    }
}

/// Writes and deletes random keys. Some values are large, so that a stream can have several chunks.
async fn write_history(server: &TestMember, rng: &mut SplitMix64) {
    for _ in 0..PUT_COUNT / 20 {
        let puts = (0..20).map(|_| {
            let len = 1 + random_or_zero(rng, 10, 400_000) as usize;
            server.put(random_key(rng), vec![rng.below(256) as u8; len])
        });
        join_all(puts).await;

        let delete = pb::DeleteRangeRequest { key: random_key(rng), ..Default::default() };
        server.propose(RequestField::DeleteRange, &delete).await;
    }
    server.grant_lease(1, "k25").await;
}

/// Returns whether `RangeStream` may reject the request (semantics 2.14).
fn is_sorted_or_filtered(request: &pb::RangeRequest) -> bool {
    let revision_filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    request.sort_target() != pb::range_request::SortTarget::Key
        || request.sort_order() == pb::range_request::SortOrder::Descend
        || revision_filters != [0; 4]
}

fn merge_chunks(stream: &GrpcResponse) -> pb::RangeResponse {
    let mut merged = pb::RangeStreamResponse::default();
    for message in &stream.messages {
        merged.merge(message.clone()).expect("the chunk is well-formed");
    }
    merged.range_response.expect("a stream has at least one chunk")
}

#[test]
fn merged_range_stream_equals_range_for_random_requests() {
    let server = TestMember::start();
    let mut rng = SplitMix64::new(1);
    run(write_history(&server, &mut rng));

    run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let mut max_chunk_count = 0;
        for _ in 0..gate_or_soak(300, 1_000) {
            let request = random_request(&mut rng);
            let stream = client.call("/etcdserverpb.KV/RangeStream", &request).await;
            if stream.code == Some(Code::Unimplemented.into()) && is_sorted_or_filtered(&request) {
                continue;
            }
            assert!(stream.is_ok(), "{request:?}: {}", stream.text);

            let range = client.call("/etcdserverpb.KV/Range", &request).await;
            // The responses are too large to print.
            let is_equal = merge_chunks(&stream) == range.ok::<pb::RangeResponse>();
            assert!(is_equal, "the responses differ for {request:?}");
            max_chunk_count = max_chunk_count.max(stream.messages.len());
        }
        assert!(max_chunk_count > 2, "no stream had a chunk between its first and its last");
    });
}
