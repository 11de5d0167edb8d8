//! TLS protocol versions, shared by the configuration and the TLS code.

/// A TLS protocol version, as selected by `--tls-min-version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// Spelled `TLS1.2` in flags.
    Tls12,
    /// Spelled `TLS1.3` in flags.
    Tls13,
}
