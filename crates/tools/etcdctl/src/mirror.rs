//! Command `make-mirror`: copies the keys of one cluster to another, and then every change.

use std::cell::Cell;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use mainstay_client::Client;
use mainstay_proto::{etcdserverpb as pb, mvccpb};
use mainstay_types::prefix_end;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use tokio_stream::StreamExt as _;

use crate::error::{Failure, text};
use crate::output::print_line;
use crate::session::Session;
use crate::watch::{cancel_reason, stale_token};
use mainstay_cli::etcdctl::MakeMirror;

/// Keys per read (Go's client).
const PAGE: i64 = 1_000;
/// Interval of the line with the number of written changes.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) async fn make_mirror(session: &Session, line: &MakeMirror) -> Result<(), Failure> {
    let [destination] = line.args.as_slice() else {
        return Err(Failure::bad_args("make-mirror takes one destination argument"));
    };
    let prefix = line.prefix.as_bytes();
    let other = match (line.dest_prefix.as_bytes(), line.no_dest_prefix) {
        (b"", true) => b"",
        (_, true) => {
            return Err(Failure::bad_args(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }
        (b"", false) => prefix,
        (other, false) => other,
    };
    let to = session.destination(text(destination)?, line).await?;
    let source = session.client().await?;
    let target = to.client().await?;
    let mirror = Mirror {
        line,
        from: session,
        to,
        prefix,
        destination_prefix: other,
        written: Cell::new(0),
    };
    tokio::select! {
        ended = mirror.run(&source, &target) => ended,
        () = mirror.print_written() => Ok(()),
    }
}

struct Mirror<'a> {
    line: &'a MakeMirror,
    from: &'a Session,
    to: Session,
    /// Prefix of the keys to copy.
    prefix: &'a [u8],
    /// Prefix that replaces `prefix` at the destination.
    destination_prefix: &'a [u8],
    written: Cell<usize>,
}

impl Mirror<'_> {
    async fn run(&self, source: &Client, target: &Client) -> Result<(), Failure> {
        let mut next = self.line.rev;
        if next <= 1 {
            next = self.copy(source, target).await? + 1;
        }
        loop {
            let broken = self.copy_changes(source, target, &mut next).await?;
            if !self.from.can_resume(source, &broken).await {
                return Err(broken.into());
            }
        }
    }

    async fn print_written(&self) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            print_line(&self.written.get().to_string());
        }
    }

    /// Returns the first key and the range end of the keys to mirror.
    fn range(&self) -> (Bytes, Bytes) {
        match self.prefix {
            b"" => (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
            prefix => (Bytes::copy_from_slice(prefix), prefix_end(prefix)),
        }
    }

    /// Copies all keys at one revision, and returns this revision.
    async fn copy(&self, source: &Client, target: &Client) -> Result<i64, Failure> {
        let (key, range_end) = self.range();
        let mut request = pb::RangeRequest { key, range_end, limit: PAGE, ..Default::default() };
        loop {
            let page = self.from.retry(source, async || {
                source.kv().range(request.clone()).await.map(tonic::Response::into_inner)
            });
            let page = page.await?;
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            if let Some(last) = page.kvs.last() {
                request.key = [&last.key[..], &[0]].concat().into();
            }
            for kv in page.kvs {
                self.write(target, vec![self.put(kv)]).await?;
            }
            if !page.more {
                return Ok(request.revision);
            }
        }
    }

    /// Writes the changes from revision `next` on over one connection, and returns why the
    /// connection ended.
    async fn copy_changes(
        &self,
        source: &Client,
        target: &Client,
        next: &mut i64,
    ) -> Result<tonic::Status, Failure> {
        let (key, range_end) = self.range();
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: *next, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The watch ends when its request stream does, so the stream stays open.
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut changes = match source.watch().watch(requests).await {
            Ok(changes) => changes.into_inner(),
            Err(status) => return Ok(status),
        };
        let most = usize::try_from(self.line.max_txn_ops).unwrap_or(usize::MAX);
        loop {
            let answer = match changes.message().await {
                Ok(Some(answer)) => answer,
                Ok(None) => return Ok(tonic::Status::unavailable("the member closed the stream")),
                Err(status) => return Ok(status),
            };
            if let Some(status) = stale_token(source, &answer).await {
                return Ok(status);
            }
            if answer.canceled {
                return Err(Failure::error(cancel_reason(&answer)));
            }
            let revision =
                |event: &mvccpb::Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            for events in answer.events.chunk_by(|a, b| revision(a) == revision(b)) {
                for events in events.chunks(most.max(1)) {
                    let changes = events.iter().filter_map(|event| self.change(event)).collect();
                    self.write(target, changes).await?;
                }
                *next = revision(&events[0]) + 1;
            }
        }
    }

    fn key(&self, key: &Bytes) -> Bytes {
        [self.destination_prefix, &key[self.prefix.len().min(key.len())..]].concat().into()
    }

    fn put(&self, kv: mvccpb::KeyValue) -> pb::RequestOp {
        let key = self.key(&kv.key);
        let value = kv.value;
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(Op::RequestPut(put)) }
    }

    fn change(&self, event: &mvccpb::Event) -> Option<pb::RequestOp> {
        let kv = event.kv.clone()?;
        if event.r#type != mvccpb::event::EventType::Delete as i32 {
            return Some(self.put(kv));
        }
        let delete = pb::DeleteRangeRequest { key: self.key(&kv.key), ..Default::default() };
        Some(pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) })
    }

    /// Writes changes in one transaction. A retry may write them twice, which is harmless because
    /// the mirror is the only writer.
    async fn write(&self, target: &Client, changes: Vec<pb::RequestOp>) -> Result<(), Failure> {
        let count = changes.len();
        let txn = pb::TxnRequest { success: changes, ..Default::default() };
        self.to.retry(target, async || target.kv().txn(txn.clone()).await).await?;
        self.written.set(self.written.get() + count);
        Ok(())
    }
}
