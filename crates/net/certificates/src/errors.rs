//! Errors for unusable certificates, signatures and files. Most messages match Go's.

use std::io;

/// Advice appended to errors about keys that aws-lc does not support.
pub(crate) const NEW_KEY_ADVICE: &str =
    "generate a new key with `openssl genrsa -out new.key 2048`, and a certificate for it";

/// A certificate that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum CertificateParseError {
    #[error("malformed {0}: {1}")]
    Der(&'static str, der::Error),
    #[error("malformed {0}")]
    Malformed(&'static str),
    #[error("negative serial number")]
    NegativeSerial,
    #[error("inner and outer signature algorithms do not match")]
    AlgorithmsDiffer,
    #[error("duplicate extension {0}")]
    DuplicateExtension(String),
    #[error("{0} marked critical")]
    MarkedCritical(&'static str),
    #[error("empty name constraints")]
    EmptyConstraints,
    #[error("cannot parse URI {0:?}")]
    Uri(String),
    #[error("{0} (certificate \"{1}\")")]
    Key(PublicKeyError, String),
}

/// A public key that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum PublicKeyError {
    #[error("malformed {0}")]
    Malformed(&'static str),
    #[error("{0}")]
    Rsa(&'static str),
    #[error("unsupported curve P-224; {NEW_KEY_ADVICE}")]
    P224,
    #[error("unsupported elliptic curve")]
    UnknownCurve,
    #[error("ECDSA key that is not a point on its curve")]
    NotOnCurve,
}

/// Why a signature could not be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SignatureError {
    #[error("parent certificate cannot sign this kind of certificate")]
    IssuerNotCa,
    #[error("cannot verify signature: insecure algorithm {0}")]
    InsecureAlgorithm(&'static str),
    #[error("cannot verify signature: algorithm unimplemented")]
    UnknownAlgorithm,
    #[error("an RSA key of {0} bits is insecure")]
    InsecureKey(u64),
    #[error(
        "an RSA key of {0} bits, fewer than 2048, is accepted only with SHA256-RSA and \
         SHA512-RSA; {NEW_KEY_ADVICE}"
    )]
    ShortKey(u64),
    #[error("signature algorithm does not belong to the signer's key")]
    AlgorithmMismatch,
    #[error("signature does not match")]
    Mismatch,
}

/// A name that the constraints of a CA do not allow. The first field is the kind of name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConstraintError {
    #[error("cannot parse {0} {1:?}")]
    Malformed(&'static str, String),
    #[error("{0} {1:?} is not permitted by any constraint")]
    NotPermitted(&'static str, String),
    #[error("{0} {1:?} is excluded by a constraint")]
    Excluded(&'static str, String),
    #[error("URI host {0:?} cannot be matched against constraints")]
    UriHost(String),
}

/// A certificate or key file that cannot be used. The caller adds the path to the message.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the variants")]
pub enum PemFileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("the file has no complete PEM block with a certificate")]
    NoCertificate,
    #[error("the PEM block that begins in line {0} is incomplete or damaged")]
    DamagedBlock(usize),
    #[error("the PEM block in line {0} is indented, but must begin at the start of a line")]
    IndentedBlock(usize),
    #[error(
        "the encoding hides the PEM block in line {0}; to trust it, save the file as UTF-8 without \
         a byte order mark (BOM)"
    )]
    HiddenBlock(usize),
    #[error(transparent)]
    Leaf(#[from] CertificateParseError),
    #[error("certificate {0} in it: {1}")]
    Certificate(usize, CertificateParseError),
    #[error("the file has no complete PEM block with a private key")]
    NoKey,
    #[error("the private key has a passphrase; remove it with `openssl pkey`")]
    Passphrase,
    #[error("the private key is not in the format PKCS #1, PKCS #8 or SEC 1")]
    KeyFormat,
    #[error("the RSA key has {0} bits, fewer than 2048; {NEW_KEY_ADVICE}")]
    ShortRsaKey(u64),
    #[error("the RSA key is damaged, too long, or has more than two primes; {NEW_KEY_ADVICE}")]
    UnsupportedRsaKey,
    #[error(transparent)]
    UnsupportedKey(rustls::Error),
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
}
