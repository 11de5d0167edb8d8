//! The transport that the driver uses.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

use arc_swap::ArcSwap;
use mainstay_connections::LocalTask;
use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_member_runtime::{
    CallError, DbCopy, DbRequest, FetchError, FetchedDb, Identity, PeerCall, PendingAnswer,
    TermQuery, Transport,
};
use mainstay_membership::Membership;
use mainstay_raft::Message;
use mainstay_tls::{ClientTls, TlsError};
use mainstay_types::MemberId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::handlers::PeerHttp;
use crate::local_raft::LocalRaft;
use crate::options::Options;
use crate::peer::Sent;
use crate::peer_tasks;
use crate::requests::client::Dialer;
use crate::requests::{db_fetch, queries, snapshot_sender, term_query};
use crate::shared::{PeerTable, Shared};
use crate::thread::{ThreadHandle, TransportThread};
use crate::url::parse_peer_url;

/// Why the transport could not be started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The system refuses a thread or its runtime.
    #[error("cannot start the thread of the peer transport: {0}")]
    Thread(#[from] io::Error),
}

/// Transport that speaks etcd's peer protocol.
///
/// The transport is created before the member, which needs it to start. Until
/// [`PeerTransport::attach`] is called, it sends no message.
pub struct PeerTransport {
    shared: Arc<Shared>,
    /// The membership to follow once the member is attached.
    pending_membership: Mutex<Option<Arc<Membership>>>,
    running: Mutex<Option<ThreadHandle>>,
}

impl PeerTransport {
    /// Starts the transport's thread. `tls` holds the certificates for `https` URLs.
    ///
    /// # Errors
    /// When the certificates cannot be used, or the system refuses a thread.
    pub fn start(
        mut options: Options,
        tls: Option<ClientTls>,
    ) -> Result<Arc<PeerTransport>, StartError> {
        options.peer_urls.retain(|url| parse_peer_url(url).is_some());
        let (thread, running) = TransportThread::start("peer")?;
        let shared = Arc::new(Shared {
            dialer: Dialer::new(tls, &options),
            memory: mainstay_limits::memory::Client::new(&options.budget, "peers"),
            options,
            stats: Arc::default(),
            table: ArcSwap::from_pointee(PeerTable::default()),
            table_lock: Mutex::default(),
            thread,
            local: OnceLock::new(),
            stopping: AtomicBool::new(false),
            incoming_snapshots: AtomicUsize::new(0),
            db_exports: AtomicUsize::new(0),
        });
        let for_reload = Arc::clone(&shared);
        shared.thread.spawn_local(Box::new(|| {
            Box::pin(async move { for_reload.dialer.reload_certificates().await })
        }));
        Ok(Arc::new(PeerTransport {
            shared,
            pending_membership: Mutex::default(),
            running: Mutex::new(Some(running)),
        }))
    }

    /// Connects the transport to its member. Only the first call counts.
    pub fn attach(&self, local: Arc<dyn LocalRaft>) {
        let mut early = self.pending_membership.lock();
        if self.shared.local.set(local).is_ok()
            && let Some(membership) = early.take()
        {
            peer_tasks::update_members(&self.shared, &membership);
        }
    }

    /// Returns the handler for raft's paths on the peer listeners, see
    /// `Server::with_raft`.
    pub fn handler(&self) -> Arc<PeerHttp> {
        Arc::new(PeerHttp(Arc::clone(&self.shared)))
    }

    /// Returns the metrics about peers, for `/metrics`; see
    /// `Server::with_network`.
    pub fn stats(&self) -> Arc<NetworkStats> {
        Arc::clone(&self.shared.stats)
    }

    /// Runs a task on the transport's thread until the transport ends. The server of the peer
    /// listeners is such a task, see `Server::serve_on`.
    pub fn spawn_local(&self, task: LocalTask) {
        self.shared.thread.spawn_local(task);
    }

    /// Returns whether both streams to a member are attached. Until then, messages may be reordered
    /// or overflow the short queue of single requests.
    pub fn has_both_streams(&self, member: MemberId) -> bool {
        self.shared.table.load().peers.get(&member).is_some_and(|peer| peer.has_both_streams())
    }

    /// Ends every connection and the thread. Queued messages are lost.
    pub fn stop(&self) {
        let Some(running) = self.running.lock().take() else { return };
        self.shared.stopping.store(true, Ordering::Release);
        let changing = self.shared.table_lock.lock();
        let table = self.shared.table.swap(Arc::default());
        // Released first, because the transport's thread may need the lock before it ends.
        drop(changing);
        for peer in table.peers.values().chain(table.remotes.values()) {
            peer.stop();
        }
        running.stop();
    }
}

impl Drop for PeerTransport {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Transport for PeerTransport {
    fn send(&self, messages: Vec<Message>) {
        let table = self.shared.table.load();
        // Each sleeping stream is woken once, after all its messages are queued.
        let mut wakers: Vec<Waker> = Vec::new();
        let mut lost: Vec<MemberId> = Vec::new();
        for message in messages {
            let to = message.to;
            if to == MemberId::NONE {
                continue;
            }
            match table.find(to).map(|peer| peer.send(message)) {
                Some(Sent::Queued(waker)) => wakers.extend(waker),
                Some(Sent::Dropped) | None if !lost.contains(&to) => lost.push(to),
                Some(Sent::Dropped) | None => {}
            }
        }
        wakers.into_iter().for_each(Waker::wake);
        lost.into_iter().for_each(|member| self.shared.unreachable(member));
    }

    fn send_snapshot(&self, message: Message, db: Arc<dyn DbCopy>) {
        let report = snapshot_sender::SnapshotReportGuard::new(&self.shared, message.to);
        if let Some(peer) = self.shared.peer(message.to).filter(|peer| !peer.is_refused()) {
            let shared = Arc::clone(&self.shared);
            let sending = snapshot_sender::send(shared, Arc::clone(&peer), message, db, report);
            peer.attach_task(self.shared.thread.spawn(sending));
        }
    }

    fn update_members(&self, membership: &Arc<Membership>) {
        let mut early = self.pending_membership.lock();
        if self.shared.is_stopping() {
            return;
        }
        if self.shared.local.get().is_some() {
            peer_tasks::update_members(&self.shared, membership);
        } else {
            *early = Some(Arc::clone(membership));
        }
    }

    fn connected_for(&self, member: MemberId) -> Option<Duration> {
        self.shared.table.load().peers.get(&member)?.status.connected_for()
    }

    fn call(&self, to: MemberId, call: PeerCall) -> PendingAnswer {
        let (mut slot, answer) = oneshot::channel();
        let Some(peer) = self.shared.peer(to) else {
            // A cancelled caller has dropped its receiver.
            let _ = slot.send(Err(CallError::Unknown(to)));
            return answer;
        };
        let shared = Arc::clone(&self.shared);
        let asking = async move {
            let result = tokio::select! {
                result = queries::query(&shared, &peer, &call) => result,
                () = slot.closed() => return,
            };
            let _ = slot.send(result);
        };
        self.shared.thread.spawn_local(Box::new(|| Box::pin(asking)));
        answer
    }

    fn fetch_db(
        &self,
        ask: &DbRequest,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<FetchedDb, FetchError> {
        let (sender, pieces) = db_fetch::pieces();
        let shared = Arc::clone(&self.shared);
        let ask = ask.clone();
        let fetching = async move {
            let caller = query_client(&shared, ask.identity);
            db_fetch::DbFetcher { client: caller, request: &ask }.run(&sender).await;
        };
        self.shared.thread.spawn_local(Box::new(|| Box::pin(fetching)));
        db_fetch::write(pieces, sink)
    }

    fn query_terms(&self, ask: &TermQuery) -> term_query::TermReports {
        let (sender, answers) = oneshot::channel();
        let shared = Arc::clone(&self.shared);
        let asked = ask.clone();
        let asking = async move {
            let answers =
                term_query::query_all(&query_client(&shared, asked.identity), &asked).await;
            // The receiver waits below.
            let _ = sender.send(answers);
        };
        self.shared.thread.spawn_local(Box::new(|| Box::pin(asking)));
        let ended = |id| (id, Err(FetchError::NotYet("the transport has stopped".to_owned())));
        answers
            .blocking_recv()
            .unwrap_or_else(|_| ask.others.iter().map(|(id, _)| ended(*id)).collect())
    }
}

/// Returns the client for queries before this member runs.
fn query_client(shared: &Shared, identity: Identity) -> db_fetch::QueryClient<'_> {
    db_fetch::QueryClient { dialer: &shared.dialer, own_urls: &shared.options.peer_urls, identity }
}
