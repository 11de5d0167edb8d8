//! What a restore reads and checks while the control plane still runs.
//!
//! On OpenShift the restore-etcd pod restores `/var/lib/etcd-backup/snapshot.db` and runs etcd on
//! it. Under kubeadm this program restores the snapshot and starts the host's own manifest, because
//! kubeadm's image of etcd may have no shell.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::Access;

use super::host::{
    ENDPOINT, Host, KUBERNETES, Layout, MANIFESTS, Member, OTHERS, RESOURCES, list, output,
    program, warn,
};
use super::resources::Resources;
use super::{Restore, rollback};
use crate::{files, manifest};

/// Directory that gets the old data and a copy of the snapshot.
pub(super) const ASIDE: &str = "/var/lib/etcd-backup";
/// The data directory of kubeadm and of OpenShift.
const DATA: &str = "/var/lib/etcd";
/// Rise of the revision if the clock is behind the snapshot's revision.
const BUMP_WITHOUT_CLOCK: i64 = 1_000_000_000;

/// Everything that the steps of a restore need.
pub(super) struct Plan {
    pub(super) layout: Layout,
    snapshot_path: PathBuf,
    /// What is restored, in words.
    pub(super) source: String,
    /// The encryption file with the keys of the restored Secrets.
    pub(super) keys: Option<Vec<u8>>,
    /// Stays open, because the backup may lie in a directory that is moved aside.
    pub(super) snapshot: File,
    /// Absent if the backup is only a snapshot.
    pub(super) resources: Option<Resources>,
    /// This host's manifests of the other pods, by the name of the pod.
    pub(super) own_manifests: BTreeMap<&'static str, String>,
    /// Manifest of the pod that runs the restored member.
    pub(super) etcd_manifest: String,
    /// Data directory on the host.
    pub(super) data: String,
    /// Absent if the pod restores.
    pub(super) kubeadm: Option<KubeadmRestore>,
    pub(super) member: Member,
}

/// The restore that this program makes for kubeadm's manifest.
pub(super) struct KubeadmRestore {
    /// Flags of `etcdutl snapshot restore`.
    pub(super) flags: Vec<String>,
    /// Revision of the restored data.
    pub(super) revision: i64,
    /// Directory on the host in which the manifest had its data.
    pub(super) former_data: String,
}

impl Plan {
    /// Checks the host and the whole backup. Nothing is stopped, and nothing that exists changes.
    pub(super) fn new(host: &Host, options: &Restore, backup: &Path) -> anyhow::Result<Plan> {
        host.check_user("static pods are stopped and data is moved")?;
        let layout = layout(host, backup)?;
        let (snapshot_path, resources) = read_backup(layout, backup)?;
        let why = || format!("{} cannot be read", snapshot_path.display());
        let snapshot = File::open(&snapshot_path).with_context(why)?;
        let own = |pod| own_manifest(host, pod, resources.is_some());
        let own_manifests = OTHERS.into_iter().filter_map(|pod| Some((pod, own(pod).ok()?)));
        let own_manifests = own_manifests.collect();
        if layout == Layout::Kubeadm && resources.is_some() {
            // Only this manifest has the host's address.
            own("kube-apiserver")?;
        }
        let data = options.data_dir.as_deref().unwrap_or(DATA).to_owned();
        let (etcd_manifest, kubeadm) = if layout == Layout::Kubeadm && options.restore_pod.is_none()
        {
            let (text, restore) = for_kubeadm(host, options, &own("etcd")?, &snapshot_path)?;
            (text, Some(restore))
        } else {
            (restore_pod(host, options)?, None)
        };
        let kubeadms = kubeadm.as_ref().map(|_| etcd_manifest.as_str());
        let endpoint = options.endpoint.as_deref().or(kubeadms.and_then(manifest::client_url));
        let member = Member::of_host(host, endpoint.unwrap_or(ENDPOINT), kubeadms);
        // The operator has put the keys beside the manifest of the API server.
        let keys = resources.as_ref().and_then(|it| it.find("kube-apiserver", files::KEYS).pop());
        let plan = Plan {
            layout,
            source: snapshot_path.display().to_string(),
            keys: keys.map(|file| file.bytes.clone()),
            snapshot_path,
            snapshot,
            resources,
            own_manifests,
            etcd_manifest,
            data,
            kubeadm,
            member,
        };
        plan.check_host(host)?;
        plan.check_snapshot(host)?;
        plan.check_member(host)?;
        Ok(plan)
    }

    fn check_host(&self, host: &Host) -> anyhow::Result<()> {
        let data = host.path(&self.data);
        let beside = host.path("/var/lib");
        if self.layout == Layout::Kubeadm {
            fs::create_dir_all(&data).with_context(|| data.display().to_string())?;
        }
        ensure!(data.is_dir(), "{} does not exist: not a control plane host", data.display());
        for path in [&host.path(KUBERNETES), &host.path(MANIFESTS), &data, &beside] {
            let why = || format!("no permission to write to {}", path.display());
            rustix::fs::access(path, Access::WRITE_OK).with_context(why)?;
        }
        if self.layout == Layout::OpenShift {
            // A crictl that does not work must not look like containers that are gone.
            output(program("crictl").args(["ps", "-q"]))
                .context("cannot wait for containers (set CRICTL to the path of crictl)")?;
        }
        for script in rollback::unfinished(host) {
            warn(format_args!(
                "an earlier restore did not finish; its rollback script is in {}",
                script.display()
            ));
        }
        // The file twice: as snapshot.db, and as what is restored of it. The old data stays too,
        // and is copied if it is on another file system.
        let mut need = self.snapshot.metadata()?.len().saturating_mul(2);
        if fs::metadata(&data)?.dev() != fs::metadata(&beside)?.dev() {
            need += bytes_below(&data);
        }
        let disk = rustix::fs::statvfs(&beside)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        ensure!(free > need, "{} has {free} bytes free and needs {need}", beside.display());
        Ok(())
    }

    /// Restores the snapshot and throws the result away. Only a restore reads all of a snapshot.
    fn check_snapshot(&self, host: &Host) -> anyhow::Result<()> {
        let trial = host.path(format!("{ASIDE}-trial-{}", host.time));
        let restored = self.restore_snapshot(&self.snapshot_path, &trial);
        remove_directory(&trial).and(restored)
    }

    fn check_member(&self, host: &Host) -> anyhow::Result<()> {
        self.member.check_files()?;
        output(self.member.etcdctl().arg("version"))?;
        // Data must not be moved under a member that this program cannot see.
        if self.layout == Layout::Kubeadm
            && host.containers(self.layout, "etcd")?.is_empty()
            && self.ask(&["endpoint", "status"]).is_ok()
        {
            let endpoint = &self.member.endpoint;
            bail!(
                "etcd answers at {endpoint}, but its process is not visible: run this on the host itself"
            );
        }
        host.check_signals()
    }

    /// Makes the data directory `to` from a snapshot.
    pub(super) fn restore_snapshot(&self, snapshot: &Path, to: &Path) -> anyhow::Result<()> {
        let mut etcdutl = program("etcdutl");
        etcdutl.args(["snapshot", "restore"]).arg(snapshot).arg("--data-dir").arg(to);
        etcdutl.args(self.kubeadm.iter().flat_map(|kubeadm| &kubeadm.flags));
        let why = || format!("{} cannot be restored to {}", snapshot.display(), to.display());
        output(&mut etcdutl).map(drop).with_context(why)
    }

    /// Runs etcdctl with a short timeout, and returns its output.
    pub(super) fn ask(&self, words: &[&str]) -> anyhow::Result<String> {
        output(self.member.etcdctl().arg("--command-timeout=3s").args(words))
    }
}

fn layout(host: &Host, backup: &Path) -> anyhow::Result<Layout> {
    let has_manifest = host.path(MANIFESTS).join("etcd.yaml").exists();
    let (layout, directories) = if host.has_admin_conf() || has_manifest || backup.is_file() {
        (Layout::Kubeadm, &[MANIFESTS][..])
    } else {
        (Layout::OpenShift, &[MANIFESTS, RESOURCES][..])
    };
    for path in directories.iter().map(|directory| host.path(directory)) {
        ensure!(path.is_dir(), "{} does not exist: not a control plane host", path.display());
    }
    Ok(layout)
}

/// Returns the path of the snapshot, and the resources beside it.
fn read_backup(layout: Layout, backup: &Path) -> anyhow::Result<(PathBuf, Option<Resources>)> {
    if !backup.is_dir() {
        ensure!(layout == Layout::Kubeadm, "{} is not a directory", backup.display());
        return Ok((backup.to_owned(), None));
    }
    let only = |start: &str, end: &str| {
        let mut found = list(backup);
        found.retain(|(name, path)| {
            name.starts_with(start) && name.ends_with(end) && path.is_file()
        });
        let shown = backup.display();
        let count = found.len();
        ensure!(count == 1, "{shown} has {count} files {start}*{end}, and must have exactly one");
        Ok(found.remove(0).1)
    };
    let snapshot = only("snapshot_", ".db")?;
    let archive = only("static_kuberesources_", ".tar.gz")?;
    let why = || format!("{} is damaged", archive.display());
    let resources = Resources::read(&archive).with_context(why)?;
    for pod in OTHERS {
        resources.manifest(pod).with_context(|| archive.display().to_string())?;
    }
    Ok((snapshot, Some(resources)))
}

/// Reads kubeadm's manifest of a pod: the one in place, or else the one that an unfinished restore
/// has stopped. With `prefer_revision`, the operator's newest healthy revision comes first.
pub(super) fn own_manifest(
    host: &Host,
    pod: &str,
    prefer_revision: bool,
) -> anyhow::Result<String> {
    let name = Layout::Kubeadm.manifest(pod);
    let revision = host.newest_revision(pod, true);
    let revision = revision.filter(|_| prefer_revision && host.has_operators_revisions());
    let revision = revision.map(|it| host.path(format!("{RESOURCES}/{it}/{pod}-pod.yaml")));
    let in_place = host.path(MANIFESTS).join(&name);
    let stopped = rollback::unfinished(host).into_iter().rev().map(|it| it.with_file_name(&name));
    let mut places = revision.into_iter().chain([in_place.clone()]).chain(stopped);
    let path = places.find(|path| path.exists()).with_context(|| {
        format!(
            "{} does not exist: put it back, or generate it with kubeadm init phase",
            in_place.display()
        )
    })?;
    fs::read_to_string(&path).with_context(|| format!("{} cannot be read", path.display()))
}

fn restore_pod(host: &Host, options: &Restore) -> anyhow::Result<String> {
    let own = host.path(RESOURCES).join("etcd-certs/configmaps/restore-etcd-pod/pod.yaml");
    let path = options.restore_pod.as_ref().unwrap_or(&own);
    fs::read_to_string(path).with_context(|| {
        format!(
            "no manifest of the restore-etcd pod at {} (--restore-pod FILE; \
             deploy/restore-etcd-pod.yaml is an example)",
            path.display()
        )
    })
}

/// Returns kubeadm's manifest with the directory that kubeadm will use, and the restore for it.
fn for_kubeadm(
    host: &Host,
    options: &Restore,
    text: &str,
    snapshot: &Path,
) -> anyhow::Result<(String, KubeadmRestore)> {
    let flag =
        |name| manifest::setting(text, name).with_context(|| format!("etcd.yaml lacks --{name}"));
    let name = flag("name")?;
    let peers = flag("initial-advertise-peer-urls")?;
    let named = flag("data-dir")?;
    let data = options.data_dir.as_deref().unwrap_or(DATA);
    let (former_data, edited) = manifest::data_path(text)
        .zip(manifest::with_data_path(text, data))
        .context("etcd.yaml lacks the volume etcd-data, as kubeadm writes it")?;
    ensure!(
        options.data_dir.is_some() || named == DATA,
        "etcd.yaml has --data-dir={named}: pass --data-dir with the dataDir of kubeadm-config, \
         which is usually {DATA}"
    );
    let cluster: Vec<String> = peers.split(',').map(|url| format!("{name}={url}")).collect();
    let mut flags = vec![
        format!("--name={name}"),
        format!("--initial-cluster={}", cluster.join(",")),
        format!("--initial-advertise-peer-urls={peers}"),
        // The token keeps the old members away.
        format!("--initial-cluster-token=restored-{}", host.time),
    ];
    let status =
        output(program("etcdutl").args(["snapshot", "status", "-w", "fields"]).arg(snapshot));
    let old = status.and_then(|fields| revision_in(&fields));
    let old = old.with_context(|| format!("{} cannot be restored", snapshot.display()))?;
    // Kubelets and controllers list anew only if the revision is above all that they have seen. The
    // clock is above those of the old cluster, and above those that followed an earlier restore.
    // With 10,000 revisions per second it stays below 10^14, from which on Lua's JSON rounds.
    let to_clock = (jiff::Timestamp::now().as_microsecond() / 100).saturating_sub(old);
    let bump =
        options.bump_revision.unwrap_or(if to_clock > 0 { to_clock } else { BUMP_WITHOUT_CLOCK });
    if bump > 0 {
        flags.extend([format!("--bump-revision={bump}"), "--mark-compacted".to_owned()]);
    }
    Ok((edited, KubeadmRestore { flags, revision: old.saturating_add(bump), former_data }))
}

/// Returns the revision in the output of `-w fields`.
pub(super) fn revision_in(fields: &str) -> anyhow::Result<i64> {
    let revision = fields.lines().find_map(|line| line.strip_prefix("\"Revision\" : "));
    revision.and_then(|digits| digits.parse().ok()).context("the status has no revision")
}

/// Returns the bytes that the files below a directory take on the disk.
fn bytes_below(directory: &Path) -> u64 {
    let bytes = |(_, path): (String, PathBuf)| match fs::symlink_metadata(&path) {
        Ok(about) if about.is_dir() => bytes_below(&path),
        Ok(about) => about.blocks() * 512,
        // A running member removes files.
        Err(_) => 0,
    };
    list(directory).into_iter().map(bytes).sum()
}

pub(super) fn remove_directory(path: &Path) -> anyhow::Result<()> {
    let removed: io::Result<_> = files::optional(fs::remove_dir_all(path));
    removed.map(drop).with_context(|| format!("{} cannot be removed", path.display()))
}
