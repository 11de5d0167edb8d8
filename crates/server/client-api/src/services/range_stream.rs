//! `RangeStream`, which sends the keys of a range in several messages.

use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use mainstay_apply::check;
use mainstay_apply::deferred::encode_length_prefix;
use mainstay_grpc::Status;
use mainstay_mvcc::RangeReply;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::{GRPC_OVERHEAD_BYTES, LARGE_RESPONSE_BYTES, SHARD_RANGE_KEYS_MAX};
use pb::range_request::SortTarget;

use super::Services;
use super::codec::decode;
use super::observation::CallObservation;
use super::range::{
    KVS_FIELD, encode_range, encoded_range_len, has_default_order, has_revision_filter,
};
use super::response_build::ResponseBuild;
use crate::api::{IntoStatus, RequestMessages, ResponseSink, RpcCall};
use crate::authz::{self, Authorized, Caller};
use crate::local_member::LocalMember;

/// Number of keys in the first chunk, as in etcd.
const FIRST_CHUNK_KEYS: i64 = 10;
/// Maximum number of keys per chunk. Even a tiny key has a memory overhead while it is read.
const CHUNK_KEYS_MAX: usize = 10_000;
/// The field of a `RangeStreamResponse` that holds its `RangeResponse`.
const RANGE_RESPONSE_FIELD: u32 = 1;
/// Room for `more` and `count`, which follow the pairs of the last chunk.
const LAST_FIELDS_BYTES_MAX: usize = 16;

/// The keys for one message.
struct Chunk {
    /// The `kvs` of a `RangeResponse`, in their wire format.
    pairs: BytesMut,
    key_count: usize,
    /// The other fields of that response.
    reply: RangeReply,
    /// The key with which the next chunk starts. `None` unless the response is in key order.
    next_key: Option<Bytes>,
}

impl Services {
    /// Serves RangeStream (etcd 3.7). All chunks share one revision; the last carries the header.
    pub(super) async fn range_stream(
        &self,
        caller: &Caller,
        call: &RpcCall,
        mut requests: impl RequestMessages,
        mut responses: impl ResponseSink,
    ) -> Result<(), Status> {
        let Some(request) = requests.next().await else { return Ok(()) };
        let request = request?;
        let mut observation = CallObservation::new(self, caller, call, &request);
        let request: pb::RangeRequest = decode(request)?;
        observation.set_range(&request);

        check::validate_range(&request).map_err(IntoStatus::into_status)?;
        if !has_default_order(&request) {
            return Err(unsupported_sort_error());
        }
        if has_revision_filter(&request) {
            let message = "RangeStream does not support revision filters";
            return Err(Status::unimplemented(message));
        }

        let caller = authz::confirm_read(self.member(), caller, request.serializable).await?;
        let request = self.authorize(&caller, request).await?;
        observation.mark_read_barrier_passed();

        let result =
            self.send_chunks(request, call, &mut responses, &mut observation.response_bytes).await;
        observation.finish(&result, 0);
        result
    }

    async fn send_chunks(
        &self,
        request: Authorized<pb::RangeRequest>,
        call: &RpcCall,
        responses: &mut impl ResponseSink,
        sent_bytes: &mut usize,
    ) -> Result<(), Status> {
        let mut remaining_keys = (request.limit > 0).then_some(request.limit);
        let max_request_bytes =
            self.member().options().max_request_bytes.max(GRPC_OVERHEAD_BYTES) as usize;
        let target_bytes = max_request_bytes.min(4 * LARGE_RESPONSE_BYTES);
        let mut keys_per_chunk = FIRST_CHUNK_KEYS;
        let mut chunk_request = Arc::new(request);
        let mut first_reply = None;

        loop {
            let limit = remaining_keys.unwrap_or(keys_per_chunk).min(keys_per_chunk);
            request_mut(&mut chunk_request)?.set_limit(limit);

            let Chunk { mut pairs, key_count, reply, next_key } =
                self.read_chunk(call, &chunk_request, target_bytes).await?;
            // The first chunk determines the revision of all further reads, and the count in the
            // last chunk.
            let RangeReply { revision, count, .. } = *first_reply.get_or_insert(reply.clone());
            if let Some(remaining_keys) = &mut remaining_keys {
                *remaining_keys -= key_count as i64;
            }

            if !reply.more || remaining_keys == Some(0) {
                encode_range(&mut pairs, None, &RangeReply { count, ..reply });
                *sent_bytes += pairs.len();
                send_message(call, responses, Some(&self.header_at(revision)), pairs).await;
                return Ok(());
            }

            // Each chunk is sorted on its own, so continuing after its last key would skip and
            // repeat keys (semantics 2.14).
            let next_key = next_key.ok_or_else(unsupported_sort_error)?;
            // Compute the number of keys that fills the target size. etcd only doubles the number
            // from chunk to chunk, which is slower because of the overhead per chunk (semantics
            // 2.15).
            keys_per_chunk =
                (key_count * target_bytes / pairs.len()).clamp(1, CHUNK_KEYS_MAX) as i64;
            *sent_bytes += pairs.len();
            send_message(call, responses, None, pairs).await;

            let revision =
                if chunk_request.revision > 0 { chunk_request.revision } else { revision };
            request_mut(&mut chunk_request)?.advance_to(next_key, revision);
        }
    }

    /// Returns fewer keys than the request's limit if their values are much larger than
    /// `target_bytes`.
    async fn read_chunk(
        &self,
        call: &RpcCall,
        request: &Arc<Authorized<pb::RangeRequest>>,
        target_bytes: usize,
    ) -> Result<Chunk, Status> {
        let request = Arc::clone(request);
        let protocol = call.protocol;
        let attempt = move |member: &LocalMember, build: &mut ResponseBuild| {
            if request.limit > SHARD_RANGE_KEYS_MAX || request.sort_target() != SortTarget::Key {
                build.require_read_pool()?;
            }
            let start = Instant::now();
            let (mut reply, mut chunks) = member.start_chunked_range(&request)?;
            let selected_keys = chunks.remaining_keys();
            let len = chunks.remaining_bytes().min(2 * target_bytes);
            if len >= LARGE_RESPONSE_BYTES {
                build.require_read_pool()?;
            }
            build.require_memory(protocol.response_memory_bytes(len, selected_keys))?;

            let mut pairs = BytesMut::with_capacity(len + LAST_FIELDS_BYTES_MAX);
            while chunks.remaining_keys() > 0 && pairs.len() < len {
                chunks.encode(KVS_FIELD, len - pairs.len(), &mut pairs)?;
            }
            reply.more |= chunks.remaining_keys() > 0;
            let key_count = selected_keys - chunks.remaining_keys();
            Ok((Chunk { pairs, key_count, reply, next_key: chunks.next_key() }, start))
        };

        let (chunk, _) = self.build_range(call, attempt).await?;
        Ok(chunk)
    }
}

/// Sends a `RangeStreamResponse`, whose `RangeResponse` consists of `header` and `other_fields`.
async fn send_message(
    call: &RpcCall,
    responses: &mut impl ResponseSink,
    header: Option<&pb::ResponseHeader>,
    other_fields: BytesMut,
) {
    let empty_reply = RangeReply::default();
    let len = encoded_range_len(header, &empty_reply) + other_fields.len();
    let mut head = BytesMut::new();
    encode_length_prefix(&mut head, RANGE_RESPONSE_FIELD, len);
    encode_range(&mut head, header, &empty_reply);

    let tail = call.client.charge_response(other_fields.freeze(), call.response_reservation.take());
    responses.send_parts(head.freeze(), tail.into()).await;
}

fn unsupported_sort_error() -> Status {
    Status::unimplemented("RangeStream does not support custom sort orders")
}

/// Returns mutable access to the request. Fails while a read still shares it.
fn request_mut(
    request: &mut Arc<Authorized<pb::RangeRequest>>,
) -> Result<&mut Authorized<pb::RangeRequest>, Status> {
    Arc::get_mut(request).ok_or_else(|| Status::internal("a piece is still being read"))
}
