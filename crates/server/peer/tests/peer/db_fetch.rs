//! A member that has lost its db gets another's completely, or the reason why not.

use std::sync::Arc;

use mainstay_member_runtime::{
    DbRequest, FetchError, FetchedDb, Identity, TermQuery, TermReport, Transport as _,
};
use mainstay_membership::Member;
use mainstay_peer::{Options, PeerTransport};
use mainstay_types::limits::{PEER_DB_TRANSFERS_MAX, PEER_SNAPSHOT_CHUNK_BYTES};
use mainstay_types::{ClusterId, Index, MemberId, Term};

use crate::snapshots::Db;
use crate::support::{CLUSTER, Node, cluster, wait};

/// Fetches a db for member 3, which is not running yet.
fn fetch(
    nodes: &[Node],
    identity: Identity,
    least: u64,
) -> (Result<FetchedDb, FetchError>, Vec<u8>) {
    let others = nodes.iter().filter(|node| node.id() != identity.member);
    let others = others.map(|node| (node.id(), vec![node.url.clone()])).collect();
    let transport = PeerTransport::start(Options::new(Vec::new()), None).expect("a transport");
    let mut got = Vec::new();
    let ask = DbRequest { identity, others, min_index: Index(least), unusable: Vec::new() };
    let fetched = transport.fetch_db(&ask, &mut |bytes| {
        got.extend_from_slice(bytes);
        Ok(())
    });
    transport.stop();
    (fetched, got)
}

const ME: Identity = Identity { cluster: CLUSTER, member: MemberId(3) };

fn set_db(node: &Node, applied: u64, leader: u64, length: usize) {
    *node.fake.standing.lock() = (MemberId(leader), Index(applied));
    *node.fake.offer.lock() = Some((Db::whole(length), Term(6)));
}

#[test]
fn the_leaders_db_of_any_size_arrives() {
    let nodes = cluster(3);
    for length in [0, 1, PEER_SNAPSHOT_CHUNK_BYTES, 5 * PEER_SNAPSHOT_CHUNK_BYTES + 17] {
        set_db(&nodes[0], 40, 1, length);
        set_db(&nodes[1], 50, 1, 3);
        let (fetched, got) = fetch(&nodes, ME, 40);
        let bytes = length as u64;
        let wanted = FetchedDb { from: MemberId(1), index: Index(40), term: Term(6), bytes };
        assert_eq!(fetched.expect("it arrives"), wanted);
        assert!(got == Db::of(length), "{length} bytes");
    }
    // A leader without the required entries is passed over.
    let (fetched, got) = fetch(&nodes, ME, 41);
    assert_eq!(fetched.expect("it arrives").from, MemberId(2));
    assert_eq!(got, Db::of(3));
}

#[test]
fn a_member_with_too_few_entries_may_have_more_later() {
    let nodes = cluster(3);
    set_db(&nodes[0], 40, 1, 9);
    set_db(&nodes[1], 39, 1, 9);
    let (refused, _) = fetch(&nodes, ME, 41);
    let Err(FetchError::NotYet(why)) = refused else { panic!("{refused:?}") };
    assert!(why.contains("has applied 40, and 41 is needed"), "{why}");
    // No member is reachable.
    let stopped: Vec<Node> = nodes;
    let urls: Vec<(MemberId, Vec<String>)> =
        stopped[..2].iter().map(|node| (node.id(), vec![node.url.clone()])).collect();
    for node in stopped {
        node.stop();
    }
    let transport = PeerTransport::start(Options::new(Vec::new()), None).expect("a transport");
    let ask = DbRequest { identity: ME, others: urls, min_index: Index(1), unusable: Vec::new() };
    let refused = transport.fetch_db(&ask, &mut |_| Ok(()));
    assert!(matches!(refused, Err(FetchError::NotYet(_))), "{refused:?}");
}

#[test]
fn strangers_and_removed_members_get_nothing() {
    let nodes = cluster(3);
    set_db(&nodes[0], 40, 1, 9);
    set_db(&nodes[1], 40, 1, 9);
    let refused = |identity: Identity| {
        let (refused, got) = fetch(&nodes[..2], identity, 1);
        assert!(got.is_empty());
        refused.expect_err("nobody gives it anything")
    };
    let other = refused(Identity { cluster: ClusterId(9), ..ME });
    assert!(
        matches!(&other, FetchError::Never(why) if why.contains("cluster ID mismatch")),
        "{other}"
    );
    let stranger = refused(Identity { member: MemberId(9), ..ME });
    assert!(stranger.to_string().contains("not a member"), "{stranger}");
    for node in &nodes[..2] {
        node.fake.removed.lock().insert(MemberId(3));
    }
    let removed = refused(ME);
    let words = "was removed from the cluster";
    assert!(matches!(&removed, FetchError::Never(why) if why.contains(words)), "{removed}");
}

/// Each member answers for itself, and the caller needs every response.
#[test]
fn terms_come_from_members_that_are_sure_of_them() {
    let nodes = cluster(4);
    let others = nodes.iter().filter(|node| node.id() != ME.member);
    let others = others.map(|node| (node.id(), vec![node.url.clone()])).collect();
    let transport = PeerTransport::start(Options::new(Vec::new()), None).expect("a transport");
    let members = vec![Member { id: MemberId(3), name: "m3".into(), ..Member::default() }];
    let said = TermReport { term: Term(8), members };
    *nodes[0].fake.term.lock() = Some(said.clone());
    nodes[3].fake.removed.lock().insert(ME.member);
    let answers = transport.query_terms(&TermQuery { identity: ME, others });
    transport.stop();
    let [
        (one, Ok(answer)),
        (two, Err(FetchError::NotYet(no))),
        (four, Err(FetchError::Never(gone))),
    ] = &answers[..]
    else {
        panic!("{answers:?}")
    };
    assert_eq!((*one, *two, *four), (MemberId(1), MemberId(2), MemberId(4)));
    assert_eq!(answer, &said);
    assert!(no.contains("no quorum") && gone.contains("removed"), "{no}; {gone}");
}

#[test]
fn a_db_that_breaks_off_or_cannot_be_read_is_not_taken() {
    let nodes = cluster(3);
    for node in &nodes[..2] {
        let bytes = Db::of(3 * PEER_SNAPSHOT_CHUNK_BYTES);
        let db = Db { bytes, readable: 2 * PEER_SNAPSHOT_CHUNK_BYTES as u64 };
        *node.fake.standing.lock() = (MemberId(1), Index(40));
        *node.fake.offer.lock() = Some((Arc::new(db), Term(6)));
    }
    let (broken, _) = fetch(&nodes, ME, 1);
    let by_the_leader = Err(MemberId(1));
    let by = broken.map(|_| ()).map_err(|error| match error {
        FetchError::Broken { from, .. } => from,
        other => panic!("{other}"),
    });
    assert_eq!(by, by_the_leader);
    // A member without a db is passed over at once.
    *nodes[0].fake.offer.lock() = None;
    set_db(&nodes[1], 40, 1, 5);
    let (second, got) = fetch(&nodes, ME, 1);
    assert_eq!((second.expect("it arrives").from, got), (MemberId(2), Db::of(5)));
    nodes[..2].iter().for_each(|node| *node.fake.offer.lock() = None);
    let (none, _) = fetch(&nodes, ME, 1);
    assert!(none.expect_err("it has none").to_string().contains("it is damaged, too"));
}

/// A client that stops reading occupies one of a few transfers, until its connection ends.
#[test]
fn only_a_few_are_served_at_once() {
    use std::io::{Read as _, Write as _};
    let nodes = cluster(3);
    set_db(&nodes[0], 40, 1, 64 << 20);
    let open = || {
        let mut socket = std::net::TcpStream::connect(nodes[0].address).expect("connects");
        let head = format!(
            "GET /raft/mainstay/db HTTP/1.1\r\nHost: x\r\nX-Server-From: 3\r\n\
             X-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-Id: {CLUSTER}\r\n\r\n"
        );
        socket.write_all(head.as_bytes()).expect("writes");
        let mut answer = [0; 12];
        socket.read_exact(&mut answer).expect("an answer");
        (socket, String::from_utf8_lossy(&answer).into_owned())
    };
    let held: Vec<_> = (0..PEER_DB_TRANSFERS_MAX).map(|_| open()).collect();
    assert!(held.iter().all(|(_, answer)| answer.ends_with("200")));
    assert!(open().1.ends_with("503"));
    drop(held);
    wait(|| open().1.ends_with("200"));
}

#[test]
fn a_member_of_another_cluster_gives_nothing() {
    use std::io::{BufRead as _, BufReader, Write as _};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let answering = std::thread::spawn(move || {
        let (socket, _) = listener.accept().expect("it dials");
        let mut socket = BufReader::new(socket);
        let mut line = String::new();
        while socket.read_line(&mut line).is_ok_and(|read| read > 2) {
            line.clear();
        }
        let answer = "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: bad\r\nX-Mainstay-Index: 99\r\n\
                      Content-Length: 0\r\n\r\n";
        socket.get_mut().write_all(answer.as_bytes()).expect("sent");
    });
    let transport = PeerTransport::start(Options::new(Vec::new()), None).expect("a transport");
    let others = vec![(MemberId(1), vec![url])];
    let ask = DbRequest { identity: ME, others, min_index: Index(1), unusable: Vec::new() };
    let refused = transport.fetch_db(&ask, &mut |_| Ok(())).expect_err("it is another cluster's");
    assert!(matches!(&refused, FetchError::Never(why) if why.contains("bad")), "{refused}");
    answering.join().expect("it was asked");
}
