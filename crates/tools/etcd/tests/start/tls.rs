//! TLS listeners: accepted and refused certificates, the log lines of refusals, and changed files.

use rcgen::{DnType, ExtendedKeyUsagePurpose, SerialNumber, date_time_ymd};

use super::http::{Pki, Trust, get, request};
use super::program::{Directory, Program, ours};

/// Flags of a single member that encrypts all connections and requires certificates, with a plain
/// listener for metrics.
pub(crate) fn flags(directory: &Directory, pki: &Pki) -> Vec<String> {
    let at = |name: &str| pki.at(name);
    vec![
        "--name=m1".to_owned(),
        format!("--data-dir={}", directory.at("data")),
        "--listen-client-urls=https://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=https://127.0.0.1:0".to_owned(),
        "--listen-peer-urls=https://127.0.0.1:0".to_owned(),
        "--initial-advertise-peer-urls=https://127.0.0.1:2380".to_owned(),
        "--initial-cluster=m1=https://127.0.0.1:2380".to_owned(),
        "--listen-metrics-urls=http://127.0.0.1:0".to_owned(),
        format!("--cert-file={}", at("server.crt")),
        format!("--key-file={}", at("server.key")),
        format!("--trusted-ca-file={}", at("ca.crt")),
        "--client-cert-auth".to_owned(),
        format!("--peer-cert-file={}", at("peer.crt")),
        format!("--peer-key-file={}", at("peer.key")),
        format!("--peer-trusted-ca-file={}", at("ca.crt")),
        "--peer-client-cert-auth".to_owned(),
    ]
}

fn start(directory: &Directory, pki: &Pki, more: &[String]) -> Program {
    let mut command = ours();
    command.args(flags(directory, pki)).args(more);
    let member = Program::start(command);
    member.wait_line("ready to serve client requests");
    member
}

/// Returns the errors of all log lines with this message.
fn errors(lines: &[String], message: &str) -> Vec<String> {
    let json = lines.iter().filter_map(|l| serde_json::from_str::<serde_json::Value>(l).ok());
    let of = json.filter(|line| line["msg"] == message);
    of.map(|line| line["error"].as_str().unwrap_or_default().to_owned()).collect()
}

const ON_PEERS: &str = "rejected connection on peer endpoint";
const ON_CLIENTS: &str = "rejected connection on client endpoint";

/// Every path of a peer listener.
const OF_PEERS: [(&str, &str); 11] = [
    ("POST", "/raft"),
    ("POST", "/raft/snapshot"),
    ("GET", "/raft/stream/message/1"),
    ("GET", "/raft/mainstay"),
    ("GET", "/raft/mainstay/db"),
    ("GET", "/raft/mainstay/term"),
    ("GET", "/members"),
    ("POST", "/members/promote/1"),
    ("POST", "/leases"),
    ("GET", "/version"),
    ("GET", "/downgrade/enabled"),
];

/// The peer listener refuses clients without a certificate of the members' CA, and
/// certificates for clients alone.
#[test]
fn the_peer_listener_refuses_clients_that_are_no_members() {
    let directory = Directory::new();
    let elsewhere = Directory::new();
    let pki = Pki::new(&directory);
    let theirs = Pki::new(&elsewhere);
    let usages = |all: &[ExtendedKeyUsagePurpose], name| {
        pki.issue(name, |params| params.extended_key_usages = all.to_vec());
    };
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    usages(&[ServerAuth, ClientAuth], "peer");
    // kubeadm makes this certificate: for clients alone, and without a host name.
    pki.issue("apiserver-etcd-client", |params| {
        params.extended_key_usages = vec![ClientAuth];
        params.subject_alt_names.clear();
    });
    let member = start(&directory, &pki, &[]);
    let peers = member.serving("listen-peer-urls").remove(0);
    let stranger = Trust::of(pki.at("ca.crt"), (theirs.at("peer.crt"), theirs.at("peer.key")));
    for (method, path) in OF_PEERS {
        for who in [&pki.trust(None), &stranger, &pki.trust(Some("apiserver-etcd-client"))] {
            let answer = request(&peers, method, path, Some(who));
            assert!(answer.is_err(), "{method} {path}: {answer:?}");
        }
        // An unencrypted request gets no response.
        let plain = request(&peers.replace("https://", "http://"), method, path, None);
        assert!(plain.is_err(), "{method} {path}: {plain:?}");
    }
    let one = pki.trust(Some("peer"));
    let (status, body) = request(&peers, "GET", "/version", Some(&one)).expect("a member is heard");
    assert!(status == 200 && body.contains("etcdserver"), "{status} {body}");
    // A member of another cluster is refused by its cluster id.
    assert_eq!(request(&peers, "POST", "/raft", Some(&one)).expect("an answer").0, 412);
    let lines = member.stop();
    let told = errors(&lines, ON_PEERS);
    assert_eq!(told.len(), 4 * OF_PEERS.len(), "a line for each: {told:#?}");
    for (text, count) in [
        ("tls: client didn't provide a certificate", 1),
        ("tls: failed to verify certificate: x509: certificate signed by unknown authority", 1),
        ("client certificate authentication failed", 1),
        ("tls: first record does not look like a TLS handshake", 1),
    ] {
        let found = told.iter().filter(|error| error.starts_with(text)).count();
        assert_eq!(found, count * OF_PEERS.len(), "{text}: {told:#?}");
    }
}

/// TLS on a plain listener, and plain HTTP on a TLS listener, cost one log line each.
#[test]
fn mistakes_with_encryption_cost_a_line() {
    let directory = Directory::new();
    let pki = Pki::new(&directory);
    let more = ["--client-cert-allowed-hostname=api.example,localhost".to_owned()];
    pki.issue("other", |params| {
        params.subject_alt_names.clear();
        params.distinguished_name.push(DnType::CommonName, "localhost");
    });
    pki.issue("expired", |params| {
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2021, 1, 1);
    });
    let member = start(&directory, &pki, &more);
    let client = member.client_url();
    let metrics = member.serving("listen-metrics-urls").remove(0);
    let plain = client.replace("https://", "http://");
    assert!(request(&plain, "GET", "/health", None).is_err());
    let secure = metrics.replace("http://", "https://");
    assert!(request(&secure, "GET", "/health", Some(&pki.trust(None))).is_err());
    // A common name does not count as a host (Go's rule since 1.15).
    for name in ["other", "expired"] {
        assert!(
            request(&client, "GET", "/health", Some(&pki.trust(Some(name)))).is_err(),
            "{name}"
        );
    }
    let good = request(&client, "GET", "/health", Some(&pki.trust(Some("client"))));
    assert_eq!(good.expect("an answer").0, 200);
    let elsewhere = Directory::new();
    let theirs = Pki::new(&elsewhere);
    assert!(request(&client, "GET", "/health", Some(&theirs.trust(None))).is_err());
    // The last error is logged when the client's alert arrives.
    member.wait("an alert", |lines| {
        lines.iter().any(|line| line.contains("remote error")).then_some(())
    });
    let mut told = errors(&member.stop(), ON_CLIENTS);
    // Several threads complete handshakes, so the order of the lines varies.
    told.sort();
    // The texts are Go's, followed by the names of the certificates at fault.
    let wanted = [
        "a TLS handshake on a plain listener",
        "client certificate authentication failed",
        "remote error: tls: unknown certificate authority",
        "tls: failed to verify certificate: x509: certificate has expired or is not yet valid",
        "tls: first record does not look like a TLS handshake",
    ];
    let begins = |(told, wanted): (&String, &str)| told.starts_with(wanted);
    assert!(told.len() == wanted.len() && told.iter().zip(wanted).all(begins), "{told:#?}");
}

/// The log names an unusable file once, and the member keeps its last good certificates.
#[test]
fn broken_files_are_told_once_and_change_nothing() {
    let directory = Directory::new();
    let pki = Pki::new(&directory);
    pki.revoke("list.crl", &[]);
    let more = [format!("--client-crl-file={}", pki.at("list.crl"))];
    let member = start(&directory, &pki, &more);
    let client = member.client_url();
    let metrics = member.serving("listen-metrics-urls").remove(0);
    // The test breaks the CA's file, too, so the client keeps a copy.
    let authority = std::fs::read(pki.at("ca.crt")).expect("it is there");
    pki.write("known.crt", &authority);
    let who = Trust::of(pki.at("known.crt"), (pki.at("client.crt"), pki.at("client.key")));
    let health = || request(&client, "GET", "/health", Some(&who));
    let failures = || {
        let (_, text) = get(&metrics, "/metrics");
        let line = "mainstay_tls_reload_failures_total{side=\"client\"} ";
        let count = text.lines().find_map(|l| l.strip_prefix(line)?.parse::<u64>().ok());
        count.unwrap_or_else(|| panic!("no {line} in {text}"))
    };
    let broken = [
        ("server.crt", &b"nothing"[..]),
        ("list.crl", b"nothing"),
        ("ca.crt", b"-----BEGIN CERTIFICATE-----\n"),
        ("server.key", b""),
    ];
    for (told, (name, bytes)) in (0_u64..).zip(broken) {
        let good = std::fs::read(pki.at(name)).expect("it is there");
        pki.write(name, bytes);
        // A broken file is logged once, with connections or without.
        while failures() == told {
            assert_eq!(health().expect("an answer").0, 200, "{name}");
        }
        for _ in 0..3 {
            assert_eq!(health().expect("an answer").0, 200, "{name}");
        }
        pki.write(name, &good);
    }
    let lines = member.stop();
    // The peer side shares the CA, and sees the broken file only if a periodic check falls
    // into that moment.
    let of_clients = || lines.iter().filter(|line| !line.contains("--peer-"));
    let kept = |message: &str| of_clients().filter(|line| line.contains(message)).count();
    assert_eq!(kept("kept the old certificates"), 3, "{lines:#?}");
    assert_eq!(kept("kept the previous certificate revocation list"), 1, "{lines:#?}");
    for name in ["--cert-file ", "--trusted-ca-file ", "--key-file ", "list.crl"] {
        let named = |line: &&String| line.contains("kept the ") && line.contains(name);
        assert_eq!(lines.iter().filter(named).count(), 1, "{name}: {lines:#?}");
    }
}

/// Two members close their connections within seconds after one of them is revoked.
#[test]
fn a_revoked_member_is_cut_off() {
    let directory = Directory::new();
    let pki = Pki::new(&directory);
    pki.issue("peer2", |params| {
        params.serial_number = Some(SerialNumber::from_slice(&[0x99, 7, 7]));
    });
    pki.revoke("list.crl", &[]);
    let (first, second) = mainstay_testing::free_ports();
    let peers = [first, second].map(|port| format!("127.0.0.1:{port}"));
    let begin = |n: usize| {
        let cert = ["peer", "peer2"][n];
        let mut command = ours();
        command.arg(format!("--name=m{n}")).arg(format!("--data-dir={}", directory.at(cert))).args(
            [
                "--listen-client-urls=http://127.0.0.1:0".to_owned(),
                "--advertise-client-urls=http://127.0.0.1:0".to_owned(),
                format!("--listen-peer-urls=https://{}", peers[n]),
                format!("--initial-advertise-peer-urls=https://{}", peers[n]),
                format!("--initial-cluster=m0=https://{},m1=https://{}", peers[0], peers[1]),
                format!("--peer-cert-file={}", pki.at(&format!("{cert}.crt"))),
                format!("--peer-key-file={}", pki.at(&format!("{cert}.key"))),
                format!("--peer-trusted-ca-file={}", pki.at("ca.crt")),
                "--peer-client-cert-auth".to_owned(),
            ],
        );
        if n == 0 {
            command.arg(format!("--peer-crl-file={}", pki.at("list.crl")));
        }
        Program::start(command)
    };
    let members = [begin(0), begin(1)];
    for member in &members {
        member.client_url();
    }
    pki.revoke("list.crl", &[&[0x99, 7, 7]]);
    let closed = members[0].wait_line("closed connections whose certificates were revoked");
    assert!(closed["connections"].as_u64().is_some_and(|count| count >= 1), "{closed}");
    // The other member neither dials the revoked one nor accepts its connections.
    let lost = members[0].wait_line("peer became inactive");
    let text = "transport: certificate serial 990707 revoked";
    members[0].wait("its refusal", |lines| {
        errors(lines, ON_PEERS).iter().any(|error| error == text).then_some(())
    });
    assert_eq!(lost["level"], "warn");
    // After the revocation is withdrawn, the members connect again.
    pki.revoke("list.crl", &[]);
    let health = |member: &Program| {
        let client = member.client_url();
        mainstay_testing::until("the member is healthy", || get(&client, "/health").0 == 200);
    };
    members.iter().for_each(health);
}
