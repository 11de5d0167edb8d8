//! Prepares the only member of a new cluster next to the old data, and tries it in isolation.
//!
//! During the trial, the member listens only on Unix sockets in a private directory. So no client
//! or peer can reach it, and a cluster with a root password is never unprotected.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};
use mainstay_client::ClientOptions;
use mainstay_config::Config;
use mainstay_config::table::env_var_name;
use mainstay_env_os::OsDisk;
use mainstay_etcd_admin::{EtcdClientPool, HEALTH_PATH, http_get};
use mainstay_local_host::process::block_on;
use mainstay_local_host::wait::{DATA_TIMEOUT_FACTOR, retry};
use mainstay_snapshot_file::{
    AlarmPolicy, InitialMembers, RestoreOptions, choose_unused_revision, read_latest_revision,
};
use mainstay_wal::WalOptions;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::{Backup, MemberDir, MemberSettings, Risk, StagingDir};

/// Prefixes of the flags that concern the world outside a member's data directory. A trial runs with
/// all other flags.
const EXTERNAL_FLAG_PREFIXES: [&str; 11] = [
    "archive-",
    "audit-",
    "config-file",
    "discovery",
    "enable-distributed-tracing",
    "enable-log-rotation",
    "force-new-cluster",
    "host-whitelist",
    "initial-cluster-state",
    "listen-",
    "log",
];

/// What to stage, and how.
#[derive(Clone, Copy)]
pub struct StageOptions<'a> {
    /// The data, or `None` for an empty cluster.
    pub backup: Option<&'a Backup>,
    /// The amount to add to the revision. By default, it is raised above every one that was issued.
    pub bump_revision: Option<u64>,
    /// The revision of the data that is being replaced, or 0 if that is unknown.
    pub current_revision: i64,
    /// Enables authentication with this password, unless the backup has it enabled.
    pub root_password: Option<&'a str>,
    /// The risks that the administrator has accepted.
    pub accepted: &'a [Risk],
    /// The timeout of an ordinary step.
    pub timeout: Duration,
}

/// A member that is ready in [`MemberDir::staged`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StagedMember {
    /// The ID of the new cluster.
    pub cluster_id: u64,
    /// Its first revision.
    pub revision: i64,
    /// The term that it has reached in its trial.
    pub(crate) term: u64,
    /// The size of the database.
    pub db_bytes: u64,
    /// What could not be checked.
    pub warnings: Vec<String>,
}

impl StagedMember {
    /// Describes the staged member in `staged_dir`.
    pub fn read(staged_dir: &MemberDir) -> Result<StagedMember> {
        let (_, log) = staged_dir.read_log()?;
        Ok(StagedMember {
            cluster_id: log.metadata.cluster.0,
            revision: read_latest_revision(&OsDisk, &staged_dir.db_path())?,
            term: log.hard_state.term.0,
            db_bytes: fs::metadata(staged_dir.db_path())?.len(),
            warnings: Vec::new(),
        })
    }
}

/// Stages and tries a member. The old member may be running, and is not affected.
pub fn stage_member(
    settings: &MemberSettings,
    staging_dir: &StagingDir,
    options: StageOptions<'_>,
) -> Result<StagedMember> {
    if let Some(backup) = options.backup {
        restore_backup(settings, &staging_dir.member(), backup, &new_token()?, options)
            .with_context(|| format!("cannot restore {}", backup.path.display()))
            .map_err(|error| staging_dir.clarify(&error))?;
    }
    try_member(settings, staging_dir, options)
}

/// Returns a token that yields IDs which no earlier cluster has had, so old members cannot connect.
fn new_token() -> Result<String> {
    Ok(format!("restored-{}", UNIX_EPOCH.elapsed()?.as_nanos()))
}

/// Tries the member in `staging_dir`, which must list no other members. Without a backup, this
/// creates it.
pub fn try_member(
    settings: &MemberSettings,
    staging_dir: &StagingDir,
    options: StageOptions<'_>,
) -> Result<StagedMember> {
    let token = new_token()?;
    let trial = || {
        let warnings = settings.check_files()?;
        if let Some(binary) = &settings.invocation.binary {
            let command = build_trial_command(settings, &staging_dir.member(), binary, &token)?;
            run_trial(command, &settings.config, staging_dir, options)
                .map_err(|error| staging_dir.clarify(&error))?;
        }
        anyhow::Ok(warnings)
    };
    let warnings = match trial() {
        Ok(warnings) => warnings,
        // The trial also creates an empty cluster, and sets the password.
        Err(error) if options.backup.is_none() || options.root_password.is_some() => bail!(error),
        Err(error) => {
            let explanation = format!("the member would not start with its settings: {error:#}");
            Risk::FailedTrial.require(options.accepted, &explanation)?;
            vec![explanation]
        }
    };
    Ok(StagedMember { warnings, ..StagedMember::read(&staging_dir.member())? })
}

fn restore_backup(
    settings: &MemberSettings,
    staged_dir: &MemberDir,
    backup: &Backup,
    token: &str,
    options: StageOptions<'_>,
) -> Result<()> {
    let StageOptions { bump_revision, accepted, .. } = options;
    let dir = &settings.data_dir;
    // The copy must not fill the disk of the running member.
    let backup_bytes = fs::metadata(&backup.path)?.len();
    crate::check_space(dir.path().display(), dir.free_bytes(), backup_bytes)?;

    let name = &settings.config.name;
    let peer_urls = BTreeMap::from([(name.clone(), settings.peer_urls()?)]);
    let latest_revision = read_latest_revision(&OsDisk, &backup.path)?;
    let highest_revision = latest_revision.max(options.current_revision);
    let unused_revision = choose_unused_revision(highest_revision, UNIX_EPOCH.elapsed()?);
    let accepts_corrupt = accepted.contains(&Risk::CorruptAlarm);
    let options = RestoreOptions {
        snapshot: &backup.path,
        data_dir: staged_dir.path(),
        wal_dir: None,
        initial_members: &InitialMembers::new(&peer_urls, token, name)?,
        skip_hash_check: !backup.has_checksum,
        bump_revision: bump_revision.unwrap_or(0),
        revision_min: if bump_revision.is_some() { 0 } else { unused_revision },
        alarms: if accepts_corrupt { AlarmPolicy::Drop } else { AlarmPolicy::RejectCorrupt },
        target_version: None,
        wal: WalOptions::default(),
    };
    mainstay_snapshot_file::restore(&(Arc::new(OsDisk) as _), &options, &mut |_| {})?;
    Ok(())
}

/// Passes the settings as variables, because an older etcd ignores those that it does not know.
fn build_trial_command(
    settings: &MemberSettings,
    staged_dir: &MemberDir,
    binary: &Path,
    token: &str,
) -> Result<Command> {
    let name = &settings.config.name;
    let peer_urls = settings.peer_urls()?;
    let members: Vec<String> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
    let client_urls = settings.config.advertise_client_urls.iter().map(ToString::to_string);

    let mut flags = settings.flags.clone();
    flags.retain(|name, _| !EXTERNAL_FLAG_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
    flags.extend([
        ("data-dir", staged_dir.path().display().to_string()),
        ("advertise-client-urls", Vec::from_iter(client_urls).join(",")),
        ("initial-advertise-peer-urls", peer_urls.join(",")),
        ("initial-cluster", members.join(",")),
        ("initial-cluster-token", token.to_owned()),
        ("log-level", "error".to_owned()),
    ]);

    let mut command = Command::new(binary);
    let working_dir = settings.invocation.working_dir.as_ref();
    command.current_dir(working_dir.context("the member's working directory is unknown")?);
    command.env_clear();
    let other_variables = settings.invocation.env.iter().cloned();
    // systemd would take the trial's notifications for those of the unit.
    command.envs(other_variables.filter(|(name, _)| {
        !name.starts_with("ETCD_") && !matches!(name.as_str(), "NOTIFY_SOCKET" | "JOURNAL_STREAM")
    }));
    command.envs(flags.into_iter().map(|(name, value)| (env_var_name(name), value)));
    Ok(command)
}

/// Starts the member, waits until it is healthy, sets the root password, and stops it.
fn run_trial(
    mut command: Command,
    config: &Config,
    staging_dir: &StagingDir,
    options: StageOptions<'_>,
) -> Result<()> {
    let format_socket_url =
        |scheme, name| format!("{scheme}://{}", staging_dir.temp_path(name).display());
    let client_url = format_socket_url("unix", "client");
    // A member that requires certificates does not start without a listener that checks them.
    let mut client_urls = vec![client_url.clone()];
    if config.client_tls.requires_client_cert() {
        client_urls.push(format_socket_url("unixs", "tls"));
    }
    // Behind a proxy that terminates TLS, a member has a CA but no certificate of its own.
    let is_behind_proxy = config.peer_tls.cert.is_none() && !config.peer_tls.cert_auth;
    let checks_peers = config.peer_tls.requires_client_cert() && !is_behind_proxy;
    let peer_scheme = if checks_peers { "unixs" } else { "unix" };
    command.env("ETCD_LISTEN_CLIENT_URLS", client_urls.join(","));
    command.env("ETCD_LISTEN_PEER_URLS", format_socket_url(peer_scheme, "peer"));

    let log_path = staging_dir.temp_path("log");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log_path)?);
    let name = command.get_program().display().to_string();
    let mut member = TrialMember(command.spawn().with_context(|| format!("cannot run {name}"))?);

    let exit_status = retry(options.timeout.saturating_mul(DATA_TIMEOUT_FACTOR), || {
        let exit_status = member.0.try_wait()?;
        if exit_status.is_none() {
            block_on(http_get(&client_url, &ClientOptions::default(), HEALTH_PATH))?;
        }
        Ok(exit_status)
    })?;
    if let Some(exit_status) = exit_status {
        bail!("{name} failed ({exit_status}): {}", read_last_error(&log_path));
    }

    if let Some(password) = options.root_password {
        let etcd = EtcdClientPool::new(ClientOptions::default());
        block_on(async { Ok(etcd.enable_auth(&client_url, password).await?) })?;
    }
    kill_process(Pid::from_child(&member.0), Signal::TERM)?;
    retry(options.timeout, || member.0.try_wait()?.context("the member does not stop"))?;
    Ok(())
}

/// Returns the message and the error of a log's last JSON line, or else its first line.
fn read_last_error(log_path: &Path) -> String {
    let log = fs::read_to_string(log_path).unwrap_or_default();
    let parse_line = |line| serde_json::from_str::<serde_json::Value>(line).ok();
    let Some(entry) = log.lines().rev().find_map(parse_line) else {
        return log.lines().next().unwrap_or_default().to_owned();
    };
    let fields = ["msg", "error"].into_iter().filter_map(|name| entry[name].as_str());
    Vec::from_iter(fields).join(": ")
}

/// A process that is killed on drop.
struct TrialMember(Child);

impl Drop for TrialMember {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        let _ = self.0.kill();
    }
}
