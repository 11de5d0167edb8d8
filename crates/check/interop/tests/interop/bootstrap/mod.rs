//! Compares Mainstay's bootstrap with etcd 3.5.16: the errors for invalid flags, joining an
//! upstream cluster, and v2 and v3 discovery with upstream as the discovery service.

mod etcd;

use etcd::{UpstreamEtcd, bootstrap_mainstay, split_flags};
use mainstay_interop::free_ports;
use mainstay_member_runtime::Bootstrap;
use mainstay_membership::cluster_id;
use mainstay_testing::MemberPorts;
use mainstay_types::MemberId;

/// Bootstraps with flags that must fail. Returns Mainstay's error and upstream's error.
fn collect_bootstrap_errors(args: &str) -> Option<(String, String)> {
    let upstream = UpstreamEtcd::start("m1", &split_flags(args))?;
    let mainstay_args =
        format!("--name=m1 --initial-advertise-peer-urls={} {args}", upstream.peer_url());
    let mainstay_error = match bootstrap_mainstay(&split_flags(&mainstay_args)) {
        Err(error) => error.to_string(),
        Ok(bootstrap) => panic!("{args}: {bootstrap:?}"),
    };
    Some((mainstay_error, upstream.wait_for_fatal_error()))
}

#[test]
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
        "--initial-cluster-state=existing --discovery=http://127.0.0.1:1/t",
        "--initial-cluster=m1=http://127.0.0.1:1 --discovery=http://127.0.0.1:1/t",
        "--discovery-srv=example.com --discovery=http://127.0.0.1:1/t",
    ] {
        let Some((mainstay_error, upstream_error)) = collect_bootstrap_errors(args) else { return };
        assert_eq!(mainstay_error, upstream_error, "{args}");
    }
}

/// Until the member has been added correctly, joining must fail with upstream's errors.
#[test]
fn bootstrap_joins_upstream_cluster_only_after_member_add() {
    let MemberPorts { client: client_port, peer: peer_port } = free_ports();
    let initial_cluster = format!("--initial-cluster=m0=http://127.0.0.1:{peer_port}");
    let Some(first_member) =
        UpstreamEtcd::start_on_ports("m0", client_port, peer_port, &split_flags(&initial_cluster))
    else {
        return;
    };
    let first_member = first_member.wait_ready();
    let join_args = |peer_url: &str| {
        format!(
            "--initial-cluster-state=existing --initial-cluster=m0={},m1={peer_url} \
             --initial-advertise-peer-urls={peer_url}",
            first_member.peer_url()
        )
    };

    // The new member has not been added yet.
    let peer_url = "http://127.0.0.1:7";
    let (mainstay_error, upstream_error) =
        collect_bootstrap_errors(&join_args(peer_url)).expect("upstream etcd is installed");
    assert_eq!(mainstay_error, upstream_error);
    assert!(mainstay_error.ends_with("member count is unequal"), "{mainstay_error}");

    // The member has been added, but with a different peer URL.
    first_member
        .run_etcdctl("member add m1 --learner --peer-urls=http://127.0.0.1:8")
        .expect("upstream etcd is installed");
    let (mainstay_error, upstream_error) =
        collect_bootstrap_errors(&join_args(peer_url)).expect("upstream etcd is installed");
    // Compare only the cause, because upstream lists the members in random order.
    let extract_cause = |text: &str| {
        text[text.find("PeerURLs: no match").expect("the error names the cause")..].to_owned()
    };
    assert_eq!(extract_cause(&mainstay_error), extract_cause(&upstream_error));

    let mainstay_args = format!("--name=m1 {}", join_args("http://127.0.0.1:8"));
    let Ok(Bootstrap::Join { cluster, local_id, members }) =
        bootstrap_mainstay(&split_flags(&mainstay_args))
    else {
        panic!("bootstrap must join the existing cluster")
    };

    let output =
        first_member.run_etcdctl("member list -w json").expect("upstream etcd is installed");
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
fn bootstrap_rejects_already_bootstrapped_member_without_data() {
    let MemberPorts { client: m1_client_port, peer: m1_peer_port } = free_ports();
    let MemberPorts { client: m2_client_port, peer: m2_peer_port } = free_ports();
    let initial_cluster = format!(
        "--initial-cluster=m1=http://127.0.0.1:{m1_peer_port},m2=http://127.0.0.1:{m2_peer_port}"
    );
    let flags = split_flags(&initial_cluster);
    let Some(member1) = UpstreamEtcd::start_on_ports("m1", m1_client_port, m1_peer_port, &flags)
    else {
        return;
    };
    let member2 = UpstreamEtcd::start_on_ports("m2", m2_client_port, m2_peer_port, &flags)
        .expect("upstream etcd is installed");
    let member1 = member1.wait_ready();
    let member2 = member2.wait_ready();
    // After a linearizable read, m2 knows that m1 has published its client URLs.
    member2.run_etcdctl("get k");

    let restart_args =
        format!("--initial-advertise-peer-urls={} {initial_cluster}", member1.peer_url());
    let (mainstay_error, upstream_error) =
        collect_bootstrap_errors(&restart_args).expect("upstream etcd is installed");
    assert_eq!(mainstay_error, upstream_error);
    assert!(mainstay_error.ends_with("has already been bootstrapped"), "{mainstay_error}");
}

/// Returns the ids of the members of a newly bootstrapped cluster.
fn initial_member_ids(bootstrap: &Bootstrap) -> Vec<MemberId> {
    let Bootstrap::New { members, .. } = bootstrap else { panic!("{bootstrap:?}") };
    members.iter().map(|member| member.id).collect()
}

fn start_discovery_service(extra_args: &str) -> Option<UpstreamEtcd> {
    let MemberPorts { client: client_port, peer: peer_port } = free_ports();
    let args = format!("--initial-cluster=m1=http://127.0.0.1:{peer_port} {extra_args}");
    let service = UpstreamEtcd::start_on_ports("m1", client_port, peer_port, &split_flags(&args))?;
    Some(service.wait_ready())
}

#[test]
fn v2_discovery_forms_cluster_of_mainstay_and_upstream_members() {
    let Some(service) = start_discovery_service("--enable-v2=true") else { return };
    let registry_path = "/v2/keys/_etcd/registry/t1";
    // Without this flag, 3.5 would start as a proxy when the cluster is full.
    let discovery_args = format!(
        "--discovery-fallback=exit --discovery=http://127.0.0.1:{}{registry_path}",
        service.client_port
    );
    let member_args = |port: u16| {
        format!(
            "{discovery_args} --name=x{port} --initial-advertise-peer-urls=http://127.0.0.1:{port}"
        )
    };

    // The discovery token does not exist yet. The errors end with a v2 store index, which varies.
    let strip_store_index =
        |text: &str| text.rsplit_once(" [").map_or("", |(head, _)| head).to_owned();
    let (mainstay_error, upstream_error) =
        collect_bootstrap_errors(&discovery_args).expect("upstream etcd is installed");
    assert_eq!(strip_store_index(&mainstay_error), strip_store_index(&upstream_error));
    assert!(mainstay_error.contains("100: Key not found"), "{mainstay_error}");

    for invalid_size in ["none", "-3"] {
        service.send_http_request(
            "PUT",
            &format!("{registry_path}/_config/size"),
            &format!("value={invalid_size}"),
        );
        let (mainstay_error, upstream_error) =
            collect_bootstrap_errors(&discovery_args).expect("upstream etcd is installed");
        assert_eq!(mainstay_error, upstream_error, "{invalid_size}");
    }

    // One upstream member and two Mainstay members agree on the cluster.
    service.send_http_request("PUT", &format!("{registry_path}/_config/size"), "value=3");
    let upstream = UpstreamEtcd::start("theirs", &split_flags(&discovery_args))
        .expect("upstream etcd is installed");
    upstream.wait_for_log("found peers from discovery server; waiting for more");
    let threads = [11, 12].map(|port| {
        let flags = split_flags(&member_args(port));
        std::thread::spawn(move || bootstrap_mainstay(&flags))
    });
    let bootstraps = threads
        .map(|thread| thread.join().expect("the task does not panic").expect("bootstrap succeeds"));

    let startup_line = upstream.wait_for_log("starting local member");
    let ids = initial_member_ids(&bootstraps[0]);
    let expected_cluster_id = cluster_id(ids.iter().copied()).to_string();
    assert_eq!(ids.len(), 3);
    assert_eq!(initial_member_ids(&bootstraps[1]), ids);
    assert_eq!(startup_line["cluster-id"].as_str(), Some(expected_cluster_id.as_str()));
    let upstream_id = startup_line["local-member-id"].as_str().expect("the member id is logged");
    assert!(ids.iter().any(|member_id| member_id.to_string() == upstream_id));

    // A new member finds the cluster full, and a registered member finds its id taken.
    let (mainstay_error, upstream_error) =
        collect_bootstrap_errors(&discovery_args).expect("upstream etcd is installed");
    assert_eq!(mainstay_error, upstream_error);
    assert_eq!(mainstay_error, "failed to join discovery cluster (discovery: cluster is full)");
    let (mainstay_error, upstream_error) =
        collect_bootstrap_errors(&member_args(11)).expect("upstream etcd is installed");
    assert_eq!(mainstay_error, "failed to join discovery cluster (discovery: found duplicate id)");
    assert!(upstream_error.contains("discovery: found duplicate id"), "{upstream_error}");
}

#[test]
fn v3_discovery_forms_cluster_and_rejects_invalid_registry() {
    let Some(service) = start_discovery_service("") else { return };
    let discovery_args =
        format!("--discovery-endpoints=127.0.0.1:1,127.0.0.1:{}", service.client_port);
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
        service.run_etcdctl(&format!("put /_etcd/registry/{token}/_config/size {size}"))
    };
    set_cluster_size("bad", "three");
    assert_eq!(bootstrap_error(1, "bad"), format_error("size key is bad"));

    set_cluster_size("t", "3");
    // Neither of these two keys is a valid registration.
    service.run_etcdctl("put /_etcd/registry/t/members/1 nonsense");
    service.run_etcdctl("put /_etcd/registry/t/other/2 a=http://127.0.0.1:9");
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
    service.run_etcdctl("put /_etcd/registry/odd/members/1 a=nowhere");
    assert_eq!(bootstrap_error(1, "odd"), format_error("invalid peer URL"));

    set_cluster_size("twin", "2");
    service.run_etcdctl("put /_etcd/registry/twin/members/1 a=http://127.0.0.1:1");
    let expected_error =
        "discovery cluster a=http://127.0.0.1:1,x1=http://127.0.0.1:1 has duplicate url";
    assert_eq!(bootstrap_error(1, "twin"), expected_error);
}

#[test]
fn v3_discovery_with_auth_requires_correct_password() {
    let Some(service) = start_discovery_service("") else { return };
    service.run_etcdctl("put /_etcd/registry/t/_config/size 1");
    for args in ["user add root:secret", "user grant-role root root", "auth enable"] {
        service.run_etcdctl(args);
    }

    let bootstrap_with = |extra_args: &str| {
        bootstrap_mainstay(&split_flags(&format!(
            "--discovery-endpoints=http://127.0.0.1:{} --discovery-token=t {extra_args}",
            service.client_port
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
