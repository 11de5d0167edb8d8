//! Tests against a fake name server on loopback that sends both valid and malformed replies.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use proptest::prelude::*;

use super::*;

/// Only expires if a test hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(240);

/// Encodes an SRV record for the queried name, with a weight of zero.
fn encode_srv_record(priority: u16, port: u16, target: &str) -> Vec<u8> {
    let mut data = [priority.to_be_bytes(), 0u16.to_be_bytes(), port.to_be_bytes()].concat();
    for label in target.split('.').filter(|label| !label.is_empty()) {
        data.push(u8::try_from(label.len()).expect("length is in range"));
        data.extend(label.as_bytes());
    }
    data.push(0);
    encode_record(33, &data)
}

fn encode_record(record_type: u16, data: &[u8]) -> Vec<u8> {
    // The name is a compression pointer to the question, which follows the 12-byte header.
    let mut bytes = vec![0xc0, 12];
    bytes.extend(record_type.to_be_bytes());
    // Class IN, and a TTL of 9 seconds.
    bytes.extend([0, 1, 0, 0, 0, 9]);
    bytes.extend(u16::try_from(data.len()).expect("length is in range").to_be_bytes());
    bytes.extend(data);
    bytes
}

fn encode_reply(query: &[u8], flags: u16, records: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = query.to_vec();
    bytes[2..4].copy_from_slice(&flags.to_be_bytes());
    bytes[6..8].copy_from_slice(
        &u16::try_from(records.len()).expect("record count fits in u16").to_be_bytes(),
    );
    bytes.extend(records.concat());
    bytes
}

/// Starts a UDP and TCP server that replies with the packets that `respond(query, is_tcp)` returns.
fn start_name_server(
    respond: impl Fn(&[u8], bool) -> Vec<Vec<u8>> + Send + Clone + 'static,
) -> SocketAddr {
    let (udp_socket, tcp_listener) = loop {
        let udp_socket = UdpSocket::bind("127.0.0.1:0").expect("bind to a free port");
        if let Ok(tcp_listener) =
            TcpListener::bind(udp_socket.local_addr().expect("socket is bound"))
        {
            break (udp_socket, tcp_listener);
        }
    };
    let address = udp_socket.local_addr().expect("socket is bound");

    let respond_over_tcp = respond.clone();
    std::thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((len, client_address)) = udp_socket.recv_from(&mut buffer) {
            for packet in respond(&buffer[..len], false) {
                let _ = udp_socket.send_to(&packet, client_address);
            }
        }
    });

    std::thread::spawn(move || {
        for mut stream in tcp_listener.incoming().flatten() {
            let mut len = [0; 2];
            let _ = stream.read_exact(&mut len);
            let mut query = vec![0; usize::from(u16::from_be_bytes(len))];
            let _ = stream.read_exact(&mut query);
            for packet in respond_over_tcp(&query, true) {
                let len = u16::try_from(packet.len()).expect("length is in range").to_be_bytes();
                let _ = stream.write_all(&[&len, &packet[..]].concat());
            }
        }
    });
    address
}

fn lookup_targets(
    servers: &[SocketAddr],
    search: &[&str],
    name: &str,
) -> Result<Vec<String>, DnsLookupError> {
    lookup_targets_with_client(
        &DnsClient::with_servers(servers.to_vec(), search, HANG_TIMEOUT),
        name,
    )
}

fn lookup_targets_with_client(dns: &DnsClient, name: &str) -> Result<Vec<String>, DnsLookupError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let records = runtime.expect("build runtime").block_on(dns.lookup_srv(name))?;
    Ok(records.iter().map(|record| format!("{}:{}", record.target, record.port)).collect())
}

/// Header flags of a successful reply to a recursive query.
const FLAGS_NO_ERROR: u16 = 0x8180;
const FLAGS_SERVER_FAILURE: u16 = 0x8182;
const FLAGS_NO_SUCH_NAME: u16 = 0x8183;
const FLAG_TRUNCATED: u16 = 0x0200;
const SERVICE_NAME: &str = "_etcd-server._tcp.example.com";

#[test]
fn lookup_srv_sorts_records_by_priority() {
    let records = vec![
        encode_srv_record(2, 3, "b.example.com"),
        encode_record(5, b"\x01x\x00"),
        encode_srv_record(1, 2, "a.example.com"),
    ];
    let server =
        start_name_server(move |query, _| vec![encode_reply(query, FLAGS_NO_ERROR, &records)]);
    let targets = lookup_targets(&[server], &[], SERVICE_NAME);
    assert_eq!(
        targets.unwrap(),
        vec!["a.example.com.:2".to_owned(), "b.example.com.:3".to_owned()]
    );
}

/// A pod has one PTR record for each of its services.
#[tokio::test]
async fn reverse_lookup_returns_all_valid_ptr_names() {
    let server = start_name_server(|query, _| {
        let expected_query = message::encode_query(0, "7.2.0.192.in-addr.arpa.", Rtype::PTR);
        let is_known = query[2..] == expected_query.expect("valid name")[2..];
        let names = [&b"\x01a\x04test\0"[..], b"\x03b c\0", b"\x01d\x04test\0"];
        let records = names.map(|name| encode_record(Rtype::PTR.to_int(), name));
        vec![encode_reply(query, FLAGS_NO_ERROR, if is_known { &records } else { &[] })]
    });
    let dns = DnsClient::with_servers(vec![server], &["example."], HANG_TIMEOUT);

    assert_eq!(
        dns.lookup_names([192, 0, 2, 7].into()).await.expect("lookup succeeds"),
        ["a.test", "d.test"]
    );
    let expected_error = format!("lookup 8.2.0.192.in-addr.arpa. on {server}: no such host");
    assert_eq!(
        dns.lookup_names([192, 0, 2, 8].into()).await.unwrap_err().to_string(),
        expected_error
    );

    let ipv6_name = reverse_lookup_name("2001:db8::1f".parse().expect("valid address"));
    assert_eq!(ipv6_name, format!("f.1.{}8.b.d.0.1.0.0.2.ip6.arpa.", "0.".repeat(22)));
}

#[test]
fn lookup_srv_retries_over_tcp_after_truncated_reply() {
    let server = start_name_server(|query, is_tcp| {
        let all_records: Vec<Vec<u8>> =
            (0..300).map(|port| encode_srv_record(1, port, "a.example.com")).collect();
        let records = if is_tcp { &all_records[..] } else { &all_records[..1] };
        let flags = if is_tcp { FLAGS_NO_ERROR } else { FLAGS_NO_ERROR | FLAG_TRUNCATED };
        vec![encode_reply(query, flags, records)]
    });
    assert_eq!(lookup_targets(&[server], &[], SERVICE_NAME).unwrap().len(), 300);
}

#[test]
fn lookup_srv_ignores_replies_not_matching_query() {
    let server = start_name_server(|query, _| {
        let valid_reply =
            encode_reply(query, FLAGS_NO_ERROR, &[encode_srv_record(1, 1, "good.example.com")]);
        let mut wrong_id_reply =
            encode_reply(query, FLAGS_NO_ERROR, &[encode_srv_record(1, 1, "bad.example.com")]);
        wrong_id_reply[0] ^= 1;
        let mut wrong_name_reply =
            encode_reply(query, FLAGS_NO_ERROR, &[encode_srv_record(1, 1, "bad.example.com")]);
        wrong_name_reply[14] ^= 1;
        let echoed_query = query.to_vec();
        vec![wrong_id_reply, wrong_name_reply, echoed_query, vec![], vec![0; 3], valid_reply]
    });
    assert_eq!(
        lookup_targets(&[server], &[], SERVICE_NAME).unwrap(),
        vec!["good.example.com.:1".to_owned()]
    );
}

#[test]
fn lookup_srv_tries_next_server_after_failure() {
    let failing_server =
        start_name_server(|query, _| vec![encode_reply(query, FLAGS_SERVER_FAILURE, &[])]);
    let silent_server = start_name_server(|_, _| vec![]);
    let malformed_server =
        start_name_server(|query, _| vec![encode_reply(query, FLAGS_NO_ERROR, &[vec![0xc0]])]);
    let healthy_server = start_name_server(|query, _| {
        vec![encode_reply(query, FLAGS_NO_ERROR, &[encode_srv_record(1, 1, "g")])]
    });

    let client_with_short_timeout =
        |servers| DnsClient::with_servers(servers, &[], Duration::from_millis(100));
    let mut dns = client_with_short_timeout(vec![
        failing_server,
        silent_server,
        malformed_server,
        healthy_server,
    ]);
    // On a busy machine, the healthy server may miss the short timeout too, so allow many retries.
    dns.conf.attempts = 1_000;
    assert_eq!(lookup_targets_with_client(&dns, SERVICE_NAME).unwrap(), vec!["g.:1".to_owned()]);

    let expected_error =
        |reason: &str, server: SocketAddr| format!("lookup {SERVICE_NAME} on {server}: {reason}");
    assert_eq!(
        lookup_targets(&[failing_server], &[], SERVICE_NAME).unwrap_err().to_string(),
        expected_error("server misbehaving", failing_server)
    );
    assert_eq!(
        lookup_targets_with_client(&client_with_short_timeout(vec![silent_server]), SERVICE_NAME)
            .unwrap_err()
            .to_string(),
        expected_error("i/o timeout", silent_server)
    );
    assert_eq!(
        lookup_targets(&[malformed_server], &[], SERVICE_NAME).unwrap_err().to_string(),
        expected_error("cannot unmarshal DNS message", malformed_server)
    );
}

#[test]
fn lookup_srv_without_records_reports_no_such_host() {
    let nxdomain_server =
        start_name_server(|query, _| vec![encode_reply(query, FLAGS_NO_SUCH_NAME, &[])]);
    let empty_server = start_name_server(|query, _| vec![encode_reply(query, FLAGS_NO_ERROR, &[])]);
    for server in [nxdomain_server, empty_server] {
        assert_eq!(
            lookup_targets(&[server], &[], SERVICE_NAME).unwrap_err().to_string(),
            format!("lookup {SERVICE_NAME} on {server}: no such host")
        );
    }
}

#[test]
fn lookup_srv_rejects_invalid_target_and_oversized_label() {
    let server = start_name_server(|query, _| {
        vec![encode_reply(query, FLAGS_NO_ERROR, &[encode_srv_record(1, 1, "a b")])]
    });
    let expected_reason = "DNS response contained records which contain invalid names";
    assert_eq!(
        lookup_targets(&[server], &[], SERVICE_NAME).unwrap_err().to_string(),
        format!("lookup {SERVICE_NAME}: {expected_reason}")
    );

    let oversized_label = "x".repeat(64);
    assert!(
        lookup_targets(&[server], &[], &oversized_label)
            .is_err_and(|error| error.to_string().contains("cannot unmarshal"))
    );
}

#[test]
fn srv_discovery_returns_https_and_http_endpoints() {
    let contains_name =
        |query: &[u8], name: &[u8]| query.windows(name.len()).any(|window| window == name);
    let address = start_name_server(move |query, _| {
        let records = if contains_name(query, b"\x14_etcd-client-ssl-two") {
            vec![encode_srv_record(0, 2379, "a.example.com")]
        } else if contains_name(query, b"\x10_etcd-client-two") {
            vec![encode_srv_record(0, 4001, "b.example.com")]
        } else {
            Vec::new()
        };
        vec![encode_reply(query, FLAGS_NO_ERROR, &records)]
    });

    let dns = DnsClient::with_servers(vec![address], &[], HANG_TIMEOUT);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let lookup_endpoints = |suffix| {
        runtime
            .as_ref()
            .expect("build runtime")
            .block_on(dns.lookup_client_endpoints("e.com", suffix))
    };

    assert_eq!(
        lookup_endpoints("two").unwrap(),
        ["https://a.example.com:2379", "http://b.example.com:4001"]
    );

    let message =
        lookup_endpoints("").expect_err("no records exist without the suffix").to_string();
    assert!(
        message.starts_with("dns lookup errors: lookup _etcd-client-ssl._tcp.e.com"),
        "{message}"
    );
    assert!(message.contains(" and lookup _etcd-client._tcp.e.com"), "{message}");
}

#[test]
fn lookup_srv_tries_each_search_domain() {
    let server = start_name_server(|query, _| {
        let is_known = query.windows(5).any(|bytes| bytes == b"\x05local"[..5].as_ref());
        let flags = if is_known { FLAGS_NO_ERROR } else { FLAGS_NO_SUCH_NAME };
        let records = if is_known { vec![encode_srv_record(1, 1, "in.local")] } else { vec![] };
        vec![encode_reply(query, flags, &records)]
    });
    assert_eq!(
        lookup_targets(&[server], &["other.", "local."], "_etcd-server._tcp.x").unwrap(),
        ["in.local.:1"]
    );
}

#[test]
fn decode_reply_rejects_compression_pointer_loops() {
    let mut message = message::encode_query(7, "a.b.", Rtype::SRV).expect("length is in range");
    // Turn the query into a reply that declares one record.
    message[2] = 0x80;
    message[7] = 1;

    let offset = message.len();
    // A pointer to itself, a forward pointer, and a label followed by a pointer back to this label.
    for name in
        [vec![0xc0, offset as u8], vec![0xc0, offset as u8 + 9], vec![1, b'x', 0xc0, offset as u8]]
    {
        let mut reply = message.clone();
        reply.extend(name);
        reply.extend([0; 10]);
        assert_eq!(message::decode_reply(&reply), Err(MalformedMessage));
    }
}

proptest! {
    #[test]
    fn parse_reply_never_panics_on_random_bytes(
        bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let _ = parse_reply(&bytes);
    }

    #[test]
    fn parse_reply_never_panics_on_corrupted_reply(
        targets in prop::collection::vec("[a-z.]{0,20}", 0..5),
        corrupt_index in any::<prop::sample::Index>(),
        corrupt_byte in any::<u8>(),
        truncate_index in any::<prop::sample::Index>(),
    ) {
        let query = message::encode_query(7, "_a._tcp.b.", Rtype::SRV).expect("valid name");
        let records: Vec<Vec<u8>> =
            targets.iter().map(|target| encode_srv_record(1, 1, target)).collect();
        let mut reply = encode_reply(&query, FLAGS_NO_ERROR, &records);
        prop_assert_eq!(parse_reply(&reply), Some(targets.len()));

        let offset = corrupt_index.index(reply.len());
        reply[offset] = corrupt_byte;
        let _ = parse_reply(&reply[..truncate_index.index(reply.len())]);
        let _ = parse_reply(&reply);
    }
}
