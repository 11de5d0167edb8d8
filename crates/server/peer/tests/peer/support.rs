//! Fake members that record calls, and listeners for them.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mainstay_connections::RaftHttpHandler as _;
use mainstay_member_runtime::{DbCopy, DbExport, TermReport, Transport as _};
use mainstay_membership::{Member, Membership};
use mainstay_peer::{
    DbExportFuture, IncomingSnapshot, LocalRaft, Options, PeerHttp, PeerTransport, ReceiveError,
    TermReportFuture, Unavailable,
};
use mainstay_raft::{Entry, Message, MessageKind};
use mainstay_testing::free_ports;
use mainstay_tls::ClientTls;
use mainstay_types::{ClusterId, Index, MemberId, ServerVersion, Term};
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

pub(crate) use mainstay_testing::TIMEOUT;

pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);

/// Calls that a fake member has recorded.
#[derive(Default)]
pub(crate) struct Recorded {
    pub(crate) messages: Vec<Message>,
    pub(crate) unsent: Vec<Message>,
    pub(crate) unreachable: Vec<MemberId>,
    pub(crate) gone: Vec<MemberId>,
    pub(crate) snapshots_sent: Vec<(MemberId, bool)>,
    /// Number of files that began to arrive.
    pub(crate) begun: usize,
    /// Files that arrived completely.
    pub(crate) files: Vec<Vec<u8>>,
    /// Number of files that were discarded.
    pub(crate) discarded: usize,
    pub(crate) reported_removed: bool,
}

/// A fake member.
pub(crate) struct FakeMember {
    member: MemberId,
    cluster: ClusterId,
    seen: Arc<(Mutex<Recorded>, Condvar)>,
    pub(crate) removed: Mutex<BTreeSet<MemberId>>,
    /// Whether the member refuses messages and files.
    pub(crate) full: AtomicBool,
    pub(crate) batches: AtomicUsize,
    /// Whether the member refuses to talk to its peers.
    pub(crate) refuses_peers: AtomicBool,
    /// The leader, and the last applied entry.
    pub(crate) standing: Mutex<(MemberId, Index)>,
    /// The db that the member gives away, and the term of its last entry.
    pub(crate) offer: Mutex<Option<(Arc<dyn DbCopy>, Term)>>,
    /// The member's answer to a query for its term.
    pub(crate) term: Mutex<Option<TermReport>>,
}

impl FakeMember {
    pub(crate) fn new(member: u64, cluster: ClusterId) -> Arc<FakeMember> {
        Arc::new(FakeMember {
            member: MemberId(member),
            cluster,
            seen: Arc::default(),
            removed: Mutex::default(),
            full: AtomicBool::new(false),
            batches: AtomicUsize::new(0),
            refuses_peers: AtomicBool::new(false),
            standing: Mutex::default(),
            offer: Mutex::default(),
            term: Mutex::default(),
        })
    }

    fn record(&self, change: impl FnOnce(&mut Recorded)) {
        change(&mut self.seen.0.lock());
        self.seen.1.notify_all();
    }

    /// Waits until `holds` returns a value.
    #[track_caller]
    pub(crate) fn wait_until<T>(&self, mut holds: impl FnMut(&mut Recorded) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut seen = self.seen.0.lock();
        loop {
            if let Some(found) = holds(&mut seen) {
                return found;
            }
            let late = self.seen.1.wait_until(&mut seen, deadline).timed_out();
            assert!(!late, "what was waited for has not come");
        }
    }

    /// Takes the next `count` messages.
    #[track_caller]
    pub(crate) fn take(&self, count: usize) -> Vec<Message> {
        self.wait_until(|seen| {
            let whole = seen.messages.len() >= count;
            whole.then(|| seen.messages.drain(..count).collect())
        })
    }
}

fn failure(why: &str) -> Unavailable {
    mainstay_member_runtime::RequestError::Storage(why.to_owned()).into()
}

impl LocalRaft for FakeMember {
    fn member(&self) -> MemberId {
        self.member
    }

    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn version_refusal(&self, member: MemberId, version: ServerVersion) -> Option<String> {
        let shuns = self.refuses_peers.load(Ordering::SeqCst);
        shuns.then(|| format!("not with {member}, which runs {version}"))
    }

    fn leader_and_applied(&self) -> (MemberId, Index) {
        *self.standing.lock()
    }

    fn export_db(&self) -> DbExportFuture {
        let index = self.standing.lock().1;
        let offer = self.offer.lock().clone();
        let offer = offer.map(|(copy, term)| DbExport { index, term, copy });
        Box::pin(std::future::ready(offer.ok_or_else(|| failure("it is damaged, too"))))
    }

    fn term_report(&self) -> TermReportFuture {
        let answer = self.term.lock().clone();
        Box::pin(std::future::ready(answer.ok_or_else(|| failure("no quorum"))))
    }

    fn receive(&self, message: Message) -> Result<(), ReceiveError> {
        if self.full.load(Ordering::Relaxed) {
            return Err(ReceiveError::Full);
        }
        self.record(|seen| seen.messages.push(message));
        Ok(())
    }

    fn process_enqueued(&self) {
        self.batches.fetch_add(1, Ordering::Relaxed);
    }

    fn is_removed(&self, member: MemberId) -> bool {
        self.removed.lock().contains(&member)
    }

    fn return_unsent(&self, message: Message) {
        self.record(|seen| seen.unsent.push(message));
    }

    fn unreachable(&self, member: MemberId) {
        self.record(|seen| seen.unreachable.push(member));
    }

    fn peer_exited(&self, member: MemberId) {
        self.record(|seen| seen.gone.push(member));
    }

    fn snapshot_sent(&self, member: MemberId, ok: bool) {
        self.record(|seen| seen.snapshots_sent.push((member, ok)));
    }

    fn incoming_snapshot(&self, message: &Message) -> io::Result<Box<dyn IncomingSnapshot>> {
        assert_eq!(message.kind, MessageKind::Snap);
        if self.full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.record(|seen| seen.begun += 1);
        Ok(Box::new(File { bytes: Vec::new(), finished: false, seen: Arc::clone(&self.seen) }))
    }

    fn report_removed(&self) {
        self.record(|seen| seen.reported_removed = true);
    }
}

struct File {
    bytes: Vec<u8>,
    finished: bool,
    seen: Arc<(Mutex<Recorded>, Condvar)>,
}

impl IncomingSnapshot for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.finished = true;
        let bytes = std::mem::take(&mut self.bytes);
        self.seen.0.lock().files.push(bytes);
        self.seen.1.notify_all();
        Ok(())
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if !self.finished {
            self.seen.0.lock().discarded += 1;
            self.seen.1.notify_all();
        }
    }
}

/// A bound listener.
pub(crate) struct Listener {
    listener: TcpListener,
    pub(crate) address: SocketAddr,
}

impl Listener {
    /// Binds a reserved port. Members of a test go on dialling a peer that has stopped, and must
    /// not meet a member of another test there.
    pub(crate) fn open() -> Listener {
        Listener::open_at(&format!("127.0.0.1:{}", free_ports().0))
    }

    /// Binds a listener. Connections of an earlier one may still hold the port.
    pub(crate) fn open_at(address: &str) -> Listener {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match TcpListener::bind(address) {
                Ok(listener) => {
                    listener.set_nonblocking(true).expect("a listener");
                    let address = listener.local_addr().expect("an address");
                    return Listener { listener, address };
                }
                Err(error) => assert!(Instant::now() < deadline, "{address}: {error}"),
            }
            std::thread::yield_now();
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

/// Returns a URL that refuses connections. No other test gets its port.
pub(crate) fn refusing_url() -> String {
    format!("http://127.0.0.1:{}", free_ports().0)
}

/// A thread that serves raft's paths, and stops when it is dropped.
pub(crate) struct ListenerThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// A listener's TLS.
pub(crate) type Tls = Option<Arc<rustls::ServerConfig>>;

impl ListenerThread {
    pub(crate) fn start(listener: Listener, face: Arc<PeerHttp>, tls: Tls) -> ListenerThread {
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime starts");
            LocalSet::new().block_on(&runtime, async move {
                let listener =
                    tokio::net::TcpListener::from_std(listener.listener).expect("a listener");
                tokio::task::spawn_local(accept(listener, face, tls));
                let _ = stopped.await;
            });
            runtime.shutdown_background();
        });
        ListenerThread { stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for ListenerThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        let joined = self.thread.take().map(std::thread::JoinHandle::join);
        assert!(joined.is_some_and(|joined| joined.is_ok()), "the server has panicked");
    }
}

async fn accept(listener: tokio::net::TcpListener, face: Arc<PeerHttp>, tls: Tls) {
    loop {
        let Ok((socket, remote)) = listener.accept().await else { return };
        let _ = socket.set_nodelay(true);
        let face = Arc::clone(&face);
        let tls = tls.clone();
        tokio::task::spawn_local(async move {
            match tls {
                None => serve(socket, face, remote).await,
                Some(tls) => {
                    let acceptor = tokio_rustls::TlsAcceptor::from(tls);
                    if let Ok(stream) = acceptor.accept(socket).await {
                        serve(stream, face, remote).await;
                    }
                }
            }
        });
    }
}

async fn serve(
    io: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    face: Arc<PeerHttp>,
    remote: SocketAddr,
) {
    let remote = remote.to_string();
    let service = service_fn(|request: hyper::Request<_>| {
        let answer = face.handle(request, &remote);
        async move { Ok::<_, std::convert::Infallible>(answer.await) }
    });
    // The client decides how a connection ends, so an error does not matter.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(io), service).await;
}

/// A fake member with a transport and a listener.
pub(crate) struct Node {
    pub(crate) fake: Arc<FakeMember>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) url: String,
    pub(crate) address: SocketAddr,
    serving: Option<ListenerThread>,
}

impl Node {
    pub(crate) fn start(id: u64) -> Node {
        Node::start_at(Listener::open(), FakeMember::new(id, CLUSTER), None, None)
    }

    pub(crate) fn start_at(
        listener: Listener,
        fake: Arc<FakeMember>,
        dial: Option<ClientTls>,
        listen: Tls,
    ) -> Node {
        Node::start_with_options(listener, fake, dial, listen, |options| options)
    }

    /// Starts a member with changed options.
    pub(crate) fn start_with_options(
        listener: Listener,
        fake: Arc<FakeMember>,
        dial: Option<ClientTls>,
        listen: Tls,
        tune: impl FnOnce(Options) -> Options,
    ) -> Node {
        let scheme = if listen.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.address);
        let address = listener.address;
        let options = Options { dial_timeout: TIMEOUT, ..tune(Options::new(vec![url.clone()])) };
        let transport = PeerTransport::start(options, dial).expect("a transport");
        transport.attach(Arc::clone(&fake) as Arc<dyn LocalRaft>);
        let serving = Some(ListenerThread::start(listener, transport.handler(), listen));
        Node { fake, transport, url, address, serving }
    }

    pub(crate) fn id(&self) -> MemberId {
        self.fake.member
    }

    pub(crate) fn as_member(&self) -> Member {
        Member { id: self.id(), peer_urls: vec![self.url.clone()], ..Member::default() }
    }

    pub(crate) fn update_members(&self, members: &[Member]) {
        self.transport.update_members(&Arc::new(membership(members)));
    }

    /// Waits until messages go both ways.
    #[track_caller]
    pub(crate) fn wait_for(&self, peer: MemberId) {
        wait(|| self.transport.connected_for(peer).is_some());
    }

    /// Closes the listener, and every connection that it has accepted.
    pub(crate) fn close_listener(&mut self) {
        self.serving = None;
    }

    /// Stops the member, and returns its address for the next one.
    pub(crate) fn stop(mut self) -> SocketAddr {
        self.serving = None;
        self.transport.stop();
        self.address
    }
}

pub(crate) fn membership(members: &[Member]) -> Membership {
    let mut membership = Membership::default();
    for member in members {
        membership.apply(mainstay_membership::Change::Add(member.clone()));
    }
    membership
}

/// Starts members that know each other, and waits until they are connected.
pub(crate) fn cluster(count: u64) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=count).map(Node::start).collect();
    let members: Vec<Member> = nodes.iter().map(Node::as_member).collect();
    nodes.iter().for_each(|node| node.update_members(&members));
    for node in &nodes {
        for peer in nodes.iter().map(Node::id).filter(|peer| *peer != node.id()) {
            node.wait_for(peer);
            wait(|| node.transport.has_both_streams(peer));
        }
    }
    nodes
}

/// Waits until `holds` returns true.
#[track_caller]
pub(crate) fn wait(mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "what was waited for has not come");
        std::thread::park_timeout(Duration::from_millis(2));
    }
}

/// Returns a message between two members, with a number that distinguishes it.
pub(crate) fn numbered(kind: MessageKind, from: &Node, to: &Node, number: u64) -> Message {
    Message {
        kind,
        from: from.id(),
        to: to.id(),
        term: Term(7),
        commit: Index(number),
        ..Message::default()
    }
}

/// Returns an append of one entry after `index`.
pub(crate) fn append(from: &Node, to: &Node, index: u64) -> Message {
    let entry =
        Entry { term: Term(7), index: Index(index + 1), data: "data".into(), ..Entry::default() };
    Message {
        log_term: Term(7),
        index: Index(index),
        entries: vec![entry],
        ..numbered(MessageKind::App, from, to, index)
    }
}
