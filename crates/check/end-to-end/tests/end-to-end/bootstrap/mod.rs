//! Compares Mainstay's bootstrap with upstream's: the errors for invalid flags, joining an
//! upstream cluster, and v2 and v3 discovery with upstream as the discovery service.

mod etcd;

use etcd::{
    bootstrap_mainstay, run_etcdctl, send_http_request, spawn_upstream, split_flags,
    start_upstream, wait_for_fatal_error, wait_for_log,
};
use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::UpstreamBinary::{self, Etcd, Etcd35};
use mainstay_end_to_end::cluster::ClusterSpec;
use mainstay_member_runtime::Bootstrap;
use mainstay_membership::cluster_id;
use mainstay_types::MemberId;

/// Bootstraps with flags that must fail. Returns Mainstay's error and upstream's error.
fn collect_bootstrap_errors(etcd: UpstreamBinary, args: &str) -> (String, String) {
    let upstream = spawn_upstream(etcd, "m1", args);
    let mainstay_args =
        format!("--name=m1 --initial-advertise-peer-urls={} {args}", upstream.peer_url());
    let mainstay_error = match bootstrap_mainstay(&split_flags(&mainstay_args)) {
        Err(error) => error.to_string(),
        Ok(bootstrap) => panic!("{args}: {bootstrap:?}"),
    };
    (mainstay_error, wait_for_fatal_error(&upstream))
}

#[test]
#[ignore = "needs upstream etcd"]
fn invalid_initial_cluster_errors_match_upstream() {
    for args in [
        "--initial-cluster=b=http://127.0.0.1:1",
        "--initial-cluster=m1=ftp://127.0.0.1:1",
        "--initial-cluster=m1=http://127.0.0.1",
        "--initial-cluster=m1=http://127.0.0.1:1/",
        "--initial-cluster=m1",
        "--initial-cluster=m1=http://10.9.9.9:1",
        "--initial-advertise-peer-urls=http://127.0.0.1:5,http://127.0.0.1:6 \
         --initial-cluster=m1=http://127.0.0.1:5",
        "--initial-advertise-peer-urls=http://127.0.0.1:5 \
         --initial-cluster=m1=http://127.0.0.1:5,m1=http://127.0.0.1:5",
        "--initial-advertise-peer-urls=http://127.0.0.1:5 \
         --initial-cluster=m2=http://127.0.0.1:5,m1=http://127.0.0.1:5",
        "--initial-advertise-peer-urls=http://127.0.0.1:5 \
         --initial-cluster=m1=http://localhost:5",
        "--initial-advertise-peer-urls=http://127.0.0.1:5 --initial-cluster-state=existing \
         --initial-cluster=m2=http://127.0.0.1:5,m1=http://127.0.0.1:5",
        "--initial-advertise-peer-urls=http://127.0.0.1:5 --initial-cluster-state=existing \
         --initial-cluster=m2=http://127.0.0.1:1,m1=http://127.0.0.1:5",
        "--initial-cluster-state=existing --initial-cluster=b=http://127.0.0.1:1",
    ] {
        let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd, args);
        assert_eq!(mainstay_error, upstream_error, "{args}");
    }
}

/// etcd 3.7 has no v2 discovery.
#[test]
#[ignore = "needs upstream etcd"]
fn v2_discovery_flag_errors_match_etcd_3_5() {
    for args in [
        "--initial-cluster-state=existing --discovery=http://127.0.0.1:1/t",
        "--initial-cluster=m1=http://127.0.0.1:1 --discovery=http://127.0.0.1:1/t",
        "--discovery-srv=example.com --discovery=http://127.0.0.1:1/t",
    ] {
        let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd35, args);
        assert_eq!(mainstay_error, upstream_error, "{args}");
    }
}

/// Until the member has been added correctly, joining must fail with upstream's errors.
#[test]
#[ignore = "needs upstream etcd"]
fn bootstrap_joins_upstream_cluster_only_after_member_add() {
    let first_member = start_upstream(Etcd, "m0", "");
    // Nobody can join before this, which may be 4 s after the member starts to serve.
    wait_for_log(&first_member, "cluster version is updated");
    let join_args = |peer_url: &str| {
        format!(
            "--initial-cluster-state=existing --initial-cluster=m0={},m1={peer_url} \
             --initial-advertise-peer-urls={peer_url}",
            first_member.peer_url()
        )
    };

    // The new member has not been added yet.
    let peer_url = "http://127.0.0.1:7";
    let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd, &join_args(peer_url));
    assert_eq!(mainstay_error, upstream_error);
    assert!(mainstay_error.ends_with("member count is unequal"), "{mainstay_error}");

    // The member has been added, but with a different peer URL.
    run_etcdctl(&first_member, "member add m1 --learner --peer-urls=http://127.0.0.1:8");
    let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd, &join_args(peer_url));
    // Compare only the cause, because upstream lists the members in random order.
    let extract_cause = |text: &str| {
        text[text.find("PeerURLs: no match").expect("the error names the cause")..].to_owned()
    };
    assert_eq!(extract_cause(&mainstay_error), extract_cause(&upstream_error));

    let mainstay_args = format!("--name=m1 {}", join_args("http://127.0.0.1:8"));
    let bootstrap = bootstrap_mainstay(&split_flags(&mainstay_args)).unwrap();
    let Bootstrap::Join { cluster, local_id, members } = bootstrap else {
        panic!("bootstrap must join the existing cluster: {bootstrap:?}")
    };

    let output = run_etcdctl(&first_member, "member list -w json");
    let member_list: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    assert_eq!(member_list["header"]["cluster_id"].as_u64(), Some(cluster.0));
    let upstream_members = member_list["members"].as_array().expect("a JSON array");
    let learner = upstream_members
        .iter()
        .find(|member| member["isLearner"] == true)
        .expect("the learner is listed");
    assert_eq!(learner["ID"].as_u64(), Some(local_id.0));
    assert_eq!(members.len(), upstream_members.len());
    assert!(members.iter().any(|member| member.id == local_id && member.is_learner));
}

#[test]
#[ignore = "needs upstream etcd"]
fn bootstrap_rejects_already_bootstrapped_member_without_data() {
    let mut cluster = ClusterSpec::unmixed("bootstrap", EtcdKind::Upstream, 2).start();
    // After this linearizable read, m2 knows that m1 has published its client URLs.
    cluster.wait_healthy(1);

    let restart_args = format!(
        "--initial-advertise-peer-urls={} {}",
        cluster.nodes[0].peer_url(),
        cluster.initial_cluster()
    );
    let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd, &restart_args);
    assert_eq!(mainstay_error, upstream_error);
    assert!(mainstay_error.ends_with("has already been bootstrapped"), "{mainstay_error}");
}

/// Returns the ids of the members of a newly bootstrapped cluster.
fn initial_member_ids(bootstrap: &Bootstrap) -> Vec<MemberId> {
    let Bootstrap::New { members, .. } = bootstrap else { panic!("{bootstrap:?}") };
    members.iter().map(|member| member.id).collect()
}

#[test]
#[ignore = "needs upstream etcd"]
fn v2_discovery_forms_cluster_of_mainstay_and_upstream_members() {
    let service = start_upstream(Etcd35, "m1", "--enable-v2=true");
    let registry_path = "/v2/keys/_etcd/registry/t1";
    // Without this flag, 3.5 would start as a proxy when the cluster is full.
    let discovery_args = format!(
        "--discovery-fallback=exit --discovery=http://127.0.0.1:{}{registry_path}",
        service.ports.client
    );
    let member_args = |port: u16| {
        format!(
            "{discovery_args} --name=x{port} --initial-advertise-peer-urls=http://127.0.0.1:{port}"
        )
    };

    // The discovery token does not exist yet. The errors end with a v2 store index, which varies.
    let strip_store_index =
        |text: &str| text.rsplit_once(" [").map_or("", |(head, _)| head).to_owned();
    let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd35, &discovery_args);
    assert_eq!(strip_store_index(&mainstay_error), strip_store_index(&upstream_error));
    assert!(mainstay_error.contains("100: Key not found"), "{mainstay_error}");

    for invalid_size in ["none", "-3"] {
        send_http_request(
            &service,
            "PUT",
            &format!("{registry_path}/_config/size"),
            &format!("value={invalid_size}"),
        );
        let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd35, &discovery_args);
        assert_eq!(mainstay_error, upstream_error, "{invalid_size}");
    }

    // One upstream member and two Mainstay members agree on the cluster.
    send_http_request(&service, "PUT", &format!("{registry_path}/_config/size"), "value=3");
    let upstream = spawn_upstream(Etcd35, "theirs", &discovery_args);
    wait_for_log(&upstream, "found peers from discovery server; waiting for more");
    let threads = [11, 12].map(|port| {
        let flags = split_flags(&member_args(port));
        std::thread::spawn(move || bootstrap_mainstay(&flags))
    });
    let bootstraps = threads
        .map(|thread| thread.join().expect("the task does not panic").expect("bootstrap succeeds"));

    let startup_line = wait_for_log(&upstream, "starting local member");
    let ids = initial_member_ids(&bootstraps[0]);
    let expected_cluster_id = cluster_id(ids.iter().copied()).to_string();
    assert_eq!(ids.len(), 3);
    assert_eq!(initial_member_ids(&bootstraps[1]), ids);
    assert_eq!(startup_line["cluster-id"].as_str(), Some(expected_cluster_id.as_str()));
    let upstream_id = startup_line["local-member-id"].as_str().expect("the member id is logged");
    assert!(ids.iter().any(|member_id| member_id.to_string() == upstream_id));

    // A new member finds the cluster full, and a registered member finds its id taken.
    let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd35, &discovery_args);
    assert_eq!(mainstay_error, upstream_error);
    assert_eq!(mainstay_error, "failed to join discovery cluster (discovery: cluster is full)");
    let (mainstay_error, upstream_error) = collect_bootstrap_errors(Etcd35, &member_args(11));
    assert_eq!(mainstay_error, "failed to join discovery cluster (discovery: found duplicate id)");
    assert!(upstream_error.contains("discovery: found duplicate id"), "{upstream_error}");
}

#[test]
#[ignore = "needs upstream etcd"]
fn v3_discovery_forms_cluster_and_rejects_invalid_registry() {
    let service = start_upstream(Etcd, "m1", "");
    let discovery_args =
        format!("--discovery-endpoints=127.0.0.1:1,127.0.0.1:{}", service.ports.client);
    let member_flags = |port: u16, token: &str| {
        split_flags(&format!(
            "{discovery_args} --discovery-token={token} --name=x{port} \
             --initial-advertise-peer-urls=http://127.0.0.1:{port}"
        ))
    };
    let format_error =
        |reason: &str| format!("failed to join discovery cluster (discovery: {reason})");
    let bootstrap_error = |port, token| {
        bootstrap_mainstay(&member_flags(port, token)).expect_err("bootstrap fails").to_string()
    };

    assert_eq!(bootstrap_error(1, "t"), format_error("size key not found"));
    let set_cluster_size = |token: &str, size: &str| {
        run_etcdctl(&service, &format!("put /_etcd/registry/{token}/_config/size {size}"))
    };
    set_cluster_size("bad", "three");
    assert_eq!(bootstrap_error(1, "bad"), format_error("size key is bad"));

    set_cluster_size("t", "3");
    // Neither of these two keys is a valid registration.
    run_etcdctl(&service, "put /_etcd/registry/t/members/1 nonsense");
    run_etcdctl(&service, "put /_etcd/registry/t/other/2 a=http://127.0.0.1:9");
    let threads = [1, 2, 3].map(|port| {
        let flags = member_flags(port, "t");
        std::thread::spawn(move || bootstrap_mainstay(&flags))
    });
    let bootstraps = threads
        .map(|thread| thread.join().expect("the task does not panic").expect("bootstrap succeeds"));
    let ids = initial_member_ids(&bootstraps[0]);
    assert_eq!(ids.len(), 3);
    for bootstrap in &bootstraps {
        assert_eq!(initial_member_ids(bootstrap), ids);
    }

    assert_eq!(bootstrap_error(4, "t"), format_error("cluster is full"));
    // As in etcd, a registered member may start again.
    assert_eq!(
        bootstrap_mainstay(&member_flags(1, "t")).expect("bootstrap succeeds"),
        bootstraps[0]
    );

    set_cluster_size("odd", "2");
    run_etcdctl(&service, "put /_etcd/registry/odd/members/1 a=nowhere");
    assert_eq!(bootstrap_error(1, "odd"), format_error("invalid peer URL"));

    set_cluster_size("twin", "2");
    run_etcdctl(&service, "put /_etcd/registry/twin/members/1 a=http://127.0.0.1:1");
    let expected_error =
        "discovery cluster a=http://127.0.0.1:1,x1=http://127.0.0.1:1 has duplicate url";
    assert_eq!(bootstrap_error(1, "twin"), expected_error);
}

#[test]
#[ignore = "needs upstream etcd"]
fn v3_discovery_with_auth_requires_correct_password() {
    let service = start_upstream(Etcd, "m1", "");
    run_etcdctl(&service, "put /_etcd/registry/t/_config/size 1");
    for args in ["user add root:secret", "user grant-role root root", "auth enable"] {
        run_etcdctl(&service, args);
    }

    let bootstrap_with = |extra_args: &str| {
        bootstrap_mainstay(&split_flags(&format!(
            "--discovery-endpoints=http://127.0.0.1:{} --discovery-token=t {extra_args}",
            service.ports.client
        )))
    };
    assert_eq!(
        bootstrap_with("--discovery-user=root --discovery-password=wrong")
            .expect_err("bootstrap fails")
            .to_string(),
        "failed to join discovery cluster (etcdserver: authentication failed, invalid user ID \
         or password)"
    );

    let bootstrap = bootstrap_with("--discovery-user=root --discovery-password=secret")
        .expect("bootstrap succeeds");
    assert_eq!(initial_member_ids(&bootstrap).len(), 1);
}
