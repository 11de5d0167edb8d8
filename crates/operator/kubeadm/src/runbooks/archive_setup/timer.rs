//! The systemd timer that verifies the archive daily.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use mainstay_invocation::quote_for_systemd;
use mainstay_local_host::files::none_if_not_found;
use mainstay_local_host::process::{run_command, tool_command};

use crate::runbooks::host::{MANIFESTS_DIR, RunbookHost};
use crate::runbooks::restore::replace_file;

pub(super) const TIMER_NAME: &str = "kubeadm-archive-verify.timer";
const SERVICE_NAME: &str = "kubeadm-archive-verify.service";
const UNITS_DIR: &str = "/etc/systemd/system";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_mins(2);

const TIMER: &str = "\
# Written by mainstay-operator kubeadm-archive.
[Unit]
Description=Daily trial restore of etcd's archive

[Timer]
OnCalendar=daily
RandomizedDelaySec=1h
Persistent=true

[Install]
WantedBy=timers.target
";

/// Writes the units, and starts the timer. Returns false if systemd is not running.
pub(super) fn install(host: &RunbookHost) -> Result<bool> {
    let program = quote_for_systemd(&std::env::current_exe()?.to_string_lossy());
    let mut command = format!("{program} kubeadm-archive --verify");
    if host.root != Path::new("/") {
        command += &format!(" --root {}", quote_for_systemd(&host.root.to_string_lossy()));
    }
    let service = format!(
        "\
# Written by mainstay-operator kubeadm-archive.
[Unit]
Description=Trial restore of etcd's archive
After=network-online.target
Wants=network-online.target
ConditionPathExists={MANIFESTS_DIR}/etcd.yaml

[Service]
Type=oneshot
PrivateTmp=true
ExecStart={command}
Nice=10
"
    );

    let units_dir = host.path(UNITS_DIR);
    fs::create_dir_all(&units_dir).context(UNITS_DIR)?;
    replace_file(&units_dir.join(SERVICE_NAME), service.as_bytes())?;
    replace_file(&units_dir.join(TIMER_NAME), TIMER.as_bytes())?;
    if !is_systemd_running(host) {
        return Ok(false);
    }
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", TIMER_NAME])?;
    Ok(true)
}

/// Stops the timer, and deletes the units.
pub(super) fn remove(host: &RunbookHost) -> Result<()> {
    let units_dir = host.path(UNITS_DIR);
    if is_systemd_running(host) && units_dir.join(TIMER_NAME).exists() {
        systemctl(&["disable", "--now", TIMER_NAME])?;
    }
    for name in [TIMER_NAME, SERVICE_NAME] {
        none_if_not_found(fs::remove_file(units_dir.join(name))).context(name)?;
    }
    Ok(())
}

/// Makes the same test as `sd_booted(3)`.
fn is_systemd_running(host: &RunbookHost) -> bool {
    host.path("/run/systemd/system").is_dir()
}

fn systemctl(args: &[&str]) -> Result<()> {
    run_command(tool_command("systemctl").args(args), SYSTEMCTL_TIMEOUT).map(drop)
}
