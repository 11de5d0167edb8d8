//! Conversion of HTTP headers to the metadata of a call.

use std::time::Duration;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use mainstay_grpc::{Code, Status, timeout};

/// Headers with this prefix become metadata, without the prefix.
const METADATA_HEADER_PREFIX: &str = "grpc-metadata-";

/// Builds the metadata of a call: `Authorization` is copied, and `Grpc-Metadata-NAME` becomes
/// `NAME`. Skips values that are not printable, and names that gRPC reserves for itself.
pub(crate) fn build_json_metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = gateway_metadata();
    for (name, value) in headers {
        let unprefixed_name = name.as_str().strip_prefix(METADATA_HEADER_PREFIX).map(str::as_bytes);
        let name = match unprefixed_name.map(HeaderName::from_bytes) {
            Some(Ok(unprefixed_name)) if !unprefixed_name.as_str().starts_with("grpc-") => {
                unprefixed_name
            }
            None if name == AUTHORIZATION => AUTHORIZATION,
            _ => continue,
        };
        if is_printable(value) {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

/// Returns metadata that marks a call as coming from the gateway. Such a call cannot authenticate
/// with the client certificate of its connection (CVE-2018-16886).
pub(crate) fn gateway_metadata() -> HeaderMap {
    let mut metadata = HeaderMap::new();
    metadata.insert(GATEWAY_MARKER_HEADER, HeaderValue::from_static("*/*"));
    metadata
}

/// The metadata key that identifies gateway calls. Upstream uses the same key.
pub(crate) const GATEWAY_MARKER_HEADER: HeaderName = HeaderName::from_static("grpcgateway-accept");

fn is_printable(value: &HeaderValue) -> bool {
    value.as_bytes().iter().all(|byte| (0x20..=0x7e).contains(byte))
}

/// Returns the client's timeout (`Grpc-Timeout`).
///
/// # Errors
/// Returns `InvalidArgument` if the header is not a valid timeout.
pub(crate) fn client_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get("grpc-timeout").filter(|value| !value.is_empty()) else {
        return Ok(None);
    };

    match timeout::parse(value.as_bytes()) {
        // Zero means no timeout, as in grpc-gateway.
        Ok(timeout) => Ok(Some(timeout).filter(|timeout| !timeout.is_zero())),
        Err(_) => {
            let header_text = String::from_utf8_lossy(value.as_bytes());
            let message = format!("invalid grpc-timeout: {header_text}");
            Err(Status::new(Code::InvalidArgument, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_metadata_keeps_only_authorization_and_prefixed_headers() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "t1"),
            ("grpc-metadata-token", "t2"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1S"),
            ("grpc-metadata-", "x"),
            ("token", "stolen"),
            ("hasleader", "true"),
        ] {
            let value = HeaderValue::from_static(value);
            let name = HeaderName::from_bytes(name.as_bytes()).expect("valid header name");
            headers.append(name, value);
        }
        let unprintable_value = HeaderValue::from_bytes(b"\xff").expect("valid header value");
        headers.append("grpc-metadata-bad", unprintable_value);

        let metadata = build_json_metadata(&headers);

        let to_string = |value: &HeaderValue| value.to_str().expect("value is ASCII").to_owned();
        let mut entries: Vec<_> =
            metadata.iter().map(|(name, value)| (name.as_str(), to_string(value))).collect();
        entries.sort_by_key(|(name, _)| *name);
        let expected = [
            ("authorization", "t1"),
            ("grpcgateway-accept", "*/*"),
            ("hasleader", "true"),
            ("token", "t2"),
        ];
        assert_eq!(entries, expected.map(|(name, value)| (name, value.to_owned())));
    }
}
