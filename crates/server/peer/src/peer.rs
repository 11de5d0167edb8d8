//! Another member, with its queues and its state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use http::Request;
use mainstay_events::Events;
use mainstay_member_runtime::peer_stats::PeerStats;
use mainstay_raft::{Message, MessageKind};
use mainstay_types::limits::PEER_PIPELINE_POSTS;
use mainstay_types::url::Origin;
use mainstay_types::{MemberId, ServerVersion};
use parking_lot::Mutex;

use crate::headers::identify_sender;
use crate::post_queue::PostQueue;
use crate::requests::client::{ConnectionPool, RequestBody};
use crate::shared::Shared;
use crate::status::{ConnectionStatus, Direction};
use crate::streams::StreamKind;
use crate::streams::queue::{Pushed, StreamQueue};
use crate::thread::Task;
use crate::url::Picker;

/// Another member.
pub(crate) struct Peer {
    pub(crate) id: MemberId,
    pub(crate) picker: Picker,
    pub(crate) status: ConnectionStatus,
    pub(crate) stats: Arc<PeerStats>,
    pub(crate) pool: ConnectionPool,
    /// Connections for queries, which run on a thread of their own.
    pub(crate) query_pool: ConnectionPool,
    apps: StreamQueue,
    plain: StreamQueue,
    /// Messages to send as POST requests.
    posts: PostQueue,
    tasks: Mutex<Vec<Task>>,
    /// When a dropped message was last logged.
    last_warned: Mutex<Option<Instant>>,
    /// Version that the peer has reported last.
    version: Mutex<Option<ServerVersion>>,
    /// Whether this member refuses to talk to the peer.
    refused: AtomicBool,
}

/// Result of sending a message to a peer.
pub(crate) enum Sent {
    /// The message is queued, and the caller must wake the returned connection.
    Queued(Option<Waker>),
    /// The queue is full, and the message is lost.
    Dropped,
}

impl Peer {
    /// Creates a peer without tasks. `posts` takes its messages for which no stream is open.
    pub(crate) fn new(
        id: MemberId,
        urls: &[String],
        stats: Arc<PeerStats>,
        posts: PostQueue,
        query_connections: usize,
        events: Events,
    ) -> Peer {
        Peer {
            id,
            picker: Picker::new(urls),
            status: ConnectionStatus::new(id, Arc::clone(&stats), events),
            stats,
            // One more for the prober.
            pool: ConnectionPool::new(PEER_PIPELINE_POSTS + 1),
            query_pool: ConnectionPool::new(query_connections),
            apps: StreamQueue::default(),
            plain: StreamQueue::default(),
            posts,
            tasks: Mutex::default(),
            last_warned: Mutex::default(),
            version: Mutex::default(),
            refused: AtomicBool::new(false),
        }
    }

    /// Ties `task` to the peer, so that it ends when the peer is stopped.
    pub(crate) fn attach_task(&self, task: Task) {
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Ends all tasks of the peer. Messages queued for a stream are still sent, and messages queued
    /// for a POST are lost.
    pub(crate) fn stop(&self) {
        for queue in [&self.apps, &self.plain] {
            if queue.is_attached() {
                self.status.stream_closed(Direction::Out);
            }
            queue.close();
        }
        self.tasks.lock().clear();
        self.status.clear_active();
        tracing::info!("remote-peer-id" = %self.id, "stopped remote peer");
    }

    /// Returns the queue of one of the peer's streams.
    pub(crate) fn stream_queue(&self, kind: StreamKind) -> &StreamQueue {
        match kind {
            StreamKind::App => &self.apps,
            StreamKind::Plain => &self.plain,
        }
    }

    /// Records the version that the peer has reported. Returns why this member must not talk to the
    /// peer, or `None` if it may.
    pub(crate) fn record_version(&self, shared: &Shared, version: ServerVersion) -> Option<String> {
        // The lock keeps an older verdict of another thread from overwriting this one.
        let mut recorded = self.version.lock();
        *recorded = Some(version);
        let why = shared.local().version_refusal(self.id, version);
        let before = self.refused.swap(why.is_some(), Ordering::AcqRel);
        drop(recorded);
        let why = why?;
        if !before || self.may_warn() {
            tracing::error!("remote-peer-id" = %self.id, "{why}");
        }
        Some(why)
    }

    /// Checks the peer's version again. If this member must not talk to the peer any more, ends its
    /// streams.
    pub(crate) fn recheck_version(&self, shared: &Shared) {
        let version = *self.version.lock();
        if let Some(version) = version
            && self.record_version(shared, version).is_some()
        {
            for queue in [&self.apps, &self.plain] {
                if queue.disconnect() {
                    self.status.stream_closed(Direction::Out);
                }
            }
        }
    }

    /// Returns whether nothing is sent to the peer, and nothing accepted from it.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused.load(Ordering::Acquire)
    }

    /// Adds a message to the first queue that is open for it (http.md 3.4).
    pub(crate) fn send(&self, message: Message) -> Sent {
        if self.is_refused() {
            return Sent::Dropped;
        }
        let mut message = message;
        let kind = message.kind;
        // A snapshot may be large and would block a stream for long.
        if kind != MessageKind::Snap {
            let queues = [(kind == MessageKind::App).then_some(&self.apps), Some(&self.plain)];
            for queue in queues.into_iter().flatten() {
                match queue.push(message) {
                    Pushed::Queued(waker) => return Sent::Queued(waker),
                    Pushed::Full => return self.dropped(kind),
                    Pushed::Detached(back) => message = back,
                }
            }
        }
        if self.posts.push(message) { Sent::Queued(None) } else { self.dropped(kind) }
    }

    /// Returns whether the streams of both kinds to the peer are attached.
    pub(crate) fn has_both_streams(&self) -> bool {
        self.apps.is_attached() && self.plain.is_attached()
    }

    fn dropped(&self, kind: MessageKind) -> Sent {
        self.stats.sent_failures.inc();
        if self.may_warn() {
            tracing::warn!(
                "message-type" = ?kind,
                "remote-peer-id" = %self.id,
                "remote-peer-active" = self.status.is_active(),
                "dropped internal Raft message since sending buffer is full"
            );
        }
        Sent::Dropped
    }

    /// Returns whether to log another dropped message: at most one line per second.
    pub(crate) fn may_warn(&self) -> bool {
        let mut complained = self.last_warned.lock();
        let may = complained.is_none_or(|last| last.elapsed() >= Duration::from_secs(1));
        if may {
            *complained = Some(Instant::now());
        }
        may
    }

    /// Creates a request with the headers that identify this member.
    pub(crate) fn request(
        shared: &Shared,
        origin: &Origin,
        method: http::Method,
        path: &str,
        body: RequestBody,
    ) -> Request<RequestBody> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = path.parse().expect("paths are made of plain words and numbers");
        let urls = &shared.options.peer_urls;
        identify_sender(request.headers_mut(), origin.host(), shared.me(), urls);
        request
    }
}
