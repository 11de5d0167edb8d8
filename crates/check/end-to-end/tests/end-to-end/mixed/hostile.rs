//! Hostile input on the peer listener of a working cluster: garbage, incomplete and endless
//! messages, unknown members, removed members, and a peer that sends malformed responses.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::cluster::{ClusterSpec, ProcessCluster};
use mainstay_proto::{Message as _, etcdserverpb as pb};
use mainstay_testing::TIMEOUT;
use mainstay_testing::http2::MAGIC;

/// Maximum growth of a member's memory in kilobytes: three times the largest message sent here.
/// The message is buffered both in chunks and reassembled, and the allocator may not return that
/// memory immediately.
const MAX_MEMORY_GROWTH_KB: u64 = 240 << 10;

fn resident_memory_kb(cluster: &ProcessCluster, member: usize) -> u64 {
    let pid = cluster.nodes[member].pid().expect("the member is running");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the file is readable");
    let line = status
        .lines()
        .find(|line| line.starts_with("VmRSS:"))
        .expect("the status has a VmRSS line");
    line.split_ascii_whitespace()
        .nth(1)
        .and_then(|kb| kb.parse().ok())
        .expect("the value is a number")
}

/// Sends bytes, shuts down the write half, and waits for the member to close the connection.
fn send_and_close(port: u16, bytes: &[u8]) {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the member is listening");
    socket.set_read_timeout(Some(Duration::from_secs(3))).expect("the socket is open");
    // The member may close the connection before all bytes are sent.
    let _ = socket.write_all(bytes);
    let _ = socket.shutdown(std::net::Shutdown::Write);
    let _ = socket.read_to_end(&mut Vec::new());
}

/// Sends bytes and returns the response, which is empty if the member only closed the connection.
fn send_raw_request(port: u16, bytes: &[u8]) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the member is listening");
    socket.set_read_timeout(Some(TIMEOUT)).expect("the socket is open");
    // The member may close the connection before all bytes are sent.
    let _ = socket.write_all(bytes);

    // The response arrives in a single write, but the connection may stay open afterwards. So
    // wait for the first byte, then read the rest with a short timeout.
    let _ = socket.peek(&mut [0]);
    socket.set_read_timeout(Some(Duration::from_millis(200))).expect("the socket is open");
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

/// The identity that a forged peer request claims in its headers.
#[derive(Clone, Copy)]
struct PeerIdentity {
    member_id: u64,
    cluster_id: u64,
    version: &'static str,
    min_cluster_version: &'static str,
}

impl PeerIdentity {
    fn new(member_id: u64, cluster_id: u64) -> PeerIdentity {
        PeerIdentity { member_id, cluster_id, version: "3.5.16", min_cluster_version: "3.0.0" }
    }
}

/// Posts a message to `/raft` on member 0, impersonating `sender`, and returns the raw response.
fn post_raft_message(cluster: &ProcessCluster, sender: PeerIdentity, body: &[u8]) -> String {
    let PeerIdentity { member_id, cluster_id, version, min_cluster_version } = sender;
    let node = &cluster.nodes[0];
    let head = format!(
        "POST /raft HTTP/1.1\r\nHost: x\r\nX-Server-From: {member_id:x}\r\n\
         X-Server-Version: {version}\r\nX-Min-Cluster-Version: {min_cluster_version}\r\n\
         X-Etcd-Cluster-ID: {cluster_id:x}\r\n\
         Content-Type: application/protobuf\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );

    let mut bytes = head.into_bytes();
    bytes.extend_from_slice(body);
    send_raw_request(node.peer_port, &bytes)
}

fn query_cluster_id(cluster: &ProcessCluster) -> u64 {
    let result = cluster.query(0, |client| async move {
        let status = client.maintenance().status(pb::StatusRequest {}).await?.into_inner();
        Ok(status.header.map_or(0, |header| header.cluster_id))
    });
    result.expect("the status request succeeds")
}

/// Encodes a `raftpb.Message` from pairs of field number and varint value.
///
/// The fields are: 1 type, 2 to, 3 from, 4 term, 5 log term, 6 index, 8 commit, 11 reject hint.
fn encode_raft_message(fields: &[(u8, u64)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (tag, value) in fields {
        bytes.push(tag << 3);
        let mut remaining_bits = *value;
        while remaining_bits >= 0x80 {
            bytes.push(remaining_bits as u8 | 0x80);
            remaining_bits >>= 7;
        }
        bytes.push(remaining_bits as u8);
    }
    bytes
}

/// Sends messages with out-of-range numbers, invalid types and an incompatible version. Each must
/// be rejected and logged with its sender, and none may change the term.
fn check_invalid_messages_are_rejected(cluster: &ProcessCluster, sender: PeerIdentity, term: u64) {
    let upstream_id = sender.member_id;
    let target_id = cluster.nodes[0].id;
    let encode_vote = |extra_fields: &[(u8, u64)]| {
        encode_raft_message(&[&[(1, 5), (2, target_id), (3, upstream_id)], extra_fields].concat())
    };
    for (case, body) in [
        ("term", encode_vote(&[(4, u64::MAX)])),
        ("log term", encode_vote(&[(4, term), (5, u64::MAX)])),
        ("index", encode_vote(&[(4, term), (6, u64::MAX - 1)])),
        ("commit", encode_vote(&[(4, term), (8, 1 << 63)])),
        ("hint", encode_vote(&[(4, term), (11, u64::MAX)])),
        ("kind", encode_raft_message(&[(1, 99), (2, target_id), (3, upstream_id), (4, term)])),
        (
            "local message type",
            encode_raft_message(&[(1, 0), (2, target_id), (3, upstream_id), (4, term)]),
        ),
    ] {
        let response = post_raft_message(cluster, sender, &body).to_ascii_lowercase();
        assert!(response.starts_with("http/1.1 400"), "{case}: {response}");
        assert!(response.contains("\r\nconnection: close"), "{case}: {response}");
    }

    let newer_sender = PeerIdentity { version: "3.8.0", min_cluster_version: "3.8.0", ..sender };
    let response = post_raft_message(cluster, newer_sender, &encode_vote(&[(4, term)]));
    assert!(response.starts_with("HTTP/1.1 412"), "{response}");
    assert!(response.contains("incompatible version"), "{response}");

    cluster.nodes[0].wait_for_log("failed version compatibility check");
    let log = cluster.nodes[0].log();
    let is_logged_with_sender = |text: &str| {
        let quoted_id = format!("\"{upstream_id:x}\"");
        let text = text.to_owned();
        log.lines().any(|line| line.contains(&text) && line.contains(&quoted_id))
    };
    assert!(is_logged_with_sender("a term or an index is out of range"), "missing log line");
    assert!(is_logged_with_sender("a message is of an unknown kind"), "missing log line");
    assert!(is_logged_with_sender("failed version compatibility check"), "missing log line");
    assert_eq!(
        cluster.status(0).expect("the status request succeeds").term,
        term,
        "the term must not change"
    );
}

#[test]
#[expect(clippy::too_many_lines, reason = "the cases share one cluster of processes")]
#[ignore = "needs upstream etcd"]
fn peer_listener_rejects_garbage_and_forged_messages_with_bounded_memory() {
    let kinds = [EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay, EtcdKind::Mainstay];
    // A stall of the test machine must not change the term.
    let spec =
        ClusterSpec::new("hostile", &kinds).flag(crate::long_timeouts::LONG_ELECTION_TIMEOUT_FLAG);
    let mut cluster = spec.start();
    let load = cluster.start_load(12, false);
    cluster.wait_for_writes(&load, 50);

    // Kill member 3 before removing it, so that it does not learn of its removal.
    cluster.move_leader(1);
    load.remove_member(3);
    cluster.nodes[3].kill();
    cluster.eventually("a member is removed", |cluster| cluster.remove_member(0, 3).ok());

    let cluster_id = query_cluster_id(&cluster);
    let removed_id = cluster.nodes[3].id;
    let target_id = cluster.nodes[0].id;
    let upstream_id = cluster.nodes[1].id;
    let upstream_sender = PeerIdentity::new(upstream_id, cluster_id);
    let rss_before_kb = resident_memory_kb(&cluster, 0);
    let port = cluster.nodes[0].peer_port;

    // Garbage, an HTTP/2 preface, and a truncated body.
    for xor_mask in 0..20u8 {
        let garbage: Vec<u8> =
            (0..4096u32).map(|n| (n as u8).wrapping_mul(31) ^ xor_mask).collect();
        send_and_close(port, &garbage);
        send_and_close(port, MAGIC.as_bytes());
        send_and_close(
            port,
            b"POST /raft HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999999\r\n\r\nabc",
        );
        let response = post_raft_message(&cluster, upstream_sender, &garbage);
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    }

    // A heartbeat from a different cluster.
    let heartbeat_from = |sender_id| encode_raft_message(&[(1, 8), (2, target_id), (3, sender_id)]);
    let other_cluster_sender = PeerIdentity::new(upstream_id, cluster_id ^ 1);
    let response = post_raft_message(&cluster, other_cluster_sender, &heartbeat_from(upstream_id));
    assert!(response.starts_with("HTTP/1.1 412"), "{response}");

    // As in etcd, a removed member gets 403 for a message and 410 for a stream request.
    let removed_sender = PeerIdentity::new(removed_id, cluster_id);
    let response = post_raft_message(&cluster, removed_sender, &heartbeat_from(removed_id));
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    let stream_request = format!(
        "GET /raft/stream/msgapp/{removed_id:x} HTTP/1.1\r\nHost: x\r\n\
         X-Server-From: {removed_id:x}\r\n\
         X-Server-Version: 3.5.16\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Raft-To: {target_id:x}\r\n\
         X-Etcd-Cluster-ID: {cluster_id:x}\r\n\r\n"
    );
    let response = send_raw_request(port, stream_request.as_bytes());
    assert!(response.starts_with("HTTP/1.1 410"), "{response}");

    // A message that exceeds the 64 MB limit and claims to come from a current member.
    let oversized_message = vec![0x42; 80 << 20];
    let response = post_raft_message(&cluster, upstream_sender, &oversized_message);
    assert!(!response.starts_with("HTTP/1.1 2"), "{response}");
    drop(oversized_message);

    // An index far beyond the log, in the current term. The member must not accept it.
    let term = cluster.status(0).expect("the status request succeeds").term;
    for message_type in [3, 4, 8, 9] {
        let fields = [
            (1, message_type),
            (2, target_id),
            (3, upstream_id),
            (4, term),
            (5, term),
            (6, u64::MAX),
            (8, 1),
        ];
        post_raft_message(&cluster, upstream_sender, &encode_raft_message(&fields));
    }
    check_invalid_messages_are_rejected(&cluster, upstream_sender, term);

    cluster.wait_for_writes_via(&load, 0, 50);
    let rss_after_kb = resident_memory_kb(&cluster, 0);
    eprintln!("{rss_before_kb} KB before, {rss_after_kb} KB after");
    assert!(
        rss_after_kb < rss_before_kb + MAX_MEMORY_GROWTH_KB,
        "{rss_before_kb} KB before and {rss_after_kb} KB after"
    );
    let log = cluster.nodes[0].log();
    assert!(!log.contains("panicked"), "{}", cluster.nodes[0].log_tail());
    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

/// Responds to each incoming peer connection with the next of six malformed responses.
fn serve_malformed_responses(
    listener: &TcpListener,
    cluster_id: u64,
    connection_count: &AtomicUsize,
) {
    for socket in listener.incoming() {
        let Ok(mut socket) = socket else { return };
        let connection_number = connection_count.fetch_add(1, Ordering::Relaxed);
        let mut request_head = [0; 2048];
        // The request does not matter.
        let _ = socket.read(&mut request_head);

        let ok_head = format!(
            "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: {cluster_id:x}\r\nX-Server-Version: 3.5.16\r\n\
             X-Min-Cluster-Version: 3.0.0\r\nTransfer-Encoding: chunked\r\n\r\n"
        );
        let encode_chunk = |bytes: &[u8]| {
            let mut chunk = format!("{:x}\r\n", bytes.len()).into_bytes();
            chunk.extend_from_slice(bytes);
            chunk.extend_from_slice(b"\r\n");
            chunk
        };

        let response: Vec<u8> = match connection_number % 6 {
            0 => b"\xff\xfe\xfd".to_vec(),
            // A frame of 2^62 bytes, for each kind of stream.
            1 => [ok_head.as_bytes(), &encode_chunk(&[0x40, 0, 0, 0, 0, 0, 0, 0])].concat(),
            2 => [
                ok_head.as_bytes(),
                &encode_chunk(&[0, 0, 0, 0, 0, 0, 0, 2, 0x40, 0, 0, 0, 0, 0, 0, 0]),
            ]
            .concat(),
            // An incomplete frame.
            3 => [ok_head.as_bytes(), &encode_chunk(&[0, 0, 0, 0, 0, 0, 0, 9, 8, 1])].concat(),
            // A long run of garbage.
            4 => [ok_head.as_bytes(), &encode_chunk(&[0xa5; 60_000])].concat(),
            _ => b"HTTP/1.1 412 Precondition Failed\r\nContent-Length: 0\r\n\r\n".to_vec(),
        };
        let _ = socket.write_all(&response);
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn malformed_peer_responses_are_logged_and_do_not_disrupt_member() {
    let mut cluster =
        ClusterSpec::new("liar", &[EtcdKind::Mainstay, EtcdKind::Upstream, EtcdKind::Mainstay])
            .start();
    let load = cluster.start_load(13, false);
    cluster.wait_for_writes(&load, 50);
    let cluster_id = query_cluster_id(&cluster);

    // Replace the upstream member with the hostile server.
    cluster.move_leader(0);
    load.remove_member(1);
    cluster.nodes[1].kill();
    let listener = TcpListener::bind(("127.0.0.1", cluster.nodes[1].peer_port));
    let listener = listener.expect("the port is free again");
    let connection_count = Arc::new(AtomicUsize::new(0));
    let server_connection_count = Arc::clone(&connection_count);
    std::thread::spawn(move || {
        serve_malformed_responses(&listener, cluster_id, &server_connection_count)
    });

    let rss_before_kb = resident_memory_kb(&cluster, 0);
    cluster.eventually("100 malformed responses are sent", |_| {
        (connection_count.load(Ordering::Relaxed) > 100).then_some(())
    });
    cluster.wait_for_writes_via(&load, 0, 50);
    let rss_after_kb = resident_memory_kb(&cluster, 0);
    eprintln!(
        "{rss_before_kb} KB before, {rss_after_kb} KB after {} responses",
        connection_count.load(Ordering::Relaxed)
    );
    assert!(
        rss_after_kb < rss_before_kb + MAX_MEMORY_GROWTH_KB,
        "{rss_before_kb} KB before and {rss_after_kb} KB after"
    );

    let hostile_id = format!("{:x}", cluster.nodes[1].id);
    let names_hostile_peer = |line: &&str| line.contains("\"warn\"") && line.contains(&hostile_id);
    let warning = cluster.eventually("a warning names the hostile peer", |cluster| {
        cluster.nodes[0].log().lines().rfind(names_hostile_peer).map(str::to_owned)
    });
    eprintln!("{warning}");
    assert!(!cluster.nodes[0].log().contains("panicked"), "{}", cluster.nodes[0].log_tail());

    let report = cluster.verify_load(&load).unwrap_or_else(|error| panic!("{error}"));
    eprintln!("{report:#?}");
}

/// Posts a put to member 0 as a proposal of member 1, with the fields of a bound one if `term` is
/// set (raft.md 9.5).
fn post_proposal(cluster: &ProcessCluster, key: &'static str, term: Option<u64>) {
    let put = Some(pb::PutRequest { key: key.into(), ..Default::default() });
    let request = pb::InternalRaftRequest { id: 1, put, ..Default::default() }.encode_to_vec();
    let sender = PeerIdentity::new(cluster.nodes[1].id, query_cluster_id(cluster));

    let mut body = encode_raft_message(&[(1, 2), (2, cluster.nodes[0].id), (3, sender.member_id)]);
    if let Some(term) = term {
        body.extend(encode_raft_message(&[(4, term)]));
    }
    // Field 7 is an entry, whose field 4 is its data. Both lengths fit into one byte.
    body.extend([7 << 3 | 2, request.len() as u8 + 2, 4 << 3 | 2, request.len() as u8]);
    body.extend(request);
    post_raft_message(cluster, sender, &body);
}

/// A follower binds a proposal to the term of a leader that has announced the check. If the leader
/// is restarted as upstream etcd meanwhile, that must drop the proposal too, and survive.
#[test]
#[ignore = "needs upstream etcd"]
fn upstream_member_drops_proposal_that_is_bound_to_its_former_term() {
    let mut cluster = ClusterSpec::unmixed("bound", EtcdKind::Mainstay, 3).start();
    cluster.wait_for_cluster_version();
    cluster.move_leader(0);
    let term = cluster.status(0).expect("the member responds").term;

    cluster.stop(0);
    cluster.nodes[0].kind = EtcdKind::Upstream;
    cluster.restart(0);
    cluster.move_leader(2);

    post_proposal(&cluster, "bound", Some(term));
    post_proposal(&cluster, "unbound", None);
    let count_keys = |cluster: &ProcessCluster, key: &'static str| {
        let request = pb::RangeRequest { key: key.into(), ..Default::default() };
        let response = cluster.query(0, |client| async move { client.kv().range(request).await });
        response.expect("the member responds").into_inner().count
    };
    cluster.eventually("the later proposal is applied", |cluster| {
        (count_keys(cluster, "unbound") == 1).then_some(())
    });
    assert_eq!(count_keys(&cluster, "bound"), 0);
}
