//! TLS configuration from files, which are reloaded when they change.
//!
//! - [`ServerTls`] is the server side, and [`ClientTls`] the client side of a connection.
//! - [`run_until_revoked`] ends a connection when one of its certificates is revoked.
//! - [`Expiry`] holds the expiry times of all files, for metrics and warnings.
//!
//! `mainstay-certificates` verifies the chains.

mod allowlist;
mod client;
mod crl;
mod errors;
mod expiry;
mod load;
mod reload;
mod san;
mod server;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::ArcSwap;
use mainstay_env_os::ReloadedFiles;
use parking_lot::Mutex;

use crl::RevocationList;

pub use allowlist::{AllowList, common_name};
pub use client::ClientTls;
pub use crl::{RevocationGuard, run_until_revoked};
pub use errors::Rejection;
pub use expiry::{Expiry, ExpiryEntry, TlsMaterial};
pub use load::TlsError;
pub use mainstay_types::TlsVersion;
pub use reload::ReloadThread;
pub use server::ServerTls;

/// Files and settings for the TLS of a listener, or of connections to other members.
#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// Prefix of the flag names in errors: `""` or `"peer-"`.
    pub flag_prefix: &'static str,
    /// `--cert-file`: PEM, with the leaf certificate first.
    pub cert_file: PathBuf,
    /// `--key-file`: PEM.
    pub key_file: PathBuf,
    /// `--trusted-ca-file`: PEM. If set, client certificates are required, as in etcd.
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether client certificates are required: `--client-cert-auth`, or a trusted CA file.
    pub client_cert_auth: bool,
    /// `--client-cert-auth` itself: if a client sends no token, the common name of its certificate
    /// is its user name.
    pub common_name_is_user: bool,
    /// `--client-crl-file`: DER or PEM. Certificates whose serial number is in the file are refused
    /// on both ends of a connection.
    pub crl_file: Option<PathBuf>,
    /// Allow list for verified certificates: `--peer-cert-allowed-cn` and `-hostname`,
    /// `--client-cert-allowed-hostname`.
    pub allowlist: AllowList,
    /// Whether a certificate that is valid for clients only must contain the client's address.
    /// Members mostly use certificates that are valid for servers too. API servers and health
    /// checks with the same CA do not, and must not pass as members.
    pub servers_only: bool,
    /// Whether the client's address must match its certificate. Applies to peer listeners, unless
    /// `--peer-skip-client-san-verification` is set.
    pub check_client_san: bool,
    /// `--tls-min-version`.
    pub min_version: TlsVersion,
    /// `--tls-max-version`.
    pub max_version: Option<TlsVersion>,
    /// `--cipher-suites`: suites for TLS 1.2, by IANA's names. `None` allows all. Suites of TLS 1.3
    /// cannot be chosen, as in Go.
    pub cipher_suites: Option<Vec<String>>,
    /// Receives the expiry times of the files.
    pub expiry: Arc<Expiry>,
}

impl TlsSettings {
    /// Makes settings with a certificate and its key, TLS 1.2 and up, and no client authentication.
    pub fn new(cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> TlsSettings {
        TlsSettings {
            flag_prefix: "",
            cert_file: cert_file.into(),
            key_file: key_file.into(),
            trusted_ca_file: None,
            client_cert_auth: false,
            common_name_is_user: false,
            crl_file: None,
            allowlist: AllowList::default(),
            servers_only: false,
            check_client_san: false,
            min_version: TlsVersion::Tls12,
            max_version: None,
            cipher_suites: None,
            expiry: Arc::default(),
        }
    }

    /// Returns the prefix of the flag for revocation lists. Unlike other client flags,
    /// `--client-crl-file` has one.
    fn crl_prefix(&self) -> &'static str {
        if self.flag_prefix.is_empty() { "client-" } else { self.flag_prefix }
    }

    /// Returns `client` or `peer`, for logs and metrics.
    fn side(&self) -> &'static str {
        if self.flag_prefix.is_empty() { "client" } else { "peer" }
    }

    /// Loads the revocation list, if there is one.
    fn load_crl(&self) -> Result<Option<Arc<RevocationList>>, TlsError> {
        let Some(path) = &self.crl_file else { return Ok(None) };
        let revoked = RevocationList::load(self.side(), path, &self.expiry);
        revoked.map(Some).map_err(|problem| TlsError::File {
            flag: format!("{}crl-file", self.crl_prefix()),
            path: path.clone(),
            problem: problem.to_string(),
        })
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let required = [self.cert_file.as_path(), self.key_file.as_path()];
        required.into_iter().chain(self.trusted_ca_file.as_deref())
    }
}

/// Builds a configuration from files.
type BuildConfig<C> = Box<dyn Fn(&TlsSettings) -> Result<Arc<C>, TlsError> + Send + Sync>;

/// A configuration that is rebuilt when its files change.
struct HotReload<C> {
    files: TlsSettings,
    build: BuildConfig<C>,
    config: ArcSwap<C>,
    /// Locked during a reload.
    reloaded: Mutex<ReloadedFiles>,
}

impl<C> HotReload<C> {
    fn load(files: TlsSettings, make: BuildConfig<C>) -> Result<HotReload<C>, TlsError> {
        let reloaded = Mutex::new(ReloadedFiles::new(files.paths()));
        let config = make(&files)?;
        Ok(HotReload { files, build: make, config: ArcSwap::new(config), reloaded })
    }

    /// Returns the configuration of the last reload, without a lock or a look at the files.
    fn current(&self) -> Arc<C> {
        self.config.load_full()
    }

    /// Reloads the files if they have changed. Keeps the old configuration if they are invalid.
    fn reload_if_changed(&self) {
        let mut reloaded = self.reloaded.lock();
        match reloaded.reload(|| (self.build)(&self.files)) {
            None => {}
            Some(Ok(config)) => {
                self.config.store(config);
                mainstay_events::emit!(
                    self.files.expiry.events,
                    Certificate,
                    info,
                    cert = %self.files.cert_file.display(),
                    "certificates read again"
                );
            }
            Some(Err(error)) => {
                self.files.expiry.count_failure(self.files.side());
                mainstay_events::emit!(
                    self.files.expiry.events,
                    Certificate,
                    warn,
                    error = %error,
                    "kept the old certificates"
                );
            }
        }
    }
}
