//! The `make-mirror` command, which copies keys to another cluster and then replicates changes.

use std::cell::Cell;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use mainstay_cli::etcdctl::MakeMirrorArgs;
use mainstay_client::Client;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::prefix_end;
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use tokio_stream::StreamExt as _;

use crate::error::{EtcdctlError, require_utf8};
use crate::output::print_line;
use crate::session::Session;
use crate::watch::{cancel_reason, detect_stale_token};

/// The number of keys per range request during the initial copy, as in the Go client.
const PAGE_SIZE: i64 = 1_000;
/// How often the number of mirrored changes is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) async fn run_make_mirror(
    session: &Session,
    args: &MakeMirrorArgs,
) -> Result<(), EtcdctlError> {
    let [destination_endpoints] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args("make-mirror takes one destination argument"));
    };
    let prefix = args.prefix.as_bytes();
    let destination_prefix = match (args.dest_prefix.as_bytes(), args.no_dest_prefix) {
        (b"", true) => b"",
        (_, true) => {
            return Err(EtcdctlError::bad_args(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }
        (b"", false) => prefix,
        (destination_prefix, false) => destination_prefix,
    };

    let destination_session =
        session.for_mirror_destination(require_utf8(destination_endpoints)?, args).await?;
    let source = session.connect_to_cluster().await?;
    let destination = destination_session.connect_to_cluster().await?;
    let mirror = Mirror {
        args,
        source_session: session,
        destination_session,
        prefix,
        destination_prefix,
        written_count: Cell::new(0),
    };

    tokio::select! {
        result = mirror.run(&source, &destination) => result,
        () = mirror.report_progress() => Ok(()),
    }
}

/// The state of a running `make-mirror` command.
struct Mirror<'a> {
    args: &'a MakeMirrorArgs,
    source_session: &'a Session,
    destination_session: Session,
    /// Prefix of the keys to copy.
    prefix: &'a [u8],
    /// Prefix that replaces `prefix` at the destination.
    destination_prefix: &'a [u8],
    /// The number of puts and deletes written to the destination so far.
    written_count: Cell<usize>,
}

impl Mirror<'_> {
    async fn run(&self, source: &Client, destination: &Client) -> Result<(), EtcdctlError> {
        let mut next_revision = self.args.rev;
        if next_revision <= 1 {
            next_revision = self.copy_existing_keys(source, destination).await? + 1;
        }

        loop {
            let stream_error = self.copy_changes(source, destination, &mut next_revision).await?;
            if !self.source_session.can_resume(source, &stream_error).await {
                return Err(stream_error.into());
            }
        }
    }

    async fn report_progress(&self) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            print_line(&self.written_count.get().to_string());
        }
    }

    /// Returns the first key and the range end of the keys to mirror.
    fn source_range(&self) -> (Bytes, Bytes) {
        match self.prefix {
            b"" => (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
            prefix => (Bytes::copy_from_slice(prefix), prefix_end(prefix)),
        }
    }

    /// Copies all keys, reading them at a single revision, and returns that revision.
    async fn copy_existing_keys(
        &self,
        source: &Client,
        destination: &Client,
    ) -> Result<i64, EtcdctlError> {
        let (key, range_end) = self.source_range();
        let mut request =
            pb::RangeRequest { key, range_end, limit: PAGE_SIZE, ..Default::default() };
        loop {
            let read_page = async || source.kv().range(request.clone()).await;
            let page = self.source_session.retry(source, read_page).await?.into_inner();

            // Later pages are read at the revision of the first, starting just after the last key.
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            if let Some(last_kv) = page.kvs.last() {
                request.key = [&last_kv.key[..], &[0]].concat().into();
            }

            for kv in page.kvs {
                self.write_changes(destination, vec![self.build_put_op(kv)]).await?;
            }
            if !page.more {
                return Ok(request.revision);
            }
        }
    }

    /// Mirrors changes from a single watch stream, starting at `next_revision` and advancing it.
    /// Returns the status with which the stream broke.
    async fn copy_changes(
        &self,
        source: &Client,
        destination: &Client,
        next_revision: &mut i64,
    ) -> Result<tonic::Status, EtcdctlError> {
        let (key, range_end) = self.source_range();
        let create_request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: *next_revision,
            ..Default::default()
        };
        let request =
            pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
        // Keep the request stream open, because closing it would cancel the watch.
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut responses = match source.watch().watch(requests).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return Ok(status),
        };

        let max_txn_ops = usize::try_from(self.args.max_txn_ops).unwrap_or(usize::MAX);
        loop {
            let response = match responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Ok(tonic::Status::unavailable("the member closed the stream")),
                Err(status) => return Ok(status),
            };
            if let Some(status) = detect_stale_token(source, &response).await {
                return Ok(status);
            }
            if response.canceled {
                return Err(EtcdctlError::general(cancel_reason(&response)));
            }

            // Each source revision becomes one transaction, unless it exceeds `--max-txn-ops`.
            let event_revision =
                |event: &mvccpb::Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            for events in response.events.chunk_by(|a, b| event_revision(a) == event_revision(b)) {
                for batch in events.chunks(max_txn_ops.max(1)) {
                    let changes =
                        batch.iter().filter_map(|event| self.event_to_op(event)).collect();
                    self.write_changes(destination, changes).await?;
                }
                *next_revision = event_revision(&events[0]) + 1;
            }
        }
    }

    fn destination_key(&self, key: &Bytes) -> Bytes {
        let suffix = &key[self.prefix.len().min(key.len())..];
        [self.destination_prefix, suffix].concat().into()
    }

    fn build_put_op(&self, kv: mvccpb::KeyValue) -> pb::RequestOp {
        let key = self.destination_key(&kv.key);
        let value = kv.value;
        let put_request = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put_request)) }
    }

    fn event_to_op(&self, event: &mvccpb::Event) -> Option<pb::RequestOp> {
        let kv = event.kv.clone()?;
        if event.r#type != mvccpb::event::EventType::Delete as i32 {
            return Some(self.build_put_op(kv));
        }
        let delete_request =
            pb::DeleteRangeRequest { key: self.destination_key(&kv.key), ..Default::default() };
        Some(pb::RequestOp { request: Some(Request::RequestDeleteRange(delete_request)) })
    }

    /// Writes changes in one transaction. A retry may write them twice, which is harmless because
    /// the mirror is the only writer.
    async fn write_changes(
        &self,
        destination: &Client,
        changes: Vec<pb::RequestOp>,
    ) -> Result<(), EtcdctlError> {
        let count = changes.len();
        let txn = pb::TxnRequest { success: changes, ..Default::default() };
        self.destination_session
            .retry(destination, async || destination.kv().txn(txn.clone()).await)
            .await?;
        self.written_count.set(self.written_count.get() + count);
        Ok(())
    }
}
