//! One archive of several members.

use std::collections::BTreeSet;
use std::time::Instant;

use mainstay_interop::cluster::{Cluster, Implementation, Load, Plan};
use mainstay_interop::{RealProgram, real_program};
use mainstay_testing::{gate_or_soak, is_soak};

use super::*;

/// Time in which another member has to continue the archive.
const LAG_MAX: Duration = Duration::from_secs(8);

fn active_member(cluster: &mut Cluster) -> usize {
    cluster.eventually("an active member", |cluster| {
        let metrics = |n| cluster.http_get(n, "/metrics").unwrap_or_default();
        (0..3).find(|n| metric(&metrics(*n), "mainstay_archive_active") == Some(1.0))
    })
}

fn start(site: &Site, makes: &[Implementation]) -> Option<Cluster> {
    Plan { ours: site.member_flags(), ..Plan::new("archive", makes) }.start()
}

#[test]
fn another_member_continues_the_timeline_of_a_killed_one() {
    let site = Site::new();
    let mut cluster = start(&site, &[Implementation::Ours; 3]).unwrap();
    site.until_archived(1);
    let load = Load::start(1, &mut cluster, false);
    (0..3).for_each(|n| load.allow_failures(n));
    for _ in 0..gate_or_soak(2, 20) {
        let active = active_member(&mut cluster);
        let killed = Instant::now();
        cluster.nodes[active].kill();
        load.wait_for(&mut cluster, 20);
        let revision =
            cluster.eventually("a leader", |cluster| cluster.linearizable((active + 1) % 3).ok());
        site.until_archived(revision);
        assert!(!is_soak() || killed.elapsed() < LAG_MAX, "{:?}", killed.elapsed());
        cluster.restart(active);
    }
    load.finish(&mut cluster).unwrap();
    let revision = cluster.check_equal_hashes();
    let at = cluster.nodes[0].endpoint();
    assert_eq!(site.until_archived(revision).len(), 1);
    let theirs = json(&ctl(&at, &format!("endpoint hashkv --rev={revision} -w json")));
    assert_eq!(site.hash_at(revision), theirs[0]["HashKV"]["hash"]);

    // A lone member must not take the data of three.
    (0..3).for_each(|n| _ = cluster.stop(n));
    let error =
        run(&mut site.start("lone").command().unwrap(), "--archive-restore=if-empty").unwrap_err();
    assert!(error.contains("the archived cluster has 3 members"), "{error}");
    assert!(!site.path("lone/member").exists());
}

#[test]
fn another_member_continues_while_the_active_one_cannot_reach_the_store() {
    let site = Site::new();
    let mut cluster = start(&site, &[Implementation::Ours; 3]).unwrap();
    site.until_archived(1);
    // Each member reaches the store through a link of its own.
    let link = |n: usize| site.path(&format!("route{n}"));
    for n in 0..3 {
        cluster.stop(n);
        set_link(&link(n), &site.path("store"));
        cluster.spawn(n, &[format!("--archive-url=file://{}", link(n).display())]);
        cluster.wait_healthy(n);
    }
    let load = Load::start(1, &mut cluster, false);
    (0..3).for_each(|n| load.allow_failures(n));
    for _ in 0..gate_or_soak(1, 5) {
        let active = active_member(&mut cluster);
        let cut = Instant::now();
        set_link(&link(active), &link(active));
        load.wait_for(&mut cluster, 20);
        site.until_archived(cluster.eventually("a read", |it| it.linearizable(active).ok()));
        assert!(!is_soak() || cut.elapsed() < LAG_MAX, "{:?}", cut.elapsed());
        set_link(&link(active), &site.path("store"));
    }
    load.finish(&mut cluster).unwrap();
    let revision = cluster.check_equal_hashes();
    assert_eq!(site.until_archived(revision).len(), 1);
    assert_eq!(site.hash_at(revision), hash(&cluster.nodes[0].endpoint()));
}

#[test]
fn exports_of_a_cluster_with_learners_and_alarms_are_restored_by_go_as_it_was() {
    let (site, Some(etcdutl)) = (Site::new(), real_program(RealProgram::Etcdutl)) else { return };
    let plan = Plan { ours: site.member_flags(), ..Plan::new("archive", &[Implementation::Ours]) };
    let mut cluster = plan.flag("--max-learners=2").flag("--bcrypt-cost=4").start().unwrap();
    let at = &cluster.nodes[0].endpoint();
    site.until_archived(1);
    let state = |at: &str| {
        let sorted = |line| ctl(at, line).lines().map(str::to_owned).collect::<BTreeSet<_>>();
        (hash(at), sorted("lease list"), sorted("user list"))
    };
    let mut states = Vec::new();
    for n in 0..gate_or_soak(6, 100) {
        let lease = grant(at);
        ctl(at, &format!("put key{} value{n} --lease={lease}", n % 7));
        states.push((revision(at), state(at)));
        match n % 5 {
            0 | 2 if n < 5 => {
                let learner = cluster.new_node(Implementation::Ours);
                cluster.eventually("a learner is added", |it| it.add(0, learner, true).ok());
                cluster.join(learner, &(0..learner).collect::<Vec<_>>());
            }
            1 => {
                let alarm = r#"{"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1}"#;
                post(at, "/v3/maintenance/alarm", alarm);
                assert!(try_ctl(at, "put refused value").unwrap_err().contains("space exceeded"));
                ctl(at, &format!("lease revoke {lease}"));
                ctl(at, "alarm disarm");
            }
            3 => drop(ctl(at, &format!("user add user{n}:password"))),
            4 => drop(ctl(at, &format!("compact --physical {}", revision(at)))),
            _ => drop(ctl(at, &format!("del key{}", n % 3))),
        }
    }
    site.until_archived(revision(at));
    for (revision, expected) in states {
        site.archive(&format!("export --to-revision={revision} --bump-revision=0 {revision}.db"))
            .unwrap();
        let start = Start::new(Kind::Ours, &site.path("restored"));
        let line = format!("snapshot restore {revision}.db {}", restore_flags(&start));
        run(Command::new(&etcdutl).current_dir(site.directory.path()), &line).unwrap();
        assert_eq!(state(&start.run().unwrap().endpoint()), expected, "revision {revision}");
        fs::remove_dir_all(&start.data_dir).unwrap();
    }
}

#[test]
fn a_learner_archives_a_cluster_of_go_whose_tools_restore_it() {
    let (site, Some(etcdutl)) = (Site::new(), real_program(RealProgram::Etcdutl)) else { return };
    let Some(mut cluster) = start(&site, &[Implementation::Go; 3]) else { return };
    let at = &cluster.nodes[0].endpoint();
    ctl(at, "put before value");
    cluster.wait_for_cluster_version();
    let learner = cluster.new_node(Implementation::Ours);
    cluster.eventually("a learner is added", |cluster| cluster.add(0, learner, true).ok());
    cluster.join(learner, &[0, 1, 2]);
    site.until_archived(2);
    for line in ["put key one", "lease grant 3600", "compact --physical 3", "put key two"] {
        ctl(at, line);
    }
    site.until_archived(4);
    ctl(at, "del key");
    assert!(
        ctl(at, &site.line("undo --to-revision=4 --prefix=key --apply")).contains("put back 1,")
    );
    assert_eq!(ctl(at, "get key"), "key\ntwo\n");
    site.until_archived(6);
    for (name, flag) in [("same", "--bump-revision=0"), ("raised", "--timeline=1")] {
        site.archive(&format!("export --latest {name}.db {flag}")).unwrap();
        let start = Start::new(Kind::Real, &site.path(name));
        let line = format!("snapshot restore {name}.db {}", restore_flags(&start));
        run(Command::new(&etcdutl).current_dir(site.directory.path()), &line).unwrap();
        let restored = start.run().unwrap();
        for line in ["get  --prefix", "lease list"] {
            assert_eq!(ctl(&restored.endpoint(), line), ctl(at, line));
        }
        assert!(if name == "same" {
            hash(&restored.endpoint()) == hash(at)
        } else {
            revision(&restored.endpoint()) > 1 << 30
        });
    }
}

#[test]
fn members_without_the_key_begin_no_plain_timeline() {
    let site = Site::encrypted();
    let mut cluster = start(&site, &[Implementation::Ours; 3]).unwrap();
    site.until_archived(1);
    cluster.nodes[0].kill();
    let mut keyless = cluster.nodes[0].command(&[]).unwrap();
    let keyless = mainstay_interop::InteractiveProcess::start(keyless.arg("--archive-keys="));
    while !keyless.error().contains("failed to write the archive") {}
    assert_eq!(site.timelines().len(), 1);
}
