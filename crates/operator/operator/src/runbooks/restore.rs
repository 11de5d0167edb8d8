//! The steps of `cluster-restore`, which creates a single-member cluster from a backup.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use mainstay_proto::etcdserverpb::AlarmType;
use mainstay_types::DataDir;

use super::ClusterRestoreArgs;
use super::host::{
    HostLayout, KUBERNETES_DIR, KUBERNETES_PODS, MANIFESTS_DIR, RunbookHost, capture_output,
    list_dir, print, print_line, print_warning, tool_command,
};
use super::resources::ResourceArchive;
use super::restore_plan::{HostRestorePlan, OLD_DATA_DIR, parse_revision, remove_directory};
use super::rollback::{
    self, RollbackScript, STOPPED_MANIFESTS_DIR, move_path, replace_file, shell_quote,
};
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
    host: &'a RunbookHost,
    plan: HostRestorePlan,
    rollback: RollbackScript,
    /// How long to wait for each container to stop, and for the member to respond.
    timeout_secs: u32,
}

type RestoreStep<'a> = fn(&mut RestoreAttempt<'a>) -> anyhow::Result<()>;

pub(super) fn run(
    host: &RunbookHost,
    args: &ClusterRestoreArgs,
    backup: &Path,
) -> anyhow::Result<()> {
    let plan = HostRestorePlan::new(host, args, backup).map_err(add_nothing_changed_note)?;
    execute_plan(host, plan, args.timeout)?;
    print_line(
        "with the operator, patch etcd now (docs/kubernetes/operator.md); without it, add each \
         other member with an empty data directory: etcdctl member add NAME --peer-urls=URL \
         --learner --promote-when-ready",
    );
    Ok(())
}

/// Appends a note to `error` saying that the host was not changed.
pub(super) fn add_nothing_changed_note(error: anyhow::Error) -> anyhow::Error {
    anyhow!("{error:#}\nnothing was stopped and nothing was changed")
}

/// Executes the restore on this host. An error explains how to retry or roll back.
pub(super) fn execute_plan(
    host: &RunbookHost,
    plan: HostRestorePlan,
    timeout_secs: u32,
) -> anyhow::Result<()> {
    let rollback = RollbackScript::begin(host).map_err(add_nothing_changed_note)?;
    let mut attempt = RestoreAttempt { host, plan, rollback, timeout_secs };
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
        host.check_not_interrupted().and_then(|()| step(&mut attempt)).map_err(|error| {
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
        for pod in KUBERNETES_PODS.into_iter().chain(["etcd"]) {
            let name = self.plan.layout.manifest_file_name(pod);
            let path = self.host.path(MANIFESTS_DIR).join(&name);
            if path_exists(&path)? {
                print_line(format_args!("...stopping {name}"));
                self.rollback.move_aside(&path, &self.rollback.directory.join(&name))?;
            } else {
                print_line(format_args!(
                    "...{name} is not in {MANIFESTS_DIR}, so it is already stopped"
                ));
            }
        }

        for name in CONTAINERS {
            wait_for_container_exit(self.host, self.plan.layout, name, self.timeout_secs)?;
        }
        Ok(())
    }

    fn set_data_aside(&mut self) -> anyhow::Result<()> {
        let old_data_dir = self.host.path(OLD_DATA_DIR);
        let data_dir = self.plan.data_dir.clone();
        let mut former_data_dir =
            self.plan.kubeadm.as_ref().map(|kubeadm| kubeadm.former_data_dir.clone());
        if path_exists(&old_data_dir)? {
            let renamed_dir = self.rename_existing_old_data_dir()?;
            // The member's data may have been inside the directory that was just renamed.
            former_data_dir = former_data_dir.map(|path| match path.strip_prefix(OLD_DATA_DIR) {
                Some(suffix) if suffix.is_empty() || suffix.starts_with('/') => {
                    format!("{renamed_dir}{suffix}")
                }
                _ => path,
            });
        }
        fs::create_dir(&old_data_dir).with_context(|| old_data_dir.display().to_string())?;

        for (name, path) in list_dir(&self.host.path(&data_dir)) {
            // The restore-etcd pod needs an empty data directory. A kubeadm restore does not, so
            // it leaves other files, such as backups, in place.
            let may_stay_in_place =
                former_data_dir.is_some() || name == "lost+found" || name.starts_with('.');
            if name == DataDir::MEMBER || !may_stay_in_place {
                print_line(format_args!(
                    "Moving etcd data-dir {data_dir}/{name} to {OLD_DATA_DIR}"
                ));
                let prefix = if name.starts_with("snapshot.db") { "old-" } else { "" };
                self.rollback.move_aside(&path, &old_data_dir.join(format!("{prefix}{name}")))?;
            }
        }

        // Under kubeadm, the old manifest may have used a different data directory.
        let Some(former_data_dir) = former_data_dir else { return Ok(()) };
        let member_dir = self.host.path(&former_data_dir).join(DataDir::MEMBER);
        if path_exists(&member_dir)? {
            let destination = format!(
                "{OLD_DATA_DIR}/member-of-{}",
                former_data_dir.rsplit('/').next().unwrap_or_default()
            );
            print_line(format_args!(
                "Moving etcd data-dir {former_data_dir}/member to {destination}; the hostPath is \
                 {data_dir} again"
            ));
            self.rollback.move_aside(&member_dir, &self.host.path(destination))?;
        }
        Ok(())
    }

    /// Renames the directory that an earlier restore set aside, and returns its new host path.
    fn rename_existing_old_data_dir(&mut self) -> anyhow::Result<String> {
        let timestamp = &self.rollback.timestamp;
        let renamed_dir = format!("{OLD_DATA_DIR}-{timestamp}");
        print_line(format_args!("Moving {OLD_DATA_DIR} of an earlier restore to {renamed_dir}"));

        let original_path = shell_quote(self.host.path(OLD_DATA_DIR));
        let renamed_path = shell_quote(self.host.path(&renamed_dir));
        let discard_dir = shell_quote(self.host.path(format!("{OLD_DATA_DIR}-undone-{timestamp}")));
        self.rollback.prepend_command(format_args!(
            "[ ! -e {renamed_path} ] || {{ [ ! -e {original_path} ] || mv {original_path} \
             {discard_dir}; mv {renamed_path} {original_path}; }}"
        ))?;
        move_path(&self.host.path(OLD_DATA_DIR), &self.host.path(&renamed_dir))?;
        Ok(renamed_dir)
    }

    /// Copies the snapshot next to the old data. The copy's checksum is verified when it is
    /// restored.
    fn copy_snapshot(&mut self) -> anyhow::Result<()> {
        let partial_path = self.host.path(OLD_DATA_DIR).join("snapshot.db.part");
        let mut copy_and_sync = || {
            let mut file = File::create(&partial_path)?;
            self.plan.snapshot.rewind()?;
            io::copy(&mut self.plan.snapshot, &mut file)?;
            file.sync_all()
        };
        copy_and_sync().with_context(|| partial_path.display().to_string())?;
        move_path(&partial_path, &partial_path.with_extension(""))
    }

    fn start_member(&mut self) -> anyhow::Result<()> {
        print_line("starting restore-etcd static pod");
        let old_data_dir = self.host.path(OLD_DATA_DIR);
        let data_dir = self.host.path(&self.plan.data_dir);

        // The rollback script runs in reverse: it removes the pod, waits for the container to exit,
        // and then moves the restored data away.
        let member_dir = shell_quote(data_dir.join(DataDir::MEMBER));
        let discard_dir = shell_quote(old_data_dir.join("restored-member"));
        self.rollback.prepend_command(format_args!(
            "[ ! -e {member_dir} ] || mv {member_dir} {discard_dir}"
        ))?;

        if self.plan.kubeadm.is_some() {
            // Restore into a subdirectory of the data directory, which may be a separate file
            // system. This also makes etcdutl create each file with the data directory's owner.
            let staging_dir = data_dir.join(format!("restoring-{}", self.rollback.timestamp));
            let restore_result = self
                .plan
                .restore_snapshot(&old_data_dir.join("snapshot.db"), &staging_dir)
                .and_then(|()| {
                    move_path(&staging_dir.join(DataDir::MEMBER), &data_dir.join(DataDir::MEMBER))
                });
            let cleanup_result = remove_directory(&staging_dir);
            restore_result.and(cleanup_result)?;
            mainstay_env_os::sync_directory(&data_dir)?;
        }

        let wait_command = match self.plan.layout {
            HostLayout::Kubeadm => {
                let executable = shell_quote(std::env::current_exe()?);
                let root = shell_quote(&self.host.root);
                format!("{executable} wait-for-etcd-to-stop --root {root}")
            }
            HostLayout::OpenShift => format!(
                "until ids=$({} ps --label io.kubernetes.container.name=etcd -q) && [ -z \"$ids\" \
                 ]; do sleep 1; done",
                shell_quote(tool_command("crictl").get_program())
            ),
        };
        self.rollback.prepend_command(wait_command)?;
        self.start_pod("etcd", &self.plan.etcd_manifest.clone())
    }

    fn start_pod(&mut self, pod: &str, yaml: &str) -> anyhow::Result<()> {
        let path = self.host.path(MANIFESTS_DIR).join(self.plan.layout.manifest_file_name(pod));
        self.rollback.remove_on_rollback(&path)?;
        replace_file(&path, yaml.as_bytes())
    }

    /// Waits until the restored member responds, then checks its revision and its alarms.
    fn wait_for_member(&mut self) -> anyhow::Result<()> {
        let plan = &self.plan;
        print_line(format_args!("Waiting for etcd at {} to answer", plan.member.endpoint));
        let (alarms, served_revision) = poll_until_ok(self.host, self.timeout_secs, || {
            // Probe with `alarm list`. Like `endpoint health` it needs a working Raft leader, but
            // it also succeeds while an alarm is active.
            let alarms = parse_alarms(&plan.run_etcdctl(&["alarm", "list", "-w", "json"])?)?;
            let revision =
                parse_revision(&plan.run_etcdctl(&["endpoint", "status", "-w", "fields"])?)?;
            Ok((alarms, revision))
        })?;

        // Check that the member serves the restored data. If its volume points elsewhere, it has
        // bootstrapped an empty cluster instead.
        let restored_revision = plan.kubeadm.as_ref().map_or(0, |kubeadm| kubeadm.revision);
        ensure!(
            served_revision >= restored_revision,
            "etcd serves revision {served_revision}, and the restored data has \
             {restored_revision}: check the volumes of etcd.yaml"
        );

        if alarms.iter().any(|alarm| *alarm != AlarmType::Nospace as i32) {
            print_warning(
                "the snapshot has a CORRUPT alarm, so the member rejects requests; if this copy \
                 is intact, run: etcdctl alarm disarm",
            );
        } else if !alarms.is_empty() {
            let timeout_flags =
                ["dial", "command"].map(|kind| format!("--{kind}-timeout={}s", self.timeout_secs));
            capture_output(plan.member.etcdctl().args(timeout_flags).args(["alarm", "disarm"]))?;
            print_warning(
                "the snapshot had a NOSPACE alarm, which is disarmed; it will be raised again \
                 unless the database fits its quota: etcdctl defrag",
            );
        }
        Ok(())
    }

    /// Installs the keys of the restored Secrets, which the API server needs at startup.
    fn install_encryption_keys(&mut self) -> anyhow::Result<()> {
        let Some(keys) = self.plan.encryption_file.take() else { return Ok(()) };
        let directory = self.host.path(KUBERNETES_DIR).join("encryption");
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        let path = directory.join("config.yaml");
        if path_exists(&path)? {
            let backup_path = directory.join(format!("config.yaml-{}", self.rollback.timestamp));
            self.rollback.move_aside(&path, &backup_path)?;
        }

        self.rollback.remove_on_rollback(&path)?;
        replace_file(&path, &keys)?;
        print_line(format_args!(
            "the encryption keys of the backup are in {KUBERNETES_DIR}/encryption/config.yaml"
        ));
        Ok(())
    }

    /// Starts each pod with its manifest from the backup, or with the host's own if there is none.
    fn start_kubernetes_pods(&mut self) -> anyhow::Result<()> {
        let resources = self.plan.resources.take();
        for pod in KUBERNETES_PODS {
            let name = self.plan.layout.manifest_file_name(pod);
            if let Some(resources) = &resources {
                print_line(format_args!("starting {name}"));
                self.start_from_backup(pod, resources)?;
            } else if let Some(yaml) = self.plan.local_manifests.remove(pod) {
                print_line(format_args!("starting {name}"));
                self.start_pod(pod, &yaml)?;
            } else {
                print_line(format_args!("{name} was not in {MANIFESTS_DIR}: put it back yourself"));
            }
        }
        Ok(())
    }

    fn start_from_backup(&mut self, pod: &str, resources: &ResourceArchive) -> anyhow::Result<()> {
        let file = resources.manifest(pod)?;
        let kubernetes_dir = self.host.path(KUBERNETES_DIR);
        let revision_dir = Path::new(&file.path).parent().context("a manifest has a directory")?;
        // Restore the revision's certificates and configuration if the host no longer has them.
        if !kubernetes_dir.join(revision_dir).is_dir() {
            resources.unpack(revision_dir, &kubernetes_dir)?;
        }

        let mut yaml = String::from_utf8_lossy(&file.bytes).into_owned();
        if self.plan.layout == HostLayout::Kubeadm && pod == "kube-apiserver" {
            // The backup may be another host's, and kubeadm writes the address into the manifest.
            let local_manifest = self.plan.local_manifests.get(pod);
            if let Some(address) = local_manifest.and_then(|local_manifest| {
                manifest::normalized_flag_value(local_manifest, "advertise-address")
            }) {
                yaml = manifest::with_address(&yaml, address);
            }
            replace_file(&kubernetes_dir.join(&file.path), yaml.as_bytes())?;
        }

        self.start_pod(pod, &yaml)?;
        print_line(&file.path);
        Ok(())
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        // Remove the scripts of earlier attempts too, as they would now restore the wrong data.
        for script in rollback::list_pending_scripts(self.host) {
            fs::remove_file(&script).with_context(|| script.display().to_string())?;
        }

        print_line(format_args!(
            "restored {} as a single-member cluster; the old data is in {OLD_DATA_DIR}, the old \
             manifests in {STOPPED_MANIFESTS_DIR}/{}",
            self.plan.source, self.rollback.timestamp
        ));
        for (name, path) in list_dir(&self.host.path("/var/lib")) {
            if name.starts_with("etcd-backup-") && path.is_dir() {
                print_line(format_args!(
                    "the data from before an earlier restore is in /var/lib/{name}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns whether a path exists. Unlike `Path::exists`, this reports I/O errors.
fn path_exists(path: &std::path::Path) -> anyhow::Result<bool> {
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
pub(super) fn wait_for_container_exit(
    host: &RunbookHost,
    layout: HostLayout,
    name: &str,
    timeout_secs: u32,
) -> anyhow::Result<()> {
    print_line(format_args!("Waiting for container {name} to stop"));
    poll_until_ok(host, timeout_secs, || {
        let ids = host.find_containers(layout, name)?;
        ensure!(ids.is_empty(), "container {name} ({}) is still running", ids.join(" "));
        Ok(())
    })
}

/// Calls `attempt` until it succeeds, printing a dot for each failure. Gives up with the last error
/// after `timeout_secs`, or when a signal arrives.
pub(super) fn poll_until_ok<T>(
    host: &RunbookHost,
    timeout_secs: u32,
    attempt: impl Fn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + Duration::from_secs(timeout_secs.into());
    let result = loop {
        if let Err(error) = host.check_not_interrupted() {
            break Err(error);
        }
        match attempt() {
            Ok(value) => break Ok(value),
            Err(_) if Instant::now() < deadline => print("."),
            Err(error) => break Err(error.context(format!("after {timeout_secs} s"))),
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    print_line(if result.is_ok() { "complete" } else { "" });
    result
}
