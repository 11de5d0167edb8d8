//! Opens an archive from the host, with the settings that the member has inside its pod.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use mainstay_local_host::process::tool_command;
use mainstay_restore::MemberSettings;

use super::host::RunbookHost;
use super::restore_plan::read_if_exists;
use crate::archive::{has_derived_key, with_derived_key};
use crate::files::HostFiles;
use crate::kinds::{ARCHIVE_CONFIG, ARCHIVE_KEYS};

/// An archive and the files that open it. All paths are those of the host.
pub(super) struct ArchiveAccess {
    pub(super) url: String,
    pub(super) config: Option<PathBuf>,
    pub(super) keys: Option<PathBuf>,
    /// The variables of the member's container.
    env: Vec<(String, String)>,
}

impl ArchiveAccess {
    /// Takes the settings for `url` from the member. If that has no archive, as on a new host, they
    /// are in the default files.
    pub(super) fn new(host: &RunbookHost, member: &MemberSettings, url: &str) -> ArchiveAccess {
        // `kubeadm upgrade` may have dropped the volume, which had the same path on the host.
        let to_host_path = |path: &Path| {
            member.invocation.resolve(path).unwrap_or_else(|_| host.path(path.to_string_lossy()))
        };
        let url = match url.strip_prefix("file://") {
            Some(path) => format!("file://{}", to_host_path(Path::new(path)).display()),
            None => url.to_owned(),
        };

        let (config, keys) = match &member.config.archive {
            Some(archive) => (archive.config.clone(), archive.keys.clone()),
            None => (Some(ARCHIVE_CONFIG.into()), Some(ARCHIVE_KEYS.into())),
        };
        // A directory and a cloud identity need no settings, so the default file may be missing.
        let config = config.as_deref().map(to_host_path);
        let config = config.filter(|path| path.exists() || *path != host.path(ARCHIVE_CONFIG));
        let keys = keys.as_deref().map(to_host_path);
        ArchiveAccess { url, config, keys, env: member.invocation.env.clone() }
    }

    /// Uses the key from `pki/sa.key` if the default key file is missing, or has only keys from
    /// other versions of that file. The keys go to `temp_path`, so the host's files stay as they are.
    pub(super) fn add_derived_key(&mut self, host: &RunbookHost, temp_path: &Path) -> Result<()> {
        let default_path = host.path(ARCHIVE_KEYS);
        if self.keys.as_ref() != Some(&default_path) {
            return Ok(());
        }
        let files = HostFiles::new(&host.root);
        let old_keys = read_if_exists(&default_path)?;
        let can_derive = files.kubernetes_path("pki/sa.key").exists();
        if old_keys.as_deref().is_some_and(|keys| !can_derive || !has_derived_key(keys)) {
            return Ok(());
        }

        let keys = with_derived_key(&files, old_keys.as_deref())
            .with_context(|| format!("{ARCHIVE_KEYS} is missing, and no key can be derived"))?;
        fs::write(temp_path, keys).context("cannot write a temporary key file")?;
        self.keys = Some(temp_path.to_owned());
        Ok(())
    }

    /// Returns the command `etcdutl archive SUBCOMMAND`.
    pub(super) fn command(&self, subcommand: &str) -> Command {
        let mut etcdutl = tool_command("etcdutl");
        etcdutl.envs(self.env.iter().cloned()).args(["archive", subcommand, &self.url]);
        for (flag, path) in [("--archive-config", &self.config), ("--archive-keys", &self.keys)] {
            if let Some(path) = path {
                etcdutl.arg(flag).arg(path);
            }
        }
        etcdutl
    }

    /// Like [`ArchiveAccess::command`], but without the administrator's variables, which could make
    /// a check pass although the member lacks them.
    pub(super) fn check_command(&self, subcommand: &str) -> Command {
        let mut etcdutl = self.command(subcommand);
        etcdutl.env_clear().envs(self.env.iter().cloned());
        etcdutl.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        etcdutl
    }
}
