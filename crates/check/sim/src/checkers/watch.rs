//! Checks the streams of a watching client against the watch protocol, whose rules are in
//! `mainstay-watch-protocol`. Each stream resumes where the previous one ended.

use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_types::{KeyRange, MemberId};
use mainstay_watch::{
    CreateWatcher, WatchFilters, WatchReply, WatchResponseBody, WatchResponseHeader,
};
use mainstay_watch_protocol::{Server, StoreHistory, StreamChecker};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

/// The ID that a member assigns to the only watcher of a stream.
const WATCH_ID: i64 = 0;
/// Size at which responses are split for a watcher that allows it.
const FRAGMENT_BYTES: usize = 200;

/// Tracks which events one client has received, across all of its successive watch streams.
#[derive(Debug)]
pub(crate) struct WatchChecker {
    /// The request for the next stream. Its start revision follows the responses.
    pub(crate) request: pb::WatchCreateRequest,
    /// The checker of the latest stream, unless a compaction has canceled its watcher.
    stream: Option<StreamChecker>,
    pub(crate) event_count: u64,
}

/// State of a watch stream after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WatchStreamState {
    Open,
    /// A compaction has canceled the watcher, which must be created again.
    Compacted,
    /// The member has closed the stream, which must be resumed.
    Moved,
}

impl WatchChecker {
    pub(crate) fn new(request: pb::WatchCreateRequest) -> WatchChecker {
        WatchChecker { request, stream: None, event_count: 0 }
    }

    /// Begins to check a new stream, and returns its create request.
    pub(crate) fn begin_stream(&mut self) -> CreateWatcher {
        let request = &self.request;
        let stream = self.stream.insert(StreamChecker::new(Server::Mainstay));
        stream.record_request(RequestUnion::CreateRequest(request.clone()));

        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        CreateWatcher {
            range: KeyRange::from_wire(request.key.clone(), request.range_end.clone()),
            start_revision: request.start_revision,
            filters: WatchFilters {
                no_put: has_filter(FilterType::Noput),
                no_delete: has_filter(FilterType::Nodelete),
            },
            prev_kv: request.prev_kv,
            progress_notify: request.progress_notify,
            fragment: request.fragment,
            watch_id: request.watch_id,
        }
    }

    pub(crate) fn record_progress_request(&mut self) {
        let stream = self.stream.as_mut().expect("the client has a stream");
        stream.record_request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    pub(crate) fn check_response(
        &mut self,
        history: &StoreHistory,
        member: MemberId,
        response: &WatchReply,
    ) -> WatchStreamState {
        if response.body == WatchResponseBody::Moved {
            self.check_move(member, response.revision);
            return WatchStreamState::Moved;
        }

        let stream = self.stream.as_mut().expect("the client has a stream");
        response.for_each_message(WatchResponseHeader::default(), FRAGMENT_BYTES, |message| {
            let mut bytes = Vec::with_capacity(message.encoded_len());
            message.encode(&mut bytes);
            let message = pb::WatchResponse::decode(bytes::Bytes::from(bytes));
            let message = message.expect("the hub encodes responses");
            if let Err(violation) = stream.check_response(history, &message) {
                panic!("{member} breaks the watch protocol: {violation}");
            }
        });
        self.event_count += response.events().len() as u64;

        if let WatchResponseBody::Compacted(revision) = response.body {
            self.request.start_revision = revision;
            self.stream = None;
            return WatchStreamState::Compacted;
        }
        self.request.start_revision = stream.next_revision(WATCH_ID).expect("the watcher exists");
        WatchStreamState::Open
    }

    /// Checks that the client can resume after `revision`, at which `member` closes the stream.
    fn check_move(&self, member: MemberId, revision: i64) {
        assert!(self.request.progress_notify, "{member} moves a watcher without progress_notify");
        let start_revision = self.request.start_revision;
        assert!(
            start_revision > revision,
            "{member} moves a watcher at {revision}, which resumes at {start_revision}"
        );
    }

    /// Returns whether the client has received all events of its range.
    pub(crate) fn is_up_to_date(&self, history: &StoreHistory) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.check_complete(history).is_ok())
    }
}
