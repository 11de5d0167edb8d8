//! The steps of `cluster-restore`, which creates a single-member cluster from a backup.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_types::DataDir;

use super::Restore;
use super::host::{
    Host, KUBERNETES, Layout, MANIFESTS, OTHERS, list, output, print, program, say, warn,
};
use super::resources::Resources;
use super::restore_plan::{ASIDE, Plan, remove_directory, revision_in};
use super::rollback::{self, Rollback, STOPPED, quote, rename, write};
use crate::manifest;

/// Containers that must exit before the data is moved, in the order of OpenShift's runbook.
const CONTAINERS: [&str; 6] = [
    "etcd",
    "etcdctl",
    "etcd-metrics",
    "kube-controller-manager",
    "kube-apiserver",
    "kube-scheduler",
];
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A restore in progress, together with the script that undoes its changes.
struct RestoreAttempt<'a> {
    host: &'a Host,
    plan: Plan,
    rollback: Rollback,
    /// How long to wait for each container to stop, and for the member to respond.
    // RENAME timeout=timeout_secs
    timeout: u32,
}

type RestoreStep<'a> = fn(&mut RestoreAttempt<'a>) -> anyhow::Result<()>;

pub(super) fn run(host: &Host, args: &Restore, backup: &Path) -> anyhow::Result<()> {
    let plan = Plan::new(host, args, backup).map_err(unchanged)?;
    carry_out(host, plan, args.timeout)?;
    say("with the operator, patch etcd now (docs/operator.md); without it, add each other member \
         with an empty data directory: etcdctl member add NAME --peer-urls=URL --learner \
         --promote-when-ready");
    Ok(())
}

/// Appends a note to `error` saying that the host was not changed.
// RENAME unchanged=add_unchanged_note
pub(super) fn unchanged(error: anyhow::Error) -> anyhow::Error {
    anyhow!("{error:#}\nnothing was stopped and nothing was changed")
}

/// Executes the restore on this host. An error explains how to retry or roll back.
// RENAME carry_out=execute_plan
pub(super) fn carry_out(host: &Host, plan: Plan, timeout_secs: u32) -> anyhow::Result<()> {
    let rollback = Rollback::begin(host).map_err(unchanged)?;
    let mut attempt = RestoreAttempt { host, plan, rollback, timeout: timeout_secs };
    let steps: [(&str, RestoreStep); 8] = [
        ("stopping the static pods", RestoreAttempt::stop_pods),
        ("setting the old data aside", RestoreAttempt::set_data_aside),
        ("copying the snapshot", RestoreAttempt::copy_snapshot),
        ("starting the restore-etcd static pod", RestoreAttempt::start_member),
        (
            "waiting for the restored member (see its log in /var/log/pods)",
            RestoreAttempt::wait_for_member,
        ),
        (
            "putting the encryption keys of the backup in place",
            RestoreAttempt::install_encryption_keys,
        ),
        ("starting the other static pods", RestoreAttempt::start_kubernetes_pods),
        ("removing the rollback scripts", RestoreAttempt::finish),
    ];

    for (description, step) in steps {
        host.check_signals().and_then(|()| step(&mut attempt)).map_err(|error| {
            anyhow!(
                "failed while {description}: {error:#}\nto continue: fix the cause and run the \
                 same command again; it moves existing data aside\nto roll back, run:\n{}",
                attempt.rollback.describe()
            )
        })?;
    }
    Ok(())
}

impl RestoreAttempt<'_> {
    /// Stops the static pods by moving their manifests away, and waits for their containers to
    /// exit.
    fn stop_pods(&mut self) -> anyhow::Result<()> {
        for pod in OTHERS.into_iter().chain(["etcd"]) {
            let name = self.plan.layout.manifest(pod);
            let path = self.host.path(MANIFESTS).join(&name);
            if exists(&path)? {
                say(format_args!("...stopping {name}"));
                self.rollback.move_aside(&path, &self.rollback.directory.join(&name))?;
            } else {
                say(format_args!("...{name} is not in {MANIFESTS}, so it is already stopped"));
            }
        }

        for name in CONTAINERS {
            wait_for_stop(self.host, self.plan.layout, name, self.timeout)?;
        }
        Ok(())
    }

    fn set_data_aside(&mut self) -> anyhow::Result<()> {
        let aside_dir = self.host.path(ASIDE);
        let data_dir = self.plan.data.clone();
        let mut former_data_dir =
            self.plan.kubeadm.as_ref().map(|kubeadm| kubeadm.former_data.clone());
        if exists(&aside_dir)? {
            let renamed_dir = self.move_previous_old_data()?;
            // The member's data may have been inside the directory that was just renamed.
            former_data_dir = former_data_dir.map(|path| match path.strip_prefix(ASIDE) {
                Some(suffix) if suffix.is_empty() || suffix.starts_with('/') => {
                    format!("{renamed_dir}{suffix}")
                }
                _ => path,
            });
        }
        fs::create_dir(&aside_dir).with_context(|| aside_dir.display().to_string())?;

        for (name, path) in list(&self.host.path(&data_dir)) {
            // Only the restore pod needs an empty directory. Otherwise, files such as backups stay.
            let may_stay =
                former_data_dir.is_some() || name == "lost+found" || name.starts_with('.');
            if name == DataDir::MEMBER || !may_stay {
                say(format_args!("Moving etcd data-dir {data_dir}/{name} to {ASIDE}"));
                let prefix = if name.starts_with("snapshot.db") { "old-" } else { "" };
                self.rollback.move_aside(&path, &aside_dir.join(format!("{prefix}{name}")))?;
            }
        }

        // Under kubeadm, the old manifest may have used a different data directory.
        let Some(former_data_dir) = former_data_dir else { return Ok(()) };
        let member_dir = self.host.path(&former_data_dir).join(DataDir::MEMBER);
        if exists(&member_dir)? {
            let destination = format!(
                "{ASIDE}/member-of-{}",
                former_data_dir.rsplit('/').next().unwrap_or_default()
            );
            say(format_args!(
                "Moving etcd data-dir {former_data_dir}/member to {destination}; the hostPath is \
                 {data_dir} again"
            ));
            self.rollback.move_aside(&member_dir, &self.host.path(destination))?;
        }
        Ok(())
    }

    /// Renames the directory that an earlier restore set aside, and returns its new host path.
    fn move_previous_old_data(&mut self) -> anyhow::Result<String> {
        let timestamp = &self.rollback.time;
        let renamed_dir = format!("{ASIDE}-{timestamp}");
        say(format_args!("Moving {ASIDE} of an earlier restore to {renamed_dir}"));

        let original_path = quote(self.host.path(ASIDE));
        let renamed_path = quote(self.host.path(&renamed_dir));
        let discard_dir = quote(self.host.path(format!("{ASIDE}-undone-{timestamp}")));
        self.rollback.add(format_args!(
            "[ ! -e {renamed_path} ] || {{ [ ! -e {original_path} ] || mv {original_path} \
             {discard_dir}; mv {renamed_path} {original_path}; }}"
        ))?;
        rename(&self.host.path(ASIDE), &self.host.path(&renamed_dir))?;
        Ok(renamed_dir)
    }

    /// Copies the snapshot next to the old data. The copy's checksum is verified when it is
    /// restored.
    fn copy_snapshot(&mut self) -> anyhow::Result<()> {
        let partial_path = self.host.path(ASIDE).join("snapshot.db.part");
        let mut copy_and_sync = || {
            let mut file = File::create(&partial_path)?;
            self.plan.snapshot.rewind()?;
            io::copy(&mut self.plan.snapshot, &mut file)?;
            file.sync_all()
        };
        copy_and_sync().with_context(|| partial_path.display().to_string())?;
        rename(&partial_path, &partial_path.with_extension(""))
    }

    fn start_member(&mut self) -> anyhow::Result<()> {
        say("starting restore-etcd static pod");
        let aside_dir = self.host.path(ASIDE);
        let data_dir = self.host.path(&self.plan.data);

        // The rollback script runs in reverse: it removes the pod, waits for the container to exit,
        // and then moves the restored data away.
        let member_dir = quote(data_dir.join(DataDir::MEMBER));
        let discard_dir = quote(aside_dir.join("restored-member"));
        self.rollback
            .add(format_args!("[ ! -e {member_dir} ] || mv {member_dir} {discard_dir}"))?;

        if self.plan.kubeadm.is_some() {
            // Stage inside the data directory, which may be a separate file system.
            // etcdutl gives each file the owner of that directory as it creates the file.
            let staging_dir = data_dir.join(format!("restoring-{}", self.rollback.time));
            let restore_result = self
                .plan
                .restore_snapshot(&aside_dir.join("snapshot.db"), &staging_dir)
                .and_then(|()| {
                    rename(&staging_dir.join(DataDir::MEMBER), &data_dir.join(DataDir::MEMBER))
                });
            let cleanup_result = remove_directory(&staging_dir);
            restore_result.and(cleanup_result)?;
            mainstay_env_os::sync_directory(&data_dir)?;
        }

        let wait_command = match self.plan.layout {
            Layout::Kubeadm => {
                let executable = quote(std::env::current_exe()?);
                let root = quote(&self.host.root);
                format!("{executable} wait-for-etcd-to-stop --root {root}")
            }
            Layout::OpenShift => format!(
                "until ids=$({} ps --label io.kubernetes.container.name=etcd -q) && [ -z \"$ids\" \
                 ]; do sleep 1; done",
                quote(program("crictl").get_program())
            ),
        };
        self.rollback.add(wait_command)?;
        self.start_pod("etcd", &self.plan.etcd_manifest.clone())
    }

    fn start_pod(&mut self, pod: &str, yaml: &str) -> anyhow::Result<()> {
        let path = self.host.path(MANIFESTS).join(self.plan.layout.manifest(pod));
        self.rollback.will_create(&path)?;
        write(&path, yaml.as_bytes())
    }

    /// Waits until the restored member responds, then checks its revision and its alarms.
    fn wait_for_member(&mut self) -> anyhow::Result<()> {
        let plan = &self.plan;
        say(format_args!("Waiting for etcd at {} to answer", plan.member.endpoint));
        let (alarms, served_revision) = poll(self.host, self.timeout, || {
            // `alarm list` goes through Raft but, unlike `endpoint health`, succeeds despite
            // alarms.
            let alarms = parse_alarms(&plan.ask(&["alarm", "list", "-w", "json"])?)?;
            let revision = revision_in(&plan.ask(&["endpoint", "status", "-w", "fields"])?)?;
            Ok((alarms, revision))
        })?;

        // A member that does not see the restored directory bootstraps an empty cluster instead.
        let restored_revision = plan.kubeadm.as_ref().map_or(0, |kubeadm| kubeadm.revision);
        ensure!(
            served_revision >= restored_revision,
            "etcd serves revision {served_revision}, and the restored data has \
             {restored_revision}: check the volumes of etcd.yaml"
        );

        if alarms.iter().any(|alarm| *alarm != AlarmType::Nospace as i32) {
            warn(
                "the snapshot has a CORRUPT alarm, so the member rejects requests; if this copy \
                 is intact, run: etcdctl alarm disarm",
            );
        } else if !alarms.is_empty() {
            let timeout_flags =
                ["dial", "command"].map(|kind| format!("--{kind}-timeout={}s", self.timeout));
            output(plan.member.etcdctl().args(timeout_flags).args(["alarm", "disarm"]))?;
            warn(
                "the snapshot had a NOSPACE alarm, which is disarmed; it will be raised again \
                 unless the database fits its quota: etcdctl defrag",
            );
        }
        Ok(())
    }

    /// Installs the keys of the restored Secrets, which the API server needs at startup.
    fn install_encryption_keys(&mut self) -> anyhow::Result<()> {
        let Some(keys) = self.plan.keys.take() else { return Ok(()) };
        let directory = self.host.path(KUBERNETES).join("encryption");
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        let path = directory.join("config.yaml");
        if exists(&path)? {
            let backup_path = directory.join(format!("config.yaml-{}", self.rollback.time));
            self.rollback.move_aside(&path, &backup_path)?;
        }

        self.rollback.will_create(&path)?;
        write(&path, &keys)?;
        say(format_args!(
            "the encryption keys of the backup are in {KUBERNETES}/encryption/config.yaml"
        ));
        Ok(())
    }

    /// Starts each pod with its manifest from the backup, or with the host's own if there is none.
    fn start_kubernetes_pods(&mut self) -> anyhow::Result<()> {
        let resources = self.plan.resources.take();
        for pod in OTHERS {
            let name = self.plan.layout.manifest(pod);
            if let Some(resources) = &resources {
                say(format_args!("starting {name}"));
                self.start_from_backup(pod, resources)?;
            } else if let Some(yaml) = self.plan.own_manifests.remove(pod) {
                say(format_args!("starting {name}"));
                self.start_pod(pod, &yaml)?;
            } else {
                say(format_args!("{name} was not in {MANIFESTS}: put it back yourself"));
            }
        }
        Ok(())
    }

    fn start_from_backup(&mut self, pod: &str, resources: &Resources) -> anyhow::Result<()> {
        let file = resources.manifest(pod)?;
        let kubernetes_dir = self.host.path(KUBERNETES);
        let revision_dir = Path::new(&file.path).parent().context("a manifest has a directory")?;
        // Restore the revision's certificates and configuration if the host no longer has them.
        if !kubernetes_dir.join(revision_dir).is_dir() {
            resources.unpack(revision_dir, &kubernetes_dir)?;
        }

        let mut yaml = String::from_utf8_lossy(&file.bytes).into_owned();
        if self.plan.layout == Layout::Kubeadm && pod == "kube-apiserver" {
            // The backup may be another host's, and kubeadm writes the address into the manifest.
            let local_manifest = self.plan.own_manifests.get(pod);
            if let Some(address) = local_manifest
                .and_then(|local_manifest| manifest::setting(local_manifest, "advertise-address"))
            {
                yaml = manifest::with_address(&yaml, address);
            }
            write(&kubernetes_dir.join(&file.path), yaml.as_bytes())?;
        }

        self.start_pod(pod, &yaml)?;
        say(&file.path);
        Ok(())
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        // Remove the scripts of earlier attempts too, as they would now restore the wrong data.
        for script in rollback::unfinished(self.host) {
            fs::remove_file(&script).with_context(|| script.display().to_string())?;
        }

        say(format_args!(
            "restored {} as a single-member cluster; the old data is in {ASIDE}, the old \
             manifests in {STOPPED}/{}",
            self.plan.source, self.rollback.time
        ));
        for (name, path) in list(&self.host.path("/var/lib")) {
            if name.starts_with("etcd-backup-") && path.is_dir() {
                say(format_args!("the data from before an earlier restore is in /var/lib/{name}"));
            }
        }
        Ok(())
    }
}

/// Returns whether a path exists. Unlike `Path::exists`, this reports I/O errors.
fn exists(path: &std::path::Path) -> anyhow::Result<bool> {
    path.try_exists().with_context(|| path.display().to_string())
}

/// Returns the types of the alarms in the JSON of `etcdctl alarm list`.
fn parse_alarms(json: &str) -> anyhow::Result<Vec<i32>> {
    #[derive(serde::Deserialize)]
    struct Response {
        #[serde(default)]
        alarms: Vec<Alarm>,
    }
    #[derive(serde::Deserialize)]
    struct Alarm {
        alarm: i32,
    }

    let response: Response = serde_json::from_str(json).context("cannot read the alarms")?;
    Ok(response.alarms.iter().map(|member| member.alarm).collect())
}

/// Waits up to `timeout_secs` until no container named `name` is running.
pub(super) fn wait_for_stop(
    host: &Host,
    layout: Layout,
    name: &str,
    timeout_secs: u32,
) -> anyhow::Result<()> {
    say(format_args!("Waiting for container {name} to stop"));
    poll(host, timeout_secs, || {
        let ids = host.containers(layout, name)?;
        ensure!(ids.is_empty(), "container {name} ({}) is still running", ids.join(" "));
        Ok(())
    })
}

/// Calls `attempt` until it succeeds, printing a dot for each failure. Gives up with the last error
/// after `timeout_secs`, or when a signal arrives.
// RENAME poll=poll_until_ok
pub(super) fn poll<T>(
    host: &Host,
    timeout_secs: u32,
    attempt: impl Fn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + Duration::from_secs(timeout_secs.into());
    let result = loop {
        if let Err(error) = host.check_signals() {
            break Err(error);
        }
        match attempt() {
            Ok(value) => break Ok(value),
            Err(_) if Instant::now() < deadline => print("."),
            Err(error) => break Err(error.context(format!("after {timeout_secs} s"))),
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    say(if result.is_ok() { "complete" } else { "" });
    result
}
