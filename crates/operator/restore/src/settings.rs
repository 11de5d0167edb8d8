//! The settings with which a deployment starts its member.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mainstay_config::{Config, ConfigOutcome, ConfigSources, PEER_URL_DEFAULT};
use mainstay_startup_files::{StartupCheckError, check_files};
use serde::{Deserialize, Serialize};

use crate::MemberDir;

/// How a member is started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MemberInvocation {
    /// The `etcd` binary, or `None` if it is in a container's image.
    pub binary: Option<PathBuf>,
    /// The arguments after the binary.
    pub args: Vec<String>,
    /// The environment.
    pub env: Vec<(String, String)>,
    /// The directory that relative paths refer to.
    pub working_dir: PathBuf,
    /// For a container, the host's directory for each mount point.
    pub mounts: Option<BTreeMap<PathBuf, PathBuf>>,
}

impl MemberInvocation {
    /// Translates a path as the member sees it into one on this host.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf> {
        let path = self.working_dir.join(path);
        let Some(mounts) = &self.mounts else { return Ok(path) };
        // Of nested mount points, the innermost one sorts last.
        let host_path = mounts.iter().rev().find_map(|(mount_point, host_dir)| {
            Some(host_dir.join(path.strip_prefix(mount_point).ok()?).components().collect())
        });
        host_path.with_context(|| format!("{} is not on a volume of the host", path.display()))
    }
}

/// A member's settings, parsed exactly as the member will parse them.
#[derive(Clone, Debug)]
pub struct MemberSettings {
    /// The settings. Their paths are those that the member sees.
    pub config: Box<Config>,
    /// The member's data directory on this host.
    pub data_dir: MemberDir,
    /// The source of the settings.
    pub invocation: MemberInvocation,
    /// The flags that are set, whether by an argument, a variable or a file.
    pub(crate) flags: BTreeMap<&'static str, String>,
}

impl MemberSettings {
    /// Parses the settings. Fails if the member would refuse them, or keeps its log elsewhere.
    pub fn load(invocation: MemberInvocation) -> Result<MemberSettings> {
        let MemberInvocation { args, env, .. } = &invocation;
        let read_file = &|path: &str| {
            fs::read_to_string(invocation.resolve(Path::new(path)).map_err(io::Error::other)?)
        };
        let sources = ConfigSources { args, env, read_file, default_host: &|| None };
        let config = match mainstay_config::load(&sources) {
            ConfigOutcome::Run { config, .. } => config,
            ConfigOutcome::Refused { error, .. } => {
                bail!("the member's settings are invalid: {error}")
            }
            ConfigOutcome::Print { stderr, .. } => bail!(
                "these flags do not start a member: {}",
                stderr.lines().next().unwrap_or_default()
            ),
        };
        if let Some(wal_dir) = &config.wal_dir {
            bail!(
                "--wal-dir is not supported: the member would use its old log in {}",
                wal_dir.display()
            );
        }

        let flags = mainstay_config::list_set_flags(&sources).unwrap_or_default();
        let data_dir = MemberDir::new(&invocation.resolve(&config.data_dir)?);
        Ok(MemberSettings { config, data_dir, invocation, flags })
    }

    /// Returns whether the flag `name` is set.
    pub fn is_set(&self, name: &str) -> bool {
        self.flags.contains_key(name)
    }

    /// Returns the URLs at which the other members reach this one.
    pub(crate) fn peer_urls(&self) -> Result<Vec<String>> {
        let urls = &self.config.initial_advertise_peer_urls;
        let is_detected_at_startup =
            self.config.listen_peer_urls.iter().any(|url| url.host() == "0.0.0.0")
                && urls.iter().any(|url| url.as_str() == PEER_URL_DEFAULT);
        ensure!(
            !is_detected_at_startup,
            "the peer URL is unknown; set --initial-advertise-peer-urls"
        );
        Ok(urls.iter().map(ToString::to_string).collect())
    }

    /// Loads the certificates, keys and policies as the member would. Returns what it could not
    /// check.
    pub(crate) fn check_files(&self) -> Result<Vec<String>> {
        // The member creates the certificates of `--auto-tls` in its data directory.
        let is_generated = |path: &Path| path.starts_with(self.config.data_dir.join("fixtures"));
        let resolve = |path: &Path| {
            ensure!(!is_generated(path), "the member generates them");
            self.invocation.resolve(path)
        };

        let mut warnings = Vec::new();
        for (subject, result) in check_files(&self.config, &resolve) {
            match result {
                Ok(()) => {}
                Err(StartupCheckError::Invalid(error)) => return Err(error.context(subject)),
                Err(StartupCheckError::Inaccessible(error)) => {
                    warnings.push(format!("{subject}: not checked, because {error}"));
                }
            }
        }
        Ok(warnings)
    }
}
