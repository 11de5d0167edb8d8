//! `--initial-cluster-state=existing`.

use mainstay_member_runtime::Bootstrap;

use super::{bootstrap, bootstrap_error};
use crate::Error;
use crate::fakes::{FakePeer, FakeResolver, ok};

/// Returns a list with the running member at `peer` (id 1), and ours at `http://localhost:2380` (id
/// 2).
fn members(peer: &FakePeer) -> String {
    format!(
        "[{{\"id\":2,\"peerURLs\":[\"http://localhost:2380\"]}},\
         {{\"id\":1,\"peerURLs\":[\"{}\"],\"name\":\"m1\",\"clientURLs\":[\"http://c:1\"]}}]\n",
        peer.url()
    )
}

fn join(peer: &FakePeer, more: &[&str]) -> Result<Bootstrap, Error> {
    let list = format!("--initial-cluster=m1={},me=http://localhost:2380", peer.url());
    let flags = [&["--name=me", "--initial-cluster-state=existing", &list], more].concat();
    bootstrap(&flags, FakeResolver::default())
}

fn text(joined: Result<Bootstrap, Error>) -> String {
    joined.expect_err("a refusal").to_string()
}

/// Starts a running member that replies with the list `members`.
fn running_member(members: impl FnOnce(&FakePeer) -> String, version: &str) -> FakePeer {
    let peer = FakePeer::start();
    let list = members(&peer);
    peer.set_members("cdf818194e3a8c32", &list);
    peer.on(
        "GET /version",
        ok(&format!("{{\"etcdserver\":\"3.5.16\",\"etcdcluster\":\"{version}\"}}")),
    );
    peer.on("GET /downgrade/enabled", ok("false"));
    peer
}

#[test]
fn a_member_takes_the_identity_that_the_cluster_gave_it() {
    let peer = running_member(members, "3.5.0");
    let Ok(Bootstrap::Join { cluster, me, members }) = join(&peer, &[]) else { panic!("joined") };
    assert_eq!(cluster.to_string(), "cdf818194e3a8c32");
    assert_eq!(me.0, 2);
    let ids: Vec<u64> = members.iter().map(|member| member.id.0).collect();
    assert_eq!(ids, [1, 2]);
    assert_eq!(members[0].name, "m1");
    assert_eq!(peer.requests(), ["GET /members", "GET /version", "GET /downgrade/enabled"]);
}

/// Starts two running members, in the order in which they are queried.
fn two_members() -> [FakePeer; 2] {
    let mut two = [FakePeer::start(), FakePeer::start()];
    two.sort_by_key(FakePeer::url);
    two
}

#[test]
fn the_member_that_knows_of_the_addition_decides() {
    let row = |id: u64, url: &str| format!("{{\"id\":{id},\"peerURLs\":[\"{url}\"]}}");
    for (cluster, fits) in [("1", true), ("2", false)] {
        let [late, knows] = two_members();
        let both = [row(1, &late.url()), row(3, &knows.url())].join(",");
        late.set_members("1", &format!("[{both}]"));
        knows.set_members(cluster, &format!("[{both},{}]", row(2, "http://localhost:2380")));
        for peer in [&late, &knows] {
            peer.on("GET /version", ok("{\"etcdcluster\":\"3.5.0\"}"));
        }
        let list = format!("m1={},m3={},me=http://localhost:2380", late.url(), knows.url());
        let list = format!("--initial-cluster={list}");
        let joined = bootstrap(
            &["--name=me", "--initial-cluster-state=existing", &list],
            FakeResolver::default(),
        );
        if fits {
            let Ok(Bootstrap::Join { me, members, .. }) = joined else { panic!("joined") };
            assert_eq!((me.0, members.len()), (2, 3));
        } else {
            // The reply of another cluster does not count, so the error shows the first reply.
            let error = text(joined);
            let whole = error.contains("ClusterID:1 ") && error.ends_with("count is unequal");
            assert!(whole, "{error}");
        }
    }
}

#[test]
fn joining_without_a_valid_reply_is_refused() {
    let gone = "--initial-cluster=m1=http://127.0.0.1:1,me=http://localhost:2380";
    let flags = ["--name=me", "--initial-cluster-state=existing", gone];
    let unreachable = "cannot fetch cluster info from peer urls: could not retrieve cluster \
                       information from the given URLs";
    assert_eq!(bootstrap_error(&flags, FakeResolver::default()), unreachable);
    for (cluster, body) in
        [("1", "garbage"), ("", "[]"), ("nothex", "[]"), ("1", "{}"), ("1", "[1]"), ("1", "")]
    {
        let peer = FakePeer::start();
        peer.set_members(cluster, body);
        assert_eq!(text(join(&peer, &[])), unreachable, "{cluster} {body}");
    }
    let peer = running_member(|_| "[]".to_owned(), "3.5.0");
    assert_eq!(
        text(join(&peer, &[])),
        "cannot fetch cluster info from peer urls: failed to get raft cluster member(s) from the \
         given URLs"
    );
}

#[test]
fn the_list_has_to_fit_the_cluster() {
    let alone = |peer: &FakePeer| {
        format!(
            "[{{\"id\":1,\"peerURLs\":[\"{}\"],\"name\":\"m1\",\"clientURLs\":[\"http://c:1\"]}}]",
            peer.url()
        )
    };
    let peer = running_member(alone, "3.5.0");
    assert_eq!(
        text(join(&peer, &[])),
        format!(
            "error validating peerURLs {{ClusterID:cdf818194e3a8c32 Members:[&{{ID:1 \
             RaftAttributes:{{PeerURLs:[{}] IsLearner:false}} Attributes:{{Name:m1 \
             ClientURLs:[http://c:1]}}}}] RemovedMemberIDs:[]}}: member count is unequal",
            peer.url()
        )
    );
    let elsewhere = |peer: &FakePeer| {
        members(peer).replace("http://localhost:2380", "http://10.0.0.9:1\",\"http://10.0.0.9:2")
    };
    let peer = running_member(elsewhere, "3.5.0");
    let error = text(join(&peer, &[]));
    let gist = "PeerURLs: no match found for existing member (2, [http://10.0.0.9:1 \
                http://10.0.0.9:2]), last resolver error (len([\"http://10.0.0.9:1\" \
                \"http://10.0.0.9:2\"]) != len([\"http://";
    // The error names the last member of our list, which depends on the free ports.
    assert!(error.contains(gist), "{error}");
    let odd = |peer: &FakePeer| members(peer).replace("http://localhost:2380", "nonsense");
    let error = text(join(&running_member(odd, "3.5.0"), &[]));
    assert!(error.ends_with("failed to parse string to URL: \"nonsense\""), "{error}");
    let twins = |peer: &FakePeer| members(peer).replace("http://localhost:2380", &peer.url());
    let error = text(join(&running_member(twins, "3.5.0"), &[]));
    assert!(error.ends_with("two members of the cluster have the same peer URLs"), "{error}");
}

#[test]
fn the_cluster_has_to_be_of_a_version_that_we_speak() {
    for (version, fits) in
        [("3.7.0", true), ("3.8.0", false), ("3.4.0", false), ("not_decided", false)]
    {
        let joined = join(&running_member(members, version), &[]);
        match fits {
            true => assert!(joined.is_ok(), "{version}: {joined:?}"),
            false => assert_eq!(text(joined), "incompatible with current running cluster"),
        }
    }
    // During a downgrade, a member joins only a cluster one minor above it.
    for (version, fits) in [("3.7.0", false), ("3.8.0", true)] {
        let peer = FakePeer::start();
        peer.set_members("1", &members(&peer));
        peer.on("GET /version", ok(&format!("{{\"etcdcluster\":\"{version}\"}}")));
        peer.on("GET /downgrade/enabled", ok("true"));
        assert_eq!(join(&peer, &[]).is_ok(), fits, "{version}");
    }
    // A member without `/downgrade/enabled` has no downgrade in progress. A member without a
    // version does not count.
    let peer = FakePeer::start();
    peer.set_members("1", &members(&peer)).on("GET /version", ok("{\"etcdcluster\":\"3.5.0\"}"));
    assert!(join(&peer, &[]).is_ok());
    let peer = FakePeer::start();
    peer.set_members("1", &members(&peer));
    assert_eq!(text(join(&peer, &[])), "incompatible with current running cluster");
}

#[test]
fn other_rules() {
    let learners =
        |peer: &FakePeer| members(peer).replace("\"id\":2", "\"id\":2,\"isLearner\":true");
    assert!(join(&running_member(learners, "3.5.0"), &[]).is_ok());
    assert_eq!(
        text(join(&running_member(learners, "3.5.0"), &["--max-learners=0"])),
        "membership: too many learner members in cluster"
    );
    let existing = "--initial-cluster-state=existing";
    assert_eq!(
        bootstrap_error(
            &[existing, "--discovery-endpoints=h:1", "--discovery-token=t"],
            FakeResolver::default()
        ),
        "discovery URL should not be set when joining existing initial cluster"
    );
    assert_eq!(
        bootstrap_error(&[existing, "--discovery=http://h:1/t"], FakeResolver::default()),
        "discovery URL should not be set when joining existing initial cluster"
    );
    assert_eq!(
        bootstrap_error(&[existing, "--initial-cluster=a=http://a:1"], FakeResolver::default()),
        "couldn't find local name \"default\" in the initial cluster configuration"
    );
    assert_eq!(
        bootstrap_error(
            &[existing, "--initial-cluster=default=http://a:1,b=http://a:1"],
            FakeResolver::default()
        ),
        "initial cluster b=http://a:1,default=http://a:1 has duplicate url"
    );
    // A list with only this member leaves no member to query.
    assert_eq!(
        bootstrap_error(&[existing], FakeResolver::default()),
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
         the given URLs"
    );
}
