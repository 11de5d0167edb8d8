//! The requests of an undo.

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_etcdutl::archive::Selector;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::Status;

use crate::error::Failure;
use crate::session::Session;

/// Keys of one read.
const PAGE_KEYS: i64 = 500;

pub(super) struct Cluster<'a> {
    pub(super) session: &'a Session,
    pub(super) client: Client,
}

impl Cluster<'_> {
    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
        Ok(self.session.with_command_timeout(self.client.kv().range(request)).await?.into_inner())
    }

    /// Returns the current revision, from a read of a key that the user may read.
    pub(super) async fn revision(&self, key: &[u8]) -> Result<i64, Failure> {
        let request = pb::RangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        Ok(self.range(request).await?.header.unwrap_or_default().revision)
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Failure> {
        let request = pb::RangeRequest { key: Bytes::copy_from_slice(key), ..Default::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Passes the selected keys of the cluster to `visit` while it returns true. Returns a header.
    pub(super) async fn scan(
        &self,
        selector: &Selector,
        mut visit: impl FnMut(KeyValue) -> bool,
    ) -> Result<pb::ResponseHeader, Failure> {
        let mut header = pb::ResponseHeader::default();
        for range in selector.ranges() {
            // Pages may have different revisions. Each write compares the revision of its own key.
            let mut request = pb::RangeRequest { limit: PAGE_KEYS, ..range };
            loop {
                let page = self.range(request.clone()).await?;
                header = page.header.unwrap_or(header);
                for kv in page.kvs {
                    request.key = [&kv.key[..], &[0]].concat().into();
                    if selector.has(&kv.key) && !visit(kv) {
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

    /// Puts a value or deletes the key, if it has the mod revision `seen`. Returns the new revision.
    pub(super) async fn replace(
        &self,
        key: &Bytes,
        seen: i64,
        value: Option<Bytes>,
    ) -> Result<Result<Option<i64>, Status>, Failure> {
        let compare = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(seen)),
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
        let response = self.session.with_command_timeout(call).await?.map(|it| it.into_inner());
        Ok(response.map(|it| it.succeeded.then(|| it.header.unwrap_or_default().revision)))
    }
}
