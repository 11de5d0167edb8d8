//! The archive of `spec.archive`: its files on this host, its health, and its verification.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mainstay_client::{Options, http_get};
use mainstay_operator_plan::Component;
use mainstay_types::limits::ARCHIVE_LAG_SECONDS_MAX;
use tracing::info;

use crate::context::{Context, now};
use crate::error::{ArchiveFault, Error, Result};
use crate::etcd::OWN;
use crate::files::{self, Files};
use crate::kinds::{ARCHIVE_CONFIG, ARCHIVE_FLAGS, ARCHIVE_KEYS, ARCHIVE_VOLUME, OperandSpec};
use crate::{backups, keys, manifest};

/// Time between two verifications unless `verifyEvery` is set.
const VERIFY_EVERY: Duration = Duration::from_secs(24 * 3600);
/// Longest time between a failed verification and the next attempt.
const VERIFY_RETRY: Duration = Duration::from_secs(600);
/// Time in which the member has to answer a scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the manifest of etcd with the flags of `spec.archive`, and without those of a former one.
pub(crate) fn with_flags(text: &str, spec: &OperandSpec) -> String {
    let mut text = text.to_owned();
    if spec.archive.is_none() && manifest::flag(&text, "archive-keys") == Some(ARCHIVE_KEYS) {
        text = ARCHIVE_FLAGS.iter().fold(text, |text, name| manifest::without_flag(&text, name));
    }
    if spec.archive.as_ref().is_some_and(|archive| archive.url.starts_with("file:")) {
        // A disk that is mounted below the volume later reaches the running member.
        let option = "mountPropagation: HostToContainer";
        text = manifest::with_mount(&text, "etcd-archive", ARCHIVE_VOLUME, option);
    }
    spec.archive_flags()
        .iter()
        .fold(text, |text, (name, value)| manifest::with_flag(&text, name, value))
}

/// Adds the key of `pki/sa.key` to the key file. Earlier keys stay, for the objects that have them.
/// Creates an empty file of settings if the administrator has supplied none.
///
/// # Errors
/// A file cannot be read or written.
pub(crate) fn write_files(files: &Files) -> Result<()> {
    let (name, secret) = keys::of_archive(&files.kubernetes("pki/sa.key"))?;
    let write = |path: &Path, text: &str| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        files::write_bytes(path.parent().unwrap_or(path), &name, text.as_bytes())
    };
    let keys = files.on_host(ARCHIVE_KEYS);
    let config = files.on_host(ARCHIVE_CONFIG);
    let old =
        files::optional(fs::read_to_string(&keys))?.unwrap_or_else(|| "providers:\n".to_owned());
    if !old.contains(&secret) {
        write(
            &keys,
            &format!(
                "{}\n- aesgcm: {{keys: [{{name: {name}, secret: \"{secret}\"}}]}}\n",
                old.trim_end()
            ),
        )?;
    }
    if !config.exists() {
        write(&config, "# Settings of the store, such as AWS_ACCESS_KEY_ID=...\n")?;
    }
    Ok(())
}

/// Checks the archive of this host's member, and verifies it if that is due.
///
/// # Errors
/// Why the archive is degraded.
pub(crate) async fn round(context: &Context) -> Result<()> {
    let server = context.ready_server().await.ok_or(Error::SpecUnknown)?;
    let Some(wanted) = context.etcd_object(&server).await?.and_then(|etcd| etcd.spec.archive)
    else {
        return Ok(());
    };
    let Some(text) = context.files.manifest(Component::Etcd)? else { return Ok(()) };
    let options = Options::default();
    let scraped = tokio::time::timeout(
        SCRAPE_TIMEOUT,
        http_get(manifest::metrics_url(&text), &options, "/metrics"),
    );
    let metrics = scraped.await.ok().and_then(Result::ok).ok_or(ArchiveFault::NoMetrics)?;
    let has_url = manifest::flag(&text, "archive-url") == Some(&wanted.url);
    if has_url && wanted.url.starts_with("file:") && !manifest::has_mount(&text, ARCHIVE_VOLUME) {
        return Err(ArchiveFault::NoVolume.into());
    }
    // Only a verification that succeeds ends the lag that a failed one has caused.
    let health = match check(&metrics, has_url) {
        Err(fault @ (ArchiveFault::GoMember | ArchiveFault::NoFlags)) => return Err(fault.into()),
        health => health.map_err(Error::from),
    };
    let value = |name| metric(&metrics, name).unwrap_or(0.0);
    // Only one member of a cluster is active, so one agent at a time verifies.
    if value("mainstay_archive_active") == 0.0
        || value("mainstay_archive_base_timestamp_seconds") == 0.0
    {
        return health;
    }
    let every = wanted
        .verify_every
        .as_deref()
        .and_then(mainstay_cli::duration::parse)
        .unwrap_or(VERIFY_EVERY);
    let last = context.last_verification.lock().clone();
    let is_verified =
        now() as f64 - value("mainstay_archive_verified_timestamp_seconds") < every.as_secs_f64();
    let failure = match last {
        Some((at, Some(why))) if at.elapsed() < every.min(VERIFY_RETRY) => Some(why),
        // The member's metric follows within a minute.
        Some((at, None)) if at.elapsed() < every.min(VERIFY_RETRY) => None,
        _ if is_verified => None,
        _ => {
            let size = context.etcd.status(OWN).await?.db_size.unsigned_abs();
            let files = context.files.clone();
            let timeline = value("mainstay_archive_timeline");
            let verified =
                tokio::task::spawn_blocking(move || verify(&files, &wanted.url, timeline, size));
            let failure =
                verified.await.map_err(io::Error::other)?.err().map(|why| why.to_string());
            context.last_verification.lock().insert((Instant::now(), failure)).1.clone()
        }
    };
    failure.map_or(health, |why| Err(Error::from(ArchiveFault::Verification(why))))
}

/// Returns the value of a metric without labels.
pub(crate) fn metric(metrics: &str, name: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

fn check(metrics: &str, has_url: bool) -> Result<(), ArchiveFault> {
    if !metrics.contains("\nmainstay_") {
        return Err(ArchiveFault::GoMember);
    }
    let lag = metric(metrics, "mainstay_archive_lag_seconds").filter(|_| has_url);
    match lag.ok_or(ArchiveFault::NoFlags)? {
        lag if lag > ARCHIVE_LAG_SECONDS_MAX as f64 => Err(ArchiveFault::Lag),
        _ if metric(metrics, "mainstay_archive_conflict") > Some(0.0) => {
            Err(ArchiveFault::Conflict)
        }
        _ => Ok(()),
    }
}

/// Returns the arguments of `etcdutl archive` for the archive of this host's member.
pub(crate) fn arguments(files: &Files, url: &str) -> [String; 3] {
    let path = |path| files.on_host(path).display().to_string();
    [
        url.strip_prefix("file://")
            .map_or_else(|| url.to_owned(), |it| format!("file://{}", path(it))),
        format!("--archive-config={}", path(ARCHIVE_CONFIG)),
        format!("--archive-keys={}", path(ARCHIVE_KEYS)),
    ]
}

fn verify(files: &Files, url: &str, timeline: f64, size: u64) -> io::Result<()> {
    let scratch = files.on_host(files::BACKUPS).join(".verify");
    files::create_private(&scratch)?;
    backups::check_room(&scratch, size)?;
    let mut etcdutl = Command::new("etcdutl");
    etcdutl
        .args(["archive", "verify"])
        .args(arguments(files, url))
        .arg(format!("--timeline={timeline}"));
    backups::run(etcdutl.arg("--dir").arg(&scratch))?;
    info!("the archive is verified");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_come_and_go_with_the_field() {
        let plain = include_str!("../../../../deploy/kubeadm-etcd.yaml");
        let spec = serde_json::from_str(r#"{"archive": {"url": "s3://a/b"}}"#).unwrap();
        let text = with_flags(plain, &spec);
        assert_eq!(manifest::flag(&text, "archive-url"), Some("s3://a/b"));
        assert_eq!(with_flags(&text, &spec), text);
        assert_eq!(with_flags(&text, &OperandSpec::default()), plain);
        let spec = r#"{"archive": {"url": "file:///var/lib/etcd-archive/nfs"}}"#;
        let with_volume = with_flags(plain, &serde_json::from_str(spec).unwrap());
        assert!(manifest::has_mount(&with_volume, ARCHIVE_VOLUME));
        assert_eq!(manifest::data_path(&with_volume), manifest::data_path(plain));
        let by_hand = manifest::with_flag(plain, "archive-url", "s3://own");
        assert_eq!(with_flags(&by_hand, &OperandSpec::default()), by_hand);
    }

    #[test]
    fn metrics_show_what_is_wrong() {
        let fault = |lag, conflict| {
            let metrics = format!(
                "\nmainstay_archive_lag_seconds {lag}\nmainstay_archive_conflict {conflict}\n"
            );
            check(&metrics, true).err()
        };
        assert_eq!(fault(1, 0), None);
        assert_eq!(fault(61, 0), Some(ArchiveFault::Lag));
        assert_eq!(fault(1, 1), Some(ArchiveFault::Conflict));
        assert_eq!(check("\netcd_server_has_leader 1\n", true), Err(ArchiveFault::GoMember));
        assert_eq!(check("\nmainstay_stuck_threads 0\n", true), Err(ArchiveFault::NoFlags));
    }

    #[test]
    fn a_new_sa_key_adds_a_key_and_drops_none() {
        let root = tempfile::tempdir().unwrap();
        let files = Files::new(root.path());
        fs::create_dir_all(files.kubernetes("pki/etcd")).unwrap();
        for (key, count) in [("AAAA", 1), ("AAAA", 1), ("BBBB", 2)] {
            let pem = format!("-----BEGIN PRIVATE KEY-----\n{key}\n-----END PRIVATE KEY-----\n");
            fs::write(files.kubernetes("pki/sa.key"), pem).unwrap();
            write_files(&files).unwrap();
            assert_eq!(
                fs::read_to_string(files.on_host(ARCHIVE_KEYS)).unwrap().matches("secret").count(),
                count
            );
        }
    }
}
