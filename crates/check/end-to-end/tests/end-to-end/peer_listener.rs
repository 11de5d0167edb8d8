//! Compares the responses of the peer listener's non-Raft endpoints with upstream's. Both servers
//! use the same ports, so that they derive the same member and cluster IDs.

use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, free_ports};
use mainstay_testing::{MemberPorts, http};

/// Method, path, additional headers, body.
type TestRequest = (&'static str, &'static str, http::HttpHeaderPairs<'static>, &'static [u8]);

const REQUESTS: &[TestRequest] = &[
    ("GET", "/members", &[], b""),
    ("POST", "/members", &[], b""),
    ("HEAD", "/members", &[], b""),
    ("GET", "/members/promote/1", &[], b""),
    ("POST", "/members/promote/1", &[], b""),
    ("POST", "/members/promote/x", &[], b""),
    ("POST", "/members/promote/+1", &[], b""),
    ("POST", "/members/promote/18446744073709551616", &[], b""),
    ("POST", "/members/promote/", &[], b""),
    ("POST", "/members/promote/$ID", &[], b""),
    ("GET", "/leases", &[], b""),
    ("POST", "/leases", &[], b"\xff"),
    ("POST", "/leases", &[], b""),
    ("POST", "/leases", &[], b"\x08\x07"),
    ("POST", "/leases/internal", &[], b"\xff"),
    ("POST", "/leases/internal", &[], b"\x0a\x02\x08\x07"),
    ("PUT", "/leases/internal", &[], b""),
    ("POST", "/leases/x", &[], b""),
    ("GET", "/members/hashkv", &[], b""),
    ("GET", "/members/hashkv", &[], b"x"),
    ("GET", "/members/hashkv", &[], b"{\"revision\":99}"),
    ("GET", "/members/hashkv", &[("X-Etcd-Cluster-ID", "1")], b"{}"),
    ("POST", "/members/hashkv", &[], b"{}"),
    ("GET", "/downgrade/enabled", &[], b""),
    ("POST", "/downgrade/enabled", &[], b""),
    ("GET", "/nope", &[], b""),
    ("GET", "/", &[], b""),
    ("GET", "/metrics", &[], b""),
    ("GET", "/health", &[], b""),
    ("POST", "/version", &[], b""),
];

/// The response headers that clients act on.
const COMPARED_HEADERS: &[&str] =
    &["content-type", "x-etcd-cluster-id", "x-content-type-options", "allow"];

/// The parts of an HTTP response that are compared. The headers are sorted.
#[derive(Debug, PartialEq, Eq)]
struct TestResponse {
    status: u16,
    headers: Vec<String>,
    body: String,
}

fn send_request(port: u16, request: &TestRequest, member_id: &str) -> TestResponse {
    let (method, path, headers, body) = request;
    let address = format!("127.0.0.1:{port}");
    let path = path.replace("$ID", member_id);
    let response =
        http::request(&address, method, &path, headers, body).expect("the member responds");

    let relevant_headers =
        response.headers.iter().filter(|(name, _)| COMPARED_HEADERS.contains(&name.as_str()));
    let mut headers: Vec<String> = relevant_headers
        .map(|(name, value)| format!("{name}: {value:?}").to_ascii_lowercase())
        .collect();
    headers.sort_unstable();
    TestResponse { status: response.status, headers, body: response.text() }
}

fn collect_responses(kind: EtcdKind, ports: MemberPorts) -> Vec<TestResponse> {
    let directory = TestDirectory::new("peer-face");
    let mut spec = LaunchSpec::new(kind, &directory.path().join("m.etcd"));
    spec.ports = ports;
    let member = spec.run();

    let peer_port = ports.peer;
    let member_list = send_request(peer_port, &REQUESTS[0], "").body;
    let (_, id_onwards) = member_list.split_once("\"id\":").expect("the list contains a member");
    let member_id: String = id_onwards.chars().take_while(char::is_ascii_digit).collect();

    let responses =
        REQUESTS.iter().map(|request| send_request(peer_port, request, &member_id)).collect();
    member.stop();
    responses
}

#[test]
#[ignore = "needs upstream etcd"]
fn peer_listener_responses_match_upstream() {
    let ports = free_ports();
    let upstream = collect_responses(EtcdKind::Upstream, ports);
    let mainstay = collect_responses(EtcdKind::Mainstay, ports);

    let mut mismatches = Vec::new();
    for ((request, upstream), mainstay) in REQUESTS.iter().zip(&upstream).zip(&mainstay) {
        if upstream != mainstay {
            mismatches
                .push(format!("{request:?}\nupstream: {upstream:#?}\nMainstay: {mainstay:#?}"));
        }
    }
    assert!(
        mismatches.is_empty(),
        "{} of {} differ:\n{}",
        mismatches.len(),
        mainstay.len(),
        mismatches.join("\n")
    );
}
