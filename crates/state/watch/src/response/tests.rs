//! Tests the hand-written response encoding and fragmentation against the protobuf library.

use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};

use super::*;
use crate::{EventKind, WatchEvent};

const HEADER: WatchResponseHeader =
    WatchResponseHeader { cluster_id: u64::MAX, member_id: 77, raft_term: 3 };

fn round_trip(response: &WatchReply, fragment_bytes: usize) -> Vec<pb::WatchResponse> {
    let mut messages = Vec::new();
    response.for_each_message(HEADER, fragment_bytes, |message| {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert_eq!(bytes.len(), message.encoded_len());

        let mut head_and_tail = Vec::new();
        message.encode_head(&mut head_and_tail);
        head_and_tail.put(message.tail());
        assert_eq!(head_and_tail, bytes);

        let decoded_message = pb::WatchResponse::decode(bytes.as_slice()).unwrap();
        assert_eq!(decoded_message.encode_to_vec(), bytes, "canonical form");
        messages.push(decoded_message);
    });
    messages
}

fn encoded_events(count: usize) -> EncodedEvents {
    let encode_event = |index: usize| {
        let kv = mvccpb::KeyValue { key: vec![index as u8; 100].into(), ..Default::default() };
        let kv = Bytes::from(kv.encode_to_vec());
        WatchEvent { kind: EventKind::Put, key: Bytes::new(), kv, prev_kv: None }.encode(None)
    };
    EncodedEvents::from_list((0..count).map(encode_event).collect()).unwrap()
}

#[test]
fn every_watch_response_type_encodes_correct_status_fields() {
    let header_at = |revision| pb::ResponseHeader {
        cluster_id: u64::MAX,
        member_id: 77,
        revision,
        raft_term: 3,
    };
    let cases = [
        (WatchResponseBody::Created, true, false, 0, ""),
        (WatchResponseBody::Refused("mvcc: no".into()), true, true, 0, "mvcc: no"),
        (WatchResponseBody::Canceled, false, true, 0, ""),
        (WatchResponseBody::Compacted(300), false, true, 300, ""),
        (WatchResponseBody::Failed("disk".into()), false, true, 0, "disk"),
        (WatchResponseBody::Progress, false, false, 0, ""),
    ];

    for (body, created, canceled, compact_revision, reason) in cases {
        for watch_id in [0, 5, -1] {
            for revision in [0, 9, 1 << 40] {
                let body = body.clone();
                let response = WatchReply { watch_id, revision, fragment: false, body };
                let expected_response = pb::WatchResponse {
                    header: Some(header_at(revision)),
                    watch_id,
                    created,
                    canceled,
                    compact_revision,
                    cancel_reason: reason.into(),
                    fragment: false,
                    events: Vec::new(),
                };
                assert_eq!(round_trip(&response, 1 << 20), [expected_response]);
            }
        }
    }
}

#[test]
fn watch_response_is_fragmented_only_if_requested_and_too_large() {
    let mut response = WatchReply {
        watch_id: 1,
        revision: 9,
        fragment: false,
        body: WatchResponseBody::Events(encoded_events(10)),
    };
    assert_eq!(round_trip(&response, 300).len(), 1);
    response.fragment = true;
    assert_eq!(round_trip(&response, 3000).len(), 1);

    let fragments = round_trip(&response, 300);
    assert!(fragments.len() > 3);
    let (last_fragment, earlier_fragments) = fragments.split_last().unwrap();
    assert!(
        earlier_fragments.iter().all(|message| message.fragment && message.events.len() > 1)
            && !last_fragment.fragment
    );
    assert!(fragments.iter().all(|message| message.encoded_len() < 300));
    let keys: Vec<u8> = fragments
        .iter()
        .flat_map(|message| &message.events)
        .map(|event| event.kv.as_ref().unwrap().key[0])
        .collect();
    assert_eq!(keys, (0..10).collect::<Vec<u8>>());

    // Events larger than the limit are sent one by one.
    assert_eq!(round_trip(&response, 10).len(), 10);
}
