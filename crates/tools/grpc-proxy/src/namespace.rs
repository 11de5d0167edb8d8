//! `--namespace`: restricts clients to the keys under a prefix, and hides that prefix from them.
//!
//! The rules match etcd's `clientv3/namespace`: the prefix is added to the keys, ranges and
//! comparisons in requests, and removed from responses. As in etcd, locks and elections ignore
//! the namespace.

use bytes::{BufMut as _, Bytes, BytesMut};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::prefix_end;
use pb::request_op::Request;
use pb::response_op::Response;

/// The special `range_end` that means no upper bound.
const UNBOUNDED_RANGE_END: &[u8] = &[0];

/// The prefix that is added to all keys. An empty prefix leaves them unchanged.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace(pub(crate) Bytes);

impl Namespace {
    /// Returns whether clients see all keys.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the prefix to a key.
    pub(crate) fn prefix_key(&self, key: &Bytes) -> Bytes {
        if self.is_empty() {
            return key.clone();
        }

        let mut prefixed_key = BytesMut::with_capacity(self.0.len() + key.len());
        prefixed_key.put_slice(&self.0);
        prefixed_key.put_slice(key);
        prefixed_key.freeze()
    }

    /// Adds the prefix to a range end. An unbounded range is limited to the end of the namespace.
    fn prefix_range_end(&self, end: &Bytes) -> Bytes {
        if self.is_empty() || end.is_empty() {
            end.clone()
        } else if end == UNBOUNDED_RANGE_END {
            prefix_end(&self.0)
        } else {
            self.prefix_key(end)
        }
    }

    /// Adds the prefix to a range.
    pub(crate) fn prefix_range(&self, key: &mut Bytes, end: &mut Bytes) {
        *key = self.prefix_key(key);
        *end = self.prefix_range_end(end);
    }

    /// Adds the prefix to all keys of a transaction.
    pub(crate) fn prefix_txn(&self, txn: &mut pb::TxnRequest) {
        for compare in &mut txn.compare {
            self.prefix_range(&mut compare.key, &mut compare.range_end);
        }

        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => {
                    self.prefix_range(&mut range.key, &mut range.range_end);
                }
                Some(Request::RequestPut(put)) => put.key = self.prefix_key(&put.key),
                Some(Request::RequestDeleteRange(delete)) => {
                    self.prefix_range(&mut delete.key, &mut delete.range_end);
                }
                Some(Request::RequestTxn(txn)) => self.prefix_txn(txn),
                None => {}
            }
        }
    }

    /// Removes the prefix from the keys of a response.
    pub(crate) fn strip_kvs<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for kv in kvs {
            if kv.key.starts_with(&self.0) {
                kv.key = kv.key.slice(self.0.len()..);
            }
        }
    }

    /// Removes the prefix from all keys in a transaction's response.
    pub(crate) fn strip_txn(&self, txn: &mut pb::TxnResponse) {
        for op in &mut txn.responses {
            match &mut op.response {
                Some(Response::ResponseRange(range)) => self.strip_kvs(&mut range.kvs),
                Some(Response::ResponsePut(put)) => self.strip_kvs(&mut put.prev_kv),
                Some(Response::ResponseDeleteRange(delete)) => self.strip_kvs(&mut delete.prev_kvs),
                Some(Response::ResponseTxn(txn)) => self.strip_txn(txn),
                None => {}
            }
        }
    }

    /// Drops a lease's keys that are outside the namespace, and removes the prefix from the rest.
    pub(crate) fn strip_keys(&self, keys: &mut Vec<Bytes>) {
        keys.retain(|key| key.starts_with(&self.0));
        for key in keys {
            *key = key.slice(self.0.len()..);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mainstay_proto::descriptors::descriptor_pool;
    use mainstay_proto::reflect::{Kind, MessageDescriptor};

    use super::*;

    /// The fields in which the proxy adds or removes the prefix.
    const TRANSLATED_FIELDS: &[&str] = &[
        "Compare.key",
        "Compare.range_end",
        "DeleteRangeRequest.key",
        "DeleteRangeRequest.range_end",
        "DeleteRangeResponse.prev_kvs",
        "Event.kv",
        "Event.prev_kv",
        "KeyValue.key",
        "LeaseTimeToLiveResponse.keys",
        "PutRequest.key",
        "PutResponse.prev_kv",
        "RangeRequest.key",
        "RangeRequest.range_end",
        "RangeResponse.kvs",
        "RequestOp.request_delete_range",
        "RequestOp.request_put",
        "RequestOp.request_range",
        "RequestOp.request_txn",
        "ResponseOp.response_delete_range",
        "ResponseOp.response_put",
        "ResponseOp.response_range",
        "ResponseOp.response_txn",
        "TxnRequest.compare",
        "TxnRequest.failure",
        "TxnRequest.success",
        "TxnResponse.responses",
        "WatchCreateRequest.key",
        "WatchCreateRequest.range_end",
        "WatchRequest.create_request",
        "WatchResponse.events",
    ];

    /// The fields whose type could hold a key, but that need no translation.
    const UNTRANSLATED_FIELDS: &[&str] = &[
        "Compare.value",
        "KeyValue.value",
        "LeaseLeasesResponse.leases",
        "PutRequest.value",
        // The proxy rejects this RPC.
        "RangeStreamResponse.range_response",
        "WatchRequest.cancel_request",
        "WatchRequest.progress_request",
    ];

    /// Collects the fields of type bytes or message, at any depth, except for headers.
    fn collect_possible_key_fields(message: &MessageDescriptor, names: &mut BTreeSet<String>) {
        for field in message.fields() {
            let kind = field.kind();
            if field.name() == "header" || !matches!(kind, Kind::Bytes | Kind::Message(_)) {
                continue;
            }

            let is_new = names.insert(format!("{}.{}", message.name(), field.name()));
            if is_new && let Kind::Message(nested_message) = kind {
                collect_possible_key_fields(&nested_message, names);
            }
        }
    }

    /// A new field with an untranslated key would let clients leave their namespace.
    #[test]
    fn every_field_that_could_hold_a_key_is_classified() {
        let mut names = BTreeSet::new();
        for service_name in ["etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease"] {
            let service = descriptor_pool().get_service_by_name(service_name).unwrap();
            for method in service.methods() {
                collect_possible_key_fields(&method.input(), &mut names);
                collect_possible_key_fields(&method.output(), &mut names);
            }
        }

        for name in TRANSLATED_FIELDS.iter().chain(UNTRANSLATED_FIELDS) {
            assert!(names.remove(*name), "{name} does not exist");
        }
        assert!(names.is_empty(), "decide whether the namespace applies to {names:?}");
    }

    #[test]
    fn prefixed_range_stays_within_namespace() {
        let apply_namespace = |prefix: &'static [u8], key: &'static [u8], end: &'static [u8]| {
            let mut key = Bytes::from_static(key);
            let mut end = Bytes::from_static(end);
            Namespace(prefix.into()).prefix_range(&mut key, &mut end);
            (key.to_vec(), end.to_vec())
        };

        assert_eq!(apply_namespace(b"a/", b"k", b""), (b"a/k".to_vec(), vec![]));
        assert_eq!(apply_namespace(b"a/", b"k", b"l"), (b"a/k".to_vec(), b"a/l".to_vec()));
        assert_eq!(apply_namespace(b"a/", b"k", b"\0"), (b"a/k".to_vec(), b"a0".to_vec()));
        assert_eq!(apply_namespace(b"a\xff", b"k", b"\0"), (b"a\xffk".to_vec(), b"b".to_vec()));
        assert_eq!(
            apply_namespace(b"\xff\xff", b"", b"\0"),
            (b"\xff\xff".to_vec(), b"\0".to_vec())
        );
        assert_eq!(apply_namespace(b"", b"k", b"\0"), (b"k".to_vec(), b"\0".to_vec()));
    }

    #[test]
    fn strip_keys_drops_lease_keys_outside_namespace() {
        let mut keys = ["a/1", "b/2", "a", "a/"].map(Bytes::from).to_vec();
        Namespace("a/".into()).strip_keys(&mut keys);
        assert_eq!(keys, ["1", ""]);
    }
}
