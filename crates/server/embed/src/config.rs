//! The configuration of an embedded member, which is written as flags of the `etcd` binary.

use std::ffi::OsStr;
use std::net::{IpAddr, UdpSocket};

use mainstay_config::{Config, ConfigOutcome, ConfigSources, escape_os_str, load, unescape_path};

use crate::error::ConfigError;
use crate::features::CargoFeatures;
use crate::startup_log::log_notices;

/// The validated configuration of a member, from [`EtcdConfig::builder`] or
/// [`EtcdConfig::from_args`].
#[derive(Clone, Debug)]
pub struct EtcdConfig(pub(crate) Box<Config>);

impl EtcdConfig {
    /// Accepts `config` if this build supports it. No member starts without this check.
    pub(crate) fn new(config: Box<Config>) -> Result<EtcdConfig, ConfigError> {
        CargoFeatures::ENABLED.check(&config)?;
        Ok(EtcdConfig(config))
    }

    /// Parses the arguments of the `etcd` binary, such as `["--name=a"]` or
    /// `["--config-file", "etcd.yaml"]`. `ETCD_*` environment variables are not read.
    ///
    /// The flags for logging and `--memory-mlock` have no effect, since they concern the process.
    ///
    /// # Errors
    /// Fails if the binary would not start a member with these arguments, or if they need a Cargo
    /// feature that is disabled.
    pub fn from_args(
        args: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<EtcdConfig, ConfigError> {
        let args: Vec<String> = args.into_iter().map(|arg| escape_os_str(arg.as_ref())).collect();
        match load_config(&args, &[]) {
            ConfigOutcome::Run { config, notices } => {
                log_notices(&notices);
                EtcdConfig::new(config)
            }
            ConfigOutcome::Refused { error, .. } => Err(ConfigError::Invalid(error.to_string())),
            ConfigOutcome::Print { code: 0, .. } => {
                Err(ConfigError::Usage("--help and --version do not start a member".to_owned()))
            }
            ConfigOutcome::Print { stderr, .. } => {
                let message = stderr.trim_end_matches(&mainstay_config::usage()).trim_end();
                Err(ConfigError::Usage(message.to_owned()))
            }
        }
    }
}

/// Loads a configuration from arguments and environment variables, which [`escape_os_str`] has
/// converted to strings.
pub fn load_config(args: &[String], env: &[(String, String)]) -> ConfigOutcome {
    load(&ConfigSources {
        args,
        env,
        read_file: &|path| mainstay_user_files::text::read(unescape_path(path)),
        default_host: &default_host,
    })
}

/// Returns the local address of the default route. Connecting a UDP socket sends nothing; the
/// remote address is reserved for documentation (RFC 5737).
fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip())
}
