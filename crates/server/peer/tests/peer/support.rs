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
    DbExportFuture, DonorError, IncomingSnapshot, LocalRaft, PeerHttpHandler, PeerReceiveError,
    PeerTransport, PeerTransportOptions, TermReportFuture,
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

/// The outcome of a snapshot transfer, as reported to the sending member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SnapshotReport {
    pub(crate) recipient: MemberId,
    pub(crate) is_success: bool,
}

/// Calls that a fake member has recorded.
#[derive(Default)]
pub(crate) struct RecordedCalls {
    pub(crate) messages: Vec<Message>,
    pub(crate) unsent_proposals: Vec<Message>,
    pub(crate) unreachable_peers: Vec<MemberId>,
    pub(crate) exited_peers: Vec<MemberId>,
    pub(crate) snapshots_sent: Vec<SnapshotReport>,
    /// Number of snapshot files whose transfer has started.
    pub(crate) started_files: usize,
    /// Contents of the snapshot files that were received completely.
    pub(crate) files: Vec<Vec<u8>>,
    /// Number of snapshot files that were dropped unfinished.
    pub(crate) discarded_files: usize,
    pub(crate) is_reported_removed: bool,
}

/// Records calls and wakes the test threads that wait for them.
#[derive(Default)]
struct CallRecorder {
    calls: Mutex<RecordedCalls>,
    on_change: Condvar,
}

impl CallRecorder {
    fn record(&self, update: impl FnOnce(&mut RecordedCalls)) {
        update(&mut self.calls.lock());
        self.on_change.notify_all();
    }
}

/// A [`LocalRaft`] that records the transport's calls and returns configurable results.
pub(crate) struct FakeMember {
    member: MemberId,
    cluster: ClusterId,
    recorder: Arc<CallRecorder>,
    pub(crate) removed_members: Mutex<BTreeSet<MemberId>>,
    /// Whether the member rejects messages and snapshot files for lack of space.
    pub(crate) is_full: AtomicBool,
    /// Calls that use the disk block while a test holds this lock.
    pub(crate) disk: Mutex<()>,
    /// Number of calls to `process_enqueued`.
    pub(crate) batch_count: AtomicUsize,
    /// Whether the member refuses every peer's version.
    pub(crate) refuses_peers: AtomicBool,
    /// The leader and applied index that the member reports.
    pub(crate) leader_and_applied_index: Mutex<(MemberId, Index)>,
    /// The database that the member exports, and the term of its last entry.
    pub(crate) db_export: Mutex<Option<(Arc<dyn DbCopy>, Term)>>,
    /// The member's response to a term query.
    pub(crate) term_report: Mutex<Option<TermReport>>,
}

impl FakeMember {
    pub(crate) fn new(member: u64, cluster: ClusterId) -> Arc<FakeMember> {
        Arc::new(FakeMember {
            member: MemberId(member),
            cluster,
            recorder: Arc::default(),
            removed_members: Mutex::default(),
            is_full: AtomicBool::new(false),
            disk: Mutex::default(),
            batch_count: AtomicUsize::new(0),
            refuses_peers: AtomicBool::new(false),
            leader_and_applied_index: Mutex::default(),
            db_export: Mutex::default(),
            term_report: Mutex::default(),
        })
    }

    /// Runs `access` on the calls recorded so far, without waiting.
    pub(crate) fn with_calls<T>(&self, access: impl FnOnce(&mut RecordedCalls) -> T) -> T {
        access(&mut self.recorder.calls.lock())
    }

    /// Waits until `condition` returns a value for the recorded calls. Panics on timeout.
    #[track_caller]
    pub(crate) fn wait_until<T>(
        &self,
        mut condition: impl FnMut(&mut RecordedCalls) -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + TIMEOUT;
        let mut calls = self.recorder.calls.lock();
        loop {
            if let Some(value) = condition(&mut calls) {
                return value;
            }
            let has_timed_out =
                self.recorder.on_change.wait_until(&mut calls, deadline).timed_out();
            assert!(!has_timed_out, "timed out waiting for the expected calls");
        }
    }

    /// Waits for the next `count` messages, then removes and returns them.
    #[track_caller]
    pub(crate) fn take_messages(&self, count: usize) -> Vec<Message> {
        self.wait_until(|calls| {
            if calls.messages.len() < count {
                return None;
            }
            Some(calls.messages.drain(..count).collect())
        })
    }
}

fn storage_error(reason: &str) -> DonorError {
    mainstay_member_runtime::RequestError::Storage(reason.to_owned()).into()
}

impl LocalRaft for FakeMember {
    fn member_id(&self) -> MemberId {
        self.member
    }

    fn cluster_id(&self) -> ClusterId {
        self.cluster
    }

    fn version_refusal_reason(&self, member: MemberId, version: ServerVersion) -> Option<String> {
        let refuses_peers = self.refuses_peers.load(Ordering::SeqCst);
        refuses_peers.then(|| format!("not with {member}, which runs {version}"))
    }

    fn leader_and_applied_index(&self) -> (MemberId, Index) {
        *self.leader_and_applied_index.lock()
    }

    fn export_db(&self) -> DbExportFuture {
        let (_, index) = *self.leader_and_applied_index.lock();
        let db_export =
            self.db_export.lock().clone().map(|(copy, term)| DbExport { index, term, copy });
        Box::pin(std::future::ready(db_export.ok_or_else(|| storage_error("it is damaged, too"))))
    }

    fn term_report(&self) -> TermReportFuture {
        let report = self.term_report.lock().clone();
        Box::pin(std::future::ready(report.ok_or_else(|| storage_error("no quorum"))))
    }

    fn receive(&self, message: Message) -> Result<(), PeerReceiveError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(PeerReceiveError::Full);
        }
        if message.kind == MessageKind::Snap {
            let thread = std::thread::current();
            assert_ne!(thread.name(), Some("peer"), "a real member uses the disk here");
        }
        self.recorder.record(|calls| calls.messages.push(message));
        Ok(())
    }

    fn process_enqueued(&self) {
        self.batch_count.fetch_add(1, Ordering::Relaxed);
    }

    fn is_removed(&self, member: MemberId) -> bool {
        self.removed_members.lock().contains(&member)
    }

    fn return_unsent_proposal(&self, message: Message) {
        self.recorder.record(|calls| calls.unsent_proposals.push(message));
    }

    fn report_unreachable(&self, member: MemberId) {
        self.recorder.record(|calls| calls.unreachable_peers.push(member));
    }

    fn report_peer_exited(&self, member: MemberId) {
        self.recorder.record(|calls| calls.exited_peers.push(member));
    }

    fn report_snapshot_sent(&self, member: MemberId, is_success: bool) {
        let report = SnapshotReport { recipient: member, is_success };
        self.recorder.record(|calls| calls.snapshots_sent.push(report));
    }

    fn run_on_disk_thread(&self, job: Box<dyn FnOnce() + Send>) -> mainstay_peer::DiskJobFuture {
        std::thread::spawn(job);
        Box::pin(std::future::ready(()))
    }

    fn create_snapshot_file(&self, message: &Message) -> io::Result<Box<dyn IncomingSnapshot>> {
        assert_eq!(message.kind, MessageKind::Snap);
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        self.recorder.record(|calls| calls.started_files += 1);
        drop(self.disk.lock());
        Ok(Box::new(FakeSnapshotFile {
            bytes: Vec::new(),
            is_finished: false,
            recorder: Arc::clone(&self.recorder),
        }))
    }

    fn report_removed(&self) {
        self.recorder.record(|calls| calls.is_reported_removed = true);
    }
}

struct FakeSnapshotFile {
    bytes: Vec<u8>,
    is_finished: bool,
    recorder: Arc<CallRecorder>,
}

impl IncomingSnapshot for FakeSnapshotFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.is_finished = true;
        let bytes = std::mem::take(&mut self.bytes);
        self.recorder.record(|calls| calls.files.push(bytes));
        Ok(())
    }
}

impl Drop for FakeSnapshotFile {
    fn drop(&mut self) {
        if !self.is_finished {
            self.recorder.record(|calls| calls.discarded_files += 1);
        }
    }
}

/// A TCP listener that is bound but not yet being served.
pub(crate) struct TestListener {
    listener: TcpListener,
    pub(crate) address: SocketAddr,
}

impl TestListener {
    /// Binds a reserved port. Members keep dialing a peer after it has stopped, and must not reach
    /// another test's member at that address.
    pub(crate) fn bind() -> TestListener {
        TestListener::bind_address(&format!("127.0.0.1:{}", free_ports().client))
    }

    /// Binds `address`, retrying while connections to a previous listener still hold the port.
    pub(crate) fn bind_address(address: &str) -> TestListener {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match TcpListener::bind(address) {
                Ok(listener) => {
                    listener.set_nonblocking(true).expect("configure the listener");
                    let address = listener.local_addr().expect("a valid address");
                    return TestListener { listener, address };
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

/// Returns a URL that refuses connections. Its port is reserved for this test.
pub(crate) fn refusing_url() -> String {
    format!("http://127.0.0.1:{}", free_ports().client)
}

/// A thread that serves the `/raft` paths until dropped.
pub(crate) struct ListenerThread {
    stop_sender: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

/// A listener's TLS configuration, or `None` for plain HTTP.
pub(crate) type ListenerTls = Option<Arc<rustls::ServerConfig>>;

impl ListenerThread {
    pub(crate) fn start(
        listener: TestListener,
        handler: Arc<PeerHttpHandler>,
        tls: ListenerTls,
    ) -> ListenerThread {
        let (stop_sender, stop_receiver) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime starts");
            LocalSet::new().block_on(&runtime, async move {
                let listener = tokio::net::TcpListener::from_std(listener.listener)
                    .expect("configure the listener");
                tokio::task::spawn_local(accept_connections(listener, handler, tls));
                let _ = stop_receiver.await;
            });
            runtime.shutdown_background();
        });
        ListenerThread { stop_sender: Some(stop_sender), thread: Some(thread) }
    }
}

impl Drop for ListenerThread {
    fn drop(&mut self) {
        drop(self.stop_sender.take());
        let thread = self.thread.take().expect("the thread is joined only once");
        assert!(thread.join().is_ok(), "the server has panicked");
    }
}

async fn accept_connections(
    listener: tokio::net::TcpListener,
    handler: Arc<PeerHttpHandler>,
    tls: ListenerTls,
) {
    loop {
        let Ok((socket, remote_addr)) = listener.accept().await else { return };
        let _ = socket.set_nodelay(true);

        let handler = Arc::clone(&handler);
        let tls = tls.clone();
        tokio::task::spawn_local(async move {
            match tls {
                None => serve_connection(socket, handler, remote_addr).await,
                Some(tls) => {
                    let acceptor = tokio_rustls::TlsAcceptor::from(tls);
                    if let Ok(stream) = acceptor.accept(socket).await {
                        serve_connection(stream, handler, remote_addr).await;
                    }
                }
            }
        });
    }
}

async fn serve_connection(
    io: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    handler: Arc<PeerHttpHandler>,
    remote_addr: SocketAddr,
) {
    let remote_addr = remote_addr.to_string();
    let service = service_fn(|request: hyper::Request<_>| {
        let response = handler.handle(request, &remote_addr);
        async move { Ok::<_, !>(response.await) }
    });
    // Clients may close the connection abruptly, so errors are expected.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(io), service).await;
}

/// A fake member with a transport and a listener.
pub(crate) struct TestNode {
    pub(crate) fake: Arc<FakeMember>,
    pub(crate) transport: Arc<PeerTransport>,
    pub(crate) url: String,
    pub(crate) address: SocketAddr,
    listener_thread: Option<ListenerThread>,
}

impl TestNode {
    pub(crate) fn start(id: u64) -> TestNode {
        TestNode::start_with_listener(
            TestListener::bind(),
            FakeMember::new(id, CLUSTER),
            None,
            None,
        )
    }

    pub(crate) fn start_with_listener(
        listener: TestListener,
        fake: Arc<FakeMember>,
        client_tls: Option<ClientTls>,
        server_tls: ListenerTls,
    ) -> TestNode {
        TestNode::start_with_options(listener, fake, client_tls, server_tls, |options| options)
    }

    /// Starts a member whose default options are modified by `adjust_options`.
    pub(crate) fn start_with_options(
        listener: TestListener,
        fake: Arc<FakeMember>,
        client_tls: Option<ClientTls>,
        server_tls: ListenerTls,
        adjust_options: impl FnOnce(PeerTransportOptions) -> PeerTransportOptions,
    ) -> TestNode {
        let scheme = if server_tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.address);
        let address = listener.address;

        let options = PeerTransportOptions {
            dial_timeout: TIMEOUT,
            ..adjust_options(PeerTransportOptions::new(vec![url.clone()]))
        };
        let transport = PeerTransport::start(options, client_tls).expect("start the transport");
        transport.attach(Arc::clone(&fake) as Arc<dyn LocalRaft>);

        let listener_thread =
            Some(ListenerThread::start(listener, transport.handler(), server_tls));
        TestNode { fake, transport, url, address, listener_thread }
    }

    pub(crate) fn id(&self) -> MemberId {
        self.fake.member
    }

    pub(crate) fn as_member(&self) -> Member {
        Member { id: self.id(), peer_urls: vec![self.url.clone()], ..Member::default() }
    }

    pub(crate) fn update_members(&self, members: &[Member]) {
        self.transport.update_members(&Arc::new(build_membership(members)));
    }

    /// Waits until streams to and from `peer` are open.
    #[track_caller]
    pub(crate) fn wait_for_connection(&self, peer: MemberId) {
        wait_until(|| self.transport.connected_for(peer).is_some());
    }

    /// Closes the listener and every connection that it has accepted.
    pub(crate) fn close_listener(&mut self) {
        self.listener_thread = None;
    }

    /// Stops the member and returns its address, so that a new member can reuse it.
    pub(crate) fn stop(mut self) -> SocketAddr {
        self.listener_thread = None;
        self.transport.stop();
        self.address
    }
}

pub(crate) fn build_membership(members: &[Member]) -> Membership {
    let mut membership = Membership::default();
    for member in members {
        membership.apply(mainstay_membership::MembershipChange::Add(member.clone()));
    }
    membership
}

/// Starts members that know each other, and waits until they are connected.
pub(crate) fn start_cluster(count: u64) -> Vec<TestNode> {
    let nodes: Vec<TestNode> = (1..=count).map(TestNode::start).collect();
    let members: Vec<Member> = nodes.iter().map(TestNode::as_member).collect();
    for node in &nodes {
        node.update_members(&members);
    }

    for node in &nodes {
        for peer in nodes.iter().map(TestNode::id).filter(|peer| *peer != node.id()) {
            node.wait_for_connection(peer);
            wait_until(|| node.transport.has_both_streams(peer));
        }
    }
    nodes
}

/// Polls until `condition` returns true. Panics on timeout.
#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for the condition");
        std::thread::park_timeout(Duration::from_millis(2));
    }
}

/// Builds a message that carries `number` in its `commit` field, so that tests can identify it.
pub(crate) fn numbered_message(
    kind: MessageKind,
    sender: &TestNode,
    receiver: &TestNode,
    number: u64,
) -> Message {
    Message {
        kind,
        from: sender.id(),
        to: receiver.id(),
        term: Term(7),
        commit: Index(number),
        ..Message::default()
    }
}

/// Returns an append of one entry after `index`.
pub(crate) fn append_message(sender: &TestNode, receiver: &TestNode, index: u64) -> Message {
    let entry =
        Entry { term: Term(7), index: Index(index + 1), data: "data".into(), ..Entry::default() };
    Message {
        log_term: Term(7),
        index: Index(index),
        entries: vec![entry],
        ..numbered_message(MessageKind::App, sender, receiver, index)
    }
}
