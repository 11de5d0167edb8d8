//! Runs a member as the only purpose of the process: handles signals, notifies systemd, and exits.

use std::sync::mpsc;
use std::time::Duration;

use mainstay_cli::etcd::{EXIT_DIVERGED, EXIT_REPLACE};
use mainstay_config::Config;
use mainstay_embed::binaries::{
    StartupPhase, log_shutdown, shutdown_before_exit, start_with_observer,
};
use mainstay_embed::{Etcd, StartError, StopCause};
use mainstay_env_os::{StopSignals, threads};
use signal_hook::consts::SIGINT;
use tokio::runtime::Runtime;

use crate::{descriptors, memory};

/// How long a shutdown may take in addition to the request timeout, which it gives to large
/// responses. This leaves time for the archive. By default, the sum is 20 seconds, and thus shorter
/// than the kubelet's grace period.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(13);
/// How long systemd must wait for the next progress of a restore. It covers an outage of the store,
/// and the steps that report none, such as loading the database.
const RESTORE_STEP_TIMEOUT: Duration = Duration::from_mins(15);
/// How long the process then waits for its logs, and again for the report of any lost lines.
const LAST_LOG_LINE_TIMEOUT: Duration = Duration::from_millis(800);

/// Runs the member until a stop signal arrives, and then exits with that signal. Once clients are
/// being served, calls `greet` with whether the member is new.
///
/// # Errors
///
/// Fails if the member cannot start, or stops on its own for any reason other than its removal
/// from the cluster.
pub(crate) fn run(
    config: &Config,
    greet: impl Fn(bool) + Send + Sync + 'static,
) -> anyhow::Result<()> {
    descriptors::start_monitor()?;
    if config.system.memory_mlock {
        memory::lock_memory()?;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (etcd, mut signals) = start(config, &runtime, greet)?;
    runtime.block_on(async {
        tokio::select! {
            signal = signals.recv() => stop_on_signal(etcd, config, signal).await,
            cause = etcd.stopped() => finish_stopping(etcd, config, cause).await,
        }
    })
}

fn start(
    config: &Config,
    runtime: &Runtime,
    greet: impl Fn(bool) + Send + Sync + 'static,
) -> anyhow::Result<(Etcd, StopSignals)> {
    let (signals_tx, signals_rx) = mpsc::channel();
    let runtime = runtime.handle().clone();
    let on_phase = move |phase| match phase {
        // Install the handlers only now, so that a signal can interrupt a long boot by killing the
        // process.
        StartupPhase::Booted => {
            let _runtime_guard = runtime.enter();
            signals_tx.send(StopSignals::listen()).expect("the main thread waits for the startup");
        }
        StartupPhase::Standby => mainstay_logging::notify_ready(),
        StartupPhase::Restoring => mainstay_logging::extend_start_timeout(RESTORE_STEP_TIMEOUT),
        StartupPhase::Ready { is_new } => {
            mainstay_logging::notify_ready();
            greet(is_new);
        }
    };

    let budget = memory::create_budget(&config.system.limits);
    let etcd = start_with_observer(config.clone(), budget, on_phase)?;
    let signals = signals_rx.try_recv().expect("the member has booted")?;
    Ok((etcd, signals))
}

async fn stop_on_signal(etcd: Etcd, config: &Config, signal: i32) -> anyhow::Result<()> {
    // These are Go's names for SIGINT and SIGTERM.
    let signal_name = if signal == SIGINT { "interrupt" } else { "terminated" };
    start_shutdown_watchdog(config, 1, signal_name.to_owned());
    shutdown_before_exit(etcd, Some(signal_name)).await;

    log_shutdown(config, "closed etcd server");
    Ok(exit_with_signal(signal)?)
}

async fn finish_stopping(etcd: Etcd, config: &Config, cause: StopCause) -> anyhow::Result<()> {
    start_shutdown_watchdog(config, exit_code_for_stop(&cause), cause.to_string());
    shutdown_before_exit(etcd, None).await;

    // As in etcd, a removed member exits with 0, so that supervisors do not restart it.
    if cause == StopCause::Removed { Ok(()) } else { Err(cause.into()) }
}

/// Starts a thread that exits the process if the shutdown hangs, which is as safe as a crash.
/// Otherwise, a member waiting for a stuck thread could stay leader forever and expire no leases.
fn start_shutdown_watchdog(config: &Config, exit_code: u8, cause: String) {
    let timeout = config.request_timeout() + SHUTDOWN_MARGIN;
    let exit_after_timeout = move || {
        std::thread::sleep(timeout);
        tracing::error!(cause, "a thread or the disk is delaying the shutdown; exiting now");
        mainstay_logging::flush_before_exit_within(LAST_LOG_LINE_TIMEOUT);
        std::process::exit(exit_code.into())
    };

    if let Err(error) = threads::spawn("shutdown", exit_after_timeout) {
        tracing::warn!(%error, "this shutdown has no time limit");
    }
}

/// Returns the exit code for an error returned by [`run`].
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<StartError>() {
        Some(StartError::Diverged(_)) => EXIT_DIVERGED,
        Some(StartError::Damaged(_)) => EXIT_REPLACE,
        _ => error.downcast_ref().map_or(1, exit_code_for_stop),
    }
}

fn exit_code_for_stop(cause: &StopCause) -> u8 {
    match cause {
        StopCause::Removed => 0,
        StopCause::LostEntries(_) => EXIT_REPLACE,
        StopCause::Diverged(_) => EXIT_DIVERGED,
        _ => 1,
    }
}

/// Terminates the process by re-raising `signal`, as upstream does. PID 1 of a container cannot
/// be killed this way, so in that case this function returns `Ok`.
pub(crate) fn exit_with_signal(signal: i32) -> std::io::Result<()> {
    if std::process::id() != 1 {
        mainstay_logging::flush_before_exit();
        signal_hook::low_level::emulate_default_handler(signal)?;
    }
    Ok(())
}
