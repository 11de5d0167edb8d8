//! Checks the supervisor's decisions in every reachable state of a model.
//! `docs/design/hosts.md` states the bounds, and what is assumed.

mod model;
mod world;

use mainstay_operator_plan::supervisor::{
    ClusterHistory, PeerHostState, SupervisedMember, SupervisorRequest, SupervisorStep,
    SupervisorView, SupervisorWaitReason, VolumeState, next_step,
};
use mainstay_testing::{gate_or_soak, is_soak};
use stateright::report::WriteReporter;
use stateright::{Checker as _, HasDiscoveries, Model as _};

use model::{
    NO_SECOND_CLUSTER, ONLY_COPY_IS_KEPT, QUORUM_IS_KEPT, REMOVAL_IS_FINAL, SupervisorModel,
    WAY_OUT_IS_NAMED,
};

const PLAIN_HOSTS: SupervisorModel =
    SupervisorModel { is_pod: false, host_count: 3, faults_max: 3, planted_bug: |_| {} };
const PODS: SupervisorModel = SupervisorModel { is_pod: true, ..PLAIN_HOSTS };

fn check(model: SupervisorModel) {
    let builder = model.checker().finish_when(HasDiscoveries::AnyFailures);
    // Three faults take many minutes and 5 GB, so use all processors, and show the progress.
    let checker = if is_soak() {
        let thread_count = std::thread::available_parallelism().map_or(1, usize::from);
        let checker = builder.threads(thread_count).spawn_bfs();
        checker.report(&mut WriteReporter::new(&mut std::io::stderr())).join()
    } else {
        builder.spawn_bfs().join()
    };
    checker.assert_properties();
    eprintln!("checked {} states", checker.unique_state_count());
}

#[test]
fn three_plain_hosts_satisfy_all_properties() {
    check(SupervisorModel { faults_max: gate_or_soak(2, 3), ..PLAIN_HOSTS });
}

#[test]
fn three_pods_satisfy_all_properties() {
    check(SupervisorModel { faults_max: gate_or_soak(2, 3), ..PODS });
}

#[test]
fn five_pods_satisfy_all_properties() {
    check(SupervisorModel { host_count: 5, faults_max: 1, ..PODS });
}

fn assert_detected(model: SupervisorModel, property: &'static str, bug: fn(&mut SupervisorView)) {
    let checker = SupervisorModel { planted_bug: bug, ..model }.checker();
    let checker = checker.finish_when(HasDiscoveries::AnyOf([property].into())).spawn_bfs().join();
    checker.assert_any_discovery(property);
}

fn replace_peer_state(view: &mut SupervisorView, actual: PeerHostState, reported: PeerHostState) {
    for state in view.peers.iter_mut().filter(|state| **state == actual) {
        *state = reported;
    }
}

#[test]
fn model_detects_plain_host_that_acts_without_request() {
    assert_detected(PLAIN_HOSTS, NO_SECOND_CLUSTER, |view| view.is_pod = true);
    assert_detected(PLAIN_HOSTS, REMOVAL_IS_FINAL, |view| view.is_pod = true);
}

#[test]
fn model_detects_forged_report_of_empty_volume() {
    assert_detected(PODS, NO_SECOND_CLUSTER, |view| {
        replace_peer_state(view, PeerHostState::Unknown, PeerHostState::New);
    });
}

#[test]
fn model_detects_pod_that_ignores_recoveries() {
    assert_detected(SupervisorModel { faults_max: 2, ..PODS }, ONLY_COPY_IS_KEPT, |view| {
        for history in view.volume_history.iter_mut().chain(&mut view.quorum) {
            history.epoch = 0;
        }
    });
}

#[test]
fn model_detects_unusable_host_that_does_not_report() {
    assert_detected(PLAIN_HOSTS, WAY_OUT_IS_NAMED, |view| {
        replace_peer_state(view, PeerHostState::Unusable, PeerHostState::Unknown);
    });
}

#[test]
fn model_detects_dead_member_that_looks_healthy() {
    assert_detected(SupervisorModel { faults_max: 2, ..PODS }, QUORUM_IS_KEPT, |view| {
        if view.is_leader {
            replace_peer_state(view, PeerHostState::Unknown, PeerHostState::Serving);
        }
    });
}

// The remaining tests cover wrong settings and moved members, which the model lacks.

/// Returns the view of the first of three plain hosts. If `members` is empty, there is no quorum.
fn build_view(volume: VolumeState, members: &[(u64, Option<usize>)]) -> SupervisorView {
    let history = ClusterHistory { cluster_id: 1, epoch: 0 };
    SupervisorView {
        local_host: 0,
        volume,
        volume_history: Some(history),
        is_pod: false,
        expects_existing_cluster: false,
        request: None,
        desired_size: Some(3),
        peers: vec![PeerHostState::New; 3],
        quorum: (!members.is_empty()).then_some(history),
        members: members
            .iter()
            .map(|&(id, host)| SupervisedMember { id, host, is_learner: false })
            .collect(),
        is_leader: false,
    }
}

#[test]
fn initial_cluster_state_existing_prevents_bootstrap() {
    let mut view = build_view(VolumeState::New, &[]);
    view.request = Some(SupervisorRequest::Create);
    assert_eq!(next_step(&view), SupervisorStep::Bootstrap);

    view.expects_existing_cluster = true;
    assert_eq!(next_step(&view), SupervisorStep::Wait(SupervisorWaitReason::NoUsableData));
}

#[test]
fn member_from_other_address_starts_only_if_cluster_lists_it_at_this_host() {
    let plan = |host| next_step(&build_view(VolumeState::OtherAddress(7), &[(7, host)]));
    assert_eq!(plan(Some(0)), SupervisorStep::Start);
    assert_eq!(plan(None), SupervisorStep::Wait(SupervisorWaitReason::ListedElsewhere(7)));
    assert_eq!(plan(Some(1)), SupervisorStep::Wait(SupervisorWaitReason::NotListed));
}

#[test]
fn only_host_with_newest_copied_volume_offers_restore() {
    let mut view = build_view(VolumeState::OtherAddress(7), &[]);
    view.peers[0] = PeerHostState::OtherAddress(5);
    for (last_peer, reason) in [
        (PeerHostState::OtherAddress(5), SupervisorWaitReason::RestoreHere),
        (PeerHostState::OtherAddress(6), SupervisorWaitReason::RestoreOn(2)),
        (PeerHostState::Unknown, SupervisorWaitReason::MayHoldData(vec![2])),
    ] {
        view.peers[2] = last_peer;
        assert_eq!(next_step(&view), SupervisorStep::Wait(reason));
    }
}

#[test]
fn survivor_offers_recovery_only_if_every_voter_is_accounted_for() {
    let mut view = build_view(VolumeState::Member(7), &[(7, Some(0)), (8, Some(1)), (9, Some(2))]);
    view.quorum = None;
    let survivor = PeerHostState::Survivor { member: Some(view.members[0]), log_end: (1, 1) };
    view.peers = vec![survivor, PeerHostState::Absent, PeerHostState::Discarded];
    let offer = SupervisorWaitReason::QuorumLost(vec![1, 2]);
    assert_eq!(next_step(&view), SupervisorStep::Wait(offer));

    view.members.push(SupervisedMember { id: 10, host: None, is_learner: false });
    assert_eq!(next_step(&view), SupervisorStep::Wait(SupervisorWaitReason::NoQuorum(Vec::new())));
}

#[test]
fn empty_host_does_not_replace_member_that_serves_at_its_address() {
    let mut view = build_view(VolumeState::New, &[(7, Some(0))]);
    view.request = Some(SupervisorRequest::Join);
    assert_eq!(next_step(&view), SupervisorStep::Join { old_member_id: Some(7) });

    view.peers[0] = PeerHostState::Serving;
    assert_eq!(next_step(&view), SupervisorStep::Wait(SupervisorWaitReason::AddressInUse));
}
