//! Errors from decoding a stored Kubernetes object.

/// Why a value cannot be decoded. The messages never quote the value, which may be a Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants")]
pub enum KubeDecodeError {
    #[error("its protobuf is damaged")]
    Protobuf,
    #[error("its CBOR is damaged")]
    Cbor,
    #[error("its JSON is damaged")]
    Json,
    #[error("it is nested too deeply")]
    TooDeep,
    #[error("it is encrypted and names no key")]
    EncryptionHeader,
    #[error("it is neither protobuf, JSON nor CBOR")]
    UnknownFormat,
}
