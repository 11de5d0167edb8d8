//! Fuzzes the small encodings: revisions, key-values, configuration changes, IDs and versions.

use bytes::Bytes;
use mainstay_backend::{KeyValueRef, decode_revision, encode_key_value, encode_revision};
use mainstay_membership::parse_member_id;
use mainstay_proto::{Message as _, mvccpb, raftpb};
use mainstay_raft::{ConfChange, ConfChangeKind, ConfChangeV2};
use mainstay_types::{MemberId, Revision, Version};

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "encodings", seed_inputs, run_input };

fn seed_inputs() -> Vec<Vec<u8>> {
    let kv = KeyValueRef {
        key: b"key",
        create_revision: 2,
        mod_revision: 300,
        version: 7,
        value: b"value",
        lease: -1,
    };
    let change = ConfChange {
        id: 1,
        kind: ConfChangeKind::AddLearnerNode,
        node: MemberId(u64::MAX),
        context: Bytes::from_static(b"{}"),
    };

    let make_seed = |mode: u8, bytes: &[u8]| [&[mode], bytes].concat();
    vec![
        make_seed(0, &encode_revision(Revision::new(5, 1), true)),
        make_seed(1, &encode_key_value(&kv)),
        make_seed(2, &change.encode()),
        make_seed(2, &ConfChangeV2::from(change).encode()),
        make_seed(3, b"8e9e05c52164694d"),
        make_seed(3, b"3.5.16"),
    ]
}

fn run_input(input: &[u8]) -> u64 {
    let mut outcome = OutcomeHasher::default();
    let Some((mode, bytes)) = input.split_first() else { return 0 };
    outcome.add(u64::from(mode % 4));

    match mode % 4 {
        0 => check_revision(bytes, &mut outcome),
        1 => check_key_value(bytes, &mut outcome),
        2 => check_conf_change(bytes, &mut outcome),
        _ => {
            let text = String::from_utf8_lossy(bytes);
            outcome.add(u64::from(parse_member_id(&text).is_some()));
            if let Ok(version) = text.parse::<Version>() {
                assert_eq!(version.to_string().parse(), Ok(version));
                outcome.add(1);
            }
        }
    }
    outcome.finish()
}

fn check_revision(bytes: &[u8], outcome: &mut OutcomeHasher) {
    match decode_revision(bytes) {
        Ok((revision, is_tombstone)) => {
            assert_eq!(
                encode_revision(revision, is_tombstone),
                bytes,
                "the encoding is not canonical"
            );
            outcome.add(u64::from(is_tombstone));
        }
        Err(error) => outcome.add_text(&error.to_string()),
    }
}

/// Compares the handwritten `KeyValue` decoder with prost's. If both accept the input, they must
/// agree on every field.
fn check_key_value(bytes: &[u8], outcome: &mut OutcomeHasher) {
    let kv = KeyValueRef::decode(bytes);
    outcome.add(u64::from(kv.is_some()));
    let Ok(prost_kv) = mvccpb::KeyValue::decode(bytes) else { return };
    outcome.add(1);
    let Some(kv) = kv else {
        // prost also accepts the deprecated group wire types, which etcd never writes.
        return;
    };

    assert_eq!((kv.key, kv.value), (&prost_kv.key[..], &prost_kv.value[..]));
    let numeric_fields = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
    assert_eq!(
        numeric_fields,
        (prost_kv.create_revision, prost_kv.mod_revision, prost_kv.version, prost_kv.lease)
    );

    let encoded_kv = encode_key_value(&kv);
    assert_eq!(KeyValueRef::decode(&encoded_kv), Some(kv));
    assert_eq!(encoded_kv, prost_kv.encode_to_vec(), "the encoding differs from prost's");
}

fn check_conf_change(bytes: &[u8], outcome: &mut OutcomeHasher) {
    let data = Bytes::copy_from_slice(bytes);
    if let Ok(change) = ConfChange::decode(&data) {
        assert_eq!(ConfChange::decode(&change.encode()).as_ref(), Ok(&change));
        outcome.add(2);
        if let Ok(prost_change) = raftpb::ConfChange::decode(bytes) {
            assert_eq!(prost_change.node_id.unwrap_or(0), change.node.0);
        }
    }

    if let Ok(change) = ConfChangeV2::decode(&data) {
        assert_eq!(ConfChangeV2::decode(&change.encode()).as_ref(), Ok(&change));
        outcome.add(3);
    }
}
