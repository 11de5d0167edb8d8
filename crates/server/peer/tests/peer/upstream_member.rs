//! Tests against an upstream member. The Mainstay side is a stub follower that stores no log
//! entries.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use mainstay_member_runtime::{PeerCall, PeerCallError, PeerCallResponse, Transport as _};
use mainstay_membership::{Member, cluster_id, member_id};
use mainstay_raft::{Message, MessageKind};
use mainstay_testing::{
    EtcdProcess, MemberFlags, TIMEOUT, TestDirectory, UpstreamBinary, http,
    require_upstream_binary, until,
};
use mainstay_tls::{ClientTls, TlsSettings};
use mainstay_types::{Index, LeaseId, MemberId, Term, Version};

use crate::support::{FakeMember, TestListener, TestNode, wait_until};
use crate::tls::PeerPki;

/// An upstream etcd process. It is killed on drop, and prints its log if the test has failed.
struct UpstreamMember {
    process: EtcdProcess,
    client_address: String,
    peer: Member,
    _directory: TestDirectory,
}

impl Drop for UpstreamMember {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.process.log());
        }
    }
}

/// Returns a loopback address with a port reserved for this test.
fn free_address() -> String {
    format!("127.0.0.1:{}", mainstay_testing::free_ports().client)
}

impl UpstreamMember {
    /// Starts the upstream member of a new two-member cluster, whose Mainstay member listens at
    /// `mainstay_url`. If `tls` is set, the members use mutual TLS.
    fn start(
        binary: &Path,
        name: &str,
        mainstay_url: &str,
        tls: Option<&TlsSettings>,
    ) -> UpstreamMember {
        let directory = TestDirectory::new(name);
        let data_dir = directory.path().join("data");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let client_address = free_address();
        let peer_url = format!("{scheme}://{}", free_address());
        let client_url = format!("http://{client_address}");

        let mut command = Command::new(binary);
        if let Some(TlsSettings { cert_file, key_file, trusted_ca_file: Some(ca), .. }) = tls {
            command.arg("--peer-client-cert-auth").arg("--peer-trusted-ca-file").arg(ca);
            command.arg("--peer-cert-file").arg(cert_file);
            command.arg("--peer-key-file").arg(key_file);
            command.args(["--peer-cert-allowed-cn", "member"]);
        }

        command
            .args(MemberFlags::new("go", &data_dir, &client_url, &peer_url).to_args())
            .args(["--initial-cluster", &format!("go={peer_url},ours={mainstay_url}")])
            .args(["--initial-cluster-token", name, "--heartbeat-interval", "50"])
            .args(["--election-timeout", "500", "--snapshot-count", "10"])
            .args(["--snapshot-catchup-entries", "5"]);
        let process = EtcdProcess::spawn_with_log_file(command, &directory.path().join("log"));

        let urls = vec![peer_url];
        let peer =
            Member { id: member_id(&urls, name, None), peer_urls: urls, ..Member::default() };
        UpstreamMember { process, client_address, peer, _directory: directory }
    }

    /// Waits for a log line that contains all of `substrings`.
    #[track_caller]
    fn wait_for_log(&self, substrings: &[&str]) {
        self.process.wait_until(&format!("{substrings:?} in the log"), || {
            self.process.log().lines().any(|line| substrings.iter().all(|part| line.contains(part)))
        });
    }

    /// Puts a key through the HTTP gateway. Returns the status, or 0 if there is no response.
    fn put_key(&self) -> u16 {
        let body = r#"{"key":"a2V5","value":"dmFsdWU="}"#;
        let response =
            http::request(&self.client_address, "POST", "/v3/kv/put", &[], body.as_bytes());
        response.map_or(0, |response| response.status)
    }
}

/// A follower without a log.
struct StubFollower {
    term: Term,
    last_index: Index,
    /// Whether to reject all appends as if the log were empty, which forces a snapshot.
    rejects_appends: bool,
    received_kinds: Vec<MessageKind>,
}

impl StubFollower {
    fn respond(&mut self, message: &Message) -> Option<Message> {
        if !self.received_kinds.contains(&message.kind) {
            self.received_kinds.push(message.kind);
        }

        let make_response = |kind| Message {
            kind,
            to: message.from,
            from: message.to,
            term: message.term,
            context: message.context.clone(),
            ..Message::default()
        };

        match message.kind {
            MessageKind::PreVote => Some(make_response(MessageKind::PreVoteResp)),
            MessageKind::Vote => {
                self.term = message.term;
                Some(make_response(MessageKind::VoteResp))
            }
            MessageKind::Heartbeat => Some(make_response(MessageKind::HeartbeatResp)),
            MessageKind::App if self.rejects_appends || message.index > self.last_index => {
                let reject_hint = if self.rejects_appends { Index(0) } else { self.last_index };
                let index = message.index;
                let response = make_response(MessageKind::AppResp);
                Some(Message { reject: true, index, reject_hint, ..response })
            }
            MessageKind::App => {
                let last_index = message.entries.last().map_or(message.index, |entry| entry.index);
                for (expected_index, entry) in (message.index.0 + 1..).zip(&message.entries) {
                    assert_eq!(entry.index.0, expected_index);
                }
                self.last_index = self.last_index.max(last_index);
                Some(Message { index: last_index, ..make_response(MessageKind::AppResp) })
            }
            MessageKind::Snap => {
                let snapshot = message.snapshot.as_ref().expect("`Snap` carries a snapshot");
                self.last_index = snapshot.index;
                self.rejects_appends = false;
                Some(Message { index: snapshot.index, ..make_response(MessageKind::AppResp) })
            }
            _ => None,
        }
    }
}

/// Responds to the leader's messages until `condition` holds. Panics on timeout.
#[track_caller]
fn respond_to_leader_until(
    node: &TestNode,
    follower: &mut StubFollower,
    mut condition: impl FnMut(&StubFollower) -> bool,
) {
    wait_until(|| {
        let messages: Vec<Message> =
            node.fake.with_calls(|calls| std::mem::take(&mut calls.messages));
        let responses = messages.iter().filter_map(|message| follower.respond(message));
        node.transport.send(responses.collect());
        condition(follower)
    });
}

/// Puts a key and returns the number of attempts. An attempt can fail if the machine stalls.
#[track_caller]
fn put_with_retries(
    upstream: &UpstreamMember,
    node: &TestNode,
    follower: &mut StubFollower,
) -> u32 {
    let mut put_attempts = 0;
    until("the upstream member accepts a put", || {
        put_attempts += 1;
        try_put(upstream, node, follower) == 200
    });
    put_attempts
}

/// Puts a key from another thread while the follower keeps responding. Returns the HTTP status.
#[track_caller]
fn try_put(upstream: &UpstreamMember, node: &TestNode, follower: &mut StubFollower) -> u16 {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let put_thread = scope.spawn(|| {
            let status = upstream.put_key();
            is_done.store(true, Ordering::Release);
            status
        });
        respond_to_leader_until(node, follower, |_| is_done.load(Ordering::Acquire));
        put_thread.join().expect("the put thread succeeds")
    })
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_leader_sends_entries_and_snapshot_to_mainstay_follower() {
    let binary = require_upstream_binary(UpstreamBinary::Etcd);
    let listener = TestListener::bind();
    let cluster_token = "peer-test";
    let mainstay_url = listener.url();
    let upstream = UpstreamMember::start(&binary, cluster_token, &mainstay_url, None);
    let local_id = member_id(&[mainstay_url], cluster_token, None);
    let cluster = cluster_id([local_id, upstream.peer.id]);
    let node =
        TestNode::start_with_listener(listener, FakeMember::new(local_id.0, cluster), None, None);
    node.update_members(&[node.as_member(), upstream.peer.clone()]);
    node.wait_for_connection(upstream.peer.id);

    let peer_id_field = format!("\"remote-peer-id\":\"{local_id}\"");
    for direction in ["stream-writer-type", "stream-reader-type"] {
        for kind in ["stream MsgApp v2", "stream Message"] {
            let stream_field = format!("\"{direction}\":\"{kind}\"");
            let log_message = "established TCP streaming connection with remote peer";
            upstream.wait_for_log(&[log_message, &stream_field, &peer_id_field]);
        }
    }

    // Entries 1 and 2 are the initial configuration changes, which both members start with.
    let mut follower = StubFollower {
        term: Term(1),
        last_index: Index(2),
        rejects_appends: false,
        received_kinds: Vec::new(),
    };
    let expected_kinds =
        [MessageKind::PreVote, MessageKind::Vote, MessageKind::App, MessageKind::Heartbeat];
    respond_to_leader_until(&node, &mut follower, |follower| {
        expected_kinds.iter().all(|kind| follower.received_kinds.contains(kind))
    });

    // A late vote makes the upstream member campaign again, so the term may be above 2.
    respond_to_leader_until(&node, &mut follower, |follower| {
        upstream.process.log().contains(&format!("became leader at term {}\"", follower.term.0))
    });
    upstream.wait_for_log(&["raft.node", "elected leader"]);

    let put_attempts: u32 =
        (0..30).map(|_| put_with_retries(&upstream, &node, &mut follower)).sum();
    assert!(follower.last_index > Index(32));
    assert_peer_queries_work(&node, upstream.peer.id, &mut follower, put_attempts);

    // Without replies, the upstream member steps down. It then wins a new term and finds that the
    // follower has lost its log. Its own log is already compacted, so it sends a snapshot.
    follower.rejects_appends = true;
    // Wait for a pre-vote instead of a logged step-down, which could be from an earlier stall.
    let is_new_campaign =
        |message: &Message| message.kind == MessageKind::PreVote && message.term > follower.term;
    wait_until(|| node.fake.with_calls(|calls| calls.messages.iter().any(is_new_campaign)));
    respond_to_leader_until(&node, &mut follower, |follower| {
        follower.received_kinds.contains(&MessageKind::Snap)
    });

    let received_db = node.fake.wait_until(|calls| calls.files.pop());
    assert_eq!(received_db.len() % 4096, 0);
    assert_eq!(received_db[16..20], 0xed0c_daed_u32.to_le_bytes(), "a bolt file");
    upstream.wait_for_log(&["sent database snapshot"]);

    put_with_retries(&upstream, &node, &mut follower);
    assert!(node.transport.connected_for(upstream.peer.id).is_some());
    assert!(!node.fake.with_calls(|calls| calls.is_reported_removed));
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_member_and_mainstay_connect_with_mutual_tls() {
    let binary = require_upstream_binary(UpstreamBinary::Etcd);
    let authority = PeerPki::new("go");
    let upstream_settings = authority.sign("go", "member", "127.0.0.1");
    let mut tls_settings = authority.sign("ours", "member", "127.0.0.1");
    tls_settings.allowlist.common_names = vec!["member".to_owned()];

    let listener = TestListener::bind();
    let cluster_token = "peer-tls";
    let mainstay_url = listener.url().replace("http", "https");
    let upstream =
        UpstreamMember::start(&binary, cluster_token, &mainstay_url, Some(&upstream_settings));
    let local_id = member_id(&[mainstay_url], cluster_token, None);
    let fake_member = FakeMember::new(local_id.0, cluster_id([local_id, upstream.peer.id]));
    let client_tls = ClientTls::load(tls_settings.clone()).expect("load the certificates");
    let node = TestNode::start_with_listener(
        listener,
        fake_member,
        Some(client_tls),
        Some(authority.server_config(&tls_settings)),
    );
    node.update_members(&[node.as_member(), upstream.peer.clone()]);
    node.wait_for_connection(upstream.peer.id);

    let mut follower = StubFollower {
        term: Term(1),
        last_index: Index(2),
        rejects_appends: false,
        received_kinds: Vec::new(),
    };
    put_with_retries(&upstream, &node, &mut follower);

    // The upstream member rejects and logs a certificate whose common name is not allowed.
    let disallowed_tls_settings = authority.sign("stranger", "stranger", "127.0.0.1");
    let client_tls =
        ClientTls::load(disallowed_tls_settings.clone()).expect("load the certificates");
    let server_tls = authority.server_config(&disallowed_tls_settings);
    let fake_member = FakeMember::new(local_id.0, cluster_id([local_id, upstream.peer.id]));
    let disallowed_node = TestNode::start_with_listener(
        TestListener::bind(),
        fake_member,
        Some(client_tls),
        Some(server_tls),
    );
    disallowed_node.update_members(&[disallowed_node.as_member(), upstream.peer.clone()]);
    upstream.wait_for_log(&["rejected connection", "client certificate authentication failed"]);
    assert_eq!(disallowed_node.transport.connected_for(upstream.peer.id), None);
}

/// Checks the non-Raft queries while the follower keeps responding to the leader. The 30 puts
/// needed `put_attempts` attempts in total, each of which may have created a revision.
#[track_caller]
fn assert_peer_queries_work(
    node: &TestNode,
    upstream_id: MemberId,
    follower: &mut StubFollower,
    put_attempts: u32,
) {
    let transport = Arc::clone(&node.transport);
    let mut call_upstream = |call: PeerCall| {
        let mut result_receiver = transport.call(upstream_id, call);
        let mut result = None;
        let deadline = Instant::now() + TIMEOUT;
        respond_to_leader_until(node, follower, |_| {
            result = result.take().or_else(|| result_receiver.try_recv().ok());
            result.is_some() || Instant::now() > deadline
        });
        result.expect("a response before the timeout")
    };

    let Ok(PeerCallResponse::Version { server: version, .. }) = call_upstream(PeerCall::Version)
    else {
        panic!("expected a version response")
    };
    assert_eq!(version.without_patch(), Version::major_minor(3, 7));

    let Ok(PeerCallResponse::HashKv(hash)) = call_upstream(PeerCall::HashKv { revision: 0 }) else {
        panic!("expected a hash response")
    };
    let expected_revisions = 31..=1 + i64::from(put_attempts);
    assert!(hash.hash != 0 && expected_revisions.contains(&hash.revision), "{hash:?}");

    let future_revision_result = call_upstream(PeerCall::HashKv { revision: 1_000 });
    let body = "mvcc: required revision is a future revision".to_owned();
    assert_eq!(future_revision_result, Err(PeerCallError::Refused { status: 400, body }));

    let lease_id = LeaseId(7);
    // Renewals and promotions need a leader, and a stall makes the upstream member step down.
    until("the leader finds no lease to renew", || {
        call_upstream(PeerCall::LeaseRenew { lease: lease_id })
            == Ok(PeerCallResponse::LeaseRenewed(0))
    });
    let missing_lease = PeerCallResponse::LeaseTimes { ttl: -1, granted: 0, keys: Vec::new() };
    assert_eq!(
        call_upstream(PeerCall::LeaseTimes { lease: lease_id, keys: true }),
        Ok(missing_lease)
    );

    let body = "membership: can only promote a learner member".to_owned();
    let expected_error = Err(PeerCallError::Refused { status: 412, body });
    until("the leader refuses to promote a voter", || {
        call_upstream(PeerCall::Promote { member: upstream_id, token: None }) == expected_error
    });
}
