//! Probes of a container, on a thread of its own.

use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::event_at;
use crate::https::Connection;
use crate::pod::{Container, Probe};

/// Longest initial delay. The programs of this host start in a second.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// Interval of startup probes. The time until a startup counts as failed is that of the manifest.
const STARTUP: Duration = Duration::from_secs(1);
/// Shortest interval of a probe that holds, which keeps the load of the machine low.
const PERIOD_MIN: Duration = Duration::from_secs(15);
/// Interval at which a thread looks for the next probe that is due.
const STEP: Duration = Duration::from_millis(500);

/// Results of the probes of one process.
#[derive(Default)]
pub(super) struct Life {
    over: AtomicBool,
    ready: AtomicBool,
    failed: AtomicBool,
}

impl Life {
    /// Ends the probes.
    pub(super) fn end(&self) {
        self.over.store(true, Ordering::Relaxed);
    }

    pub(super) fn ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    /// Returns whether the startup or liveness probe has failed too often.
    pub(super) fn failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    fn over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }
}

/// Starts the probes of the process `pid`. Without a readiness probe, a container is ready when it
/// has started.
pub(super) fn watch(
    container: &Container,
    pid: u32,
    address: String,
    environment: Vec<(String, String)>,
) -> Arc<Life> {
    let life = Arc::new(Life::default());
    let (container, shared) = (container.clone(), Arc::clone(&life));
    thread::spawn(move || {
        let holds = |probe: &Probe| {
            let asked = SystemTime::now();
            let held = holds(&container, probe, pid, &address, &environment);
            if !held {
                event_at(asked, "refused", &container.name);
            }
            held
        };
        if container.startup_probe.as_ref().is_none_or(|probe| starts(probe, &shared, holds)) {
            watch_on(&container, &shared, holds);
        } else {
            shared.failed.store(true, Ordering::Relaxed);
        }
    });
    life
}

/// Waits until the startup probe holds. Returns false after its last attempt.
fn starts(probe: &Probe, life: &Life, holds: impl Fn(&Probe) -> bool) -> bool {
    let seconds = probe.initial_delay_seconds + probe.failure_threshold * probe.period_seconds;
    let end = Instant::now() + Duration::from_secs(seconds);
    while !life.over() {
        if holds(probe) {
            return true;
        }
        if Instant::now() > end {
            return false;
        }
        thread::sleep(STARTUP);
    }
    true
}

/// Repeats the readiness and liveness probes until the process has ended.
fn watch_on(container: &Container, life: &Life, holds: impl Fn(&Probe) -> bool) {
    let mut probes: Vec<(&Probe, bool, Instant, u64)> = Vec::new();
    for (probe, is_liveness) in
        [(&container.readiness_probe, false), (&container.liveness_probe, true)]
    {
        let delay = |probe: &Probe| Duration::from_secs(probe.initial_delay_seconds).min(DELAY_MAX);
        probes.extend(
            probe.as_ref().map(|probe| (probe, is_liveness, Instant::now() + delay(probe), 0)),
        );
    }
    // kubeadm's etcd has the same path in both probes, and a late second answer would seem an overlap.
    let path = |probe: &Option<Probe>| Some(probe.as_ref()?.http_get.as_ref()?.path.clone());
    let is_same = path(&container.startup_probe).is_some()
        && path(&container.startup_probe) == path(&container.readiness_probe);
    if container.readiness_probe.is_none() || is_same {
        life.ready.store(true, Ordering::Relaxed);
    }
    while !life.over() {
        for (probe, is_liveness, due, failures) in &mut probes {
            if Instant::now() < *due {
                continue;
            }
            let held = holds(probe);
            *failures = if held { 0 } else { *failures + 1 };
            *due = Instant::now() + Duration::from_secs(probe.period_seconds);
            if held {
                *due = (*due).max(Instant::now() + PERIOD_MIN);
            }
            let too_often = *failures >= probe.failure_threshold;
            match is_liveness {
                true if too_often => life.failed.store(true, Ordering::Relaxed),
                false if held || too_often => life.ready.store(held, Ordering::Relaxed),
                _ => {}
            }
        }
        thread::sleep(STEP);
    }
}

/// Asks a probe once.
fn holds(
    container: &Container,
    probe: &Probe,
    pid: u32,
    address: &str,
    environment: &[(String, String)],
) -> bool {
    if let Some(get) = &probe.http_get {
        let host = if get.host.is_empty() { address } else { &get.host };
        let host = host.parse::<IpAddr>().ok().zip(container.port(get));
        let patience = Duration::from_secs(probe.timeout_seconds);
        return host.is_some_and(|address| {
            let tls = get.scheme == "HTTPS";
            let answer = Connection::probe(address.into(), tls, patience).get(&get.path);
            answer.is_ok_and(|answer| (200..400).contains(&answer.status))
        });
    }
    let Some(exec) = &probe.exec else { return true };
    let mut command = Command::new("nsenter");
    command.args(["--mount", "--root", "--wd", "--target"]).arg(pid.to_string()).arg("--");
    command.args(&exec.command).env_clear().envs(environment.iter().cloned());
    command.output().is_ok_and(|told| told.status.success())
}
