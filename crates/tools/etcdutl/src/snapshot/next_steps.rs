//! Tells what is left to do after a restore.

use std::path::Path;

use mainstay_snapshot_file::Restored;

use crate::Context;

/// The manifest by which a kubeadm host is known.
const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
/// kubeadm's data directory, unless its configuration has another one.
const KUBEADM_DATA_DIR: &str = "/var/lib/etcd";

const ANY_HOST: &str = "\
The snapshot is restored, but no member uses it yet:
  1. Stop all members. Under Kubernetes, stop all API servers too: their caches keep the old objects.
  2. Move the old data aside, and start etcd on the restored directory.";

const NOT_RAISED: &str = "\
The revision moves back to that of the snapshot, and watchers miss changes until it has caught up.
Under Kubernetes, new pods stay Pending until the kubelets are restarted. To avoid this, restore with
--bump-revision and --mark-compacted.";

/// Warns of an alarm. On a terminal, also prints the steps that put the restored data to use.
pub(super) fn print(run: &mut Context<'_>, data_dir: &Path, restored: &Restored) {
    if let Some(alarm) = restored.alarm {
        run.print_error(&format!(
            "warning: the snapshot has a {} alarm, so the restored member will reject writes: \
             fix the cause, then run `etcdctl alarm disarm`",
            alarm.as_str_name()
        ));
    }
    if !run.is_on_terminal() {
        return;
    }
    let is_kubeadm = matches!(run.disk.metadata(Path::new(MANIFEST)), Ok(Some(_)));
    let steps = if is_kubeadm && data_dir != Path::new(KUBEADM_DATA_DIR) {
        under_kubeadm(data_dir)
    } else {
        ANY_HOST.to_owned()
    };
    run.print_error(&format!("\n{steps}"));
    if restored.bumped.is_none() {
        run.print_error(&format!("\n{NOT_RAISED}"));
    }
}

fn under_kubeadm(data_dir: &Path) -> String {
    let restored = data_dir.display();
    format!(
        "\
The snapshot is restored, but no member uses it yet. A new hostPath in etcd.yaml is not enough:
the next `kubeadm upgrade` would silently revert to the old data in {KUBEADM_DATA_DIR}.
  1. On all control plane hosts, move etcd.yaml and kube-apiserver.yaml out of
     /etc/kubernetes/manifests, and wait until both processes have exited.
  2. mv -T {KUBEADM_DATA_DIR}/member {KUBEADM_DATA_DIR}-backup-$(date +%s)
  3. mv -T {restored}/member {KUBEADM_DATA_DIR}/member
  4. Put both manifests of this host back. Do not start other members on their old data.
kubeadm-restore.sh takes a snapshot file and performs these steps on one host (docs/kubeadm.md)."
    )
}
