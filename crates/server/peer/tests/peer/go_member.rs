//! Tests with an upstream member as the peer: etcd 3.5.16 (or another 3.5), named by
//! `MAINSTAY_ETCD_3516`. Our side is a follower that keeps nothing but its last index.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mainstay_member_runtime::{CallError, PeerAnswer, PeerCall, Transport as _};
use mainstay_membership::{Member, cluster_id, member_id};
use mainstay_raft::{Message, MessageKind};
use mainstay_testing::{RealProgram, TIMEOUT, http, real_program, until};
use mainstay_tls::{ClientTls, TlsSettings};
use mainstay_types::{Index, LeaseId, MemberId, Term, Version};

use crate::support::{FakeMember, Listener, Node, wait};
use crate::tls::Authority;

/// An upstream member with its directory and its log, stopped and removed when dropped.
struct GoMember {
    child: Child,
    dir: PathBuf,
    client: String,
    peer: Member,
}

impl Drop for GoMember {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Returns an address whose port no other test gets.
fn free_address() -> String {
    format!("127.0.0.1:{}", mainstay_testing::free_ports().0)
}

impl GoMember {
    /// Starts the upstream member of a new cluster. The second member is ours, and is reached at
    /// `ours`. With `tls`, both use certificates.
    fn start(program: &Path, name: &str, ours: &str, tls: Option<&TlsSettings>) -> GoMember {
        let dir = mainstay_testing::temp_path(name);
        std::fs::create_dir_all(&dir).expect("a directory");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let client = free_address();
        let peer = format!("{scheme}://{}", free_address());
        let log = std::fs::File::create(dir.join("log")).expect("a file");
        let client_url = format!("http://{client}");
        let mut command = Command::new(program);
        if let Some(TlsSettings { cert_file, key_file, trusted_ca_file: Some(ca), .. }) = tls {
            command.arg("--peer-client-cert-auth").arg("--peer-trusted-ca-file").arg(ca);
            command.arg("--peer-cert-file").arg(cert_file);
            command.arg("--peer-key-file").arg(key_file);
            command.args(["--peer-cert-allowed-cn", "member"]);
        }
        let child = command
            .args(["--name", "go", "--data-dir"])
            .arg(dir.join("data"))
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("go={peer},ours={ours}")])
            .args(["--initial-cluster-token", name, "--heartbeat-interval", "50"])
            .args(["--election-timeout", "500", "--snapshot-count", "10"])
            .args(["--experimental-snapshot-catchup-entries", "5"])
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("etcd starts");
        let urls = vec![peer];
        let peer =
            Member { id: member_id(&urls, name, None), peer_urls: urls, ..Member::default() };
        GoMember { child, dir, client, peer }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    /// Waits for a line with all of `parts` in it.
    #[track_caller]
    fn wait_for_log(&self, parts: &[&str]) {
        wait(|| self.log().lines().any(|line| parts.iter().all(|part| line.contains(part))));
    }

    /// Puts a key through the HTTP gateway, and returns the status. Waits no longer than a request
    /// may take.
    fn put(&self) -> u16 {
        let body = r#"{"key":"a2V5","value":"dmFsdWU="}"#;
        let response = http::request(&self.client, "POST", "/v3/kv/put", &[], body.as_bytes());
        response.map_or(0, |response| response.status)
    }
}

/// A follower without a log.
struct Follower {
    term: Term,
    last: Index,
    /// Whether to reject every append that does not begin with the first entry.
    rejects_appends: bool,
    seen: Vec<MessageKind>,
}

impl Follower {
    fn answer(&mut self, message: &Message) -> Option<Message> {
        if !self.seen.contains(&message.kind) {
            self.seen.push(message.kind);
        }
        let answer = |kind| Message {
            kind,
            to: message.from,
            from: message.to,
            term: message.term,
            context: message.context.clone(),
            ..Message::default()
        };
        match message.kind {
            MessageKind::PreVote => Some(answer(MessageKind::PreVoteResp)),
            MessageKind::Vote => {
                self.term = message.term;
                Some(answer(MessageKind::VoteResp))
            }
            MessageKind::Heartbeat => Some(answer(MessageKind::HeartbeatResp)),
            MessageKind::App if self.rejects_appends || message.index > self.last => {
                let reject_hint = if self.rejects_appends { Index(0) } else { self.last };
                let index = message.index;
                let no = answer(MessageKind::AppResp);
                Some(Message { reject: true, index, reject_hint, ..no })
            }
            MessageKind::App => {
                let end = message.entries.last().map_or(message.index, |entry| entry.index);
                let following = (message.index.0 + 1..).zip(&message.entries);
                assert!(following.into_iter().all(|(index, entry)| entry.index.0 == index));
                self.last = self.last.max(end);
                Some(Message { index: end, ..answer(MessageKind::AppResp) })
            }
            MessageKind::Snap => {
                let snapshot = message.snapshot.as_ref().expect("it is one");
                self.last = snapshot.index;
                self.rejects_appends = false;
                Some(Message { index: snapshot.index, ..answer(MessageKind::AppResp) })
            }
            _ => None,
        }
    }
}

/// Answers the leader's messages until `holds` returns true, or until the timeout of these tests.
#[track_caller]
fn answer_leader_until(
    node: &Node,
    follower: &mut Follower,
    mut holds: impl FnMut(&Follower) -> bool,
) {
    wait(|| {
        let arrived: Vec<Message> =
            node.fake.wait_until(|seen| Some(std::mem::take(&mut seen.messages)));
        let answers = arrived.iter().filter_map(|message| follower.answer(message));
        node.transport.send(answers.collect());
        holds(follower)
    });
}

/// Puts a key, and returns the number of attempts. A stall of the machine fails an attempt.
#[track_caller]
fn put(go: &GoMember, node: &Node, follower: &mut Follower) -> u32 {
    let mut attempts = 0;
    until("the upstream member accepts a put", || {
        attempts += 1;
        try_put(go, node, follower) == 200
    });
    attempts
}

/// Puts a key through the upstream member on another thread, while our follower answers. Returns
/// the status.
#[track_caller]
fn try_put(go: &GoMember, node: &Node, follower: &mut Follower) -> u16 {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let putting = scope.spawn(|| {
            let status = go.put();
            done.store(true, Ordering::Release);
            status
        });
        answer_leader_until(node, follower, |_| done.load(Ordering::Acquire));
        putting.join().expect("no panic")
    })
}

#[test]
fn etcd_3_5_leads_and_we_follow() {
    let Some(program) = real_program(RealProgram::Etcd) else { return };
    let listener = Listener::open();
    let token = "peer-test";
    let ours = listener.url();
    let go = GoMember::start(&program, token, &ours, None);
    let me = member_id(&[ours], token, None);
    let cluster = cluster_id([me, go.peer.id]);
    let node = Node::start_at(listener, FakeMember::new(me.0, cluster), None, None);
    node.update_members(&[node.as_member(), go.peer.clone()]);
    node.wait_for(go.peer.id);
    let ours = format!("\"remote-peer-id\":\"{me}\"");
    for direction in ["stream-writer-type", "stream-reader-type"] {
        for kind in ["stream MsgApp v2", "stream Message"] {
            let kind = format!("\"{direction}\":\"{kind}\"");
            let established = "established TCP streaming connection with remote peer";
            go.wait_for_log(&[established, &kind, &ours]);
        }
    }
    // The configuration changes that both begin with are entries 1 and 2.
    let mut follower =
        Follower { term: Term(1), last: Index(2), rejects_appends: false, seen: Vec::new() };
    let wanted =
        [MessageKind::PreVote, MessageKind::Vote, MessageKind::App, MessageKind::Heartbeat];
    answer_leader_until(&node, &mut follower, |follower| {
        wanted.iter().all(|kind| follower.seen.contains(kind))
    });
    // A late vote makes the upstream member campaign again, so the term may be above 2.
    answer_leader_until(&node, &mut follower, |follower| {
        go.log().contains(&format!("became leader at term {}\"", follower.term.0))
    });
    go.wait_for_log(&["raft.node", "elected leader"]);
    let attempts: u32 = (0..30).map(|_| put(&go, &node, &mut follower)).sum();
    assert!(follower.last > Index(32));
    check_queries(&node, go.peer.id, &mut follower, attempts);
    // The upstream member gets no replies for a while, leads a new term, and finds that our
    // follower has lost its log. The leader's own log begins too late, so it sends a snapshot.
    follower.rejects_appends = true;
    // The log cannot tell this loss of the leadership from an earlier one during a stall.
    let campaigns = |sent: &Message| sent.kind == MessageKind::PreVote && sent.term > follower.term;
    wait(|| node.fake.wait_until(|seen| Some(seen.messages.iter().any(campaigns))));
    answer_leader_until(&node, &mut follower, |follower| {
        follower.seen.contains(&MessageKind::Snap)
    });
    let file = node.fake.wait_until(|seen| seen.files.pop());
    assert_eq!(file.len() % 4096, 0);
    assert_eq!(file[16..20], 0xed0c_daed_u32.to_le_bytes(), "a bolt file");
    go.wait_for_log(&["sent database snapshot"]);
    put(&go, &node, &mut follower);
    assert!(node.transport.connected_for(go.peer.id).is_some());
    assert!(!node.fake.wait_until(|seen| Some(seen.reported_removed)));
}

#[test]
fn etcd_3_5_and_we_show_certificates() {
    let Some(program) = real_program(RealProgram::Etcd) else { return };
    let authority = Authority::new("go");
    let theirs = authority.sign("go", "member", "127.0.0.1");
    let mut files = authority.sign("ours", "member", "127.0.0.1");
    files.allowlist.names = vec!["member".to_owned()];
    let listener = Listener::open();
    let token = "peer-tls";
    let ours = listener.url().replace("http", "https");
    let go = GoMember::start(&program, token, &ours, Some(&theirs));
    let me = member_id(&[ours], token, None);
    let fake = FakeMember::new(me.0, cluster_id([me, go.peer.id]));
    let dial = ClientTls::load(files.clone()).expect("certificates");
    let node = Node::start_at(listener, fake, Some(dial), Some(authority.listen(&files)));
    node.update_members(&[node.as_member(), go.peer.clone()]);
    node.wait_for(go.peer.id);
    let mut follower =
        Follower { term: Term(1), last: Index(2), rejects_appends: false, seen: Vec::new() };
    put(&go, &node, &mut follower);
    // A member whose name is not allowed is rejected, and the upstream member logs that.
    let stranger = authority.sign("stranger", "stranger", "127.0.0.1");
    let dial = ClientTls::load(stranger.clone()).expect("certificates");
    let listen = authority.listen(&stranger);
    let fake = FakeMember::new(me.0, cluster_id([me, go.peer.id]));
    let turned = Node::start_at(Listener::open(), fake, Some(dial), Some(listen));
    turned.update_members(&[turned.as_member(), go.peer.clone()]);
    go.wait_for_log(&["rejected connection", "client certificate authentication failed"]);
    assert_eq!(turned.transport.connected_for(go.peer.id), None);
}

/// Sends queries outside raft, while our follower answers the leader. The 30 puts took `attempts`
/// attempts, each of which may have made a revision.
#[track_caller]
fn check_queries(node: &Node, go: MemberId, follower: &mut Follower, attempts: u32) {
    let transport = Arc::clone(&node.transport);
    let mut ask = |call: PeerCall| {
        let mut answering = transport.call(go, call);
        let mut answer = None;
        let deadline = Instant::now() + TIMEOUT;
        answer_leader_until(node, follower, |_| {
            answer = answer.take().or_else(|| answering.try_recv().ok());
            answer.is_some() || Instant::now() > deadline
        });
        answer.expect("an answer in time")
    };
    let Ok(PeerAnswer::Version { server: is, .. }) = ask(PeerCall::Version) else {
        panic!("it says its version")
    };
    assert_eq!(is.without_patch(), Version::major_minor(3, 5));
    let Ok(PeerAnswer::HashKv(hash)) = ask(PeerCall::HashKv { revision: 0 }) else {
        panic!("it has a hash")
    };
    let revisions = 31..=1 + i64::from(attempts);
    assert!(hash.hash != 0 && revisions.contains(&hash.revision), "{hash:?}");
    let future = ask(PeerCall::HashKv { revision: 1_000 });
    let body = "mvcc: required revision is a future revision".to_owned();
    assert_eq!(future, Err(CallError::Refused { status: 400, body }));
    let lease = LeaseId(7);
    // Renewals and promotions need a leader, and a stall makes the upstream member step down.
    until("the leader finds no lease to renew", || {
        ask(PeerCall::LeaseRenew { lease }) == Ok(PeerAnswer::LeaseRenewed(0))
    });
    let none = PeerAnswer::LeaseTimes { ttl: -1, granted: 0, keys: Vec::new() };
    assert_eq!(ask(PeerCall::LeaseTimes { lease, keys: true }), Ok(none));
    let body = "membership: can only promote a learner member".to_owned();
    let refused = Err(CallError::Refused { status: 412, body });
    until("the leader promotes no voter", || {
        ask(PeerCall::Promote { member: go, token: None }) == refused
    });
}
