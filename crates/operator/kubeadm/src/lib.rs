//! The operator that manages the static pods of a kubeadm control plane, and its runbooks.
//!
//! One operator runs on each control plane host. Its *agent* changes only the files of that host.
//! The operator that holds the leader Lease is also the *controller*, which changes Kubernetes
//! objects, etcd's membership and the encryption keys. Both work in *reconciliation rounds*: they
//! observe the current state, and then act on it. `docs/kubernetes/operator.md` lists what the
//! operator does and never does.
//!
//! As in OpenShift, a component's *revision* is a numbered version of its static pod manifest. It
//! is unrelated to etcd's MVCC revision.
//!
//! The `runbooks` are the backup and restore commands that an administrator runs on such a host.
//!
//! This crate performs the I/O, while `mainstay-operator-plan` decides which step comes next. The
//! agent and the controller must not assume that a member runs Mainstay rather than upstream etcd.
//!
//! Start reading at `run` in this file, then continue with `agent.rs` and `controller.rs`.

mod agent;
mod api;
mod archive;
mod backups;
mod container;
mod context;
mod controller;
mod error;
mod files;
mod flags;
mod keys;
mod kinds;
mod kubeadm;
mod leases;
mod manifest;
mod member_flags;
mod metrics;
mod rewrite;
mod runbooks;
mod snapshot_source;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mainstay_env_os::StopSignals;
use tracing::{error, info, warn};

use context::{
    AGENT_ERROR_ANNOTATION, ARCHIVE_ERROR_ANNOTATION, BACKUP_ERROR_ANNOTATION, OperatorContext,
};
pub use flags::OperatorArgs;
pub use runbooks::KubeadmCommand;

/// Interval at which the age of the last backup and the health of the archive are checked.
const BACKUP_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time between a failed backup and the next attempt.
const BACKUP_RETRY_DELAY: Duration = Duration::from_mins(1);
/// Factor by which `--interval` is multiplied while no rollout is in progress.
const IDLE_INTERVAL_FACTOR: u32 = 4;
/// Maximum length, in characters, of an error message in a host's report.
const ERROR_CHARS_MAX: usize = 1000;

/// Runs the operator until SIGTERM or SIGINT, and returns its exit code.
pub fn run_operator(flags: OperatorArgs) -> ExitCode {
    let Err(error) = start_operator(flags) else { return ExitCode::SUCCESS };
    error!("{error}");
    ExitCode::FAILURE
}

fn start_operator(flags: OperatorArgs) -> error::Result<()> {
    let context = Arc::new(OperatorContext::new(flags)?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(run(context));

    // A running backup must not delay the exit.
    runtime.shutdown_background();
    result
}

/// Runs all roles until SIGTERM or SIGINT.
async fn run(context: Arc<OperatorContext>) -> error::Result<()> {
    info!("the operator on {} is starting", context.node_name);
    let mut signals = StopSignals::listen()?;

    tokio::spawn(metrics::listen(context.flags.metrics_address, context.metrics.registry()));
    let agent_task = tokio::spawn(run_role(Arc::clone(&context), OperatorRole::Agent));
    let controller_task = tokio::spawn(run_role(Arc::clone(&context), OperatorRole::Controller));
    let archive_task = tokio::spawn(run_role(Arc::clone(&context), OperatorRole::Archive));
    let backup_task = tokio::spawn(run_role(context, OperatorRole::Backups));

    tokio::select! {
        _ = signals.recv() => {}
        _ = agent_task => error!("the agent has exited"),
        _ = controller_task => error!("the controller has exited"),
        _ = archive_task => error!("the archive checks have stopped"),
        _ = backup_task => error!("the backups have stopped"),
    }
    Ok(())
}

/// One of the reconciliation loops that the operator runs concurrently.
#[derive(Clone, Copy)]
enum OperatorRole {
    Agent,
    Controller,
    Backups,
    Archive,
}

impl OperatorRole {
    fn name(self) -> &'static str {
        match self {
            OperatorRole::Agent => "agent",
            OperatorRole::Controller => "controller",
            OperatorRole::Backups => "backups",
            OperatorRole::Archive => "archive",
        }
    }
}

/// Runs one role's reconciliation loop forever. A repeated error is logged only once.
async fn run_role(context: Arc<OperatorContext>, role: OperatorRole) {
    let mut last_error = String::new();
    loop {
        let reconcile_start = Instant::now();
        let result = match role {
            OperatorRole::Agent => agent::reconcile(&context).await,
            OperatorRole::Controller => controller::reconcile(&context).await,
            OperatorRole::Backups => backups::reconcile(&context).await,
            OperatorRole::Archive => archive::reconcile(&context).await,
        };

        // The role could not read its settings from the API and so checked nothing. Keep its
        // previous result, and leave it to the agent to report the API outage.
        if matches!(result, Err(error::Error::SpecUnknown)) {
            tokio::time::sleep(BACKUP_CHECK_INTERVAL).await;
            continue;
        }

        let labels =
            [("role", role.name()), ("result", if result.is_ok() { "ok" } else { "error" })];
        context.metrics.rounds.get_or_create(&labels).inc();

        let error_message = result.err().map(|error| error.to_string()).unwrap_or_default();
        if !error_message.is_empty() {
            context.forget_api_server();
            if error_message != last_error {
                warn!(role = role.name(), "{error_message}");
            }
        }

        let error_annotation = match role {
            OperatorRole::Agent => Some(AGENT_ERROR_ANNOTATION),
            OperatorRole::Backups => Some(BACKUP_ERROR_ANNOTATION),
            OperatorRole::Archive => Some(ARCHIVE_ERROR_ANNOTATION),
            OperatorRole::Controller => None,
        };
        if let Some(error_annotation) = error_annotation {
            let mut errors = context.errors.lock();
            errors.insert(error_annotation, error_message.chars().take(ERROR_CHARS_MAX).collect());
        }
        last_error = error_message;

        let idle_interval = context.flags.interval().saturating_mul(IDLE_INTERVAL_FACTOR);
        let delay = match role {
            OperatorRole::Backups if !last_error.is_empty() => BACKUP_RETRY_DELAY,
            OperatorRole::Backups | OperatorRole::Archive => BACKUP_CHECK_INTERVAL,
            _ if context.is_idle.load(Ordering::Relaxed) => idle_interval,
            // Back off when the API server is slow.
            _ => (reconcile_start.elapsed() * IDLE_INTERVAL_FACTOR)
                .clamp(context.flags.interval(), idle_interval),
        };
        tokio::time::sleep(delay).await;
    }
}
