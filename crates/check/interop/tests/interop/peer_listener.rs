//! Compares the replies on the peer listener, apart from raft's messages, with those of etcd
//! 3.5.16. Both run on equal ports, so that their ids are equal.

use mainstay_interop::{Directory, Kind, Start, free_ports};
use mainstay_testing::http;

/// Method, path, additional headers, body.
type TestRequest = (&'static str, &'static str, http::Headers<'static>, &'static [u8]);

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

/// Headers that clients evaluate.
const COMPARED_HEADERS: &[&str] =
    &["content-type", "x-etcd-cluster-id", "x-content-type-options", "allow"];

/// Status, evaluated headers in order, and body.
#[derive(Debug, PartialEq, Eq)]
struct TestResponse {
    status: u16,
    headers: Vec<String>,
    body: String,
}

fn request(port: u16, asked: &TestRequest, id: &str) -> TestResponse {
    let (method, path, headers, body) = asked;
    let address = format!("127.0.0.1:{port}");
    let path = path.replace("$ID", id);
    let response = http::request(&address, method, &path, headers, body).expect("an answer");
    let compared =
        response.headers.iter().filter(|(name, _)| COMPARED_HEADERS.contains(&name.as_str()));
    let mut headers: Vec<String> =
        compared.map(|(name, value)| format!("{name}: {value:?}").to_ascii_lowercase()).collect();
    headers.sort_unstable();
    TestResponse { status: response.status, headers, body: response.text() }
}

fn responses_of(kind: Kind, ports: (u16, u16)) -> Option<Vec<TestResponse>> {
    let directory = Directory::new("peer-face");
    let mut start = Start::new(kind, &directory.path().join("m.etcd"));
    start.ports = ports;
    let member = start.run()?;
    let listed = request(ports.1, &REQUESTS[0], "").body;
    let id = listed.split_once("\"id\":").expect("a member").1;
    let id: String = id.chars().take_while(char::is_ascii_digit).collect();
    let told = REQUESTS.iter().map(|asked| request(ports.1, asked, &id)).collect();
    member.stop();
    Some(told)
}

#[test]
fn other_members_are_answered_as_the_real_one_answers_them() {
    let ports = free_ports();
    let Some(theirs) = responses_of(Kind::Real, ports) else { return };
    let ours = responses_of(Kind::Ours, ports).expect("ours is never missing");
    let mut wrong = Vec::new();
    for ((asked, theirs), ours) in REQUESTS.iter().zip(&theirs).zip(&ours) {
        if theirs != ours {
            wrong.push(format!("{asked:?}\ntheirs: {theirs:#?}\nours: {ours:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {} differ:\n{}", wrong.len(), ours.len(), wrong.join("\n"));
}
