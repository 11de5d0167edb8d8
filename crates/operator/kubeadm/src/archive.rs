//! Manages the archive configured in `spec.archive`: local files, health checks and verification.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mainstay_client::{ClientOptions, http_get};
use mainstay_operator_plan::KubeComponent;
use mainstay_restore::etcd::{LOCAL_ENDPOINT, find_metric};
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;
use tracing::info;

use crate::context::{ArchiveVerification, OperatorContext, unix_time_secs};
use crate::error::{ArchiveFault, Error, Result};
use crate::files::{self, HostFiles};
use crate::kinds::{ARCHIVE_CONFIG, ARCHIVE_FLAGS, ARCHIVE_KEYS, ARCHIVE_VOLUME, OperandSpec};
use crate::{backups, keys, manifest};

/// Interval between verifications if `verifyEvery` is not set.
const DEFAULT_VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum delay between a failed verification and the next attempt.
const VERIFY_RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// Timeout of a request for the member's metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns etcd's manifest with the flags for `spec.archive`. If that field is unset, removes the
/// archive flags that the operator added earlier, but keeps manually configured ones.
pub(crate) fn with_archive_flags(yaml: &str, spec: &OperandSpec) -> String {
    let mut yaml = yaml.to_owned();
    if spec.archive.is_none() && manifest::flag_value(&yaml, "archive-keys") == Some(ARCHIVE_KEYS) {
        for name in ARCHIVE_FLAGS {
            yaml = manifest::without_flag(&yaml, name);
        }
    }

    if spec.archive.as_ref().is_some_and(|archive| archive.url.starts_with("file:")) {
        // Lets the running member see a disk that is later mounted under the volume.
        let mount_option = "mountPropagation: HostToContainer";
        yaml = manifest::with_mount(&yaml, "etcd-archive", ARCHIVE_VOLUME, mount_option);
    }

    for (name, value) in spec.archive_flags() {
        yaml = manifest::with_flag(&yaml, name, value);
    }
    yaml
}

/// Adds the key derived from `pki/sa.key` to the archive's key file. Older keys are kept, because
/// existing objects are encrypted with them. Also creates the store's settings file if missing.
///
/// # Errors
/// Fails if a file cannot be read or written.
pub(crate) fn write_key_and_config_files(files: &HostFiles) -> Result<()> {
    let keys::ArchiveKey { name, secret } =
        keys::derive_archive_key(&files.kubernetes_path("pki/sa.key"))?;
    let write_file = |path: &Path, text: &str| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        mainstay_restore::files::write_atomically(
            path.parent().unwrap_or(path),
            &name,
            text.as_bytes(),
        )
    };

    let keys_path = files.host_path(ARCHIVE_KEYS);
    let config_path = files.host_path(ARCHIVE_CONFIG);
    let old_keys = mainstay_restore::files::none_if_not_found(fs::read_to_string(&keys_path))?
        .unwrap_or_else(|| "providers:\n".to_owned());
    if !old_keys.contains(&secret) {
        write_file(
            &keys_path,
            &format!(
                "{}\n- aesgcm: {{keys: [{{name: {name}, secret: \"{secret}\"}}]}}\n",
                old_keys.trim_end()
            ),
        )?;
    }

    if !config_path.exists() {
        write_file(&config_path, "# Settings of the store, such as AWS_ACCESS_KEY_ID=...\n")?;
    }
    Ok(())
}

/// Checks the health of the local member's archive, and verifies the archive when that is due.
///
/// # Errors
/// Returns the reason why the archive is degraded, or `SpecUnknown` if the API is unavailable.
pub(crate) async fn reconcile(context: &OperatorContext) -> Result<()> {
    let server = context.ready_api_server().await.ok_or(Error::SpecUnknown)?;
    let Some(spec) = context.fetch_etcd_object(&server).await?.and_then(|etcd| etcd.spec.archive)
    else {
        return Ok(());
    };
    let Some(manifest) = context.files.read_manifest(KubeComponent::Etcd)? else { return Ok(()) };

    let options = ClientOptions::default();
    let metrics_request = tokio::time::timeout(
        SCRAPE_TIMEOUT,
        http_get(manifest::metrics_url(&manifest), &options, "/metrics"),
    );
    let metrics = metrics_request.await.ok().and_then(Result::ok).ok_or(ArchiveFault::NoMetrics)?;

    let has_desired_url = manifest::flag_value(&manifest, "archive-url") == Some(&spec.url);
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
pub(crate) fn etcdutl_args(files: &HostFiles, url: &str) -> [String; 3] {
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
        assert_eq!(manifest::flag_value(&s3_manifest, "archive-url"), Some("s3://a/b"));
        assert_eq!(with_archive_flags(&s3_manifest, &spec), s3_manifest);
        assert_eq!(with_archive_flags(&s3_manifest, &OperandSpec::default()), base_manifest);

        let spec_json = r#"{"archive": {"url": "file:///var/lib/etcd-archive/nfs"}}"#;
        let file_manifest =
            with_archive_flags(base_manifest, &serde_json::from_str(spec_json).unwrap());
        assert!(manifest::has_mount(&file_manifest, ARCHIVE_VOLUME));
        assert_eq!(manifest::data_path(&file_manifest), manifest::data_path(base_manifest));

        let manual_manifest = manifest::with_flag(base_manifest, "archive-url", "s3://own");
        assert_eq!(with_archive_flags(&manual_manifest, &OperandSpec::default()), manual_manifest);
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
            write_key_and_config_files(&files).unwrap();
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
