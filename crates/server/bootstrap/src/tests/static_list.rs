//! Tests for creating a cluster from `--initial-cluster` or `--discovery-srv`.

use mainstay_member_runtime::Bootstrap;

use super::{expect_bootstrap_error, expect_new_cluster, run_bootstrap, strip_ids_and_sort};
use crate::fakes::{FakePeer, FakeResolver};

#[test]
fn new_cluster_contains_listed_members_sorted_by_id() {
    let args = [
        "--name=m2",
        "--initial-cluster-token=t1",
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        "--initial-cluster=m1=http://127.0.0.1:3,m2=http://127.0.0.1:1,m3=http://127.0.0.1:2",
    ];

    let members = expect_new_cluster(&args, FakeResolver::default());
    assert_eq!(members.len(), 3);
    assert_eq!(
        strip_ids_and_sort(&members),
        ["m1 http://127.0.0.1:3", "m2 http://127.0.0.1:1", "m3 http://127.0.0.1:2"]
    );

    let Ok(Bootstrap::New { local_id, members }) = run_bootstrap(&args, FakeResolver::default())
    else {
        panic!("expected a new cluster")
    };
    assert!(members.iter().any(|member| member.id == local_id && member.name == "m2"));
    assert!(members.is_sorted_by_key(|member| member.id));
}

#[test]
fn invalid_initial_cluster_errors_match_upstream() {
    for (flags, expected_error) in [
        (
            "--initial-cluster=b=http://a:1",
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
        (
            "--initial-cluster=default=ftp://a:1",
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: \
             ftp://a:1",
        ),
        (
            "--initial-cluster=default=http://localhost:2380,x=http://localhost:2380",
            "initial cluster default=http://localhost:2380,x=http://localhost:2380 has duplicate url",
        ),
        (
            "--initial-advertise-peer-urls=http://1.1.1.1:1",
            "--initial-cluster has default=http://localhost:2380 but missing from \
             --initial-advertise-peer-urls=http://1.1.1.1:1 (resolved urls: \"http://1.1.1.1:1\" \
             != \"http://localhost:2380\")",
        ),
        (
            "--initial-advertise-peer-urls=http://1.1.1.1:1 --initial-cluster=default=http://a:1",
            "--initial-cluster has default=http://a:1 but missing from \
             --initial-advertise-peer-urls=http://1.1.1.1:1 (failed to resolve \"http://a:1\" \
             (lookup a: no such host))",
        ),
        (
            "--initial-advertise-peer-urls=http://a:1,http://b:1 --initial-cluster=default=http://a:1",
            "--initial-advertise-peer-urls has http://b:1 but missing from \
             --initial-cluster=default=http://a:1,default=http://b:1",
        ),
        // Both lists contain the same URLs, but one repeats a URL, so their lengths differ.
        (
            "--initial-advertise-peer-urls=http://a:1 \
             --initial-cluster=default=http://a:1,default=http://a:1",
            "failed to resolve http://a:1 to match --initial-cluster=default=http://a:1 \
             (len([\"http://a:1\"]) != len([\"http://a:1\" \"http://a:1\"]))",
        ),
        (
            "--discovery-srv-name=x",
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
    ] {
        let flags: Vec<&str> = flags.split_whitespace().collect();
        assert_eq!(
            expect_bootstrap_error(&flags, FakeResolver::default()),
            expected_error,
            "{flags:?}"
        );
    }
}

/// URLs are compared by address (etcd's `URLStringsEqual`), but `localhost` is never resolved.
#[test]
fn advertised_urls_match_listed_urls_by_resolved_address() {
    let make_resolver = || {
        FakeResolver::default()
            .with_host("node-1.example", "10.0.0.1")
            .with_host("node-2.example", "10.0.0.2")
    };

    for (advertised_urls, initial_cluster, is_match) in [
        ("http://10.0.0.1:1", "m=http://node-1.example:1", true),
        ("http://node-1.example:1", "m=http://10.0.0.1:1", true),
        // Resolving the hostnames changes the sort order of these URLs.
        (
            "http://10.0.0.2:1,http://node-1.example:1",
            "m=http://10.0.0.1:1,m=http://node-2.example:1",
            true,
        ),
        ("http://[::1]:1", "m=http://[0:0:0:0:0:0:0:1]:1", true),
        ("http://10.0.0.1:1", "m=http://node-2.example:1", false),
        ("http://10.0.0.1:1", "m=http://node-1.example:2", false),
        ("http://10.0.0.1:1", "m=https://node-1.example:1", false),
        ("http://127.0.0.1:1", "m=http://localhost:1", false),
        ("unix://a:1", "m=unix://a:1", true),
    ] {
        let flags = [
            "--name=m",
            &format!("--initial-advertise-peer-urls={advertised_urls}"),
            &format!("--initial-cluster={initial_cluster}"),
        ];
        let result = run_bootstrap(&flags, make_resolver());
        assert_eq!(result.is_ok(), is_match, "{flags:?}: {result:?}");
    }
}

#[test]
fn bootstrap_retries_until_hostname_resolves() {
    let flags = [
        "--name=m",
        "--initial-advertise-peer-urls=http://10.0.0.1:1",
        "--initial-cluster=m=http://node-1.example:1",
    ];
    let resolver =
        FakeResolver::default().with_host("node-1.example", "10.0.0.1").with_initial_failures(3);
    assert!(run_bootstrap(&flags, resolver).is_ok());
}

#[test]
fn new_cluster_rejects_already_bootstrapped_member() {
    let peer = FakePeer::start();
    let cluster_flag = format!("--initial-cluster=m1=http://localhost:2380,m2={}", peer.url());
    let flags = ["--name=m1", &cluster_flag];

    // The peer serves no member list yet, so the bootstrap succeeds.
    let members = expect_new_cluster(&flags, FakeResolver::default());
    let local_member = members.iter().find(|member| member.contains(" m1 ")).expect("m1 is listed");
    let hex_id = local_member.split(' ').next().expect("starts with an ID");
    let id = u64::from_str_radix(hex_id, 16).expect("the ID is hexadecimal");

    // A member without client URLs was added but has never run.
    peer.queue_member_list(
        "1",
        &format!("[{{\"id\":{id},\"peerURLs\":[\"http://localhost:2380\"]}}]"),
    );
    assert!(run_bootstrap(&flags, FakeResolver::default()).is_ok());

    // Client URLs show that the member has run before.
    peer.queue_member_list(
        "1",
        &format!("[{{\"id\":{id},\"name\":\"m1\",\"clientURLs\":[\"http://c:1\"]}}]"),
    );
    assert!(
        run_bootstrap(&flags, FakeResolver::default()).is_ok(),
        "the previous response is still first in the queue"
    );
    assert_eq!(
        expect_bootstrap_error(&flags, FakeResolver::default()),
        format!("member {hex_id} has already been bootstrapped")
    );
    assert!(
        peer.requests().iter().all(|request| request == "GET /members"),
        "{:?}",
        peer.requests()
    );
}

fn three_host_resolver() -> FakeResolver {
    FakeResolver::default()
        .with_host("m1.example.com", "10.0.0.1")
        .with_host("m2.example.com", "10.0.0.2")
        .with_host("m3.example.com", "10.0.0.3")
}

#[test]
fn srv_discovery_builds_member_list_from_records() {
    let flags = [
        "--name=own",
        "--discovery-srv=example.com",
        "--initial-advertise-peer-urls=http://m2.example.com:2380",
    ];
    let records = [("m1.example.com.", 2380), ("m2.example.com.", 2380), ("m3.example.com.", 2380)];

    let members =
        expect_new_cluster(&flags, three_host_resolver().with_srv_records("etcd-server", &records));
    assert_eq!(
        strip_ids_and_sort(&members),
        [
            "0 http://m1.example.com:2380",
            "1 http://m3.example.com:2380",
            "own http://m2.example.com:2380"
        ]
    );

    let flags_with_suffix = [&flags[..], &["--discovery-srv-name=a"]].concat();
    assert_eq!(
        expect_new_cluster(
            &flags_with_suffix,
            three_host_resolver().with_srv_records("etcd-server-a", &records)
        )
        .len(),
        3
    );

    // The member advertises an IP address, while its SRV record has a hostname.
    let flags_with_ip =
        ["--name=own", flags[1], "--initial-advertise-peer-urls=http://10.0.0.2:2380"];
    assert_eq!(
        expect_new_cluster(
            &flags_with_ip,
            three_host_resolver().with_srv_records("etcd-server", &records)
        )
        .len(),
        3
    );
}

#[test]
fn srv_discovery_errors_match_upstream() {
    let flags = [
        "--name=own",
        "--discovery-srv=example.com",
        "--initial-advertise-peer-urls=http://m2.example.com:2380",
    ];
    let format_query_error = |service: &str, cause: &str| {
        format!("error querying DNS SRV records for _{service} {cause}")
    };
    let format_lookup_error = |service: &str| {
        format_query_error(service, &format!("lookup _{service}._tcp.example.com: no such host"))
    };

    assert_eq!(
        expect_bootstrap_error(&flags, three_host_resolver()),
        format!(
            "error setting up initial cluster: {}\n{}",
            format_lookup_error("etcd-server-ssl"),
            format_lookup_error("etcd-server")
        )
    );

    let dns_with_unknown_host =
        three_host_resolver().with_srv_records("etcd-server", &[("nobody.example.com.", 1)]);
    assert!(
        expect_bootstrap_error(&flags, dns_with_unknown_host).ends_with(&format_query_error(
            "etcd-server",
            "lookup nobody.example.com.: no such host"
        ))
    );

    let dns_without_local_member =
        three_host_resolver().with_srv_records("etcd-server", &[("m1.example.com.", 2380)]);
    assert_eq!(
        expect_bootstrap_error(&flags, dns_without_local_member),
        "error setting up initial cluster: cannot find local etcd member \"own\" in SRV records"
    );

    let dns_with_wrong_scheme =
        three_host_resolver().with_srv_records("etcd-server-ssl", &[("m2.example.com.", 2380)]);
    assert!(expect_bootstrap_error(&flags, dns_with_wrong_scheme).starts_with(&format!(
        "error setting up initial cluster: {}",
        format_query_error(
            "etcd-server-ssl",
            "bootstrap at https://m2.example.com:2380 from DNS for etcd-server-ssl has scheme \
             mismatch with expected peer http://m2.example.com:2380"
        )
    )));

    // The advertised host does not resolve, which fails the lookup of both services.
    let flags = ["--name=own", flags[1], "--initial-advertise-peer-urls=http://lost.example.com:1"];
    let error = expect_bootstrap_error(&flags, three_host_resolver());
    let cause = "lookup lost.example.com: no such host";
    assert_eq!(error, format!("error setting up initial cluster: {cause}\n{cause}"));
}
