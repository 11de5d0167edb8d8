//! Tests of fetching the database or the term from other members during a repair.

use std::assert_matches;
use std::sync::Arc;

use mainstay_member_runtime::{
    DbRequest, FetchedDb, MemberIdentity, PeerFetchError, TermQuery, TermReport, Transport as _,
};
use mainstay_membership::Member;
use mainstay_peer::{PeerTransport, PeerTransportOptions};
use mainstay_types::limits::{PEER_DB_TRANSFERS_MAX, PEER_SNAPSHOT_CHUNK_BYTES};
use mainstay_types::{ClusterId, Index, MemberId, Term};

use crate::snapshots::MemoryDb;
use crate::support::{CLUSTER, TestNode, start_cluster, wait_until};

/// Fetches a database for a member that has not started. Returns the result and the bytes received.
fn fetch_db_from(
    nodes: &[TestNode],
    identity: MemberIdentity,
    min_index: u64,
) -> (Result<FetchedDb, PeerFetchError>, Vec<u8>) {
    let peers = other_members(nodes, identity.member);
    let transport = PeerTransport::start(PeerTransportOptions::new(Vec::new()), None)
        .expect("start the transport");

    let mut received_bytes = Vec::new();
    let request = DbRequest {
        identity,
        peers,
        min_applied_index: Index(min_index),
        unusable_donors: Vec::new(),
    };
    let result = transport.fetch_db(&request, &mut |bytes| {
        received_bytes.extend_from_slice(bytes);
        Ok(())
    });
    transport.stop();
    (result, received_bytes)
}

const LOCAL_IDENTITY: MemberIdentity = MemberIdentity { cluster: CLUSTER, member: MemberId(3) };

/// Returns the IDs and peer URLs of all `nodes` except `local_id`.
fn other_members(nodes: &[TestNode], local_id: MemberId) -> Vec<(MemberId, Vec<String>)> {
    nodes
        .iter()
        .filter(|node| node.id() != local_id)
        .map(|node| (node.id(), vec![node.url.clone()]))
        .collect()
}

fn configure_donor(node: &TestNode, applied_index: u64, leader: u64, db_len: usize) {
    *node.fake.leader_and_applied_index.lock() = (MemberId(leader), Index(applied_index));
    *node.fake.db_export.lock() = Some((MemoryDb::with_len(db_len), Term(6)));
}

#[test]
fn db_of_any_size_is_fetched_from_leader() {
    let nodes = start_cluster(3);
    for db_len in [0, 1, PEER_SNAPSHOT_CHUNK_BYTES, 5 * PEER_SNAPSHOT_CHUNK_BYTES + 17] {
        configure_donor(&nodes[0], 40, 1, db_len);
        configure_donor(&nodes[1], 50, 1, 3);

        let (result, received_bytes) = fetch_db_from(&nodes, LOCAL_IDENTITY, 40);
        let bytes = db_len as u64;
        let expected = FetchedDb { from: MemberId(1), index: Index(40), term: Term(6), bytes };
        assert_eq!(result.expect("the fetch succeeds"), expected);
        assert!(received_bytes == MemoryDb::generate_bytes(db_len), "{db_len} bytes");
    }

    // The leader is skipped if its applied index is too low.
    let (result, received_bytes) = fetch_db_from(&nodes, LOCAL_IDENTITY, 41);
    assert_eq!(result.expect("the fetch succeeds").from, MemberId(2));
    assert_eq!(received_bytes, MemoryDb::generate_bytes(3));
}

#[test]
fn db_fetch_error_is_temporary_if_peers_lag_or_are_unreachable() {
    let nodes = start_cluster(3);
    configure_donor(&nodes[0], 40, 1, 9);
    configure_donor(&nodes[1], 39, 1, 9);

    let (result, _) = fetch_db_from(&nodes, LOCAL_IDENTITY, 41);
    let Err(PeerFetchError::Temporary(reason)) = result else { panic!("{result:?}") };
    assert!(reason.contains("has applied 40, and 41 is needed"), "{reason}");

    // No member is reachable.
    let peers = other_members(&nodes, LOCAL_IDENTITY.member);
    for node in nodes {
        node.stop();
    }
    let transport = PeerTransport::start(PeerTransportOptions::new(Vec::new()), None)
        .expect("start the transport");
    let request = DbRequest {
        identity: LOCAL_IDENTITY,
        peers,
        min_applied_index: Index(1),
        unusable_donors: Vec::new(),
    };
    let result = transport.fetch_db(&request, &mut |_| Ok(()));
    assert_matches!(result, Err(PeerFetchError::Temporary(_)));
}

#[test]
fn db_fetch_is_refused_unless_requester_is_current_member() {
    let nodes = start_cluster(3);
    configure_donor(&nodes[0], 40, 1, 9);
    configure_donor(&nodes[1], 40, 1, 9);
    let expect_fetch_error = |identity: MemberIdentity| {
        let (result, received_bytes) = fetch_db_from(&nodes[..2], identity, 1);
        assert!(received_bytes.is_empty());
        result.expect_err("every donor rejects the request")
    };

    let error = expect_fetch_error(MemberIdentity { cluster: ClusterId(9), ..LOCAL_IDENTITY });
    assert!(
        matches!(&error, PeerFetchError::Permanent(reason) if reason.contains("cluster ID mismatch")),
        "{error}"
    );

    let error = expect_fetch_error(MemberIdentity { member: MemberId(9), ..LOCAL_IDENTITY });
    assert!(error.to_string().contains("not a member"), "{error}");

    for node in &nodes[..2] {
        node.fake.removed_members.lock().insert(MemberId(3));
    }
    let error = expect_fetch_error(LOCAL_IDENTITY);
    let expected_reason = "was removed from the cluster";
    assert!(
        matches!(&error, PeerFetchError::Permanent(reason) if reason.contains(expected_reason)),
        "{error}"
    );
}

/// Failures are returned too, because the caller needs a result for every member.
#[test]
fn term_query_returns_result_for_every_member() {
    let nodes = start_cluster(4);
    let peers = other_members(&nodes, LOCAL_IDENTITY.member);
    let transport = PeerTransport::start(PeerTransportOptions::new(Vec::new()), None)
        .expect("start the transport");

    let members = vec![Member { id: MemberId(3), name: "m3".into(), ..Member::default() }];
    let expected_report = TermReport { term: Term(8), members };
    *nodes[0].fake.term_report.lock() = Some(expected_report.clone());
    nodes[3].fake.removed_members.lock().insert(LOCAL_IDENTITY.member);

    let reports = transport.query_terms(&TermQuery { identity: LOCAL_IDENTITY, peers });
    transport.stop();

    let [
        (reporting_id, Ok(report)),
        (unavailable_id, Err(PeerFetchError::Temporary(temporary_reason))),
        (rejecting_id, Err(PeerFetchError::Permanent(permanent_reason))),
    ] = &reports[..]
    else {
        panic!("{reports:?}")
    };
    assert_eq!(
        (*reporting_id, *unavailable_id, *rejecting_id),
        (MemberId(1), MemberId(2), MemberId(4))
    );
    assert_eq!(report, &expected_report);
    assert!(
        temporary_reason.contains("no quorum") && permanent_reason.contains("removed"),
        "{temporary_reason}; {permanent_reason}"
    );
}

#[test]
fn db_fetch_tries_next_peer_only_if_transfer_has_not_started() {
    let nodes = start_cluster(3);
    for node in &nodes[..2] {
        let bytes = MemoryDb::generate_bytes(3 * PEER_SNAPSHOT_CHUNK_BYTES);
        let db = MemoryDb { bytes, readable_len: 2 * PEER_SNAPSHOT_CHUNK_BYTES as u64 };
        *node.fake.leader_and_applied_index.lock() = (MemberId(1), Index(40));
        *node.fake.db_export.lock() = Some((Arc::new(db), Term(6)));
    }

    let (result, _) = fetch_db_from(&nodes, LOCAL_IDENTITY, 1);
    let Err(PeerFetchError::Interrupted { from: donor_id, .. }) = result else {
        panic!("{result:?}")
    };
    assert_eq!(donor_id, MemberId(1));

    // A member without a database is skipped immediately.
    *nodes[0].fake.db_export.lock() = None;
    configure_donor(&nodes[1], 40, 1, 5);
    let (result, received_bytes) = fetch_db_from(&nodes, LOCAL_IDENTITY, 1);
    assert_eq!(
        (result.expect("the fetch succeeds").from, received_bytes),
        (MemberId(2), MemoryDb::generate_bytes(5))
    );

    for node in &nodes[..2] {
        *node.fake.db_export.lock() = None;
    }
    let (result, _) = fetch_db_from(&nodes, LOCAL_IDENTITY, 1);
    assert!(
        result.expect_err("no member has a database").to_string().contains("it is damaged, too")
    );
}

/// A client that stops reading holds a transfer permit until its connection closes.
#[test]
fn concurrent_db_transfers_are_limited() {
    use std::io::{Read as _, Write as _};

    let nodes = start_cluster(3);
    configure_donor(&nodes[0], 40, 1, 64 << 20);
    let start_transfer = || {
        let mut socket =
            std::net::TcpStream::connect(nodes[0].address).expect("connect to the node");
        let request = format!(
            "GET /raft/mainstay/db HTTP/1.1\r\nHost: x\r\nX-Server-From: 3\r\n\
             X-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-Id: {CLUSTER}\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).expect("send the request");

        let mut status_line = [0; 12];
        socket.read_exact(&mut status_line).expect("read the response");
        (socket, String::from_utf8_lossy(&status_line).into_owned())
    };

    let transfers: Vec<_> = (0..PEER_DB_TRANSFERS_MAX).map(|_| start_transfer()).collect();
    assert!(transfers.iter().all(|(_, status_line)| status_line.ends_with("200")));
    let request_status = || {
        let (_socket, status_line) = start_transfer();
        status_line
    };
    assert!(request_status().ends_with("503"));

    drop(transfers);
    wait_until(|| request_status().ends_with("200"));
}

#[test]
fn db_fetch_rejects_response_from_other_cluster() {
    use std::io::{BufRead as _, BufReader, Write as _};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
    let url = format!("http://{}", listener.local_addr().expect("a valid address"));
    let server_thread = std::thread::spawn(move || {
        let (socket, _) = listener.accept().expect("accept a connection");
        let mut socket = BufReader::new(socket);
        let mut line = String::new();
        while socket.read_line(&mut line).is_ok_and(|line_len| line_len > 2) {
            line.clear();
        }

        let response = "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: bad\r\nX-Mainstay-Index: 99\r\n\
                      Content-Length: 0\r\n\r\n";
        socket.get_mut().write_all(response.as_bytes()).expect("write to the socket");
    });

    let transport = PeerTransport::start(PeerTransportOptions::new(Vec::new()), None)
        .expect("start the transport");
    let peers = vec![(MemberId(1), vec![url])];
    let request = DbRequest {
        identity: LOCAL_IDENTITY,
        peers,
        min_applied_index: Index(1),
        unusable_donors: Vec::new(),
    };
    let error = transport.fetch_db(&request, &mut |_| Ok(())).expect_err("the cluster IDs differ");
    assert!(
        matches!(&error, PeerFetchError::Permanent(reason) if reason.contains("bad")),
        "{error}"
    );
    server_thread.join().expect("the server thread succeeds");
}
