//! Acceptance tests for the operator and the runbooks, on hosts that run an unmodified kubelet.
//!
//! The tests use only the runbooks' `kubectl` commands, `etcdctl`, and the hosts' files. Meanwhile,
//! clients write Secrets and read them back from every API server.
//!
//! Each test runs several scenarios on one cluster, because startup is slow. The scenarios are
//! numbered as in `docs/operator.md`. `cargo xtask test --operator` runs all tests.
//!
//! The scripts in `.ci` and the documents select tests by the first words of their names, such as
//! `one_host` and `helm_chart`, so those words must stay unique.

mod archive;
mod chart;
mod encryption;
mod faults;
mod fixture;
mod insight;
mod recovery;
mod rollout;
mod single_host;

use fixture::{OperatorFixture, OperatorMode};
use mainstay_kubeadm_testbed::InitialEtcd;
use mainstay_testing::{UpstreamBinary, find_upstream_binary};

#[test]
#[ignore = "soak: a host for some minutes; .ci/run runs it"]
fn one_host_survives_migration_restore_and_reboot() {
    let Some(upstream_binary) = find_upstream_binary(UpstreamBinary::Etcd) else { return };
    let initial_etcd = InitialEtcd::Upstream(upstream_binary);
    let Some(mut fixture) =
        OperatorFixture::start_with(1, &initial_etcd, OperatorMode::Undisturbed)
    else {
        return;
    };

    fixture.run("19 swap from upstream etcd", single_host::switch_to_mainstay);
    fixture.run("20 restore and upgrade", single_host::restore);
    fixture.run("1 installation", rollout::install);
    fixture.run("2 redeployment of etcd", rollout::redeploy_etcd);
    fixture.run("21 wrong flag", rollout::reject_unknown_flag);
    fixture.run("26 reboot", single_host::reboot);
    fixture.run("22 restore to another directory", single_host::restore_to_other_directory);
    fixture.run("27 archive by one patch", archive::enable_archive);
    fixture.run("28 undo of a namespace", archive::undo_namespace_deletion);
    fixture.run("29 restore to a second", |fixture| archive::restore_to_time(fixture, |_| {}));
    fixture.run("34 manifest without the volume", archive::lose_volume);
    fixture.run("30 end of the archive", archive::disable_archive);
    fixture.run("23 way back to upstream etcd", single_host::switch_to_upstream);
    fixture.run("24 new cluster on a reset host", single_host::reset_host);
    fixture.finish();
}

#[test]
#[ignore = "soak: a host for some minutes"]
fn archive_without_operator_supports_undo_and_upgrade() {
    let Some(mut fixture) =
        OperatorFixture::start_with(1, &InitialEtcd::Mainstay, OperatorMode::Undisturbed)
    else {
        return;
    };

    fixture.run("32 archive by the commands of the document", archive::enable_archive_manually);
    fixture.run("28 undo of a namespace", archive::undo_namespace_deletion);
    fixture.run("33 upgrade with the patch", archive::upgrade_with_patch);
    fixture.finish();
}

#[test]
#[ignore = "soak: a host for some minutes"]
fn objects_of_kubernetes_decode_to_api_server_json() {
    let Some(mut fixture) =
        OperatorFixture::start_with(1, &InitialEtcd::Mainstay, OperatorMode::Undisturbed)
    else {
        return;
    };

    fixture.run("1 installation", rollout::install);
    fixture.run("31 every object is decoded", insight::compare_decoded_objects);
    fixture.finish();
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn three_hosts_survive_rollout_encryption_and_restore() {
    let Some(mut fixture) = OperatorFixture::start(OperatorMode::Undisturbed) else { return };
    fixture.run("1 installation", rollout::install);
    fixture.run("2 redeployment of etcd", rollout::redeploy_etcd);
    fixture.run("25 defragmentation", rollout::defragment);
    fixture.run("4 encryption", encryption::enable_encryption);
    fixture.run("16 scheduled backups", recovery::run_scheduled_backups);
    fixture
        .run("9 restore, until the API servers are back", |fixture| recovery::restore(fixture, 2));
    fixture.finish();
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn archive_and_keys_restore_state_before_key_rotation() {
    let Some(mut fixture) = OperatorFixture::start(OperatorMode::Undisturbed) else { return };
    fixture.run("1 installation", rollout::install);
    fixture.run("27 archive by one patch", archive::enable_archive);
    fixture.run("4 encryption", encryption::enable_encryption);
    fixture.run("29 restore to before two rotations", |fixture| {
        archive::restore_to_time(fixture, encryption::rotate_by_reason)
    });
    fixture.finish();
}

fn run_rollouts_and_faults(operator_mode: OperatorMode) {
    let Some(mut fixture) = OperatorFixture::start(operator_mode) else { return };
    fixture.run("15 refusals", faults::check_unsupported_clusters);
    fixture.run("1 installation", rollout::install);
    fixture.run("2 redeployment of etcd", rollout::redeploy_etcd);
    fixture.run("12 revision that cannot start", rollout::revert_failed_revision);
    fixture.run("11 member down, node cordoned", faults::check_rollout_waits_for_nodes);
    fixture.run("3 redeployment of everything", rollout::redeploy_all);
    fixture.run("14 no quorum, host cut off", faults::check_outages_change_no_files);
    fixture.finish();
}

fn run_keys_and_recovery(operator_mode: OperatorMode) {
    let Some(mut fixture) = OperatorFixture::start(operator_mode) else { return };
    fixture.run("1 installation", rollout::install);
    fixture.run("4 encryption", encryption::enable_encryption);
    fixture.run("8 manifest of kubeadm", encryption::regenerate_manifest_with_kubeadm);
    recovery::back_up(&fixture);
    fixture.run("6 rotation by reason", encryption::rotate_by_reason);
    fixture.run("9 restore", |fixture| recovery::restore(fixture, 4));
    fixture.run("10 lost host", recovery::replace_host);
    fixture.run("7 decryption", encryption::disable_encryption);
    fixture.run("18 removal of the operator", rollout::remove_operator);
    fixture.finish();
}

fn run_many_secrets(operator_mode: OperatorMode) {
    let Some(mut fixture) = OperatorFixture::start(operator_mode) else { return };
    fixture.restarts_immediately = true;
    fixture.run("1 installation", rollout::install);
    recovery::back_up(&fixture);
    fixture.run("5 encryption of 10,000 Secrets", encryption::encrypt_many_secrets);
    fixture.run("6 rotation by time", encryption::rotate_by_time);
    fixture.run("17 deleted keyring", encryption::lose_keyring);
    fixture.run("9 restore from before the encryption", |fixture| recovery::restore(fixture, 2));
    fixture.finish();
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn rollouts_and_faults_undisturbed_operator_loses_no_writes() {
    run_rollouts_and_faults(OperatorMode::Undisturbed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn rollouts_and_faults_killed_operator_loses_no_writes() {
    run_rollouts_and_faults(OperatorMode::Killed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn keys_and_recovery_undisturbed_operator_keeps_secrets_readable() {
    run_keys_and_recovery(OperatorMode::Undisturbed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn keys_and_recovery_killed_operator_keeps_secrets_readable() {
    run_keys_and_recovery(OperatorMode::Killed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn many_secrets_undisturbed_operator_completes_encryption() {
    run_many_secrets(OperatorMode::Undisturbed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn many_secrets_killed_operator_completes_encryption() {
    run_many_secrets(OperatorMode::Killed);
}

#[test]
#[ignore = "soak: a host for many minutes"]
fn helm_chart_keeps_writes_across_resize_upgrade_and_restore() {
    let Some(host) = chart::HelmHost::start() else { return };
    host.run("installation", chart::install);
    host.run("a deleted volume", chart::lose_volume);
    host.run("3, 5, 3, 1 and 3 members, and all pods killed meanwhile", chart::resize);
    host.run("zero replicas and back", chart::stop_and_start);
    host.run("upgrade", chart::upgrade);
    host.run("two volumes lost at once", chart::lose_quorum);
    host.run("restore from the archive", chart::restore_archive);
    host.run("restore from a snapshot, with TLS and a password", chart::restore_snapshot);
    host.run("from Bitnami's layout and back", chart::migrate_from_bitnami);
}
