//! Basic types and limits shared by all crates. Performs no I/O and depends on no Mainstay crate.
//!
//! Numbers with different meanings have different types, so that a [`Term`] cannot be confused with
//! an [`Index`]. Everything that clients can cause to grow is bounded by a constant in [`limits`].
//! Start with those, [`Revision`] and [`KeyRange`]; the other modules are self-contained helpers.

#[cfg(not(target_os = "linux"))]
compile_error!(
    "Mainstay runs only on Linux. On this system, use the Dockerfile to run it, or .devcontainer to \
     work on it: see docs/guides/containers.md"
);

pub mod base64;
mod checksum;
mod data_dir;
mod duration;
pub mod gojson;
mod ids;
mod key;
pub mod limits;
pub mod number;
mod revision;
mod shell;
mod size;
mod splitmix;
mod tls_version;
pub mod url;
mod version;

pub use checksum::{Crc32cHasher, crc32c, crc32c_append};
pub use data_dir::DataDir;
pub use duration::format_duration;
pub use ids::{ClusterId, Index, LeaseId, MemberId, Term};
pub use key::{KeyRange, RangeEnd, prefix_end};
pub use revision::Revision;
pub use shell::{shell_quote, shell_quote_key};
pub use size::format_bytes;
pub use splitmix::SplitMix64;
pub use tls_version::TlsVersion;
pub use version::{
    ETCD_VERSION, MIN_COMPATIBLE_VERSIONS, ParseVersionError, ServerVersion, Version,
};
