//! Encodes the result of a gRPC call as HTTP/2 trailers.

use http::{HeaderMap, HeaderValue};

use crate::{Code, Status};

/// Encodes a status message for the `grpc-message` trailer. Printable ASCII other than `%` is left
/// unchanged, and all other bytes become `%XX`.
fn percent_encode(message: &str) -> HeaderValue {
    let is_unreserved = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b'%';
    if message.bytes().all(is_unreserved) {
        return HeaderValue::from_str(message).expect("printable ASCII is a header value");
    }

    let mut output = String::with_capacity(message.len() + 16);
    for byte in message.bytes() {
        if is_unreserved(byte) {
            output.push(char::from(byte));
        } else {
            const HEX_DIGITS: &[u8; 16] = b"0123456789ABCDEF";
            output.push('%');
            output.push(char::from(HEX_DIGITS[usize::from(byte >> 4)]));
            output.push(char::from(HEX_DIGITS[usize::from(byte & 15)]));
        }
    }
    HeaderValue::from_str(&output).expect("printable ASCII is a header value")
}

/// Returns the `grpc-status` trailer for `result`, plus `grpc-message` if the call failed.
pub fn encode_trailers(result: &Result<(), Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    let code = result.as_ref().err().map_or(Code::Ok, |status| status.code);
    trailers.insert("grpc-status", HeaderValue::from_static(code.as_decimal_str()));
    if let Err(status) = result {
        trailers.insert("grpc-message", percent_encode(&status.message));
    }
    trailers
}

#[cfg(test)]
mod tests {
    use super::percent_encode;

    #[test]
    fn grpc_message_escapes_only_percent_and_unprintable_bytes() {
        assert_eq!(percent_encode("etcdserver: no leader"), "etcdserver: no leader");
        assert_eq!(percent_encode("100%\nü"), "100%25%0A%C3%BC");
        assert_eq!(percent_encode(""), "");
    }
}
