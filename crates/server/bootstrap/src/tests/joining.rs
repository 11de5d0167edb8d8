//! Tests for joining a running cluster (`--initial-cluster-state=existing`).

use mainstay_member_runtime::Bootstrap;

use super::{expect_bootstrap_error, run_bootstrap};
use crate::Error;
use crate::fakes::{FakePeer, FakeResolver, ok_response};

/// Returns a `/members` body that lists `peer` (ID 1) and the joining member (ID 2).
fn members_json(peer: &FakePeer) -> String {
    format!(
        "[{{\"id\":2,\"peerURLs\":[\"http://localhost:2380\"]}},\
         {{\"id\":1,\"peerURLs\":[\"{}\"],\"name\":\"m1\",\"clientURLs\":[\"http://c:1\"]}}]\n",
        peer.url()
    )
}

fn join_via_peer(peer: &FakePeer, extra_flags: &[&str]) -> Result<Bootstrap, Error> {
    let cluster_flag = format!("--initial-cluster=m1={},me=http://localhost:2380", peer.url());
    let flags =
        [&["--name=me", "--initial-cluster-state=existing", &cluster_flag], extra_flags].concat();
    run_bootstrap(&flags, FakeResolver::default())
}

fn error_message(result: Result<Bootstrap, Error>) -> String {
    result.expect_err("joining must fail").to_string()
}

/// Starts a fake member that reports the given member list and cluster version.
fn start_member(build_members_json: impl FnOnce(&FakePeer) -> String, version: &str) -> FakePeer {
    let peer = FakePeer::start();
    let body = build_members_json(&peer);
    peer.queue_member_list("cdf818194e3a8c32", &body);
    peer.queue_response(
        "GET /version",
        ok_response(&format!("{{\"etcdserver\":\"3.5.16\",\"etcdcluster\":\"{version}\"}}")),
    );
    peer.queue_response("GET /downgrade/enabled", ok_response("false"));
    peer
}

#[test]
fn join_adopts_member_id_assigned_by_cluster() {
    let peer = start_member(members_json, "3.5.0");
    let Ok(Bootstrap::Join { cluster, local_id, members }) = join_via_peer(&peer, &[]) else {
        panic!("expected to join")
    };

    assert_eq!(cluster.to_string(), "cdf818194e3a8c32");
    assert_eq!(local_id.0, 2);
    let ids: Vec<u64> = members.iter().map(|member| member.id.0).collect();
    assert_eq!(ids, [1, 2]);
    assert_eq!(members[0].name, "m1");
    assert_eq!(peer.requests(), ["GET /members", "GET /version", "GET /downgrade/enabled"]);
}

/// Starts two fake members, and returns them in the order in which they will be queried.
fn start_two_members() -> [FakePeer; 2] {
    let mut peers = [FakePeer::start(), FakePeer::start()];
    peers.sort_by_key(FakePeer::url);
    peers
}

#[test]
fn join_skips_peer_with_stale_member_list() {
    let format_member = |id: u64, url: &str| format!("{{\"id\":{id},\"peerURLs\":[\"{url}\"]}}");
    for (cluster_id, is_joinable) in [("1", true), ("2", false)] {
        let [stale_peer, current_peer] = start_two_members();
        let old_members =
            [format_member(1, &stale_peer.url()), format_member(3, &current_peer.url())].join(",");
        stale_peer.queue_member_list("1", &format!("[{old_members}]"));
        current_peer.queue_member_list(
            cluster_id,
            &format!("[{old_members},{}]", format_member(2, "http://localhost:2380")),
        );
        for peer in [&stale_peer, &current_peer] {
            peer.queue_response("GET /version", ok_response("{\"etcdcluster\":\"3.5.0\"}"));
        }

        let list =
            format!("m1={},m3={},me=http://localhost:2380", stale_peer.url(), current_peer.url());
        let cluster_flag = format!("--initial-cluster={list}");
        let result = run_bootstrap(
            &["--name=me", "--initial-cluster-state=existing", &cluster_flag],
            FakeResolver::default(),
        );

        if is_joinable {
            let Ok(Bootstrap::Join { local_id, members, .. }) = result else {
                panic!("expected to join")
            };
            assert_eq!((local_id.0, members.len()), (2, 3));
        } else {
            // A response from another cluster is ignored, so the error shows the stale list.
            let error = error_message(result);
            let is_count_mismatch =
                error.contains("ClusterID:1 ") && error.ends_with("count is unequal");
            assert!(is_count_mismatch, "{error}");
        }
    }
}

#[test]
fn join_fails_without_valid_members_response() {
    let dead_peer_flag = "--initial-cluster=m1=http://127.0.0.1:1,me=http://localhost:2380";
    let flags = ["--name=me", "--initial-cluster-state=existing", dead_peer_flag];
    let expected_error = "cannot fetch cluster info from peer urls: could not retrieve cluster \
                       information from the given URLs";
    assert_eq!(expect_bootstrap_error(&flags, FakeResolver::default()), expected_error);

    for (cluster_id, body) in
        [("1", "garbage"), ("", "[]"), ("nothex", "[]"), ("1", "{}"), ("1", "[1]"), ("1", "")]
    {
        let peer = FakePeer::start();
        peer.queue_member_list(cluster_id, body);
        assert_eq!(error_message(join_via_peer(&peer, &[])), expected_error, "{cluster_id} {body}");
    }

    let peer = start_member(|_| "[]".to_owned(), "3.5.0");
    assert_eq!(
        error_message(join_via_peer(&peer, &[])),
        "cannot fetch cluster info from peer urls: failed to get raft cluster member(s) from the \
         given URLs"
    );
}

#[test]
fn join_rejects_unequal_member_count() {
    let list_only_peer = |peer: &FakePeer| {
        format!(
            "[{{\"id\":1,\"peerURLs\":[\"{}\"],\"name\":\"m1\",\"clientURLs\":[\"http://c:1\"]}}]",
            peer.url()
        )
    };
    let peer = start_member(list_only_peer, "3.5.0");
    assert_eq!(
        error_message(join_via_peer(&peer, &[])),
        format!(
            "error validating peerURLs {{ClusterID:cdf818194e3a8c32 Members:[&{{ID:1 \
             RaftAttributes:{{PeerURLs:[{}] IsLearner:false}} Attributes:{{Name:m1 \
             ClientURLs:[http://c:1]}}}}] RemovedMemberIDs:[]}}: member count is unequal",
            peer.url()
        )
    );
}

#[test]
fn join_rejects_mismatched_peer_urls() {
    let list_other_urls = |peer: &FakePeer| {
        members_json(peer)
            .replace("http://localhost:2380", "http://10.0.0.9:1\",\"http://10.0.0.9:2")
    };
    let peer = start_member(list_other_urls, "3.5.0");
    let error = error_message(join_via_peer(&peer, &[]));
    let expected_fragment = "PeerURLs: no match found for existing member (2, [http://10.0.0.9:1 \
                http://10.0.0.9:2]), last resolver error (len([\"http://10.0.0.9:1\" \
                \"http://10.0.0.9:2\"]) != len([\"http://";
    // The rest of the message names the last listed member, which depends on the assigned port.
    assert!(error.contains(expected_fragment), "{error}");
}

#[test]
fn join_rejects_cluster_with_invalid_peer_url() {
    let list_invalid_url =
        |peer: &FakePeer| members_json(peer).replace("http://localhost:2380", "nonsense");
    let error = error_message(join_via_peer(&start_member(list_invalid_url, "3.5.0"), &[]));
    assert!(error.ends_with("failed to parse string to URL: \"nonsense\""), "{error}");
}

#[test]
fn join_rejects_cluster_with_duplicate_peer_urls() {
    let list_duplicate_urls =
        |peer: &FakePeer| members_json(peer).replace("http://localhost:2380", &peer.url());
    let error = error_message(join_via_peer(&start_member(list_duplicate_urls, "3.5.0"), &[]));
    assert!(error.ends_with("two members of the cluster have the same peer URLs"), "{error}");
}

#[test]
fn join_requires_supported_cluster_version() {
    for (version, is_joinable) in
        [("3.7.0", true), ("3.8.0", false), ("3.4.0", false), ("not_decided", false)]
    {
        let result = join_via_peer(&start_member(members_json, version), &[]);
        if is_joinable {
            assert!(result.is_ok(), "{version}: {result:?}");
        } else {
            assert_eq!(error_message(result), "incompatible with current running cluster");
        }
    }
}

#[test]
fn join_during_downgrade_requires_cluster_one_minor_version_ahead() {
    for (version, is_joinable) in [("3.7.0", false), ("3.8.0", true)] {
        let peer = FakePeer::start();
        peer.queue_member_list("1", &members_json(&peer));
        peer.queue_response(
            "GET /version",
            ok_response(&format!("{{\"etcdcluster\":\"{version}\"}}")),
        );
        peer.queue_response("GET /downgrade/enabled", ok_response("true"));
        assert_eq!(join_via_peer(&peer, &[]).is_ok(), is_joinable, "{version}");
    }
}

#[test]
fn join_assumes_no_downgrade_if_peer_lacks_downgrade_endpoint() {
    let peer = FakePeer::start();
    peer.queue_member_list("1", &members_json(&peer))
        .queue_response("GET /version", ok_response("{\"etcdcluster\":\"3.5.0\"}"));
    assert!(join_via_peer(&peer, &[]).is_ok());
}

#[test]
fn join_fails_if_no_peer_reports_cluster_version() {
    let peer = FakePeer::start();
    peer.queue_member_list("1", &members_json(&peer));
    assert_eq!(
        error_message(join_via_peer(&peer, &[])),
        "incompatible with current running cluster"
    );
}

#[test]
fn join_enforces_max_learners() {
    let list_with_learner =
        |peer: &FakePeer| members_json(peer).replace("\"id\":2", "\"id\":2,\"isLearner\":true");
    assert!(join_via_peer(&start_member(list_with_learner, "3.5.0"), &[]).is_ok());
    assert_eq!(
        error_message(join_via_peer(
            &start_member(list_with_learner, "3.5.0"),
            &["--max-learners=0"]
        )),
        "membership: too many learner members in cluster"
    );
}

#[test]
fn join_rejects_discovery_flags() {
    let state_flag = "--initial-cluster-state=existing";
    assert_eq!(
        expect_bootstrap_error(
            &[state_flag, "--discovery-endpoints=h:1", "--discovery-token=t"],
            FakeResolver::default()
        ),
        "discovery URL should not be set when joining existing initial cluster"
    );
    assert_eq!(
        expect_bootstrap_error(&[state_flag, "--discovery=http://h:1/t"], FakeResolver::default()),
        "discovery URL should not be set when joining existing initial cluster"
    );
}

#[test]
fn join_rejects_invalid_initial_cluster() {
    let state_flag = "--initial-cluster-state=existing";
    assert_eq!(
        expect_bootstrap_error(
            &[state_flag, "--initial-cluster=a=http://a:1"],
            FakeResolver::default()
        ),
        "couldn't find local name \"default\" in the initial cluster configuration"
    );
    assert_eq!(
        expect_bootstrap_error(
            &[state_flag, "--initial-cluster=default=http://a:1,b=http://a:1"],
            FakeResolver::default()
        ),
        "initial cluster b=http://a:1,default=http://a:1 has duplicate url"
    );
    // A list with only this member leaves no member to query.
    assert_eq!(
        expect_bootstrap_error(&[state_flag], FakeResolver::default()),
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
         the given URLs"
    );
}
