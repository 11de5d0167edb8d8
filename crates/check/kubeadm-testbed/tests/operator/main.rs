//! Acceptance tests of the operator and the runbooks, on hosts with the real kubelet.
//!
//! The tests use only `kubectl` with the commands of the runbooks, `etcdctl`, and files of the
//! hosts. In all of them clients write Secrets and read them back from every API server.
//!
//! A test runs several scenarios on one cluster, because a start takes long. The numbers are those
//! of `docs/operator.md`. `cargo xtask test --operator` runs all tests.

mod archive;
mod chart;
mod encryption;
mod faults;
mod insight;
mod kit;
mod recovery;
mod rollout;
mod single;

use kit::{Operators, Scenario};
use mainstay_kubeadm_testbed::Members;
use mainstay_testing::{RealProgram, real_program};

#[test]
#[ignore = "soak: a host for some minutes; .ci/run runs it"]
fn one_host() {
    let Some(go) = real_program(RealProgram::Etcd) else { return };
    let members = Members::Go(go);
    let Some(mut test) = Scenario::start_with(1, &members, Operators::Undisturbed) else { return };
    test.run("19 swap from upstream etcd", single::swap);
    test.run("20 restore and upgrade", single::restore);
    test.run("1 installation", rollout::install);
    test.run("2 redeployment of etcd", rollout::redeploy_etcd);
    test.run("21 wrong flag", rollout::refuse_flag);
    test.run("26 reboot", single::reboot);
    test.run("22 restore to another directory", single::short_restore);
    test.run("27 archive by one patch", archive::turn_on);
    test.run("28 undo of a namespace", archive::undo);
    test.run("29 restore to a second", |test| archive::restore(test, |_| {}));
    test.run("34 manifest without the volume", archive::lose_volume);
    test.run("30 end of the archive", archive::turn_off);
    test.run("23 way back to upstream etcd", single::go_back);
    test.run("24 new cluster on a reset host", single::reset);
    test.end();
}

#[test]
#[ignore = "soak: a host for some minutes"]
fn archive_without_operator() {
    let Some(mut test) = Scenario::start_with(1, &Members::Ours, Operators::Undisturbed) else {
        return;
    };
    test.run("32 archive by the commands of the document", archive::turn_on_by_hand);
    test.run("28 undo of a namespace", archive::undo);
    test.run("33 upgrade with the patch", archive::upgrade_with_patch);
    test.end();
}

#[test]
#[ignore = "soak: a host for some minutes"]
fn objects_of_kubernetes() {
    let Some(mut test) = Scenario::start_with(1, &Members::Ours, Operators::Undisturbed) else {
        return;
    };
    test.run("1 installation", rollout::install);
    test.run("31 every object is decoded", insight::every_object_is_what_the_api_server_returns);
    test.end();
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn three_hosts() {
    let Some(mut test) = Scenario::start(Operators::Undisturbed) else { return };
    test.run("1 installation", rollout::install);
    test.run("2 redeployment of etcd", rollout::redeploy_etcd);
    test.run("25 defragmentation", rollout::defragment);
    test.run("4 encryption", encryption::encrypt);
    test.run("16 scheduled backups", recovery::scheduled_backups);
    test.run("9 restore, until the API servers are back", |test| recovery::restore(test, 2));
    test.end();
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn archive_and_keys() {
    let Some(mut test) = Scenario::start(Operators::Undisturbed) else { return };
    test.run("1 installation", rollout::install);
    test.run("27 archive by one patch", archive::turn_on);
    test.run("4 encryption", encryption::encrypt);
    test.run("29 restore to before two rotations", |test| {
        archive::restore(test, encryption::rotate_by_reason)
    });
    test.end();
}

fn rollouts_and_faults(operators: Operators) {
    let Some(mut test) = Scenario::start(operators) else { return };
    test.run("15 refusals", faults::refusals);
    test.run("1 installation", rollout::install);
    test.run("2 redeployment of etcd", rollout::redeploy_etcd);
    test.run("12 revision that cannot start", rollout::take_back);
    test.run("11 member down, node cordoned", faults::rollout_waits);
    test.run("3 redeployment of everything", rollout::redeploy_all);
    test.run("14 no quorum, host cut off", faults::files_stay);
    test.end();
}

fn keys_and_recovery(operators: Operators) {
    let Some(mut test) = Scenario::start(operators) else { return };
    test.run("1 installation", rollout::install);
    test.run("4 encryption", encryption::encrypt);
    test.run("8 manifest of kubeadm", encryption::kubeadm_writes_manifest);
    recovery::back_up(&test);
    test.run("6 rotation by reason", encryption::rotate_by_reason);
    test.run("9 restore", |test| recovery::restore(test, 4));
    test.run("10 lost host", recovery::replace_host);
    test.run("7 decryption", encryption::decrypt);
    test.run("18 removal of the operator", rollout::leave);
    test.end();
}

fn many_secrets(operators: Operators) {
    let Some(mut test) = Scenario::start(operators) else { return };
    test.restarts_at_once = true;
    test.run("1 installation", rollout::install);
    recovery::back_up(&test);
    test.run("5 encryption of 10,000 Secrets", encryption::encrypt_many);
    test.run("6 rotation by time", encryption::rotate_by_time);
    test.run("17 deleted keyring", encryption::lose_keyring);
    test.run("9 restore from before the encryption", |test| recovery::restore(test, 2));
    test.end();
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn rollouts_and_faults_undisturbed() {
    rollouts_and_faults(Operators::Undisturbed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn rollouts_and_faults_killed() {
    rollouts_and_faults(Operators::Killed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn keys_and_recovery_undisturbed() {
    keys_and_recovery(Operators::Undisturbed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn keys_and_recovery_killed() {
    keys_and_recovery(Operators::Killed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn many_secrets_undisturbed() {
    many_secrets(Operators::Undisturbed);
}

#[test]
#[ignore = "soak: three hosts for many minutes"]
fn many_secrets_killed() {
    many_secrets(Operators::Killed);
}

#[test]
#[ignore = "soak: a host for many minutes"]
fn helm_chart() {
    let Some(host) = chart::HelmHost::start() else { return };
    host.run("installation", chart::install);
    host.run("a deleted volume", chart::lose_volume);
    host.run("3, 5, 3, 1 and 3 members, and all pods killed meanwhile", chart::resize);
    host.run("zero replicas and back", chart::stop_and_start);
    host.run("upgrade", chart::upgrade);
    host.run("two volumes lost at once", chart::lose_quorum);
    host.run("restore from the archive", chart::restore_archive);
    host.run("restore from a snapshot, with TLS and a password", chart::restore_snapshot);
    host.run("from Bitnami's layout and back", chart::migrate);
}
