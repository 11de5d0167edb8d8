//! Trailers with the result of a call (gRPC over HTTP/2).

use http::{HeaderMap, HeaderValue};

use crate::{Code, Status};

/// Encodes a status text for the `grpc-message` trailer: printable ASCII as it is, all other bytes
/// as `%XX`.
fn encode(text: &str) -> HeaderValue {
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b'%';
    if text.bytes().all(is_plain) {
        return HeaderValue::from_str(text).expect("printable ASCII is a header value");
    }
    let mut out = String::with_capacity(text.len() + 16);
    for byte in text.bytes() {
        if is_plain(byte) {
            out.push(char::from(byte));
        } else {
            const HEX: &[u8; 16] = b"0123456789ABCDEF";
            out.push('%');
            out.push(char::from(HEX[usize::from(byte >> 4)]));
            out.push(char::from(HEX[usize::from(byte & 15)]));
        }
    }
    HeaderValue::from_str(&out).expect("printable ASCII is a header value")
}

/// Returns the trailers with the result of a call.
pub fn trailers(result: &Result<(), Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    let code = result.as_ref().err().map_or(Code::Ok, |status| status.code);
    trailers.insert("grpc-status", HeaderValue::from_static(code.digits()));
    if let Err(status) = result {
        trailers.insert("grpc-message", encode(&status.message));
    }
    trailers
}

#[cfg(test)]
mod tests {
    use super::encode;

    #[test]
    fn only_what_must_be_is_encoded() {
        assert_eq!(encode("etcdserver: no leader"), "etcdserver: no leader");
        assert_eq!(encode("100%\nü"), "100%25%0A%C3%BC");
        assert_eq!(encode(""), "");
    }
}
