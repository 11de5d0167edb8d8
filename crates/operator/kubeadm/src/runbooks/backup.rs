//! The commands `cluster-backup` and `kubeadm-backup`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use mainstay_invocation::Pod;
use mainstay_local_host::process::{run_to_completion, tool_command};
use mainstay_local_host::terminal::print_line;
use mainstay_restore::{Risk, SavedBackup, save_backup};
use mainstay_user_files::text;

use super::host::{EtcdctlTarget, KUBERNETES_PODS, MANIFESTS_DIR, RESOURCES_DIR, RunbookHost};
use super::{ClusterBackupArgs, KubeadmBackupArgs, resources};
use crate::manifest;
use crate::snapshot_source::{EtcdctlSource, SNAPSHOT_TIMEOUT};

/// Backs up a snapshot and the static pods' resources. On failure, neither file is left on disk.
pub(super) fn run_cluster_backup(
    host: &RunbookHost,
    args: &ClusterBackupArgs,
) -> anyhow::Result<()> {
    let directory = args.directory.components().as_path();
    let is_existing_dir = directory.is_dir();
    let mut created_files = Vec::new();
    let Err(error) = write_backup_files(host, args, directory, &mut created_files) else {
        return Ok(());
    };

    for file in &created_files {
        // The backup may have failed before this file was created.
        let _ = fs::remove_file(file);
    }
    if !is_existing_dir {
        let _ = fs::remove_dir(directory);
    }

    let directory = directory.display();
    Err(anyhow!(
        "{error:#}\nno part of this backup is left in {directory}, and the cluster is unchanged"
    ))
}

/// Writes both files. Each path is added to `created_files` first, so that the caller can clean up.
fn write_backup_files(
    host: &RunbookHost,
    args: &ClusterBackupArgs,
    directory: &Path,
    created_files: &mut Vec<PathBuf>,
) -> anyhow::Result<()> {
    host.require_root("keys and Secrets are read")?;
    let revisions = find_newest_revision_dirs(host)?;
    mainstay_env_os::create_private_directory(directory)
        .with_context(|| directory.display().to_string())?;

    let snapshot = directory.join(format!("snapshot_{}.db", host.timestamp));
    let archive = directory.join(format!("static_kuberesources_{}.tar.gz", host.timestamp));
    for file in [&snapshot, &archive] {
        ensure!(!file.exists(), "{} already exists; try again in a second", file.display());
    }
    let partial_archive = archive.with_extension("gz.part");
    created_files.extend([snapshot.clone(), partial_archive.clone(), archive.clone()]);

    resources::pack_revisions(&host.path(RESOURCES_DIR), &revisions, &partial_archive)
        .context("the resources of the static pods could not be packed; try again")?;
    let member = EtcdctlTarget::for_host(host, &args.endpoint, None);
    save_snapshot(&member, &snapshot, &args.risks.accept)?.print_warnings();

    // OpenShift's runbook shows these lines.
    print_line(format_args!("Snapshot saved at {}", snapshot.display()));
    let mut etcdutl = tool_command("etcdutl");
    etcdutl.args(["snapshot", "status", "-w", "json"]).arg(&snapshot);
    run_to_completion(&mut etcdutl, SNAPSHOT_TIMEOUT)?;

    host.check_not_interrupted()?;
    fs::rename(partial_archive, &archive).with_context(|| archive.display().to_string())?;
    mainstay_env_os::sync_directory_if_supported(directory)?;

    let directory = directory.display();
    print_line(format_args!(
        "snapshot db and kube resources are successfully saved to {directory}"
    ));
    Ok(())
}

/// Returns the name of each static pod's newest revision directory, such as `etcd-pod-3`.
fn find_newest_revision_dirs(host: &RunbookHost) -> anyhow::Result<Vec<String>> {
    let is_kubeadm = host.has_admin_conf();
    ensure!(
        !is_kubeadm || host.has_operator_revisions(),
        "on a kubeadm host this command requires a running operator (docs/kubernetes/operator.md); \
         without the operator, use kubeadm-backup.sh"
    );

    let resources_dir = host.path(RESOURCES_DIR);
    let dir_name = resources_dir.display();
    fs::read_dir(&resources_dir).with_context(|| {
        format!("{dir_name} cannot be read: not a control plane host, or permission denied")
    })?;

    let find_newest_revision_dir = |pod: &str| {
        // Under kubeadm, a restore needs a revision that the operator has marked healthy.
        let name = host
            .newest_revision(pod, is_kubeadm)
            .with_context(|| format!("there is no {dir_name}/{pod}-pod-N"))?;
        ensure!(
            resources_dir.join(&name).join(format!("{pod}-pod.yaml")).is_file(),
            "{dir_name}/{name} has no {pod}-pod.yaml: is a rollout in progress? Try again when it \
             has finished"
        );
        print_line(format_args!("found latest {pod}-pod: {RESOURCES_DIR}/{name}"));
        Ok(name)
    };
    KUBERNETES_PODS.into_iter().chain(["etcd"]).map(find_newest_revision_dir).collect()
}

fn save_snapshot(
    member: &EtcdctlTarget,
    file: &Path,
    accepted: &[Risk],
) -> anyhow::Result<SavedBackup> {
    let build_etcdctl = || member.etcdctl();
    save_backup(&mut [EtcdctlSource::new(&member.endpoint, &build_etcdctl)], file, accepted)
}

/// Saves a snapshot. The endpoint and TLS files default to the values in kubeadm's etcd manifest.
pub(super) fn run_kubeadm_backup(
    host: &RunbookHost,
    args: &KubeadmBackupArgs,
) -> anyhow::Result<()> {
    let saved = resolve_kubeadm_member(host, args)
        .and_then(|member| save_snapshot(&member, &args.file, &args.risks.accept))
        .map_err(|error| anyhow!("{error:#}\nnothing was written"))?;
    saved.print();
    Ok(())
}

fn resolve_kubeadm_member(
    host: &RunbookHost,
    args: &KubeadmBackupArgs,
) -> anyhow::Result<EtcdctlTarget> {
    const ADVICE: &str = "pass --endpoint, --cacert, --cert and --key";
    let tls_overrides = [&args.cacert, &args.cert, &args.key];
    let manifest_path = host.path(MANIFESTS_DIR).join("etcd.yaml");
    let manifest = if args.endpoint.is_some() && tls_overrides.iter().all(|file| file.is_some()) {
        String::new()
    } else {
        let error_context = || format!("{} cannot be read: {ADVICE}", manifest_path.display());
        let manifest = text::read(&manifest_path).with_context(error_context)?;
        Pod::parse(&manifest).with_context(error_context)?;
        manifest
    };

    let endpoint = args
        .endpoint
        .clone()
        .or_else(|| manifest::client_url(&manifest))
        .with_context(|| format!("etcd.yaml has no client URL: {ADVICE}"))?;

    let mut tls_files = EtcdctlTarget::tls_files_from_manifest(host, &manifest);
    for (file, override_path) in tls_files.iter_mut().zip(tls_overrides) {
        if override_path.is_some() {
            file.clone_from(override_path);
        }
    }
    for file in tls_files.iter().flatten() {
        File::open(file).with_context(|| format!("{} cannot be read", file.display()))?;
    }
    Ok(EtcdctlTarget { endpoint, tls: tls_files })
}
