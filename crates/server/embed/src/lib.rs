//! Runs an etcd member inside a Rust program, like upstream's `embed` package.
//!
//! ```
//! use mainstay_embed::{Etcd, EtcdConfig};
//!
//! # let data_dir = mainstay_testing::TestDirectory::new("embed-doc");
//! # let data_dir = data_dir.path();
//! let config = EtcdConfig::builder(data_dir).name("example").build()?;
//! let etcd = Etcd::start_blocking(config)?;
//! etcd.ready_blocking(std::time::Duration::from_secs(60))?;
//! println!("any etcd client can connect to {}", etcd.client_urls()[0]);
//! etcd.shutdown_blocking()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A member runs on its own threads, so it works inside and outside an async runtime, and several
//! members can share a process. Signals, the allocator, the panic hook and the `tracing` subscriber
//! belong to the program that embeds it, the *host*. `docs/embedding.md` is the guide.
//!
//! These Cargo features are disabled by default. A setting that needs a disabled one is rejected
//! with [`ConfigError::FeatureDisabled`].
//!
//! | Feature | Needed for |
//! | --- | --- |
//! | `cloud-stores` | `--archive-url` with `s3://`, `gs://` or `az://` |
//! | `encryption` | `--archive-keys` |
//! | `trace-export` | `--enable-distributed-tracing` |
//!
//! This crate connects the server crates to the operating system and to each other, for the `etcd`
//! binary too. It must not contain consensus, storage or request logic, because the simulator does
//! not run it. Start reading at [`Etcd`]. `member.rs` has the order of startup and shutdown.

mod archive;
mod audit;
mod auto_tls;
mod blocking;
mod budget;
mod builder;
mod config;
mod error;
mod etcd;
mod features;
mod guard;
mod insight;
mod lifecycle;
mod member;
mod memory;
mod options;
mod ports;
mod preflight;
mod startup_log;
mod tokens;
#[cfg(feature = "trace-export")]
mod traces;

pub use builder::EtcdConfigBuilder;
pub use config::EtcdConfig;
pub use error::{ConfigError, NotReadyError, ShutdownError, StartError, StopCause};
pub use etcd::Etcd;

/// What Mainstay's own binaries need in addition to [`Etcd`]. These items may change at any time.
#[doc(hidden)]
pub mod binaries {
    pub use crate::auto_tls::{YEAR, find_or_generate_certificate};
    pub use crate::budget::{create_budget, start_memory_thread};
    pub use crate::config::load_config;
    pub use crate::etcd::{shutdown_before_exit, start_with_observer};
    pub use crate::lifecycle::StartupPhase;
    pub use crate::options::rotation_settings;
    pub use crate::startup_log::{log_notices, log_shutdown};
}
