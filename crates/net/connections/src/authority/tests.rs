//! Tests that requests with an invalid `:authority` reach h2 with all other headers unchanged.

use http::{HeaderName, HeaderValue, Request};

use super::hpack::UNNAMED_FIELD;
use super::*;

fn encode_frame(frame_type: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let [.., high, middle, low] = payload.len().to_be_bytes();
    [&[high, middle, low, frame_type, flags, 0, 0, 0, 1], payload].concat()
}

/// Returns the filtered bytes, or `None` if the filter would close the connection.
fn filter_in_chunks(bytes: &[u8], chunk_len: usize) -> Option<Vec<u8>> {
    let mut rewriter = HeaderRewriter::new(&ClientLimits::for_tests());
    let mut output = Vec::new();
    for chunk in bytes.chunks(chunk_len) {
        rewriter.filter(chunk, &mut output).ok()?;
    }
    Some(output)
}

/// A deterministic linear congruential generator (Knuth's MMIX constants).
struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, bound: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).expect("31 bits fit in usize") % bound
    }

    fn generate_headers(&mut self) -> Vec<(HeaderName, HeaderValue)> {
        // Mostly names from the static table, whose lengths determine when entries are evicted.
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

        let header_count = 1 + self.next_below(9);
        let generate_header = |rng: &mut TestRng| {
            let name = HeaderName::from_static(NAMES[rng.next_below(NAMES.len())]);
            let max_len = if rng.next_below(20) == 0 { 5_000 } else { 12 };
            // Use few distinct values, so that the client often refers to earlier fields.
            let byte = b'!' + u8::try_from(rng.next_below(4) * 20).expect("fits in u8");
            let value = vec![byte; rng.next_below(max_len)];
            (name, HeaderValue::from_bytes(&value).expect("printable"))
        };
        (0..header_count).map(|_| generate_header(self)).collect()
    }
}

/// Uses h2 as the client, which keeps a dynamic table of its headers. The filter has to follow the
/// table exactly.
#[tokio::test(flavor = "current_thread")]
async fn hpack_rewrite_preserves_random_headers() {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let mut server_io = AuthorityFilter::new(server_io, &ClientLimits::for_tests());
    server_io.rewriter.mode = FilterMode::Rewriting;

    let server_task = async {
        let mut server = h2::server::handshake(server_io).await.expect("server handshake");
        let mut received_headers = Vec::new();
        while let Some(request) = server.accept().await {
            let (request, mut responder) = request.expect("h2 accepts the request");
            received_headers.push(request.headers().clone());
            responder.send_response(http::Response::new(()), true).expect("send the response");
        }
        received_headers
    };

    let client_task = async {
        let (mut sender, connection) =
            h2::client::handshake(client_io).await.expect("client handshake");
        let connection = tokio::spawn(connection);
        let mut rng = TestRng(1);
        let mut sent_headers = Vec::new();
        for _ in 0..2_000 {
            let mut request = Request::post("http://m:2379/a/b").body(()).expect("valid request");
            request.headers_mut().extend(rng.generate_headers());
            sent_headers.push(request.headers().clone());
            sender = sender.ready().await.expect("the connection is open");
            let (response, _) = sender.send_request(request, true).expect("send the request");
            response.await.expect("receive the response");
        }

        drop(sender);
        let _ = connection.await;
        sent_headers
    };

    let (received_headers, sent_headers) = tokio::join!(server_task, client_task);
    assert_eq!(sent_headers.len(), received_headers.len());
    for (index, (expected, actual)) in sent_headers.iter().zip(&received_headers).enumerate() {
        assert_eq!(expected, actual, "request {index}");
    }
}

#[test]
fn headers_are_rewritten_only_if_first_authority_is_invalid() {
    let preface = [b'P'; PREFACE_BYTES];
    let encode_request =
        |name: &[u8]| encode_frame(HEADERS, END_HEADERS, &[b"\x83\x41", name].concat());
    let valid_request = encode_request(b"\x06m:2379");
    let invalid_request = encode_request(b"\x06/m%2Fn");
    let data_frame = encode_frame(0, END_STREAM, &invalid_request);
    let valid_first_input =
        [&preface[..], &data_frame, &valid_request, &invalid_request, &data_frame].concat();
    let invalid_first_input =
        [&preface[..], &data_frame, &invalid_request, &valid_request, &data_frame].concat();

    for chunk_len in [1, 7, 1_000] {
        assert_eq!(
            filter_in_chunks(&valid_first_input, chunk_len).as_deref(),
            Some(&valid_first_input[..])
        );

        let corrected_request =
            encode_frame(HEADERS, END_HEADERS, &[b"\x83", UNNAMED_FIELD].concat());
        let unindexed_request = encode_frame(HEADERS, END_HEADERS, b"\x83\x01\x06m:2379");
        let expected =
            [&preface[..], &data_frame, &corrected_request, &unindexed_request, &data_frame]
                .concat();
        assert_eq!(filter_in_chunks(&invalid_first_input, chunk_len), Some(expected));
    }
}

#[test]
fn header_rewrite_merges_padded_frames_into_one_plain_frame() {
    let preface = [b'P'; PREFACE_BYTES];
    // The pad length, five priority bytes, the start of the header block, and the padding.
    let payload = [b"\x07\x41\x81#\x41\x81\x83\x41\x02/".as_slice(), &[b'p'; 7]].concat();
    let flags = PADDED | PRIORITY | END_STREAM;
    let stream = [
        &preface[..],
        &encode_frame(HEADERS, flags, &payload),
        &encode_frame(CONTINUATION, 0, b"m"),
        &encode_frame(CONTINUATION, END_HEADERS, b"\x86"),
    ]
    .concat();

    let block = [b"\x83", UNNAMED_FIELD, b"\x86"].concat();
    let expected =
        [&preface[..], &encode_frame(HEADERS, END_HEADERS | END_STREAM, &block)].concat();
    assert_eq!(filter_in_chunks(&stream, 3), Some(expected));
}

/// A one-byte HPACK index can refer to a table entry of thousands of bytes.
#[test]
fn header_rewrite_rejects_block_that_expands_beyond_limit() {
    let value = [&b"\x7f\xa1\x1e"[..], &[b'v'; 4_000]].concat();
    let entry = [&b"\x81\x40\x01a"[..], &value].concat();
    let stream = [
        &[b'P'; PREFACE_BYTES][..],
        &encode_frame(HEADERS, END_HEADERS, &entry),
        &encode_frame(HEADERS, END_HEADERS, &[0xbe; 15]),
    ]
    .concat();

    let output = filter_in_chunks(&stream, 100).expect("the headers are within the limit");
    assert!(output.len() > 15 * 4_000);

    let oversized_stream = [stream, encode_frame(HEADERS, END_HEADERS, &[0xbe; 17])].concat();
    assert_eq!(filter_in_chunks(&oversized_stream, 100), None);
}

#[test]
fn malformed_first_request_is_passed_through_to_h2() {
    // Until the first `:authority` is known, h2 gets the original bytes and reports the error.
    let unterminated_headers =
        [&[b'P'; PREFACE_BYTES][..], &encode_frame(HEADERS, 0, b"").repeat(9)].concat();
    assert_eq!(filter_in_chunks(&unterminated_headers, 5), Some(unterminated_headers));
}

/// A valid request has only one `:authority`, and checking many would waste CPU time.
#[test]
fn header_rewrite_rejects_repeated_invalid_authority() {
    let first_request =
        [&[b'P'; PREFACE_BYTES][..], &encode_frame(HEADERS, END_HEADERS, b"\x41\x02a/")].concat();
    let append_request =
        |block: &[u8]| [&first_request[..], &encode_frame(HEADERS, END_HEADERS, block)].concat();
    assert!(filter_in_chunks(&append_request(b"\xbe"), 100).is_some());
    assert_eq!(filter_in_chunks(&append_request(b"\xbe\xbe"), 100), None);
}
