//! Tests that requests with an invalid `:authority` reach h2 with all other headers unchanged.

use http::{HeaderName, HeaderValue, Request};

use super::hpack::UNNAMED_FIELD;
use super::*;

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = payload.len().to_be_bytes();
    [&[high, middle, low, kind, flags, 0, 0, 0, 1], payload].concat()
}

fn passed(bytes: &[u8], piece: usize) -> Option<Vec<u8>> {
    let mut headers = Headers::new();
    let mut out = Vec::new();
    for piece in bytes.chunks(piece) {
        headers.filter(piece, &mut out).ok()?;
    }
    Some(out)
}

/// Pseudorandom numbers, equal in every run (Knuth's MMIX constants).
struct Any(u64);

impl Any {
    fn below(&mut self, bound: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).expect("31 bits") % bound
    }

    fn headers(&mut self) -> Vec<(HeaderName, HeaderValue)> {
        // Names of the static table, whose lengths count when an entry is evicted.
        const NAMES: &[&str] = &[
            "accept-charset",
            "accept-encoding",
            "accept-language",
            "accept-ranges",
            "accept",
            "access-control-allow-origin",
            "age",
            "allow",
            "authorization",
            "cache-control",
            "content-disposition",
            "content-encoding",
            "content-language",
            "content-location",
            "content-range",
            "content-type",
            "cookie",
            "date",
            "etag",
            "expect",
            "expires",
            "from",
            "host",
            "if-match",
            "if-modified-since",
            "if-none-match",
            "if-range",
            "if-unmodified-since",
            "last-modified",
            "link",
            "location",
            "max-forwards",
            "proxy-authenticate",
            "proxy-authorization",
            "range",
            "referer",
            "refresh",
            "retry-after",
            "server",
            "set-cookie",
            "strict-transport-security",
            "user-agent",
            "vary",
            "via",
            "www-authenticate",
            "grpc-timeout",
            "token",
            "x-very-own",
        ];
        let count = 1 + self.below(9);
        let header = |any: &mut Any| {
            let name = HeaderName::from_static(NAMES[any.below(NAMES.len())]);
            let most = if any.below(20) == 0 { 5_000 } else { 12 };
            // There are few different values, so that clients refer to earlier ones.
            let value =
                vec![b'!' + u8::try_from(any.below(4) * 20).expect("small"); any.below(most)];
            (name, HeaderValue::from_bytes(&value).expect("printable"))
        };
        (0..count).map(|_| header(self)).collect()
    }
}

/// Uses h2 as the client, which keeps a dynamic table of its headers. The filter has to follow the
/// table exactly.
#[tokio::test(flavor = "current_thread")]
async fn rewritten_headers_are_those_that_were_sent() {
    let (near, far) = tokio::io::duplex(1 << 16);
    let mut far = AuthorityFilter::new(far);
    far.headers.stage = Stage::Rewriting;
    let serve = async {
        let mut server = h2::server::handshake(far).await.expect("the client's preface");
        let mut seen = Vec::new();
        while let Some(request) = server.accept().await {
            let (request, mut respond) = request.expect("a request for h2");
            seen.push(request.headers().clone());
            respond.send_response(http::Response::new(()), true).expect("the client waits");
        }
        seen
    };
    let ask = async {
        let (mut send, connection) = h2::client::handshake(near).await.expect("the server answers");
        let connection = tokio::spawn(connection);
        let mut any = Any(1);
        let mut sent = Vec::new();
        for _ in 0..2_000 {
            let mut request = Request::post("http://m:2379/a/b").body(()).expect("a request");
            request.headers_mut().extend(any.headers());
            sent.push(request.headers().clone());
            send = send.ready().await.expect("the connection is open");
            let (response, _) = send.send_request(request, true).expect("a stream");
            response.await.expect("an answer");
        }
        drop(send);
        let _ = connection.await;
        sent
    };
    let (seen, sent) = tokio::join!(serve, ask);
    assert_eq!(sent.len(), seen.len());
    for (number, (sent, seen)) in sent.iter().zip(&seen).enumerate() {
        assert_eq!(sent, seen, "request {number}");
    }
}

#[test]
fn a_proper_name_ends_the_search() {
    let preface = [b'P'; PREFACE_BYTES];
    let named = |name: &[u8]| frame(HEADERS, END_HEADERS, &[b"\x83\x41", name].concat());
    let proper = named(b"\x06m:2379");
    let path = named(b"\x06/m%2Fn");
    let data = frame(0, END_STREAM, &path);
    let stream = [&preface[..], &data, &proper, &path, &data].concat();
    let other = [&preface[..], &data, &path, &proper, &data].concat();
    for piece in [1, 7, 1_000] {
        assert_eq!(passed(&stream, piece).as_deref(), Some(&stream[..]));
        let renamed = frame(HEADERS, END_HEADERS, &[b"\x83", UNNAMED_FIELD].concat());
        let proper = frame(HEADERS, END_HEADERS, b"\x83\x01\x06m:2379");
        let wanted = [&preface[..], &data, &renamed, &proper, &data].concat();
        assert_eq!(passed(&other, piece), Some(wanted));
    }
}

#[test]
fn padding_priority_and_continuations_are_no_headers() {
    let preface = [b'P'; PREFACE_BYTES];
    let begin = b"\x07\x41\x81#\x41\x81\x83\x41\x02/".as_slice();
    let begin = [begin, &[b'p'; 7]].concat();
    let flags = PADDED | PRIORITY | END_STREAM;
    let stream = [
        &preface[..],
        &frame(HEADERS, flags, &begin),
        &frame(CONTINUATION, 0, b"m"),
        &frame(CONTINUATION, END_HEADERS, b"\x86"),
    ]
    .concat();
    let block = [b"\x83", UNNAMED_FIELD, b"\x86"].concat();
    let wanted = [&preface[..], &frame(HEADERS, END_HEADERS | END_STREAM, &block)].concat();
    assert_eq!(passed(&stream, 3), Some(wanted));
}

/// One byte may refer to an entry of thousands of bytes.
#[test]
fn headers_that_grow_too_long_end_the_connection() {
    let value = [&b"\x7f\xa1\x1e"[..], &[b'v'; 4_000]].concat();
    let entry = [&b"\x81\x40\x01a"[..], &value].concat();
    let stream = [
        &[b'P'; PREFACE_BYTES][..],
        &frame(HEADERS, END_HEADERS, &entry),
        &frame(HEADERS, END_HEADERS, &[0xbe; 15]),
    ]
    .concat();
    let all = passed(&stream, 100).expect("they are long enough");
    assert!(all.len() > 15 * 4_000);
    let more = [stream, frame(HEADERS, END_HEADERS, &[0xbe; 17])].concat();
    assert_eq!(passed(&more, 100), None);
    // Until the first `:authority` is known, h2 gets the original bytes and reports the error.
    let endless = [&[b'P'; PREFACE_BYTES][..], &frame(HEADERS, 0, b"").repeat(9)].concat();
    assert_eq!(passed(&endless, 5), Some(endless));
}

/// A request has one `:authority`, and each takes time to check.
#[test]
fn repeated_odd_names_end_the_connection() {
    let first = [&[b'P'; PREFACE_BYTES][..], &frame(HEADERS, END_HEADERS, b"\x41\x02a/")].concat();
    let with = |block: &[u8]| [&first[..], &frame(HEADERS, END_HEADERS, block)].concat();
    assert!(passed(&with(b"\xbe"), 100).is_some());
    assert_eq!(passed(&with(b"\xbe\xbe"), 100), None);
}
