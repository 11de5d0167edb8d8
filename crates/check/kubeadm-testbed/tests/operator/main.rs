//! Acceptance tests for the operator and the runbooks, on hosts that run an unmodified kubelet.
//!
//! The tests use only the runbooks' `kubectl` commands, `etcdctl`, and the hosts' files. Meanwhile,
//! clients write Secrets and read them back from every API server.
//!
//! Each test runs several scenarios on one cluster, because startup is slow.
//! `bash .ci/test operator` runs all tests.
//!
//! The scripts in `.ci` and the documents select tests by module name or by the first words of the
//! test name, such as `one_host` and `helm_chart`, so those names must stay unique.

mod archive;
mod chart;
mod encryption;
mod faults;
mod fixture;
mod insight;
mod prediction;
mod recovery;
mod rollout;
mod single_host;

use fixture::{OperatorFixture, OperatorMode};
use mainstay_kubeadm_testbed::InitialEtcd;
use mainstay_testing::{UpstreamBinary, require_upstream_binary};

#[test]
#[ignore = "needs one kubeadm host for several minutes; run .ci/test operator"]
fn one_host_cluster_survives_migration_restore_and_reboot() {
    let upstream_binary = require_upstream_binary(UpstreamBinary::Etcd35);
    let initial_etcd = InitialEtcd::Upstream(upstream_binary);
    let mut fixture = OperatorFixture::start_with(1, &initial_etcd, OperatorMode::Undisturbed);

    fixture.run_scenario("19 migration from upstream etcd", single_host::switch_to_mainstay);
    fixture.run_scenario("20 restore and upgrade", single_host::restore_and_upgrade);
    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario("2 redeployment of etcd", rollout::redeploy_etcd);
    fixture.run_scenario("21 invalid flag", rollout::reject_unknown_flag);
    fixture.run_scenario("26 reboot", single_host::reboot);
    fixture
        .run_scenario("22 restore to another directory", single_host::restore_to_other_directory);
    fixture.run_scenario("27 enabling the archive", archive::enable_archive);
    fixture.run_scenario("28 undoing a namespace deletion", archive::undo_namespace_deletion);
    fixture.run_scenario("29 point-in-time restore", |fixture| {
        archive::restore_to_time(fixture, |_| {})
    });
    fixture.run_scenario("34 manifest without the archive volume", archive::lose_archive_volume);
    fixture.run_scenario("30 disabling the archive", archive::disable_archive);
    fixture.run_scenario("23 rollback to upstream etcd", single_host::switch_to_upstream);
    fixture.run_scenario("24 new cluster on a reset host", single_host::reset_host);
    fixture.finish();
}

#[test]
#[ignore = "needs one kubeadm host for several minutes; run .ci/test operator"]
fn archive_without_operator_can_undo_deletion_and_survives_kubeadm_upgrade() {
    let mut fixture =
        OperatorFixture::start_with(1, &InitialEtcd::Mainstay, OperatorMode::Undisturbed);

    fixture.run_scenario("32 manual archive setup", archive::enable_archive_manually);
    fixture.run_scenario("28 undoing a namespace deletion", archive::undo_namespace_deletion);
    fixture.run_scenario("33 upgrade with the patch", archive::upgrade_with_kubeadm_patch);
    fixture.run_scenario("37 restore to a time without the operator", archive::restore_by_guide);
    fixture.run_scenario("38 S3 and an upgrade without the patch", archive::move_to_s3_and_upgrade);
    fixture
        .run_scenario("39 the operator leaves it alone", archive::install_operator_beside_archive);
    fixture.finish();
}

#[test]
#[ignore = "needs one kubeadm host for several minutes; run .ci/test operator"]
fn objects_of_kubernetes_decode_to_same_json_as_api_server_returns() {
    let mut fixture =
        OperatorFixture::start_with(1, &InitialEtcd::Mainstay, OperatorMode::Undisturbed);

    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario("31 every object is decoded", insight::compare_decoded_objects);
    fixture.finish();
}

#[test]
#[ignore = "needs one kubeadm host for several minutes; run .ci/test operator"]
fn summary_of_restore_predicts_what_kubernetes_does() {
    let mut fixture =
        OperatorFixture::start_with(1, &InitialEtcd::Mainstay, OperatorMode::Undisturbed);

    fixture.run_scenario("40 predicted restore", prediction::restore_after_changes);
    fixture.finish();
}

#[test]
#[ignore = "needs one kubeadm host for several minutes; run .ci/test operator"]
fn going_back_after_restore_from_before_encryption_brings_keys_back() {
    let mut fixture =
        OperatorFixture::start_with(1, &InitialEtcd::Mainstay, OperatorMode::Undisturbed);

    fixture.testbed.hosts[0].run(&format!("{} /root/etcd.db", single_host::BACKUP_COMMAND));
    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario(
        "35 restore and go back",
        encryption::restore_unencrypted_snapshot_and_go_back,
    );
    fixture.finish();
}

#[test]
#[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
fn three_hosts_survive_rollout_encryption_and_restore() {
    let mut fixture = OperatorFixture::start(OperatorMode::Undisturbed);
    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario("2 redeployment of etcd", rollout::redeploy_etcd);
    fixture.run_scenario("25 defragmentation", rollout::defragment);
    fixture.run_scenario("4 encryption", encryption::enable_encryption);
    fixture.run_scenario("16 scheduled backups", recovery::run_scheduled_backups);
    fixture.run_scenario("9 restore, until the API servers are back", |fixture| {
        recovery::run_restore_runbook(fixture, 2)
    });
    fixture.finish();
}

#[test]
#[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
fn three_nodes_without_operator_go_back_after_restore() {
    let mut fixture = OperatorFixture::start(OperatorMode::Undisturbed);
    fixture.run_scenario("36 restore and go back by hand", recovery::restore_and_go_back_by_hand);
    fixture.finish();
}

#[test]
#[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
fn archive_and_keys_allow_restore_to_time_before_key_rotation() {
    let mut fixture = OperatorFixture::start(OperatorMode::Undisturbed);
    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario("27 enabling the archive", archive::enable_archive);
    fixture.run_scenario("4 encryption", encryption::enable_encryption);
    fixture.run_scenario("29 restore to before two rotations", |fixture| {
        archive::restore_to_time(fixture, encryption::rotate_key_on_request)
    });
    fixture.finish();
}

fn run_rollout_and_fault_scenarios(operator_mode: OperatorMode) {
    let mut fixture = OperatorFixture::start(operator_mode);
    fixture.run_scenario("15 unsupported clusters", faults::check_unsupported_clusters);
    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario("2 redeployment of etcd", rollout::redeploy_etcd);
    fixture.run_scenario("12 revision that cannot start", rollout::revert_failed_revision);
    fixture.run_scenario("11 member down, node cordoned", faults::check_rollout_waits_for_nodes);
    fixture.run_scenario("3 redeployment of everything", rollout::redeploy_all);
    fixture.run_scenario("14 no quorum, host cut off", faults::check_outages_change_no_files);
    fixture.finish();
}

fn run_encryption_and_recovery_scenarios(operator_mode: OperatorMode) {
    let mut fixture = OperatorFixture::start(operator_mode);
    fixture.run_scenario("1 installation", rollout::install_operator);
    fixture.run_scenario("4 encryption", encryption::enable_encryption);
    fixture.run_scenario(
        "8 manifest regenerated by kubeadm",
        encryption::regenerate_manifest_with_kubeadm,
    );
    recovery::take_manual_backup(&fixture);
    fixture.run_scenario("6 key rotation on request", encryption::rotate_key_on_request);
    fixture.run_scenario("9 restore", |fixture| recovery::run_restore_runbook(fixture, 4));
    fixture.run_scenario("10 lost host", recovery::replace_host);
    fixture.run_scenario("7 decryption", encryption::disable_encryption);
    fixture.run_scenario("18 removal of the operator", rollout::remove_operator);
    fixture.finish();
}

fn run_bulk_encryption_scenarios(operator_mode: OperatorMode) {
    let mut fixture = OperatorFixture::start(operator_mode);
    fixture.restarts_immediately = true;
    fixture.run_scenario("1 installation", rollout::install_operator);
    recovery::take_manual_backup(&fixture);
    fixture.run_scenario("5 encryption of 10,000 Secrets", encryption::encrypt_many_secrets);
    fixture.run_scenario("6 scheduled key rotation", encryption::rotate_key_on_schedule);
    fixture.run_scenario("17 deleted keyring", encryption::delete_keyring_object);
    fixture.run_scenario("9 restore from before the encryption", |fixture| {
        recovery::run_restore_runbook(fixture, 2)
    });
    fixture.finish();
}

mod rollouts_and_faults_undisturbed {
    #[test]
    #[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
    fn static_pod_rollouts_lose_no_writes_despite_host_faults() {
        crate::run_rollout_and_fault_scenarios(crate::OperatorMode::Undisturbed);
    }
}

mod rollouts_and_faults_killed {
    #[test]
    #[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
    fn static_pod_rollouts_lose_no_writes_despite_operator_crashes() {
        crate::run_rollout_and_fault_scenarios(crate::OperatorMode::Killed);
    }
}

mod keys_and_recovery_undisturbed {
    #[test]
    #[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
    fn secrets_stay_readable_across_key_rotation_and_restore() {
        crate::run_encryption_and_recovery_scenarios(crate::OperatorMode::Undisturbed);
    }
}

mod keys_and_recovery_killed {
    #[test]
    #[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
    fn secrets_stay_readable_when_operator_crashes_during_key_rotation_and_restore() {
        crate::run_encryption_and_recovery_scenarios(crate::OperatorMode::Killed);
    }
}

#[test]
#[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
fn many_secrets_are_encrypted_and_stay_readable() {
    run_bulk_encryption_scenarios(OperatorMode::Undisturbed);
}

#[test]
#[ignore = "needs three kubeadm hosts for many minutes; run .ci/test operator"]
fn many_secrets_are_encrypted_despite_crash_after_every_operator_step() {
    run_bulk_encryption_scenarios(OperatorMode::Killed);
}

#[test]
#[ignore = "needs one kubeadm host for many minutes; run .ci/test operator"]
fn helm_chart_keeps_writes_across_resize_upgrade_and_restore() {
    let host = chart::HelmHost::start();
    host.run_scenario("installation", chart::install_chart);
    host.run_scenario("a deleted volume", chart::replace_deleted_volume);
    host.run_scenario(
        "3, 5, 3, 1 and 3 members, and all pods killed meanwhile",
        chart::resize_cluster,
    );
    host.run_scenario("zero replicas and back", chart::scale_to_zero_and_back);
    host.run_scenario("all disks missing", chart::restart_with_missing_disks);
    host.run_scenario("upgrade", chart::upgrade_release);
    host.run_scenario("upgrade with a member down", chart::upgrade_with_member_down);
    host.run_scenario("two volumes lost, and their pods unschedulable", chart::recover_lost_quorum);
    host.run_scenario("restore from the archive", chart::restore_archive);
    host.run_scenario("restore from a snapshot, with TLS and a password", chart::restore_snapshot);
    host.run_scenario("rollback after a password change", chart::roll_back_after_password_change);
}

#[test]
#[ignore = "needs one kubeadm host for many minutes; run .ci/test operator"]
fn helm_chart_replaces_bitnami_and_can_be_rendered_repeatedly() {
    let host = chart::HelmHost::start();
    host.run_scenario("a parent chart, from Bitnami's version 8", chart::migrate_parent_chart);
    host.run_scenario("larger volumes", chart::grow_volumes);
    host.run_scenario("from Bitnami's version 12 and back", chart::migrate_from_bitnami);
    host.run_scenario("helm template twice, without persistence", chart::apply_template_twice);
}
