//! Conversion of HTTP headers to the metadata of a call.

use std::time::Duration;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use mainstay_grpc::{Code, Status};

use crate::grpc::timeout;

/// Headers with this prefix become metadata, without the prefix.
const PREFIX: &str = "grpc-metadata-";

/// Returns the metadata of a call: `Authorization` as it is, and every `Grpc-Metadata-NAME` as
/// NAME. Skips values that are not printable, and names that gRPC reserves for itself.
pub(crate) fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = gateway_metadata();
    for (name, value) in headers {
        let inner = name.as_str().strip_prefix(PREFIX).map(str::as_bytes);
        let name = match inner.map(HeaderName::from_bytes) {
            Some(Ok(inner)) if !inner.as_str().starts_with("grpc-") => inner,
            None if name == AUTHORIZATION => AUTHORIZATION,
            _ => continue,
        };
        if is_printable(value) {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

/// Returns metadata that marks the call as one of the gateway. Such a call cannot authenticate with
/// the certificate of its connection (CVE-2018-16886).
pub(crate) fn gateway_metadata() -> HeaderMap {
    let mut metadata = HeaderMap::new();
    metadata.insert(GATEWAY_MARK, HeaderValue::from_static("*/*"));
    metadata
}

/// The mark that etcd uses too.
pub(crate) const GATEWAY_MARK: HeaderName = HeaderName::from_static("grpcgateway-accept");

fn is_printable(value: &HeaderValue) -> bool {
    value.as_bytes().iter().all(|byte| (0x20..=0x7e).contains(byte))
}

/// Returns the client's timeout (`Grpc-Timeout`).
///
/// # Errors
/// When the header is not a valid timeout.
pub(crate) fn client_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get("grpc-timeout").filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    match timeout::parse(value.as_bytes()) {
        // Zero means no timeout, as in grpc-gateway.
        Ok(timeout) => Ok(Some(timeout).filter(|timeout| !timeout.is_zero())),
        Err(_) => {
            let shown = String::from_utf8_lossy(value.as_bytes());
            let text = format!("invalid grpc-timeout: {shown}");
            Err(Status::new(Code::InvalidArgument, text))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_meant_for_the_call_gets_there() {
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
            headers.append(HeaderName::from_bytes(name.as_bytes()).expect("a name"), value);
        }
        let bad = HeaderValue::from_bytes(b"\xff").expect("opaque");
        headers.append("grpc-metadata-bad", bad);
        let told = metadata(&headers);
        let text = |value: &HeaderValue| value.to_str().expect("ASCII").to_owned();
        let mut names: Vec<_> =
            told.iter().map(|(name, value)| (name.as_str(), text(value))).collect();
        names.sort_by_key(|(name, _)| *name);
        let told = [
            ("authorization", "t1"),
            ("grpcgateway-accept", "*/*"),
            ("hasleader", "true"),
            ("token", "t2"),
        ];
        assert_eq!(names, told.map(|(name, value)| (name, value.to_owned())));
    }
}
