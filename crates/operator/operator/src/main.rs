//! `mainstay-operator`: looks after the static pods of a kubeadm control plane.
//!
//! The program runs on each control plane host. The agent changes files of its own host. The
//! controller, which is the operator that holds a Lease, changes objects, members and keys.
//! `docs/operator.md` says what the operator does and what it never does.

mod agent;
mod api;
mod backups;
mod container;
mod context;
mod controller;
mod crash;
mod etcd;
mod files;
mod flags;
mod keys;
mod kinds;
mod kubeadm;
mod manifest;
mod member_flags;
mod rewrite;
mod tar;

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use mainstay_env_os::StopSignals;

use context::{AGENT_ERROR, BACKUP_ERROR, Context};
use flags::{Flags, USAGE};

/// Time between two looks at the age of the last backup.
const BACKUP_INTERVAL: Duration = Duration::from_secs(5);
/// Time between a failed backup and the next attempt.
const BACKUP_RETRY: Duration = Duration::from_secs(60);
/// Multiple of `--interval` between two rounds while no rollout is under way.
const IDLE_FACTOR: u32 = 4;
/// Characters of an error that go into the report of a host.
const ERROR_CHARS_MAX: usize = 1000;

/// Writes a line to the log, which is the standard error output.
pub(crate) fn say(text: &str) {
    // A closed output must not end the operator.
    let _ = writeln!(std::io::stderr(), "{} {text}", agent::micro_time());
}

fn main() -> ExitCode {
    mainstay_env_os::prepare_process();
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args == ["crds"] {
        let definitions: Vec<_> = kinds::KINDS.iter().map(kinds::Kind::definition).collect();
        let list = serde_json::json!({"apiVersion": "v1", "kind": "List", "items": definitions});
        let written = writeln!(std::io::stdout(), "{list:#}");
        return if written.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    if args == ["--version"] {
        let _ = writeln!(std::io::stdout(), "mainstay-operator {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        let _ = writeln!(std::io::stdout(), "{USAGE}");
        return ExitCode::SUCCESS;
    }
    let context = match Flags::parse(&args) {
        Ok(flags) => Context::new(flags),
        Err(why) => {
            let _ = writeln!(std::io::stderr(), "mainstay-operator: {why}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match (context, runtime) {
        (Ok(context), Ok(runtime)) => {
            runtime.block_on(run(context));
            // A backup under way must not delay the end.
            runtime.shutdown_background();
            ExitCode::SUCCESS
        }
        (Err(why), _) => {
            say(&why);
            ExitCode::FAILURE
        }
        (_, Err(error)) => {
            say(&format!("no runtime: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs agent and controller until SIGTERM or SIGINT.
async fn run(context: Context) {
    say(&format!("the operator of {} starts", context.node));
    let context = Arc::new(context);
    let agent = tokio::spawn(rounds(Arc::clone(&context), Role::Agent));
    let controller = tokio::spawn(rounds(Arc::clone(&context), Role::Controller));
    let backups = tokio::spawn(rounds(context, Role::Backups));
    match StopSignals::listen() {
        Ok(mut signals) => {
            tokio::select! {
                _ = signals.recv() => {}
                _ = agent => say("the agent has ended"),
                _ = controller => say("the controller has ended"),
                _ = backups => say("the backups have ended"),
            }
        }
        Err(_) => say("signals cannot be received"),
    }
}

/// Task of the operator.
#[derive(Clone, Copy)]
enum Role {
    Agent,
    Controller,
    Backups,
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
        };
        let why = result.err().unwrap_or_default();
        if !why.is_empty() {
            context.forget_server();
        }
        if !why.is_empty() && why != last {
            say(&why);
        }
        let annotation = match role {
            Role::Agent => Some(AGENT_ERROR),
            Role::Backups => Some(BACKUP_ERROR),
            Role::Controller => None,
        };
        if let Some(annotation) = annotation {
            let mut errors = context.errors.lock().unwrap_or_else(PoisonError::into_inner);
            errors.insert(annotation, why.chars().take(ERROR_CHARS_MAX).collect());
        }
        last = why;
        let idle = context.flags.interval.saturating_mul(IDLE_FACTOR);
        let pause = match role {
            Role::Backups if !last.is_empty() => BACKUP_RETRY,
            Role::Backups => BACKUP_INTERVAL,
            _ if context.is_idle.load(Ordering::Relaxed) => idle,
            // A slow API gets fewer requests.
            _ => (begun.elapsed() * IDLE_FACTOR).clamp(context.flags.interval, idle),
        };
        tokio::time::sleep(pause).await;
    }
}
