//! The steps of `cluster-restore`, which makes a cluster of one member from a backup.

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

/// Containers that must have ended before the data is moved, in the order of OpenShift's runbook.
const CONTAINERS: [&str; 6] = [
    "etcd",
    "etcdctl",
    "etcd-metrics",
    "kube-controller-manager",
    "kube-apiserver",
    "kube-scheduler",
];
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A restore that has begun to change the host.
struct Attempt<'a> {
    host: &'a Host,
    plan: Plan,
    rollback: Rollback,
    /// Seconds for each container to stop, and for the member to answer.
    timeout: u32,
}

type Step<'a> = fn(&mut Attempt<'a>) -> anyhow::Result<()>;

pub(super) fn run(host: &Host, options: &Restore, backup: &Path) -> anyhow::Result<()> {
    carry_out(host, Plan::new(host, options, backup).map_err(unchanged)?, options.timeout)?;
    say("with the operator, patch etcd now (docs/operator.md); without it, add each other member \
         with an empty data directory: etcdctl member add NAME --peer-urls=URL --learner \
         --promote-when-ready");
    Ok(())
}

/// Adds to an error that it has left this host as it was.
pub(super) fn unchanged(error: anyhow::Error) -> anyhow::Error {
    anyhow!("{error:#}\nnothing was stopped and nothing was changed")
}

/// Takes the steps of a restore on this host.
pub(super) fn carry_out(host: &Host, plan: Plan, timeout: u32) -> anyhow::Result<()> {
    let rollback = Rollback::begin(host).map_err(unchanged)?;
    let mut attempt = Attempt { host, plan, rollback, timeout };
    let steps: [(&str, Step); 8] = [
        ("stopping the static pods", Attempt::stop_pods),
        ("setting the old data aside", Attempt::set_data_aside),
        ("copying the snapshot", Attempt::copy_snapshot),
        ("starting the restore-etcd static pod", Attempt::start_member),
        ("waiting for the restored member (see its log in /var/log/pods)", Attempt::check_member),
        ("putting the encryption keys of the backup in place", Attempt::put_keys),
        ("starting the other static pods", Attempt::start_others),
        ("removing the rollback scripts", Attempt::finish),
    ];
    for (doing, step) in steps {
        host.check_signals().and_then(|()| step(&mut attempt)).map_err(|error| {
            anyhow!(
                "failed while {doing}: {error:#}\nto continue: fix the cause and run the same \
                 command again; it moves existing data aside\nto roll back, run:\n{}",
                attempt.rollback.describe()
            )
        })?;
    }
    Ok(())
}

impl Attempt<'_> {
    /// The static pods stop when their manifests are gone.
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
        let wait = |name| wait_for_stop(self.host, self.plan.layout, name, self.timeout);
        CONTAINERS.into_iter().try_for_each(wait)
    }

    fn set_data_aside(&mut self) -> anyhow::Result<()> {
        let aside = self.host.path(ASIDE);
        let data = self.plan.data.clone();
        let mut former = self.plan.kubeadm.as_ref().map(|kubeadm| kubeadm.former_data.clone());
        if exists(&aside)? {
            let older = self.make_room_aside()?;
            // The member may have run in that directory.
            former = former.map(|path| match path.strip_prefix(ASIDE) {
                Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{older}{rest}"),
                _ => path,
            });
        }
        fs::create_dir(&aside).with_context(|| aside.display().to_string())?;
        for (name, path) in list(&self.host.path(&data)) {
            // Only the restore pod needs an empty directory. Else other files, such as backups, stay.
            let stays = former.is_some() || name == "lost+found" || name.starts_with('.');
            if name == DataDir::MEMBER || !stays {
                say(format_args!("Moving etcd data-dir {data}/{name} to {ASIDE}"));
                let prefix = if name.starts_with("snapshot.db") { "old-" } else { "" };
                self.rollback.move_aside(&path, &aside.join(format!("{prefix}{name}")))?;
            }
        }
        let Some(former) = former else { return Ok(()) };
        let member = self.host.path(&former).join(DataDir::MEMBER);
        if exists(&member)? {
            let to = format!("{ASIDE}/member-of-{}", former.rsplit('/').next().unwrap_or_default());
            say(format_args!(
                "Moving etcd data-dir {former}/member to {to}; the hostPath is {data} again"
            ));
            self.rollback.move_aside(&member, &self.host.path(to))?;
        }
        Ok(())
    }

    /// Moves what an earlier restore has set aside, and returns its new path on the host.
    fn make_room_aside(&mut self) -> anyhow::Result<String> {
        let time = &self.rollback.time;
        let older = format!("{ASIDE}-{time}");
        say(format_args!("Moving {ASIDE} of an earlier restore to {older}"));
        let [aside, moved, undone] =
            [ASIDE, &older, &format!("{ASIDE}-undone-{time}")].map(|it| quote(self.host.path(it)));
        self.rollback.add(format_args!(
            "[ ! -e {moved} ] || {{ [ ! -e {aside} ] || mv {aside} {undone}; mv {moved} {aside}; }}"
        ))?;
        rename(&self.host.path(ASIDE), &self.host.path(&older))?;
        Ok(older)
    }

    /// The restore checks the copy against its checksum again.
    fn copy_snapshot(&mut self) -> anyhow::Result<()> {
        let part = self.host.path(ASIDE).join("snapshot.db.part");
        let mut copy = || {
            let mut file = File::create(&part)?;
            self.plan.snapshot.rewind()?;
            io::copy(&mut self.plan.snapshot, &mut file)?;
            file.sync_all()
        };
        copy().with_context(|| part.display().to_string())?;
        rename(&part, &part.with_extension(""))
    }

    fn start_member(&mut self) -> anyhow::Result<()> {
        say("starting restore-etcd static pod");
        let aside = self.host.path(ASIDE);
        let data = self.host.path(&self.plan.data);
        // The way back is the reverse: the pod goes, its container ends, and its data is moved.
        let member = quote(data.join(DataDir::MEMBER));
        let undone = quote(aside.join("restored-member"));
        self.rollback.add(format_args!("[ ! -e {member} ] || mv {member} {undone}"))?;
        if self.plan.kubeadm.is_some() {
            // Inside of the data directory, which may be a file system of its own.
            // etcdutl gives each file the owner of that directory as it creates the file.
            let new = data.join(format!("restoring-{}", self.rollback.time));
            let restored = self.plan.restore_snapshot(&aside.join("snapshot.db"), &new);
            let placed = restored
                .and_then(|()| rename(&new.join(DataDir::MEMBER), &data.join(DataDir::MEMBER)));
            placed.and(remove_directory(&new))?;
            mainstay_env_os::sync_directory(&data)?;
        }
        self.rollback.add(match self.plan.layout {
            Layout::Kubeadm => {
                let this = quote(std::env::current_exe()?);
                let root = quote(&self.host.root);
                format!("{this} wait-for-etcd-to-stop --root {root}")
            }
            Layout::OpenShift => format!(
                "until ids=$({} ps --label io.kubernetes.container.name=etcd -q) && [ -z \"$ids\" ]; do sleep 1; done",
                quote(program("crictl").get_program())
            ),
        })?;
        self.start_pod("etcd", &self.plan.etcd_manifest.clone())
    }

    fn start_pod(&mut self, pod: &str, text: &str) -> anyhow::Result<()> {
        let path = self.host.path(MANIFESTS).join(self.plan.layout.manifest(pod));
        self.rollback.will_create(&path)?;
        write(&path, text.as_bytes())
    }

    fn check_member(&mut self) -> anyhow::Result<()> {
        let plan = &self.plan;
        say(format_args!("Waiting for etcd at {} to answer", plan.member.endpoint));
        let (alarms, served) = poll(self.host, self.timeout, || {
            // The call goes through raft. Unlike `endpoint health`, it succeeds with an alarm.
            let alarms = parse_alarms(&plan.ask(&["alarm", "list", "-w", "json"])?)?;
            Ok((alarms, revision_in(&plan.ask(&["endpoint", "status", "-w", "fields"])?)?))
        })?;
        // A member that has missed the directory founds an empty cluster.
        let restored = plan.kubeadm.as_ref().map_or(0, |kubeadm| kubeadm.revision);
        ensure!(
            served >= restored,
            "etcd serves revision {served}, and the restored data has {restored}: check the \
             volumes of etcd.yaml"
        );
        if alarms.iter().any(|alarm| *alarm != AlarmType::Nospace as i32) {
            warn(
                "the snapshot has a CORRUPT alarm, so the member rejects requests; if this copy \
                 is intact, run: etcdctl alarm disarm",
            );
        } else if !alarms.is_empty() {
            let timeouts =
                ["dial", "command"].map(|it| format!("--{it}-timeout={}s", self.timeout));
            output(plan.member.etcdctl().args(timeouts).args(["alarm", "disarm"]))?;
            warn(
                "the snapshot had a NOSPACE alarm, which is disarmed; it will be raised again \
                 unless the database fits its quota: etcdctl defrag",
            );
        }
        Ok(())
    }

    /// The restored Secrets need their keys before the API server starts.
    fn put_keys(&mut self) -> anyhow::Result<()> {
        let Some(keys) = self.plan.keys.take() else { return Ok(()) };
        let directory = self.host.path(KUBERNETES).join("encryption");
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        let path = directory.join("config.yaml");
        if exists(&path)? {
            let older = directory.join(format!("config.yaml-{}", self.rollback.time));
            self.rollback.move_aside(&path, &older)?;
        }
        self.rollback.will_create(&path)?;
        write(&path, &keys)?;
        say(format_args!(
            "the encryption keys of the backup are in {KUBERNETES}/encryption/config.yaml"
        ));
        Ok(())
    }

    /// Starts the pods as they were when the backup was made, or else as they were just now.
    fn start_others(&mut self) -> anyhow::Result<()> {
        let resources = self.plan.resources.take();
        for pod in OTHERS {
            let name = self.plan.layout.manifest(pod);
            if let Some(resources) = &resources {
                say(format_args!("starting {name}"));
                self.start_from_backup(pod, resources)?;
            } else if let Some(text) = self.plan.own_manifests.remove(pod) {
                say(format_args!("starting {name}"));
                self.start_pod(pod, &text)?;
            } else {
                say(format_args!("{name} was not in {MANIFESTS}: put it back yourself"));
            }
        }
        Ok(())
    }

    fn start_from_backup(&mut self, pod: &str, resources: &Resources) -> anyhow::Result<()> {
        let file = resources.manifest(pod)?;
        let kubernetes = self.host.path(KUBERNETES);
        let revision = Path::new(&file.path).parent().context("a manifest has a directory")?;
        // Its certificates and configuration, if the host has lost them.
        if !kubernetes.join(revision).is_dir() {
            resources.unpack(revision, &kubernetes)?;
        }
        let mut text = String::from_utf8_lossy(&file.bytes).into_owned();
        if (self.plan.layout, pod) == (Layout::Kubeadm, "kube-apiserver") {
            // The backup may be another host's, and kubeadm writes the address into the manifest.
            let own = self.plan.own_manifests.get(pod);
            if let Some(address) = own.and_then(|own| manifest::setting(own, "advertise-address")) {
                text = manifest::with_address(&text, address);
            }
            write(&kubernetes.join(&file.path), text.as_bytes())?;
        }
        self.start_pod(pod, &text)?;
        say(&file.path);
        Ok(())
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        // This was the end of earlier attempts too: their scripts would lead to the wrong data.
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

/// Returns whether a path exists. An error does not mean that it is absent.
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

/// Waits until no container with this name runs, for at most `timeout` seconds.
pub(super) fn wait_for_stop(
    host: &Host,
    layout: Layout,
    name: &str,
    timeout: u32,
) -> anyhow::Result<()> {
    say(format_args!("Waiting for container {name} to stop"));
    poll(host, timeout, || {
        let ids = host.containers(layout, name)?;
        ensure!(ids.is_empty(), "container {name} ({}) is still running", ids.join(" "));
        Ok(())
    })
}

/// Repeats `attempt` until it succeeds, and prints a dot for each failure. Returns its last error
/// after `timeout` seconds.
pub(super) fn poll<T>(
    host: &Host,
    timeout: u32,
    attempt: impl Fn() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let end = Instant::now() + Duration::from_secs(timeout.into());
    let result = loop {
        match host.check_signals().map(|()| attempt()) {
            Ok(Ok(value)) => break Ok(value),
            Ok(Err(_)) if Instant::now() < end => print("."),
            Ok(Err(error)) => break Err(error.context(format!("after {timeout} s"))),
            Err(signal) => break Err(signal),
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    say(if result.is_ok() { "complete" } else { "" });
    result
}
