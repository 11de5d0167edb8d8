//! Errors of a member that cannot start in a cluster.

/// Reason why there is no [`Bootstrap`](mainstay_member_runtime::Bootstrap), in etcd's words.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The flags or the DNS records give no list of initial members.
    #[error("error setting up initial cluster: {0}")]
    Setup(String),
    /// The listed members do not match this one, each other, or the running cluster.
    #[error("{0}")]
    Refused(String),
    /// The discovery service returned no cluster.
    #[error("failed to join discovery cluster ({0})")]
    Discovery(String),
    /// A certificate or a key for calls to other members cannot be used.
    #[error("{0}")]
    Tls(String),
    /// The system refused to start a runtime.
    #[error("starting a runtime: {0}")]
    Runtime(#[from] std::io::Error),
}

impl Error {
    pub(crate) fn setup(why: impl std::error::Error) -> Error {
        Error::Setup(why.to_string())
    }

    pub(crate) fn refused(why: impl std::error::Error) -> Error {
        Error::Refused(why.to_string())
    }
}
