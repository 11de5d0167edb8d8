//! Tests the hand-written event encoding against the protobuf library.

use mainstay_proto::{Message as _, etcdserverpb as pb, mvccpb};

use super::*;

fn kv(key: &str, create_revision: i64, mod_revision: i64) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: Bytes::copy_from_slice(key.as_bytes()),
        create_revision,
        mod_revision,
        version: 1,
        value: Bytes::from(vec![7; 300]),
        lease: 0,
    }
}

fn event(kind: EventKind, kv: &mvccpb::KeyValue) -> WatchEvent {
    WatchEvent { kind, key: kv.key.clone(), kv: kv.encode_to_vec().into(), prev_kv: None }
}

#[test]
fn encoded_event_decodes_as_watch_response_field() {
    for (kind, event_type) in [(EventKind::Put, 0), (EventKind::Delete, 1)] {
        for prev_kv in [None, Some(kv("k", 3, 4))] {
            let current_kv = kv("k", 3, 5);
            let encoded_prev_kv =
                prev_kv.as_ref().map(|prev_kv| Bytes::from(prev_kv.encode_to_vec()));
            let bytes = event(kind, &current_kv).encode(encoded_prev_kv.as_ref());

            let response = pb::WatchResponse::decode(bytes).unwrap();
            let expected_event =
                mvccpb::Event { r#type: event_type, kv: Some(current_kv), prev_kv };
            assert_eq!(response.events, [expected_event]);
        }
    }
}

#[test]
fn only_put_with_equal_create_and_mod_revision_counts_as_creation() {
    assert!(event(EventKind::Put, &kv("k", 500, 500)).is_create());
    assert!(!event(EventKind::Put, &kv("k", 500, 501)).is_create());
    assert!(event(EventKind::Put, &kv("", 500, 500)).is_create());
    assert!(!event(EventKind::Delete, &kv("k", 0, 0)).is_create());
}

#[test]
fn prev_kv_is_read_once_and_only_on_demand() {
    let batch = EventBatch { revision: 9, events: vec![event(EventKind::Put, &kv("k", 3, 9))] };
    let mut shared_batch = SharedEventBatch::from_published(std::sync::Arc::new(batch));
    let mut lookup_count = 0;
    let prev_kv = Bytes::from(kv("k", 3, 8).encode_to_vec());
    let mut read_prev_kv = |key: &[u8], revision: i64| {
        assert_eq!((key, revision), (b"k".as_slice(), 8));
        lookup_count += 1;
        Ok(Some(prev_kv.clone()))
    };

    let event_without_prev = shared_batch.encode_event(0, false, &mut read_prev_kv).unwrap();
    let event_with_prev = shared_batch.encode_event(0, true, &mut read_prev_kv).unwrap();
    let cached_event = shared_batch.encode_event(0, true, &mut read_prev_kv).unwrap();

    assert_eq!(lookup_count, 1);
    assert_eq!(event_with_prev.as_ptr(), cached_event.as_ptr(), "the encoding must be shared");
    assert!(event_with_prev.len() > event_without_prev.len() + 300);
}
