//! `kubeadm-archive`: turns the archive of this host's member on or off, without the operator.
//!
//! kubeadm regenerates `etcd.yaml` at each upgrade, so the settings are stored in several places:
//!
//! | Place | Contents | Read by |
//! | --- | --- | --- |
//! | `etcd.yaml` | The flags, and the volume of a directory | The kubelet |
//! | `kubeadm-config` | The flags | `kubeadm upgrade`, `kubeadm join`, and this command on the next host |
//! | A [`patch`] | The volume, for which kubeadm has no setting | `kubeadm upgrade --patches` |
//!
//! Every step can be repeated, so a command that has failed is simply run again.

mod checks;
mod patch;
mod timer;

use std::fs::File;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use mainstay_cli::progress::start_spinner;
use mainstay_client::ClientOptions;
use mainstay_etcd_admin::{find_metric, http_get};
use mainstay_local_host::process::{block_on, run_to_completion};
use mainstay_local_host::terminal::print_line;
use mainstay_local_host::wait::{DATA_TIMEOUT_FACTOR, retry};
use mainstay_restore::MemberSettings;
use mainstay_types::number::parse_duration;

use super::KubeadmArchiveArgs;
use super::archive_access::ArchiveAccess;
use super::from_archive::{BlockingClusterClient, create_cluster_client};
use super::host::{MANIFESTS_DIR, RunbookHost};
use super::restore::replace_file;
use super::restore_plan::{load_member_settings, read_kubeadm_manifest};
use crate::agent::START_TIME_METRIC;
use crate::archive::{with_archive_volume, write_missing_config_file, write_missing_key_file};
use crate::context::unix_time_secs;
use crate::files::{HostFiles, create_private_dir};
use crate::kinds::{ARCHIVE_CONFIG, ARCHIVE_KEYS, ARCHIVE_VOLUME, ARCHIVE_VOLUME_NAME};
use crate::kubeadm::{self, ArchiveFlags};
use crate::{manifest, member_flags};

/// The empty file by which a member recognizes the directory of its archive.
const PROBE_FILE: &str = "probe";
const RESTORABLE_METRIC: &str = "mainstay_archive_restorable_timestamp_seconds";

/// Runs the command.
pub(super) fn run(host: &RunbookHost, args: &KubeadmArchiveArgs) -> Result<()> {
    host.require_root("the member's manifest and keys are read")?;
    if args.verify {
        let member = load_member_settings(host, &read_kubeadm_manifest(host, "etcd", false)?)?;
        return verify(host, &member, args.timeout());
    }

    let setup = ArchiveSetup::plan(host, args)
        .map_err(|error| anyhow!("{error:#}\nnothing was changed"))?;
    let result = if args.off { setup.turn_off() } else { setup.turn_on() };
    result.map_err(|error| {
        anyhow!(
            "{error:#}\nFix the cause, and run the command again. To turn the archive off, run \
             this on every host:\n  mainstay-operator kubeadm-archive --off"
        )
    })
}

/// A checked change of this host's archive.
struct ArchiveSetup<'a> {
    host: &'a RunbookHost,
    timeout: Duration,
    /// `None` on a host that runs only etcd, whose manifest does not come from `kubeadm-config`.
    cluster_client: Option<BlockingClusterClient>,
    old_manifest: String,
    new_manifest: String,
    /// The settings in `new_manifest`.
    member: MemberSettings,
    flags: ArchiveFlags,
}

impl<'a> ArchiveSetup<'a> {
    fn plan(host: &'a RunbookHost, args: &KubeadmArchiveArgs) -> Result<ArchiveSetup<'a>> {
        checks::check_host(host)?;
        let old_manifest = read_kubeadm_manifest(host, "etcd", false)?;
        let has_api_server = host.path(MANIFESTS_DIR).join("kube-apiserver.yaml").exists();
        let cluster_client =
            has_api_server.then(|| create_cluster_client(host, &old_manifest)).transpose()?;

        let mut flags = ArchiveFlags::new();
        if let Some(url) = &args.url {
            checks::check_url(url)?;
            flags = read_manifest_flags(&old_manifest);
            if let Some(client) = &cluster_client {
                // A host with a shorter retention would delete what the others keep.
                let server = client.find_ready_server().context("cannot read kubeadm-config")?;
                let stored_flags =
                    client.runtime.block_on(kubeadm::fetch_archive_flags(&server))?;
                merge_stored_flags(&mut flags, stored_flags);
            }
            set_requested_flags(&mut flags, url, args.retention.as_deref());
        }

        if is_directory(&flags) {
            check_volume_can_be_added(&old_manifest)?;
        }
        let new_manifest = with_archive_flags(&old_manifest, &flags);
        member_flags::check_new_flags(&host.root, &old_manifest, &new_manifest, true)?;
        let member = load_member_settings(host, &new_manifest)?;
        if let Some(url) = &args.url {
            checks::check_member_is_mainstay(&old_manifest)?;
            checks::check_store(host, &member, url)?;
        }
        if new_manifest != old_manifest {
            checks::check_member_can_restart(host, &old_manifest)?;
        }

        let timeout = args.timeout();
        Ok(ArchiveSetup {
            host,
            timeout,
            cluster_client,
            old_manifest,
            new_manifest,
            member,
            flags,
        })
    }

    fn turn_on(&self) -> Result<()> {
        let files = HostFiles::new(&self.host.root);
        // An operator that was removed may have left its marker.
        files.set_archive_managed(false)?;
        let has_flag =
            |name: &str, path: &str| self.flags.get(name).is_some_and(|value| value == path);
        if has_flag("archive-keys", ARCHIVE_KEYS) {
            write_missing_key_file(&files)?;
        }
        if has_flag("archive-config", ARCHIVE_CONFIG) {
            write_missing_config_file(&files)?;
        }
        let volume_dir = self.member.invocation.resolve(ARCHIVE_VOLUME.as_ref()).ok();
        let volume_dir = volume_dir.filter(|_| is_directory(&self.flags));
        if let Some(dir) = &volume_dir {
            create_private_dir(dir)?;
            self.allow_new_archive()?;
        }

        // The restart takes the API down, and the first base should already contain these flags.
        self.store_flags_for_kubeadm()?;
        patch::update(self.host, self.patch_flags(), volume_dir.as_deref())?;
        let is_scheduled = timer::install(self.host)?;
        let restart_time = self.restart_member()?;
        self.wait_until_restorable(restart_time)?;
        verify(self.host, &self.member, self.timeout)?;
        self.wait_for_api_server()?;

        print_line("\nThe archive is on, and has been verified.");
        print_line(if is_scheduled {
            format!("{} verifies it daily.", timer::TIMER_NAME)
        } else {
            "Warning: systemd is not running, so schedule this daily: mainstay-operator \
             kubeadm-archive --verify"
                .to_owned()
        });
        if let Some(keys) = self.flags.get("archive-keys") {
            print_line(format_args!("Keep a copy of {keys} elsewhere. A restore needs it."));
        }
        if volume_dir.is_some() || self.patch_flags().is_some() {
            print_line(format_args!("Pass --patches {} to every kubeadm upgrade.", patch::DIR));
        }
        Ok(())
    }

    /// Changes the manifest first, because the API may be down until the member has restarted.
    fn turn_off(&self) -> Result<()> {
        self.restart_member()?;
        timer::remove(self.host)?;
        patch::update(self.host, None, None)?;
        self.wait_for_api_server()?;
        self.store_flags_for_kubeadm()?;
        print_line("The archive is off on this host. Its data and its key file were kept.");
        if self.cluster_client.is_some() {
            print_line(
                "kubeadm upgrade will turn it off on the other hosts too. To prevent that, turn it \
                 on again on one of them.",
            );
        }
        if let Some(retention) = read_manifest_flags(&self.old_manifest).get("archive-retention") {
            print_line(format_args!("When you turn it on again, pass --retention {retention}."));
        }
        Ok(())
    }

    /// On a host that has joined with the flags but no volume, the member has begun an archive inside
    /// its container. It would take the real directory for one whose disk is missing.
    fn allow_new_archive(&self) -> Result<()> {
        let has_had_volume =
            manifest::has_mount(&self.old_manifest, ARCHIVE_VOLUME) || patch::exists(self.host);
        let path = self.flags.get("archive-url").and_then(|url| url.strip_prefix("file://"));
        let Some(path) = path.filter(|_| !has_had_volume) else { return Ok(()) };

        let dir = self.member.invocation.resolve(path.as_ref())?;
        create_private_dir(&dir)?;
        let probe_path = dir.join(PROBE_FILE);
        if !probe_path.try_exists()? {
            File::create(&probe_path).with_context(|| probe_path.display().to_string())?;
        }
        Ok(())
    }

    /// Returns the flags if only the patch can preserve them.
    fn patch_flags(&self) -> Option<&ArchiveFlags> {
        self.cluster_client.is_none().then_some(&self.flags)
    }

    fn store_flags_for_kubeadm(&self) -> Result<()> {
        let Some(client) = &self.cluster_client else { return Ok(()) };
        let server = client.find_ready_server()?;
        let edit = kubeadm::edit_archive_flags(&server, |flags| flags.clone_from(&self.flags));
        client.runtime.block_on(edit).context("cannot store the flags in kubeadm-config")
    }

    /// Installs the new manifest if it differs, and waits for the new process. Returns when it was
    /// installed, in seconds since the Unix epoch.
    fn restart_member(&self) -> Result<Option<u64>> {
        if self.new_manifest == self.old_manifest {
            return Ok(None);
        }
        let read_start_time = || read_metric(&self.new_manifest, START_TIME_METRIC);
        let old_start_time = read_start_time().ok();
        let restart_time = unix_time_secs();
        print_line("Restarting the member, which takes about a minute.");
        let path = self.host.path(MANIFESTS_DIR).join("etcd.yaml");
        replace_file(&path, self.new_manifest.as_bytes())?;

        let _spinner = start_spinner("Waiting for the member");
        retry(self.timeout, || {
            ensure!(Some(read_start_time()?) != old_start_time, "the kubelet has not restarted it");
            Ok(())
        })
        .context("the member is not back")?;
        Ok(Some(restart_time))
    }

    fn wait_until_restorable(&self, restart_time: Option<u64>) -> Result<()> {
        let _spinner = start_spinner("Waiting for the archive");
        retry(self.timeout, || {
            let restorable_time = read_metric(&self.new_manifest, RESTORABLE_METRIC)?;
            ensure!(
                restorable_time > restart_time.unwrap_or(0) as f64,
                "the member has archived nothing; `etcdctl --kubeadm events` says why"
            );
            Ok(())
        })
    }

    /// Waits until this host serves again, so that the next one can be restarted safely.
    fn wait_for_api_server(&self) -> Result<()> {
        let Some(client) = &self.cluster_client else { return Ok(()) };
        let _spinner = start_spinner("Waiting for the API server");
        retry(self.timeout, || {
            let is_ready = client.runtime.block_on(client.context.local_server().is_ready());
            ensure!(is_ready, "this host's API server is not ready");
            Ok(())
        })
    }
}

/// Replays the member's archive, and restores the result to a temporary file.
fn verify(host: &RunbookHost, member: &MemberSettings, timeout: Duration) -> Result<()> {
    let archive = member.config.archive.as_ref().context("etcd.yaml has no --archive-url")?;
    let mut etcdutl = ArchiveAccess::new(host, member, &archive.url).check_command("verify");
    etcdutl.arg("--dir").arg(host.path("/var/tmp"));
    run_to_completion(&mut etcdutl, timeout.saturating_mul(DATA_TIMEOUT_FACTOR))
        .context("the archive has failed its verification")?;
    Ok(())
}

fn fetch_metrics(yaml: &str) -> Result<String> {
    block_on(http_get(&manifest::metrics_url(yaml), &ClientOptions::default(), "/metrics"))
}

fn read_metric(yaml: &str, name: &str) -> Result<f64> {
    find_metric(&fetch_metrics(yaml)?, name).with_context(|| format!("the member lacks {name}"))
}

fn is_directory(flags: &ArchiveFlags) -> bool {
    flags.get("archive-url").is_some_and(|url| url.starts_with("file:"))
}

fn read_manifest_flags(yaml: &str) -> ArchiveFlags {
    let command = manifest::container_command(yaml);
    let flags = command.iter().filter_map(|arg| arg.strip_prefix("--")?.split_once('='));
    flags
        .filter(|(name, _)| kubeadm::is_archive_flag(name))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Adds the flags of `kubeadm-config`, but keeps a longer retention. A restore can bring back an
/// older `kubeadm-config`, whose retention would delete history.
fn merge_stored_flags(flags: &mut ArchiveFlags, mut stored_flags: ArchiveFlags) {
    let retention_nanos = |flags: &ArchiveFlags| {
        let nanos = parse_duration(flags.get("archive-retention")?).ok()?;
        Some(if nanos == 0 { i64::MAX } else { nanos })
    };
    if retention_nanos(flags) > retention_nanos(&stored_flags) {
        stored_flags.remove("archive-retention");
    }
    flags.extend(stored_flags);
}

/// Fails if the manifest has the archive's volume in a form that is not recognized. The kubelet
/// would reject a pod that has it twice.
fn check_volume_can_be_added(yaml: &str) -> Result<()> {
    let is_volume_line = |line: &str| {
        let Some((_, value)) = line.split_once(": ") else { return false };
        let value = value.trim_matches(['"', '\'']).trim_end_matches('/');
        value == ARCHIVE_VOLUME || value == ARCHIVE_VOLUME_NAME
    };
    ensure!(
        manifest::has_mount(yaml, ARCHIVE_VOLUME) || !yaml.lines().any(is_volume_line),
        "etcd.yaml has its own volume for {ARCHIVE_VOLUME}: remove that volume and its mount"
    );
    Ok(())
}

/// Adds the command's arguments to the current flags. Only a new archive gets the default files:
/// an existing one may be unencrypted, and would then be rejected.
fn set_requested_flags(flags: &mut ArchiveFlags, url: &str, retention: Option<&str>) {
    let old_url = flags.insert("archive-url".to_owned(), url.to_owned());
    if old_url.as_deref() != Some(url) {
        flags.entry("archive-keys".to_owned()).or_insert_with(|| ARCHIVE_KEYS.to_owned());
        if !is_directory(flags) {
            flags.entry("archive-config".to_owned()).or_insert_with(|| ARCHIVE_CONFIG.to_owned());
        }
    }
    if let Some(retention) = retention {
        flags.insert("archive-retention".to_owned(), retention.to_owned());
    }
}

/// Returns the manifest with exactly these archive flags, and the volume that they need.
fn with_archive_flags(yaml: &str, flags: &ArchiveFlags) -> String {
    let old_flags = read_manifest_flags(yaml);
    let mut yaml = yaml.to_owned();
    for name in old_flags.keys().filter(|name| !flags.contains_key(*name)) {
        yaml = manifest::without_flag(&yaml, name);
    }
    for (name, value) in flags.iter().filter(|(name, value)| old_flags.get(*name) != Some(value)) {
        yaml = manifest::with_flag(&yaml, name, value);
    }
    if is_directory(flags) { with_archive_volume(&yaml) } else { yaml }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_longer_retention() {
        let with_retention =
            |value: &str| ArchiveFlags::from([("archive-retention".to_owned(), value.to_owned())]);
        for (current, stored, expected) in
            [("720h", "168h", "720h"), ("24h", "168h", "168h"), ("0", "720h", "0")]
        {
            let mut flags = with_retention(current);
            merge_stored_flags(&mut flags, with_retention(stored));
            assert_eq!(flags, with_retention(expected));
        }
    }

    #[test]
    fn volume_in_unrecognized_form_is_not_added_again() {
        let yaml = "    volumeMounts:\n  volumes:\n";
        assert!(check_volume_can_be_added(yaml).is_ok());
        assert!(check_volume_can_be_added(&with_archive_volume(yaml)).is_ok());

        let own_mount = format!("    - name: own\n      mountPath: {ARCHIVE_VOLUME}/\n");
        assert!(check_volume_can_be_added(&own_mount).is_err());
    }
}
