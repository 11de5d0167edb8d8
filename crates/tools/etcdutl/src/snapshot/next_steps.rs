//! Explains to the user which steps remain after a restore.

use std::path::Path;

use mainstay_snapshot_file::{RestoreSummary, describe_unraised_revision};

use crate::EtcdutlContext;

/// Either path identifies a kubeadm host. The manifest is often moved away for a restore, and
/// etcd's pod sees only the certificates.
const KUBEADM_PATHS: [&str; 2] =
    ["/etc/kubernetes/manifests/etcd.yaml", "/etc/kubernetes/pki/etcd"];
/// The data directory that kubeadm uses by default.
const KUBEADM_DATA_DIR: &str = "/var/lib/etcd";

const GENERIC_STEPS: &str = "\
The snapshot is restored, but no member uses it yet:
  1. Stop all members. Under Kubernetes, stop all API servers too: their caches keep the old objects.
  2. Move the old data aside, and start etcd on the restored directory.";

const OLD_MEMBERS_WARNING: &str = "\
warning: the restored cluster reuses the IDs of the old one, so a member that still has its old data \
could rejoin it and undo the restore. To prevent this, restore all members with a new \
--initial-cluster-token";

pub(super) fn is_kubeadm_host(context: &EtcdutlContext<'_>) -> bool {
    KUBEADM_PATHS.iter().any(|path| matches!(context.disk.metadata(Path::new(path)), Ok(Some(_))))
}

/// Warns about alarms, old members and watchers. On a terminal, also explains how to use the
/// restored data.
pub(super) fn print_advice(
    context: &mut EtcdutlContext<'_>,
    data_dir: &Path,
    summary: &RestoreSummary,
) {
    if let Some(alarm) = summary.alarm {
        context.print_error(&format!(
            "warning: the snapshot has a {} alarm, so the restored member will reject writes: \
             fix the cause, then run `etcdctl alarm disarm`",
            alarm.as_str_name()
        ));
    }
    if summary.may_accept_old_members {
        context.print_error(OLD_MEMBERS_WARNING);
    }
    if summary.bumped_revision.is_none() {
        context.print_error(&format!(
            "warning: {}. To avoid this, restore with --bump-revision and --mark-compacted",
            describe_unraised_revision(summary.latest_revision.main)
        ));
    }
    if !context.is_on_terminal() {
        return;
    }

    let steps = if is_kubeadm_host(context) && data_dir != Path::new(KUBEADM_DATA_DIR) {
        format_kubeadm_steps()
    } else {
        GENERIC_STEPS.to_owned()
    };
    context.print_error(&format!("\n{steps}"));
}

fn format_kubeadm_steps() -> String {
    format!(
        "\
The snapshot is restored, but no member uses it yet. A new hostPath in etcd.yaml is not enough:
the next `kubeadm upgrade` would silently revert to the old data in {KUBEADM_DATA_DIR}.
`cluster-restore.sh SNAPSHOT` restores to that directory, and can be undone
(docs/kubernetes/kubeadm.md)."
    )
}
