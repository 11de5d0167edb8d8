//! Attacks on memory and CPU time by clients without credentials.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use mainstay_end_to_end::EtcdKind;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use mainstay_testing::gate_or_soak;
use mainstay_testing::grpc::{block_on_with_timeout, compressed_grpc_frame, grpc_frame};
use mainstay_testing::http2::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, MAGIC, PING, RST_STREAM, SETTINGS,
    encode_frame, encode_grpc_headers, encode_header_field, encode_preface,
    encode_preface_with_window,
};

use super::report_if;
use crate::attacks::Vulnerabilities;
use crate::attacks::client::{CommonCalls as _, put_request};
use crate::attacks::sockets;
use crate::attacks::target::AttackTarget;

/// Maximum memory growth that unauthenticated clients may cause.
const RSS_GROWTH_BYTES_MAX: u64 = 64 << 20;
/// Maximum response time of a member under attack, in soak runs.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time within which an idle connection must be closed.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reports a vulnerability if peak memory exceeds `rss_before` by more than the limit.
fn check_memory_growth(
    target: &AttackTarget,
    rss_before: u64,
    description: &str,
) -> Option<String> {
    let growth_bytes = target.peak_rss_bytes().saturating_sub(rss_before);
    (growth_bytes > RSS_GROWTH_BYTES_MAX)
        .then(|| format!("{description}: memory grows by {} MiB", growth_bytes >> 20))
}

/// Opens connections that never complete a request. The member must close them.
pub(crate) fn hold_idle_connections(kind: EtcdKind) -> Vulnerabilities {
    // Shorten the header timeout, which defaults to five minutes as it does upstream.
    let flags: &[&str] =
        if kind == EtcdKind::Mainstay { &["--limits=header-seconds=10"] } else { &[] };
    let plain_target = AttackTarget::without_auth(kind, "half-open", flags);
    let tls_target = super::tls::start_tls_target(kind, "half-handshake");
    let plain_endpoint = plain_target.member.endpoint();

    let partial_requests: [(&str, &str, &[u8]); 6] = [
        ("a TLS port, nothing", &tls_target.endpoint, b""),
        ("a TLS port, half a hello", &tls_target.endpoint, b"\x16\x03\x01\x02\x00\x01"),
        ("a plain port, nothing", &plain_endpoint, b""),
        ("half a header", &plain_endpoint, b"GET /health HTTP/1.1\r\nHost: a\r\nX-A:"),
        (
            "half a body",
            &plain_endpoint,
            b"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{",
        ),
        ("half of HTTP/2's preface", &plain_endpoint, &MAGIC.as_bytes()[..18]),
    ];

    let mut sockets = Vec::new();
    for (description, endpoint, bytes) in partial_requests {
        let mut socket = sockets::open(endpoint);
        socket.write_all(bytes).expect("the request is sent");
        sockets.push((description, socket));
    }

    let start_time = Instant::now();
    let mut findings = Vec::new();
    for (description, mut socket) in sockets {
        let remaining_time =
            IDLE_CLOSE_TIMEOUT.saturating_sub(start_time.elapsed()).max(Duration::from_millis(100));
        let is_closed = sockets::closes_within(&mut socket, remaining_time);
        report_if(&mut findings, !is_closed, || {
            format!("{description}: open after {IDLE_CLOSE_TIMEOUT:?}")
        });
    }
    findings
}

/// Sends oversized bodies to the JSON gateway, with a content length and in chunks.
pub(crate) fn send_oversized_bodies(kind: EtcdKind) -> Vulnerabilities {
    const BODY_LEN: usize = 128 << 20;

    let target = AttackTarget::with_auth(kind, "bodies", &[]);
    let mut findings = Vec::new();
    let endpoint = target.member.endpoint();
    let rss_before = target.rss_bytes();

    let filler = vec![b'A'; 1 << 20];
    let mut socket = sockets::open(&endpoint);
    let head = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: {BODY_LEN}\r\n\r\n{{\"value\":\""
    );
    socket.write_all(head.as_bytes()).expect("the request is sent");
    sockets::send_until_blocked(&mut socket, &filler, BODY_LEN >> 20);
    sockets::drain(&mut socket, Duration::from_secs(1));
    findings.extend(check_memory_growth(&target, rss_before, "128 MiB of JSON"));

    let rss_before = target.peak_rss_bytes().max(rss_before);
    let mut socket = sockets::open(&endpoint);
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    socket.write_all(head.as_bytes()).expect("the request is sent");
    let chunk = [b"100000\r\n", &filler[..], b"\r\n"].concat();
    sockets::send_until_blocked(&mut socket, &chunk, BODY_LEN >> 20);
    sockets::drain(&mut socket, Duration::from_secs(1));
    findings.extend(check_memory_growth(&target, rss_before, "128 MiB in chunks"));

    findings.extend(
        target.check_responsive("after large bodies", gate_or_soak(TIMEOUT, REPLY_TIMEOUT)),
    );
    findings
}

/// Floods the member with HTTP/2 frames that are cheap to send.
pub(crate) fn flood_http2_frames(kind: EtcdKind) -> Vulnerabilities {
    let mut findings = Vec::new();
    let headers = encode_grpc_headers("/etcdserverpb.KV/Range");
    let encode_resets = |first_stream_id: u32| -> Vec<u8> {
        let open_and_reset = |n: u32| {
            let stream_id = first_stream_id + 2 * n;
            [
                encode_frame(HEADERS, END_HEADERS, stream_id, &headers),
                encode_frame(RST_STREAM, 0, stream_id, &[0, 0, 0, 8]),
            ]
            .concat()
        };
        (0..1000).flat_map(open_and_reset).collect()
    };

    let large_header_field = encode_header_field("x", &"y".repeat(16_000));
    let continuation_frame = encode_frame(CONTINUATION, 0, 1, &large_header_field);
    let ping_frames = encode_frame(PING, 0, 0, &[7; 8]).repeat(1000);
    let settings_frames = encode_frame(SETTINGS, 0, 0, &[0, 1, 0, 0, 16, 0]).repeat(1000);
    let unfinished_headers = encode_frame(HEADERS, 0, 1, &headers);

    for (description, initial_frames, repeated_frames) in [
        ("rapid resets", Vec::new(), None),
        ("endless headers", unfinished_headers, Some(continuation_frame)),
        ("pings", Vec::new(), Some(ping_frames)),
        ("settings", Vec::new(), Some(settings_frames)),
    ] {
        let target = AttackTarget::without_auth(kind, "floods", &[]);
        let rss_before = target.rss_bytes();
        let mut socket = sockets::open(&target.member.endpoint());
        socket.set_write_timeout(Some(Duration::from_secs(2))).expect("the timeout is valid");
        socket
            .write_all(&[encode_preface(), initial_frames].concat())
            .expect("the request is sent");
        match repeated_frames {
            // Resets cannot be repeated verbatim, because each stream needs a new id.
            None => {
                for batch in 0..100_u32 {
                    if socket.write_all(&encode_resets(1 + batch * 2000)).is_err() {
                        break;
                    }
                }
            }
            Some(frames) => {
                sockets::send_until_blocked(&mut socket, &frames, 2000);
            }
        }

        findings.extend(target.check_responsive(description, gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
        findings.extend(check_memory_growth(&target, rss_before, description));
    }
    findings
}

/// Grants thousands of leases that expire together, and measures the latency of puts.
pub(crate) fn expire_many_leases(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::without_auth(kind, "many-leases", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let client = target.connect().await;

        let mut grant_tasks = tokio::task::JoinSet::new();
        for n in 0..gate_or_soak(3_000, 20_000) {
            let client = client.clone();
            grant_tasks.spawn(async move {
                let request = pb::LeaseGrantRequest { ttl: 5, id: 1000 + n };
                client.call("/etcdserverpb.Lease/LeaseGrant", &request).await.is_ok()
            });
            if grant_tasks.len() >= 64 {
                let result = grant_tasks.join_next().await.expect("a task is pending");
                assert!(result.expect("the task does not panic"), "a lease grant failed");
            }
        }
        while grant_tasks.join_next().await.is_some() {}

        let mut max_latency = Duration::ZERO;
        loop {
            let start_time = Instant::now();
            assert!(client.put("k", "v").await.is_ok());
            max_latency = max_latency.max(start_time.elapsed());

            let request = pb::LeaseLeasesRequest {};
            let response: pb::LeaseLeasesResponse =
                client.call("/etcdserverpb.Lease/LeaseLeases", &request).await.ok();
            if response.leases.is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        report_if(&mut findings, max_latency > gate_or_soak(TIMEOUT, REPLY_TIMEOUT), || {
            format!("a put takes {max_latency:?} while leases expire")
        });
        findings
    })
}

/// Writes `size_mib` values of one MiB each.
fn fill_store(target: &AttackTarget, size_mib: usize) {
    block_on_with_timeout(async {
        let client = target.connect().await;
        let value = "v".repeat(1 << 20);
        for n in 0..size_mib {
            assert!(client.put(&format!("big{n:04}"), &value).await.is_ok());
        }
    });
}

/// Sends a request with the largest flow control windows, and never reads the response.
fn send_without_reading(endpoint: &str, path: &str, message: &[u8]) -> TcpStream {
    let mut socket = sockets::open(endpoint);
    let request_bytes = [
        encode_preface_with_window(0x7fff_ffff),
        encode_frame(HEADERS, END_HEADERS, 1, &encode_grpc_headers(path)),
        encode_frame(DATA, END_STREAM, 1, &grpc_frame(message)),
    ];
    socket.write_all(&request_bytes.concat()).expect("the request is sent");
    socket
}

/// Requests all keys on ten connections, and never reads the responses.
pub(crate) fn stall_range_responses(kind: EtcdKind) -> Vulnerabilities {
    use mainstay_proto::Message as _;
    const DATA_SIZE_MIB: usize = 48;
    let target = AttackTarget::without_auth(kind, "readers", &[]);
    fill_store(&target, DATA_SIZE_MIB);

    let rss_before = target.rss_bytes();
    let request =
        pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
            .encode_to_vec();
    let endpoint = target.member.endpoint();
    let send_range = |_| send_without_reading(&endpoint, "/etcdserverpb.KV/Range", &request);
    let sockets: Vec<TcpStream> = (0..10).map(send_range).collect();

    let mut findings = Vec::new();
    let deadline = Instant::now() + Duration::from_secs(5);
    while Instant::now() < deadline {
        findings.extend(target.check_responsive(
            "while ten clients read nothing",
            gate_or_soak(TIMEOUT, REPLY_TIMEOUT),
        ));
    }

    let growth_mib = target.peak_rss_bytes().saturating_sub(rss_before) >> 20;
    // Allow one copy of the data for each of the ten clients, plus 25%.
    report_if(&mut findings, growth_mib as usize > 10 * DATA_SIZE_MIB * 5 / 4, || {
        format!("ten unread responses of {DATA_SIZE_MIB} MiB: memory grows by {growth_mib} MiB")
    });
    drop(sockets);
    findings
}

/// Sends gRPC prefixes that announce huge messages, and then gzip bombs.
pub(crate) fn send_false_length_prefixes(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::without_auth(kind, "lies", &[]);
    let rss_before = target.rss_bytes();
    let endpoint = target.member.endpoint();
    let mut findings = Vec::new();
    let headers = encode_grpc_headers("/etcdserverpb.KV/Put");

    for (description, prefix) in [
        ("four GiB", [0, 0xff, 0xff, 0xff, 0xff]),
        ("two GiB", [0, 0x7f, 0xff, 0xff, 0xff]),
        ("compressed, four GiB", [1, 0xff, 0xff, 0xff, 0xff]),
        ("invalid compression flag", [9, 0, 0, 0, 1]),
    ] {
        let sockets: Vec<TcpStream> = (0..50)
            .map(|_| {
                let mut socket = sockets::open(&endpoint);
                let request_bytes = [
                    encode_preface(),
                    encode_frame(HEADERS, END_HEADERS, 1, &headers),
                    encode_frame(DATA, 0, 1, &prefix),
                ];
                socket.write_all(&request_bytes.concat()).expect("the request is sent");
                socket
            })
            .collect();
        findings.extend(target.check_responsive(description, gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
        drop(sockets);
    }

    send_gzip_bombs(&endpoint);
    findings.extend(target.check_responsive("after a bomb", gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
    findings.extend(check_memory_growth(&target, rss_before, "false length prefixes"));
    findings
}

/// Sends thirty gzip messages of about 50 kB, each of which decompresses to 48 MiB.
fn send_gzip_bombs(endpoint: &str) {
    let gzip_data = std::process::Command::new("sh")
        .args(["-c", "head -c 50331648 /dev/zero | gzip -9"])
        .output()
        .expect("the shell runs")
        .stdout;
    assert!(
        (10_000..60_000).contains(&gzip_data.len()),
        "unexpected gzip size: {}",
        gzip_data.len()
    );

    let mut headers = encode_grpc_headers("/etcdserverpb.KV/Put");
    headers.extend(encode_header_field("grpc-encoding", "gzip"));
    let body = compressed_grpc_frame(&gzip_data);
    let mut request_bytes =
        [encode_preface(), encode_frame(HEADERS, END_HEADERS, 1, &headers)].concat();
    for chunk in body.chunks(16_000) {
        request_bytes.extend(encode_frame(DATA, 0, 1, chunk));
    }

    let sockets: Vec<TcpStream> = (0..30)
        .map(|_| {
            let mut socket = sockets::open(endpoint);
            // The member may refuse the message before it is sent.
            let _ = socket.write_all(&request_bytes);
            socket
        })
        .collect();
    for mut socket in sockets {
        sockets::drain(&mut socket, Duration::from_millis(50));
    }
}

/// Requests ten snapshots without reading them. Writes must continue in bounded memory.
pub(crate) fn stall_snapshot_streams(kind: EtcdKind) -> Vulnerabilities {
    const DATA_SIZE_MIB: usize = 64;
    let target = AttackTarget::without_auth(kind, "slow-snapshot", &[]);
    fill_store(&target, DATA_SIZE_MIB);

    let rss_before = target.rss_bytes();
    let endpoint = target.member.endpoint();
    let path = "/etcdserverpb.Maintenance/Snapshot";
    let sockets: Vec<TcpStream> =
        (0..10).map(|_| send_without_reading(&endpoint, path, &[])).collect();

    let mut findings = Vec::new();
    block_on_with_timeout(async {
        let client = target.connect().await;
        for n in 0..200 {
            let response =
                client.call("/etcdserverpb.KV/Put", &put_request("k", &n.to_string())).await;
            assert!(response.is_ok(), "a put failed during the snapshots: {response:?}");
        }
    });

    findings.extend(check_memory_growth(&target, rss_before, "ten snapshots that nobody reads"));
    drop(sockets);
    findings
        .extend(target.check_responsive("after the attack", gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
    findings
}
