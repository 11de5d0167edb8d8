//! Versions of TLS, which the configuration and the TLS library share.

/// A TLS version, with the name in `--tls-min-version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// `TLS1.2`.
    Tls12,
    /// `TLS1.3`.
    Tls13,
}
