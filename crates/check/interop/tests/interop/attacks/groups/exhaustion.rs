//! Attacks on memory and CPU time by clients without credentials.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use mainstay_interop::Kind;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use mainstay_testing::gate_or_soak;

use super::record_hole;
use crate::attacks::Holes;
use crate::attacks::client::{framed, put, with_timeout};
use crate::attacks::raw::{self, END_HEADERS, END_STREAM, frame, kind as frames};
use crate::attacks::world::World;

/// Maximum growth of a member's memory through unauthenticated clients.
const GROWTH_MAX: u64 = 64 << 20;
/// Longest time of a put while leases expire.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time within which an idle connection must be closed.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

fn grown(world: &World, before: u64, what: &str) -> Option<String> {
    let grown = world.rss_peak().saturating_sub(before);
    (grown > GROWTH_MAX).then(|| format!("{what}: memory grows by {} MiB", grown >> 20))
}

pub(crate) fn half_open(kind: Kind) -> Holes {
    // The default is etcd's five minutes.
    let flags: &[&str] = if kind == Kind::Ours { &["--limits=header-seconds=10"] } else { &[] };
    let plain = World::open(kind, "half-open", flags);
    let secured = super::tls::guarded(kind, "half-handshake");
    let plain_end = plain.member.endpoint();
    let starts: [(&str, &str, &[u8]); 6] = [
        ("a TLS port, nothing", &secured.endpoint, b""),
        ("a TLS port, half a hello", &secured.endpoint, b"\x16\x03\x01\x02\x00\x01"),
        ("a plain port, nothing", &plain_end, b""),
        ("half a header", &plain_end, b"GET /health HTTP/1.1\r\nHost: a\r\nX-A:"),
        (
            "half a body",
            &plain_end,
            b"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n{",
        ),
        ("half of HTTP/2's preface", &plain_end, b"PRI * HTTP/2.0\r\n\r\n"),
    ];
    let sockets: Vec<(&str, TcpStream)> = starts
        .iter()
        .map(|(what, endpoint, bytes)| {
            let mut socket = raw::open(endpoint);
            socket.write_all(bytes).expect("sent");
            (*what, socket)
        })
        .collect();
    let begun = Instant::now();
    let mut holes = Vec::new();
    for (what, mut socket) in sockets {
        let left =
            IDLE_CLOSE_TIMEOUT.saturating_sub(begun.elapsed()).max(Duration::from_millis(100));
        let is_closed = raw::closes(&mut socket, left);
        record_hole(&mut holes, !is_closed, || {
            format!("{what}: open after {IDLE_CLOSE_TIMEOUT:?}")
        });
    }
    holes
}

/// Bodies that are too large for any request, through the gateway and gRPC.
pub(crate) fn bodies(kind: Kind) -> Holes {
    let world = World::guarded(kind, "bodies", &[]);
    let mut holes = Vec::new();
    let endpoint = world.member.endpoint();
    let before = world.rss();
    const SIZE: usize = 128 << 20;
    let piece = vec![b'A'; 1 << 20];
    let mut socket = raw::open(&endpoint);
    let head = format!(
        "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: {SIZE}\r\n\r\n{{\"value\":\""
    );
    socket.write_all(head.as_bytes()).expect("sent");
    raw::send_until_blocked(&mut socket, &piece, SIZE >> 20);
    raw::drain(&mut socket, Duration::from_secs(1));
    holes.extend(grown(&world, before, "128 MiB of JSON"));
    let before = world.rss_peak().max(before);
    let mut socket = raw::open(&endpoint);
    let head = "POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    socket.write_all(head.as_bytes()).expect("sent");
    let chunk = [b"100000\r\n", &piece[..], b"\r\n"].concat();
    raw::send_until_blocked(&mut socket, &chunk, SIZE >> 20);
    raw::drain(&mut socket, Duration::from_secs(1));
    holes.extend(grown(&world, before, "128 MiB in chunks"));
    holes.extend(world.check_healthy("after large bodies", gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
    holes
}

/// Floods of HTTP/2 frames that cost the sender little.
pub(crate) fn floods(kind: Kind) -> Holes {
    let mut holes = Vec::new();
    let headers = raw::call_headers("/etcdserverpb.KV/Range");
    let resets = |from: u32| -> Vec<u8> {
        let one = |n: u32| {
            let stream = from + 2 * n;
            [
                frame(frames::HEADERS, END_HEADERS, stream, &headers),
                frame(frames::RST_STREAM, 0, stream, &[0, 0, 0, 8]),
            ]
            .concat()
        };
        (0..1000).flat_map(one).collect()
    };
    let field = raw::field("x", &"y".repeat(16_000));
    let unending = frame(frames::CONTINUATION, 0, 1, &field);
    let ping = frame(frames::PING, 0, 0, &[7; 8]).repeat(1000);
    let settings = frame(frames::SETTINGS, 0, 0, &[0, 1, 0, 0, 16, 0]).repeat(1000);
    let first = frame(frames::HEADERS, 0, 1, &headers);
    for (what, begin, piece) in [
        ("rapid resets", Vec::new(), None),
        ("headers without end", first, Some(unending)),
        ("pings", Vec::new(), Some(ping)),
        ("settings", Vec::new(), Some(settings)),
    ] {
        let world = World::open(kind, "floods", &[]);
        let before = world.rss();
        let mut socket = raw::open(&world.member.endpoint());
        socket.set_write_timeout(Some(Duration::from_secs(2))).expect("a timeout");
        socket.write_all(&[raw::preface(), begin].concat()).expect("sent");
        match piece {
            // Each stream needs a new id.
            None => {
                let all = (0..100_u32).map(|n| resets(1 + n * 2000));
                all.take_while(|piece| socket.write_all(piece).is_ok()).for_each(drop);
            }
            Some(piece) => drop(raw::send_until_blocked(&mut socket, &piece, 2000)),
        }
        holes.extend(world.check_healthy(what, gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
        holes.extend(grown(&world, before, what));
    }
    holes
}

/// thousands of leases that expire in the same second.
pub(crate) fn leases(kind: Kind) -> Holes {
    let world = World::open(kind, "many-leases", &[]);
    with_timeout(async {
        let mut holes = Vec::new();
        let client = world.client().await;
        let mut granting = tokio::task::JoinSet::new();
        for n in 0..gate_or_soak(3_000, 20_000) {
            let client = client.clone();
            granting.spawn(async move {
                let grant = pb::LeaseGrantRequest { ttl: 5, id: 1000 + n };
                client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await.is_ok()
            });
            if granting.len() >= 64 {
                assert!(granting.join_next().await.expect("one").expect("no panic"), "granted");
            }
        }
        while granting.join_next().await.is_some() {}
        let mut worst = Duration::ZERO;
        loop {
            let begun = Instant::now();
            assert!(client.put("k", "v").await.is_ok());
            worst = worst.max(begun.elapsed());
            let list = pb::LeaseLeasesRequest {};
            let left: pb::LeaseLeasesResponse =
                client.request_ok("/etcdserverpb.Lease/LeaseLeases", &list).await;
            if left.leases.is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        record_hole(&mut holes, worst > gate_or_soak(TIMEOUT, REPLY_TIMEOUT), || {
            format!("a put takes {worst:?} meanwhile")
        });
        holes
    })
}

/// Fills a member with this many MiB.
fn fill(world: &World, mib: usize) {
    with_timeout(async {
        let client = world.client().await;
        let value = "v".repeat(1 << 20);
        for n in 0..mib {
            assert!(client.put(&format!("big{n:04}"), &value).await.is_ok());
        }
    });
}

/// Sends a call and reads no reply. The flow control windows are as large as possible.
fn send_without_reading(endpoint: &str, path: &str, message: &[u8]) -> TcpStream {
    let mut socket = raw::open(endpoint);
    // Largest windows for streams and for the connection.
    let window = [0, 4, 0x7f, 0xff, 0xff, 0xff];
    let more = frame(8, 0, 0, &0x7fff_0000_u32.to_be_bytes());
    let hello = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(frames::SETTINGS, 0, 0, &window),
        more,
        frame(frames::HEADERS, END_HEADERS, 1, &raw::call_headers(path)),
        frame(frames::DATA, END_STREAM, 1, &framed(message)),
    ];
    socket.write_all(&hello.concat()).expect("sent");
    socket
}

/// Ten clients read the whole store, and do not read the replies.
pub(crate) fn readers(kind: Kind) -> Holes {
    use mainstay_proto::Message as _;
    const MIB: usize = 48;
    let world = World::open(kind, "readers", &[]);
    fill(&world, MIB);
    let before = world.rss();
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let all = all.encode_to_vec();
    let endpoint = world.member.endpoint();
    let ask = |_| send_without_reading(&endpoint, "/etcdserverpb.KV/Range", &all);
    let sockets: Vec<TcpStream> = (0..10).map(ask).collect();
    let mut holes = Vec::new();
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        holes.extend(
            world.check_healthy(
                "while ten clients read nothing",
                gate_or_soak(TIMEOUT, REPLY_TIMEOUT),
            ),
        );
    }
    let grown = world.rss_peak().saturating_sub(before) >> 20;
    // A separate copy for each client would take ten times the size of the store.
    record_hole(&mut holes, grown as usize > 10 * MIB * 5 / 4, || {
        format!("ten answers of {MIB} MiB that nobody reads: memory grows by {grown} MiB")
    });
    drop(sockets);
    holes
}

/// A message with a wrong length, and a message that expands when decompressed.
pub(crate) fn false_lengths(kind: Kind) -> Holes {
    let world = World::open(kind, "lies", &[]);
    let before = world.rss();
    let endpoint = world.member.endpoint();
    let mut holes = Vec::new();
    let headers = raw::call_headers("/etcdserverpb.KV/Put");
    for (what, prefix) in [
        ("four GiB", [0, 0xff, 0xff, 0xff, 0xff]),
        ("two GiB", [0, 0x7f, 0xff, 0xff, 0xff]),
        ("compressed, four GiB", [1, 0xff, 0xff, 0xff, 0xff]),
        ("of no kind", [9, 0, 0, 0, 1]),
    ] {
        let sockets: Vec<TcpStream> = (0..50)
            .map(|_| {
                let mut socket = raw::open(&endpoint);
                let hello = [
                    raw::preface(),
                    frame(frames::HEADERS, END_HEADERS, 1, &headers),
                    frame(frames::DATA, 0, 1, &prefix),
                ];
                socket.write_all(&hello.concat()).expect("sent");
                socket
            })
            .collect();
        holes.extend(world.check_healthy(what, gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
        drop(sockets);
    }
    bomb(&endpoint);
    holes.extend(world.check_healthy("after a bomb", gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
    holes.extend(grown(&world, before, "lengths that lie"));
    holes
}

/// Sends thirty messages, each with a gzip stream of zeros: some kilobytes, and 48 MiB when
/// decompressed.
fn bomb(endpoint: &str) {
    let packed = std::process::Command::new("sh")
        .args(["-c", "head -c 50331648 /dev/zero | gzip -9"])
        .output();
    let packed = packed.expect("a shell").stdout;
    assert!((10_000..60_000).contains(&packed.len()), "gzip has packed it: {}", packed.len());
    let mut headers = raw::call_headers("/etcdserverpb.KV/Put");
    headers.extend(raw::field("grpc-encoding", "gzip"));
    let mut body = framed(&packed);
    body[0] = 1;
    let mut hello = [raw::preface(), frame(frames::HEADERS, END_HEADERS, 1, &headers)].concat();
    for piece in body.chunks(16_000) {
        hello.extend(frame(frames::DATA, 0, 1, piece));
    }
    let sockets: Vec<TcpStream> = (0..30)
        .map(|_| {
            let mut socket = raw::open(endpoint);
            // The member may refuse the message before it is sent.
            let _ = socket.write_all(&hello);
            socket
        })
        .collect();
    for mut socket in sockets {
        raw::drain(&mut socket, Duration::from_millis(50));
    }
}

/// Snapshot whose client stops reading.
pub(crate) fn snapshot(kind: Kind) -> Holes {
    const MIB: usize = 64;
    let world = World::open(kind, "slow-snapshot", &[]);
    fill(&world, MIB);
    let before = world.rss();
    let endpoint = world.member.endpoint();
    let path = "/etcdserverpb.Maintenance/Snapshot";
    let sockets: Vec<TcpStream> =
        (0..10).map(|_| send_without_reading(&endpoint, path, &[])).collect();
    let mut holes = Vec::new();
    with_timeout(async {
        let client = world.client().await;
        for n in 0..200 {
            let answer = client.call("/etcdserverpb.KV/Put", &put("k", &n.to_string())).await;
            assert!(answer.is_ok(), "it writes meanwhile: {answer:?}");
        }
    });
    holes.extend(grown(&world, before, "ten snapshots that nobody reads"));
    drop(sockets);
    holes.extend(world.check_healthy("afterwards", gate_or_soak(TIMEOUT, REPLY_TIMEOUT)));
    holes
}
