//! The settings with which a deployment starts its member.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use mainstay_config::{Config, PEER_URL_DEFAULT};
use mainstay_invocation::{LoadError, LoadedSettings, MemberInvocation};
use mainstay_startup_files::{StartupCheckError, check_files};

use crate::MemberDir;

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
        let LoadedSettings { config, flags } = match invocation.load(&mut Vec::new()) {
            Ok(settings) => settings,
            Err(LoadError::Unknown(error)) => bail!("the member's settings are unknown: {error}"),
            Err(LoadError::Invalid(error)) => bail!("the member's settings are invalid: {error}"),
        };
        if let Some(wal_dir) = &config.wal_dir {
            bail!(
                "--wal-dir is not supported: the member would use its old log in {}",
                wal_dir.display()
            );
        }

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
