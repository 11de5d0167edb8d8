//! Published clients see nothing during a fault that they do not see with upstream etcd.
//!
//! The same programs use a cluster of each implementation, through the same faults. [`session`]
//! says what they do and report. Errors of requests are compared per library, because chance
//! decides which request meets a fault. What happens to watches, leases and locks is compared for
//! each fault, so that etcd's restart does not excuse our stall.

mod library;
mod session;
mod testbed;

use std::collections::{BTreeMap, BTreeSet};

use mainstay_end_to_end::EtcdKind;

use library::{Library, Program};
use session::Symptom;
use testbed::{Endpoints, Fault, Login, Role, Route, Testbed};

/// The intended differences: an error of Mainstay, and the kind of error that upstream etcd has in
/// its place. docs/reference/compatibility.md lists them too.
///
/// The other differences on that page never reach a program, because its library absorbs them.
const INTENDED_DIFFERENCES: [(&str, &str); 1] = [
    // A member that shuts down closes its streams at once. etcd waits for the request timeout, and
    // then drops their connections. Both are `Unavailable`, on which the libraries act.
    ("etcdserver: server stopped", "broken connection"),
];

/// Failures of requests that upstream etcd has shown in this test, but only in some runs.
const RARE_WITH_UPSTREAM: [(Option<Library>, &str); 3] = [
    // The leader must change while the request waits.
    (None, "request timed out, possibly due to previous leader failure"),
    // The request must be sent while the member is down.
    (None, "broken connection"),
    // This library repeats a write that has timed out.
    (Some(Library::Node), "a put was executed twice"),
];

/// How often a fault is repeated with etcd, before a symptom counts as one that it never has.
const CONTROL_REPETITIONS: usize = 2;

const ALL_ROUTES: [Route; 4] = [
    Route::Direct(Endpoints::Faulty),
    Route::Direct(Endpoints::All),
    Route::Proxy(Endpoints::Faulty),
    Route::Proxy(Endpoints::All),
];
const ALL_FAULTS: [Fault; 8] = [
    Fault::ShortStall(Role::Follower),
    Fault::ShortStall(Role::Leader),
    Fault::LongStall(Role::Follower),
    Fault::LongStall(Role::Leader),
    Fault::SlowSyncs,
    Fault::Partition,
    Fault::Restart,
    Fault::HugeDeletion,
];

#[test]
#[ignore = "needs upstream etcd, strace, Go, Node.js, Python and Java"]
fn clients_see_same_symptoms_as_with_upstream() {
    let faults =
        [Fault::ShortStall(Role::Follower), Fault::LongStall(Role::Leader), Fault::Restart];
    let routes = [
        Route::Direct(Endpoints::Faulty),
        Route::Direct(Endpoints::All),
        Route::Proxy(Endpoints::Faulty),
    ];
    compare_with_upstream(Login::None, &routes, &faults);
}

#[test]
#[ignore = "needs upstream etcd, strace, Go, Node.js, Python and Java"]
fn clients_with_password_see_same_symptoms_as_with_upstream() {
    let faults = [Fault::SlowSyncs, Fault::Partition];
    compare_with_upstream(Login::Password, &[Route::Direct(Endpoints::Faulty)], &faults);
}

#[test]
#[ignore = "soak: runs every client through every fault"]
fn soak_clients_see_same_symptoms_as_with_upstream_in_all_faults() {
    compare_with_upstream(Login::None, &ALL_ROUTES, &ALL_FAULTS);
}

#[test]
#[ignore = "soak: runs every client through every fault"]
fn soak_clients_with_password_see_same_symptoms_as_with_upstream_in_all_faults() {
    compare_with_upstream(Login::Password, &ALL_ROUTES, &ALL_FAULTS);
}

/// A symptom of one library, and the circumstances in which it appeared.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Observation {
    fault: Fault,
    library: Library,
    route: Route,
    symptom: Symptom,
}

impl Observation {
    fn is_explained_by(&self, control: &Observation) -> bool {
        // With several endpoints, chance also decides whether a stream is on the faulty member.
        let is_same_case =
            self.fault == control.fault && self.route.is_proxy() == control.route.is_proxy();
        self.library == control.library
            && self.symptom == control.symptom
            && (is_same_case || matches!(self.symptom, Symptom::Request(_)))
    }

    fn is_rare_with_upstream(&self) -> bool {
        let Symptom::Request(text) = &self.symptom else { return false };
        RARE_WITH_UPSTREAM.iter().any(|(library, part)| {
            library.is_none_or(|library| library == self.library) && text.contains(part)
        })
    }
}

fn compare_with_upstream(login: Login, routes: &[Route], faults: &[Fault]) {
    let programs: [Program; 6] = Library::ALL.map(Library::build);
    let run_faults = |kind| {
        let mut testbed = Testbed::start(kind, login, &programs, routes);
        let observations: BTreeSet<_> =
            faults.iter().flat_map(|fault| testbed.run(*fault)).collect();
        print_observations(&format!("{kind:?}"), &observations);
        (testbed, observations)
    };
    let (mut unexplained, (mut control, mut control_observations)) = std::thread::scope(|scope| {
        let control_run = scope.spawn(|| run_faults(EtcdKind::Upstream));
        let (_, observations) = run_faults(EtcdKind::Mainstay);
        (observations, control_run.join().expect("the control runs"))
    });

    for repetition in 0.. {
        unexplained.retain(|ours| {
            let is_in_control =
                control_observations.iter().any(|control| ours.is_explained_by(control));
            !is_in_control && !ours.is_rare_with_upstream()
        });
        if unexplained.is_empty() || repetition == CONTROL_REPETITIONS {
            break;
        }
        let doubtful_faults: BTreeSet<Fault> =
            unexplained.iter().map(|observation| observation.fault).collect();
        eprintln!("repeating {doubtful_faults:?} with upstream etcd");
        control_observations =
            doubtful_faults.into_iter().flat_map(|fault| control.run(fault)).collect();
    }

    print_observations("Only Mainstay", &unexplained);
    assert!(unexplained.is_empty(), "clients see symptoms that they never see with upstream etcd");
}

fn print_observations(title: &str, observations: &BTreeSet<Observation>) {
    let mut routes_by_row: BTreeMap<String, Vec<Route>> = BTreeMap::new();
    for Observation { fault, library, route, symptom } in observations {
        let row = format!("{fault:?}, {library:?}: {symptom:?}");
        routes_by_row.entry(row).or_default().push(*route);
    }
    let rows: Vec<_> =
        routes_by_row.iter().map(|(row, routes)| format!("{row} {routes:?}")).collect();
    eprintln!("== {title}\n{}", rows.join("\n"));
}
