//! Manages the archive configured in `spec.archive`: local files, health checks and verification.
//!
//! An administrator can set up an archive with the same flags and paths, so those do not show whose
//! it is. A host's archive is *managed* from when the operator takes charge of it, which a marker file
//! records, until the operator has removed its flags again. It changes no other archive.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mainstay_client::{ClientOptions, http_get};
use mainstay_etcd_admin::{LOCAL_ENDPOINT, find_metric};
use mainstay_local_host::files::{none_if_not_found, write_atomically};
use mainstay_operator_plan::KubeComponent;
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;
use tracing::info;

use crate::api::ApiClient;
use crate::context::{ArchiveVerification, OperatorContext, unix_time_secs};
use crate::error::{ArchiveFault, Error, Result};
use crate::files::{self, HostFiles};
use crate::kinds::{
    ARCHIVE_CONFIG, ARCHIVE_FLAGS, ARCHIVE_KEYS, ARCHIVE_VOLUME, ARCHIVE_VOLUME_NAME, ArchiveSpec,
    OperandSpec,
};
use crate::kubeadm::ArchiveFlags;
use crate::{backups, keys, kubeadm, manifest};

/// Interval between verifications if `verifyEvery` is not set.
const DEFAULT_VERIFY_INTERVAL: Duration = Duration::from_hours(24);
/// Maximum delay between a failed verification and the next attempt.
const VERIFY_RETRY_DELAY_MAX: Duration = Duration::from_mins(10);
/// Timeout of a request for the member's metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// The start of a line of the key file that has a key from `pki/sa.key`.
const DERIVED_KEY_LINE: &str = "- aesgcm: {keys: [{name: sa-key-";

/// Returns the manifest of a managed archive with the flags for `spec.archive`, or without them if
/// that field is unset.
pub(crate) fn with_archive_flags(yaml: &str, spec: &OperandSpec) -> String {
    let mut yaml = yaml.to_owned();
    match &spec.archive {
        Some(archive) if archive.url.starts_with("file:") => yaml = with_archive_volume(&yaml),
        Some(_) => {}
        None => {
            for name in ARCHIVE_FLAGS {
                yaml = manifest::without_flag(&yaml, name);
            }
        }
    }

    for (name, value) in spec.archive_flags() {
        yaml = manifest::with_flag(&yaml, name, value);
    }
    yaml
}

/// Returns etcd's manifest with the volume for an archive in a directory.
pub(crate) fn with_archive_volume(yaml: &str) -> String {
    // Lets the running member see a disk that is later mounted under the volume.
    let mount_option = "mountPropagation: HostToContainer";
    manifest::with_mount(yaml, ARCHIVE_VOLUME_NAME, ARCHIVE_VOLUME, mount_option)
}

/// Returns whether `spec.archive` is set, and etcd's manifest has all of its flags.
pub(crate) fn has_spec_flags(yaml: &str, spec: &OperandSpec) -> bool {
    let has_flag = |(name, value)| manifest::flag_value(yaml, name).as_deref() == Some(value);
    spec.archive.is_some() && spec.archive_flags().into_iter().all(has_flag)
}

/// Returns whether taking charge would leave every existing archive as it is. A manifest that
/// already has the flags of `spec.archive` is also how releases without the marker left theirs.
fn can_take_charge(yaml: &str, kubeadm_flags: &ArchiveFlags, spec: &OperandSpec) -> bool {
    let is_stored = |(name, value)| kubeadm_flags.get(name).is_some_and(|stored| stored == value);
    let are_spec_flags_stored =
        spec.archive.is_some() && spec.archive_flags().into_iter().all(is_stored);
    let has_other_archive = yaml.contains("--archive-url")
        || yaml.contains("ETCD_ARCHIVE_URL")
        || (kubeadm_flags.contains_key("archive-url") && !are_spec_flags_stored);
    has_spec_flags(yaml, spec) || !has_other_archive
}

/// Returns whether the operator is in charge of this host's archive, or can take charge of it.
async fn may_manage(files: &HostFiles, server: &ApiClient, spec: &OperandSpec) -> Result<bool> {
    if files.is_archive_managed()? {
        return Ok(true);
    }
    let yaml = files.newest_manifest(KubeComponent::Etcd)?.unwrap_or_default();
    Ok(can_take_charge(&yaml, &kubeadm::fetch_archive_flags(server).await?, spec))
}

/// If `spec.archive` is set, takes charge of this host's archive, and writes the files that it needs.
///
/// # Errors
/// Fails if a file or kubeadm's configuration cannot be accessed.
pub(crate) async fn prepare_host(
    files: &HostFiles,
    server: &ApiClient,
    spec: &OperandSpec,
) -> Result<()> {
    if spec.archive.is_some() && may_manage(files, server, spec).await? {
        files.set_archive_managed(true)?;
        update_key_file(files)?;
        write_missing_config_file(files)?;
    }
    Ok(())
}

/// Ends the operator's charge once the member runs without the archive's flags.
async fn release_host(files: &HostFiles, server: &ApiClient) -> Result<()> {
    let Some(yaml) = files.read_manifest(KubeComponent::Etcd)? else { return Ok(()) };
    if files.is_archive_managed()?
        && !manifest::may_have_flag(&yaml, "archive-url")
        && files.read_state(KubeComponent::Etcd)?.was_healthy
    {
        let remove_flags =
            |flags: &mut ArchiveFlags| flags.retain(|name, _| !ARCHIVE_FLAGS.contains(&&**name));
        kubeadm::edit_archive_flags(server, remove_flags).await?;
        files.set_archive_managed(false)?;
    }
    Ok(())
}

/// Returns whether [`with_derived_key`] has written this key file. Any other may have a layout to
/// which no line can be appended.
pub(crate) fn has_derived_key(key_file: &str) -> bool {
    key_file.lines().any(|line| line.starts_with(DERIVED_KEY_LINE))
}

/// Returns a key file with the key derived from `pki/sa.key`, which all control plane hosts share.
/// The `old_keys` are kept, because existing objects are encrypted with them.
///
/// # Errors
/// Fails if `pki/sa.key` cannot be read.
pub(crate) fn with_derived_key(files: &HostFiles, old_keys: Option<&str>) -> Result<String> {
    let keys::ArchiveKey { name, secret } =
        keys::derive_archive_key(&files.kubernetes_path("pki/sa.key"))?;
    let old_keys = old_keys.unwrap_or("providers:");
    if old_keys.contains(&secret) {
        return Ok(old_keys.to_owned());
    }
    let old_keys = old_keys.trim_end();
    Ok(format!("{old_keys}\n- aesgcm: {{keys: [{{name: {name}, secret: \"{secret}\"}}]}}\n"))
}

/// Adds the current derived key to the key file, unless an administrator has written that file.
fn update_key_file(files: &HostFiles) -> Result<()> {
    let old_keys = none_if_not_found(fs::read_to_string(files.host_path(ARCHIVE_KEYS)))?;
    if old_keys.as_deref().is_none_or(has_derived_key) {
        let keys = with_derived_key(files, old_keys.as_deref())?;
        if old_keys.as_ref() != Some(&keys) {
            write_file(&files.host_path(ARCHIVE_KEYS), &keys)?;
        }
    }
    Ok(())
}

/// Creates the key file if it is missing.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub(crate) fn write_missing_key_file(files: &HostFiles) -> Result<()> {
    if files.host_path(ARCHIVE_KEYS).try_exists()? { Ok(()) } else { update_key_file(files) }
}

/// Creates the store's settings file if it is missing.
///
/// # Errors
/// Fails if the file cannot be written.
pub(crate) fn write_missing_config_file(files: &HostFiles) -> io::Result<()> {
    let path = files.host_path(ARCHIVE_CONFIG);
    if path.try_exists()? {
        return Ok(());
    }
    write_file(&path, "# Settings of the store, such as AWS_ACCESS_KEY_ID=...\n")
}

fn write_file(path: &Path, text: &str) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    write_atomically(path.parent().unwrap_or(path), &name, text.as_bytes())
}

/// Checks the health of the local member's archive, and verifies the archive when that is due.
///
/// # Errors
/// Returns the reason why the archive is degraded, or `SpecUnknown` if the API is unavailable.
pub(crate) async fn reconcile(context: &OperatorContext) -> Result<()> {
    let server = context.ready_api_server().await.ok_or(Error::SpecUnknown)?;
    let Some(etcd) = context.fetch_etcd_object(&server).await? else { return Ok(()) };
    let Some(spec) = etcd.spec.archive.clone() else {
        return release_host(&context.files, &server).await;
    };
    if !may_manage(&context.files, &server, &etcd.spec).await? {
        return Err(ArchiveFault::NotManaged.into());
    }
    check_and_verify(context, spec).await
}

async fn check_and_verify(context: &OperatorContext, spec: ArchiveSpec) -> Result<()> {
    let Some(manifest) = context.files.read_manifest(KubeComponent::Etcd)? else { return Ok(()) };

    let options = ClientOptions::default();
    let metrics_url = manifest::metrics_url(&manifest);
    let metrics_request =
        tokio::time::timeout(SCRAPE_TIMEOUT, http_get(&metrics_url, &options, "/metrics"));
    let metrics = metrics_request.await.ok().and_then(Result::ok).ok_or(ArchiveFault::NoMetrics)?;

    let has_desired_url =
        manifest::flag_value(&manifest, "archive-url").as_ref() == Some(&spec.url);
    if has_desired_url
        && spec.url.starts_with("file:")
        && !manifest::has_mount(&manifest, ARCHIVE_VOLUME)
    {
        return Err(ArchiveFault::NoVolume.into());
    }

    // Do not return early if the archive lags. The lag may be the result of a failed verification,
    // and then only a successful verification can clear it.
    let health_result = match check_archive_health(&metrics, has_desired_url) {
        Err(fault @ (ArchiveFault::UpstreamMember | ArchiveFault::NoFlags)) => {
            return Err(fault.into());
        }
        health_result => health_result.map_err(Error::from),
    };

    let metric_or_zero = |name| find_metric(&metrics, name).unwrap_or(0.0);
    // Verify only on the host whose member writes the archive, and once a base snapshot exists.
    if metric_or_zero("mainstay_archive_active") == 0.0
        || metric_or_zero("mainstay_archive_base_timestamp_seconds") == 0.0
    {
        return health_result;
    }

    let verify_interval = spec
        .verify_every
        .as_deref()
        .and_then(mainstay_cli::duration::parse)
        .unwrap_or(DEFAULT_VERIFY_INTERVAL);
    let recent_verification = context.last_verification.lock().clone().filter(|attempt| {
        attempt.finished_at.elapsed() < verify_interval.min(VERIFY_RETRY_DELAY_MAX)
    });
    let is_recently_verified = unix_time_secs() as f64
        - metric_or_zero("mainstay_archive_verified_timestamp_seconds")
        < verify_interval.as_secs_f64();

    let verification_error = match recent_verification {
        // Do not repeat a recent verification. This includes a successful one, because the
        // member's metric can take up to a minute to reflect it.
        Some(attempt) => attempt.failure,
        None if is_recently_verified => None,
        None => {
            let db_size = context.etcd.status(LOCAL_ENDPOINT).await?.db_size.unsigned_abs();
            let files = context.files.clone();
            let timeline = metric_or_zero("mainstay_archive_timeline");
            let task = tokio::task::spawn_blocking(move || {
                verify_archive(&files, &spec.url, timeline, db_size)
            });
            let result = task.await.map_err(io::Error::other)?;

            let verification_error = result.err().map(|error| error.to_string());
            *context.last_verification.lock() = Some(ArchiveVerification {
                finished_at: Instant::now(),
                failure: verification_error.clone(),
            });
            verification_error
        }
    };
    verification_error
        .map_or(health_result, |reason| Err(Error::from(ArchiveFault::Verification(reason))))
}

/// Checks a member's archive metrics. `has_desired_url` is whether the member's manifest has the
/// URL from `spec.archive`.
fn check_archive_health(metrics: &str, has_desired_url: bool) -> Result<(), ArchiveFault> {
    if !metrics.contains("\nmainstay_") {
        return Err(ArchiveFault::UpstreamMember);
    }
    let lag = find_metric(metrics, "mainstay_archive_lag_seconds").filter(|_| has_desired_url);
    match lag.ok_or(ArchiveFault::NoFlags)? {
        lag if lag > ARCHIVE_LAG_SECONDS_MAX as f64 => Err(ArchiveFault::Lag),
        _ if find_metric(metrics, "mainstay_archive_conflict") > Some(0.0) => {
            Err(ArchiveFault::Conflict)
        }
        _ => Ok(()),
    }
}

/// Returns the `etcdutl archive` arguments that open the local member's archive.
fn etcdutl_args(files: &HostFiles, url: &str) -> [String; 3] {
    let resolve_host_path = |path| files.host_path(path).display().to_string();
    let url = match url.strip_prefix("file://") {
        Some(path) => format!("file://{}", resolve_host_path(path)),
        None => url.to_owned(),
    };
    [
        url,
        format!("--archive-config={}", resolve_host_path(ARCHIVE_CONFIG)),
        format!("--archive-keys={}", resolve_host_path(ARCHIVE_KEYS)),
    ]
}

fn verify_archive(files: &HostFiles, url: &str, timeline: f64, db_size: u64) -> io::Result<()> {
    let scratch_dir = files.host_path(files::BACKUPS_DIR).join(".verify");
    files::create_private_dir(&scratch_dir)?;
    backups::check_free_space(&scratch_dir, db_size)?;

    let mut etcdutl = Command::new("etcdutl");
    etcdutl
        .args(["archive", "verify"])
        .args(etcdutl_args(files, url))
        .arg(format!("--timeline={timeline}"));
    backups::run_command(etcdutl.arg("--dir").arg(&scratch_dir))?;
    info!("the archive is verified");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_manifest_gains_and_loses_archive_flags_as_spec_changes() {
        let base_manifest = include_str!("../../../../deploy/kubeadm-etcd.yaml");
        let spec = serde_json::from_str(r#"{"archive": {"url": "s3://a/b"}}"#).unwrap();
        let s3_manifest = with_archive_flags(base_manifest, &spec);
        assert_eq!(manifest::flag_value(&s3_manifest, "archive-url").as_deref(), Some("s3://a/b"));
        assert_eq!(with_archive_flags(&s3_manifest, &spec), s3_manifest);
        assert_eq!(with_archive_flags(&s3_manifest, &OperandSpec::default()), base_manifest);

        let spec_json = r#"{"archive": {"url": "file:///var/lib/etcd-archive/nfs"}}"#;
        let file_manifest =
            with_archive_flags(base_manifest, &serde_json::from_str(spec_json).unwrap());
        assert!(manifest::has_mount(&file_manifest, ARCHIVE_VOLUME));
        assert_eq!(manifest::data_path(&file_manifest), manifest::data_path(base_manifest));
    }

    #[test]
    fn operator_takes_charge_only_if_no_existing_archive_would_change() {
        let base_manifest = include_str!("../../../../deploy/kubeadm-etcd.yaml");
        let spec = serde_json::from_str(r#"{"archive": {"url": "s3://a/b"}}"#).unwrap();
        let stored_url = |url: &str| ArchiveFlags::from([("archive-url".into(), url.into())]);
        let no_flags = ArchiveFlags::new();
        assert!(can_take_charge(base_manifest, &no_flags, &spec));
        let to_owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let spec_flags = spec.archive_flags().into_iter().map(to_owned).collect();
        assert!(can_take_charge(base_manifest, &spec_flags, &spec));
        assert!(!can_take_charge(base_manifest, &stored_url("s3://a/b"), &spec));
        assert!(!can_take_charge(base_manifest, &stored_url("s3://own"), &spec));

        // An earlier release has left this manifest, but no marker.
        let managed_manifest = with_archive_flags(base_manifest, &spec);
        assert!(can_take_charge(&managed_manifest, &no_flags, &spec));

        // These have the operator's paths.
        for (name, value) in [("archive-url", "s3://own"), ("archive-retention", "0")] {
            let manual_manifest = manifest::with_flag(&managed_manifest, name, value);
            assert!(!can_take_charge(&manual_manifest, &no_flags, &spec), "{name}");
        }
    }

    #[test]
    fn key_file_of_administrator_is_not_edited() {
        let root = tempfile::tempdir().unwrap();
        let files = HostFiles::new(root.path());
        fs::create_dir_all(files.kubernetes_path("pki/etcd")).unwrap();
        let pem = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";
        fs::write(files.kubernetes_path("pki/sa.key"), pem).unwrap();
        let keys = "providers: [aesgcm: {keys: [{name: first, secret: AAAA}]}]\n";
        fs::write(files.host_path(ARCHIVE_KEYS), keys).unwrap();

        update_key_file(&files).unwrap();
        assert_eq!(fs::read_to_string(files.host_path(ARCHIVE_KEYS)).unwrap(), keys);
    }

    #[test]
    fn archive_health_check_detects_faults_in_metrics() {
        let detect_fault = |lag, conflict| {
            let metrics = format!(
                "\nmainstay_archive_lag_seconds {lag}\nmainstay_archive_conflict {conflict}\n"
            );
            check_archive_health(&metrics, true).err()
        };

        assert_eq!(detect_fault(1, 0), None);
        assert_eq!(detect_fault(61, 0), Some(ArchiveFault::Lag));
        assert_eq!(detect_fault(1, 1), Some(ArchiveFault::Conflict));
        assert_eq!(
            check_archive_health("\netcd_server_has_leader 1\n", true),
            Err(ArchiveFault::UpstreamMember)
        );
        assert_eq!(
            check_archive_health("\nmainstay_stuck_threads 0\n", true),
            Err(ArchiveFault::NoFlags)
        );
    }

    #[test]
    fn changed_service_account_key_adds_archive_key_and_keeps_old_keys() {
        let root = tempfile::tempdir().unwrap();
        let files = HostFiles::new(root.path());
        fs::create_dir_all(files.kubernetes_path("pki/etcd")).unwrap();

        for (key, expected_key_count) in [("AAAA", 1), ("AAAA", 1), ("BBBB", 2)] {
            let pem = format!("-----BEGIN PRIVATE KEY-----\n{key}\n-----END PRIVATE KEY-----\n");
            fs::write(files.kubernetes_path("pki/sa.key"), pem).unwrap();
            update_key_file(&files).unwrap();
            assert_eq!(
                fs::read_to_string(files.host_path(ARCHIVE_KEYS))
                    .unwrap()
                    .matches("secret")
                    .count(),
                expected_key_count
            );
        }
    }
}
