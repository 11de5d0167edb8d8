//! The configuration of an embedded member, which is written as flags of the `etcd` binary.

use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use mainstay_config::{Config, ConfigOutcome, ConfigSources, escape_os_str, load, unescape_path};

use crate::error::StartError;
use crate::startup_log::log_notices;

/// The flags of a member that listens on free loopback ports.
const LOCAL_ARGS: [&str; 4] = [
    "--listen-client-urls=http://127.0.0.1:0",
    "--advertise-client-urls=http://127.0.0.1:0",
    "--listen-peer-urls=http://127.0.0.1:0",
    "--initial-advertise-peer-urls=http://127.0.0.1:0",
];

/// The validated configuration of a member.
#[derive(Clone, Debug)]
pub struct EtcdConfig(pub(crate) Box<Config>);

impl EtcdConfig {
    /// Configures a single member that is named `local` and listens on free loopback ports.
    ///
    /// # Errors
    /// Fails like [`EtcdConfig::from_args`].
    pub fn local(data_dir: impl AsRef<Path>) -> Result<EtcdConfig, StartError> {
        EtcdConfig::local_with_args(data_dir, std::iter::empty::<&str>())
    }

    /// Like [`EtcdConfig::local`], with additional flags that take precedence.
    ///
    /// # Errors
    /// Fails like [`EtcdConfig::from_args`], or if `args` select another data directory.
    pub fn local_with_args(
        data_dir: impl AsRef<Path>,
        args: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<EtcdConfig, StartError> {
        // With any name but `default`, `--initial-cluster` is derived from the peer URLs.
        let mut all_args: Vec<OsString> =
            vec!["--name=local".into(), "--data-dir".into(), data_dir.as_ref().into()];
        all_args.extend(LOCAL_ARGS.map(OsString::from));
        all_args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        let EtcdConfig(config) = EtcdConfig::from_args(all_args)?;

        if config.data_dir != data_dir.as_ref() {
            return Err(StartError::Config(format!(
                "the arguments change the data directory to {}; use EtcdConfig::from_args with \
                 --data-dir or --config-file",
                config.data_dir.display()
            )));
        }
        Ok(EtcdConfig(config))
    }

    /// Parses the arguments of the `etcd` binary, such as `["--name=a"]` or
    /// `["--config-file", "etcd.yaml"]`. `ETCD_*` environment variables are not read.
    ///
    /// The flags for logging and `--memory-mlock` have no effect, since they concern the process.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] if the binary would not start a member with these arguments.
    pub fn from_args(
        args: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<EtcdConfig, StartError> {
        let args: Vec<String> = args.into_iter().map(|arg| escape_os_str(arg.as_ref())).collect();
        let message = match load_config(&args, &[]) {
            ConfigOutcome::Run { config, notices } => {
                log_notices(&notices);
                return Ok(EtcdConfig(config));
            }
            ConfigOutcome::Refused { error, .. } => error.to_string(),
            ConfigOutcome::Print { code: 0, .. } => {
                "--help and --version do not start a member".to_owned()
            }
            ConfigOutcome::Print { stderr, .. } => {
                stderr.trim_end_matches(&mainstay_config::usage()).trim_end().to_owned()
            }
        };
        Err(StartError::Config(message))
    }
}

/// Loads a configuration from arguments and environment variables, which [`escape_os_str`] has
/// converted to strings.
pub fn load_config(args: &[String], env: &[(String, String)]) -> ConfigOutcome {
    load(&ConfigSources {
        args,
        env,
        read_file: &|path| std::fs::read_to_string(unescape_path(path)),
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
