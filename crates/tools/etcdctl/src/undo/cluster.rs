//! The reads and conditional writes that an undo sends to the live cluster.

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_etcdutl::archive::KeySelector;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use crate::error::EtcdctlError;
use crate::session::Session;

/// Maximum number of keys per range request.
const PAGE_KEYS: i64 = 500;

pub(super) struct LiveCluster<'a> {
    pub(super) session: &'a Session,
    pub(super) client: Client,
}

impl LiveCluster<'_> {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, EtcdctlError> {
        Ok(self.session.with_command_timeout(self.client.kv().range(request)).await?.into_inner())
    }

    /// Returns the current revision. `key` can be any key that the user is permitted to read.
    pub(super) async fn revision(&self, key: &[u8]) -> Result<i64, EtcdctlError> {
        let request = pb::RangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        Ok(self.range(request).await?.header.unwrap_or_default().revision)
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, EtcdctlError> {
        let request = pb::RangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Calls `visit` for each selected key until it returns `false`. Returns the last header.
    pub(super) async fn scan(
        &self,
        selector: &KeySelector,
        mut visit: impl FnMut(KeyValue) -> bool,
    ) -> Result<pb::ResponseHeader, EtcdctlError> {
        let mut header = pb::ResponseHeader::default();
        for range in selector.ranges() {
            // Pages may be read at different revisions. This is safe because each write is
            // conditional on the mod revision of its own key.
            let mut request = pb::RangeRequest { limit: PAGE_KEYS, ..range };
            loop {
                let page = self.range(request.clone()).await?;
                header = page.header.unwrap_or(header);
                for kv in page.kvs {
                    request.key = [&kv.key[..], &[0]].concat().into();
                    if selector.matches(&kv.key) && !visit(kv) {
                        return Ok(header);
                    }
                }
                if !page.more {
                    break;
                }
            }
        }
        Ok(header)
    }

    /// Puts `value`, or deletes the key if it is `None`, provided that the key's mod revision is
    /// `expected_mod_revision`.
    ///
    /// Returns the revision of the write, or `None` if the key has changed. The inner error is
    /// the status of a failed RPC, and the outer error is the command timeout.
    pub(super) async fn compare_and_swap(
        &self,
        key: &Bytes,
        expected_mod_revision: i64,
        value: Option<Bytes>,
    ) -> Result<Result<Option<i64>, Status>, EtcdctlError> {
        let compare = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(expected_mod_revision)),
            range_end: Bytes::new(),
        };

        let key = key.clone();
        let request = Some(match value {
            Some(value) => Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }),
            None => {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
        });
        let success = vec![pb::RequestOp { request }];
        let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };

        let call = async { Ok(self.client.kv().txn(txn).await) };
        let result =
            self.session.with_command_timeout(call).await?.map(tonic::Response::into_inner);
        Ok(result.map(|response| {
            response.succeeded.then(|| response.header.unwrap_or_default().revision)
        }))
    }
}
