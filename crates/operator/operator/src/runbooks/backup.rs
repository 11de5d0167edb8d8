//! The commands `cluster-backup` and `kubeadm-backup`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};

use super::host::{Host, MANIFESTS, Member, OTHERS, RESOURCES, program, say, show};
use super::{ClusterBackup, KubeadmBackup, resources};
use crate::manifest;

/// Writes a snapshot and the resources of the static pods, both or none.
pub(super) fn cluster(host: &Host, options: &ClusterBackup) -> anyhow::Result<()> {
    let directory = options.directory.components().as_path();
    let existed = directory.is_dir();
    let mut made = Vec::new();
    write_both(host, &options.endpoint, directory, &mut made).map_err(|error| {
        // Some of them were never made.
        made.iter().for_each(|file| drop(fs::remove_file(file)));
        if !existed {
            let _ = fs::remove_dir(directory);
        }
        let directory = directory.display();
        anyhow!(
            "{error:#}\nno part of this backup is left in {directory}, and the cluster is \
             unchanged"
        )
    })
}

/// Adds each file to `made` before it is written.
fn write_both(
    host: &Host,
    endpoint: &str,
    directory: &Path,
    made: &mut Vec<PathBuf>,
) -> anyhow::Result<()> {
    host.check_user("keys and Secrets are read")?;
    let revisions = newest_revisions(host)?;
    mainstay_env_os::create_private_directory(directory)
        .with_context(|| directory.display().to_string())?;
    let snapshot = directory.join(format!("snapshot_{}.db", host.time));
    let archive = directory.join(format!("static_kuberesources_{}.tar.gz", host.time));
    for file in [&snapshot, &archive] {
        ensure!(!file.exists(), "{} already exists; try again in a second", file.display());
    }
    let part = archive.with_extension("gz.part");
    made.extend([
        snapshot.with_extension("db.part"),
        snapshot.clone(),
        part.clone(),
        archive.clone(),
    ]);
    resources::pack(&host.path(RESOURCES), &revisions, &part)
        .context("the resources of the static pods could not be packed; try again")?;
    save(host, &Member::of_host(host, endpoint, None), &snapshot, "json")?;
    fs::rename(part, &archive).with_context(|| archive.display().to_string())?;
    mainstay_env_os::sync_directory_if_supported(directory)?;
    let directory = directory.display();
    say(format_args!("snapshot db and kube resources are successfully saved to {directory}"));
    Ok(())
}

/// Returns the name of the newest revision of each static pod.
fn newest_revisions(host: &Host) -> anyhow::Result<Vec<String>> {
    let is_kubeadm = host.has_admin_conf();
    ensure!(
        !is_kubeadm || host.has_operators_revisions(),
        "on a kubeadm host this command requires a running operator (docs/operator.md); without \
         the operator, use kubeadm-backup.sh"
    );
    let resources = host.path(RESOURCES);
    let shown = resources.display();
    fs::read_dir(&resources).with_context(|| {
        format!("{shown} cannot be read: not a control plane host, or permission denied")
    })?;
    let newest = |pod: &str| {
        // Under kubeadm the operator marks the revisions that have started. A restore needs one.
        let name = host.newest_revision(pod, is_kubeadm);
        let name = name.with_context(|| format!("there is no {shown}/{pod}-pod-N"))?;
        ensure!(
            resources.join(&name).join(format!("{pod}-pod.yaml")).is_file(),
            "{shown}/{name} has no {pod}-pod.yaml: is a rollout in progress? Try again when it \
             has finished"
        );
        say(format_args!("found latest {pod}-pod: {RESOURCES}/{name}"));
        Ok(name)
    };
    OTHERS.into_iter().chain(["etcd"]).map(newest).collect()
}

/// Saves a snapshot, and prints its status in this format. An unsound snapshot is removed.
fn save(host: &Host, member: &Member, file: &Path, format: &str) -> anyhow::Result<()> {
    show(member.etcdctl().args(["snapshot", "save"]).arg(file))
        .with_context(|| format!("no snapshot from {}", member.endpoint))?;
    let status = show(program("etcdutl").args(["snapshot", "status", "-w", format]).arg(file));
    let checked =
        status.context("the snapshot failed verification").and_then(|()| host.check_signals());
    checked.inspect_err(|_| drop(fs::remove_file(file)))
}

/// Saves a snapshot, with the address and the files of kubeadm's manifest unless flags give others.
pub(super) fn kubeadm(host: &Host, options: &KubeadmBackup) -> anyhow::Result<()> {
    let saved = || {
        ensure!(!options.file.exists(), "{} already exists", options.file.display());
        save(host, &kubeadms_member(host, options)?, &options.file, "table")
    };
    saved().map_err(|error| anyhow!("{error:#}; nothing was written"))
}

fn kubeadms_member(host: &Host, options: &KubeadmBackup) -> anyhow::Result<Member> {
    const ADVICE: &str = "pass --endpoint, --cacert, --cert and --key";
    let given = [&options.cacert, &options.cert, &options.key];
    let path = host.path(MANIFESTS).join("etcd.yaml");
    let text = if options.endpoint.is_some() && given.iter().all(|file| file.is_some()) {
        String::new()
    } else {
        let why = || format!("{} cannot be read: {ADVICE}", path.display());
        fs::read_to_string(&path).with_context(why)?
    };
    let endpoint = options.endpoint.as_deref().or_else(|| manifest::client_url(&text));
    let endpoint = endpoint.with_context(|| format!("etcd.yaml has no client URL: {ADVICE}"))?;
    let mut tls = Member::files_of(host, &text);
    for (file, given) in tls.iter_mut().zip(given) {
        *file = given.clone().or(file.take());
    }
    for file in tls.iter().flatten() {
        File::open(file).with_context(|| format!("{} cannot be read", file.display()))?;
    }
    Ok(Member { endpoint: endpoint.to_owned(), tls })
}
