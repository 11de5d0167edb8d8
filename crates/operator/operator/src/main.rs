//! `mainstay-operator`: looks after the static pods of a kubeadm control plane.
//!
//! The program runs on each control plane host. The agent changes files of its own host. The
//! controller, which is the operator that holds a Lease, changes objects, members and keys.
//! `docs/operator.md` says what the operator does and what it never does.

mod agent;
mod api;
mod archive;
mod backups;
mod container;
mod context;
mod controller;
mod crash;
mod error;
mod etcd;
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
mod supervisor;

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Parser as _;
use mainstay_env_os::StopSignals;
use tracing::{Level, error, info, warn};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use context::{AGENT_ERROR, ARCHIVE_ERROR, BACKUP_ERROR, Context};
use flags::{Command, Flags};

/// Time between two looks at the age of the last backup, and at the archive.
const BACKUP_INTERVAL: Duration = Duration::from_secs(5);
/// Time between a failed backup and the next attempt.
const BACKUP_RETRY: Duration = Duration::from_secs(60);
/// Multiple of `--interval` between two rounds while no rollout is under way.
const IDLE_FACTOR: u32 = 4;
/// Characters of an error that go into the report of a host.
const ERROR_CHARS_MAX: usize = 1000;

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let flags = Flags::parse();
    // kube logs responses that it cannot decode, and those may be Secrets.
    let own = Targets::new().with_target(env!("CARGO_CRATE_NAME"), Level::INFO);
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_target(false);
    tracing_subscriber::registry().with(log.log_internal_errors(false)).with(own).init();
    let ended = match flags.command {
        Some(Command::Crds) => print_definitions(),
        Some(Command::Runbook(runbook)) => return runbook.run(),
        Some(Command::Supervise(flags)) => return supervisor::run(&flags),
        None => start(flags),
    };
    ended.inspect_err(|why| error!("{why}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn print_definitions() -> error::Result<()> {
    let items = kinds::definitions();
    let list = serde_json::json!({"apiVersion": "v1", "kind": "List", "items": items});
    Ok(writeln!(std::io::stdout(), "{list:#}")?)
}

fn start(flags: Flags) -> error::Result<()> {
    let context = Arc::new(Context::new(flags)?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(run(context));
    // A backup under way must not delay the end.
    runtime.shutdown_background();
    ended
}

/// Runs all roles until SIGTERM or SIGINT.
async fn run(context: Arc<Context>) -> error::Result<()> {
    info!("the operator on {} is starting", context.node);
    let mut signals = StopSignals::listen()?;
    tokio::spawn(metrics::listen(context.flags.metrics_address, context.metrics.registry()));
    let agent = tokio::spawn(rounds(Arc::clone(&context), Role::Agent));
    let controller = tokio::spawn(rounds(Arc::clone(&context), Role::Controller));
    let archive = tokio::spawn(rounds(Arc::clone(&context), Role::Archive));
    let backups = tokio::spawn(rounds(context, Role::Backups));
    tokio::select! {
        _ = signals.recv() => {}
        _ = agent => error!("the agent has exited"),
        _ = controller => error!("the controller has exited"),
        _ = archive => error!("the archive checks have stopped"),
        _ = backups => error!("the backups have stopped"),
    }
    Ok(())
}

/// Task of the operator.
#[derive(Clone, Copy)]
enum Role {
    Agent,
    Controller,
    Backups,
    Archive,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Role::Agent => "agent",
            Role::Controller => "controller",
            Role::Backups => "backups",
            Role::Archive => "archive",
        }
    }
}

/// Repeats one role. An error is logged when it changes.
async fn rounds(context: Arc<Context>, role: Role) {
    let mut last = String::new();
    loop {
        let begun = Instant::now();
        let result = match role {
            Role::Agent => agent::round(&context).await,
            Role::Controller => controller::round(&context).await,
            Role::Backups => backups::round(&context).await,
            Role::Archive => archive::round(&context).await,
        };
        // Nothing was checked, so the last result stands. The agent reports an API that is down.
        if matches!(result, Err(error::Error::SpecUnknown)) {
            tokio::time::sleep(BACKUP_INTERVAL).await;
            continue;
        }
        let labels =
            [("role", role.name()), ("result", if result.is_ok() { "ok" } else { "error" })];
        context.metrics.rounds.get_or_create(&labels).inc();
        let why = result.err().map(|why| why.to_string()).unwrap_or_default();
        if !why.is_empty() {
            context.forget_server();
        }
        if !why.is_empty() && why != last {
            warn!(role = role.name(), "{why}");
        }
        let annotation = match role {
            Role::Agent => Some(AGENT_ERROR),
            Role::Backups => Some(BACKUP_ERROR),
            Role::Archive => Some(ARCHIVE_ERROR),
            Role::Controller => None,
        };
        if let Some(annotation) = annotation {
            let mut errors = context.errors.lock();
            errors.insert(annotation, why.chars().take(ERROR_CHARS_MAX).collect());
        }
        last = why;
        let idle = context.flags.interval().saturating_mul(IDLE_FACTOR);
        let pause = match role {
            Role::Backups if !last.is_empty() => BACKUP_RETRY,
            Role::Backups | Role::Archive => BACKUP_INTERVAL,
            _ if context.is_idle.load(Ordering::Relaxed) => idle,
            // A slow API gets fewer requests.
            _ => (begun.elapsed() * IDLE_FACTOR).clamp(context.flags.interval(), idle),
        };
        tokio::time::sleep(pause).await;
    }
}
