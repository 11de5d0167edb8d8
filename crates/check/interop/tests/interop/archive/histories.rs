//! Two histories with the same cluster id and the same indexes at one URL.

use mainstay_interop::cluster::{Cluster, Implementation, Plan};
use mainstay_testing::is_soak;

use super::*;

/// Waits until this is the newest value of `key` in a timeline.
fn until_value(site: &Site, timeline: u32, wanted: &str) {
    until(&format!("{wanted} in timeline {timeline}"), || {
        let newest = site.archive(&format!("get key --latest --timeline={timeline}"));
        newest.is_ok_and(|text| text == format!("key\n{wanted}\n"))
    });
}

/// Returns the keys that were ever changed in a timeline.
fn changed_keys(site: &Site, timeline: u32) -> String {
    site.archive(&format!("changes --timeline={timeline}")).expect("changes")
}

#[test]
fn a_running_copy_of_a_directory_gets_a_timeline_of_its_own() {
    let site = Site::new();
    let start = site.start("m");
    let member = start.run().unwrap();
    ctl(&member.endpoint(), "put key shared");
    member.stop();
    run(Command::new("cp").current_dir(site.directory.path()), "-a m copy").unwrap();
    let objects = files(&site.path("store"));
    let member = start.run().unwrap();
    ctl(&member.endpoint(), "put key first");
    until_value(&site, 1, "first");
    let copy = site.start("copy").run().unwrap();
    ctl(&copy.endpoint(), "put key second");
    let both = [(&member, "original"), (&copy, "copied")];
    for n in 0..5 {
        for (member, name) in both {
            ctl(&member.endpoint(), &format!("put {name} {n}"));
            ctl(&member.endpoint(), &format!("put key {name}{n}"));
        }
        until_value(&site, 1, &format!("original{n}"));
        until_value(&site, 2, &format!("copied{n}"));
    }
    for (timeline, (member, _)) in (1..).zip(both) {
        site.archive(&format!(
            "export --latest --bump-revision=0 --timeline={timeline} {timeline}.db"
        ))
        .unwrap();
        let exported = json(&site.utl(&format!("hashkv {timeline}.db -w json")).unwrap());
        assert_eq!(exported["hash"], hash(&member.endpoint()));
    }
    assert!(site.archive("export --latest any.db").unwrap_err().contains("--timeline"));
    // A member looks at other timelines once a minute, and needs two looks.
    let begun = std::time::Instant::now();
    while is_soak() && both.iter().any(|it| metric_of(it.0, "mainstay_archive_conflict") == 0.0) {
        assert!(begun.elapsed() < Duration::from_secs(300), "no conflict is reported");
        std::thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(site.timelines().len(), 2);
    assert!(objects.iter().all(|object| object.exists()));
}

#[test]
fn a_late_follower_that_is_forced_to_a_new_cluster_begins_another_timeline() {
    let site = Site::new();
    let plan =
        Plan { ours: site.member_flags(), ..Plan::new("archive", &[Implementation::Ours; 3]) };
    let mut cluster = plan.start().unwrap();
    let write = |cluster: &mut Cluster, n: usize, line: &str| {
        cluster.eventually(line, |cluster| try_ctl(&cluster.nodes[n].endpoint(), line).ok());
    };
    write(&mut cluster, 2, "put key shared");
    until_value(&site, 1, "shared");
    cluster.stop(2);
    write(&mut cluster, 0, "put missed value");
    write(&mut cluster, 0, "put key first");
    until_value(&site, 1, "first");
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
    let objects = files(&site.path("store/00000001/base"));
    cluster.spawn(2, &["--force-new-cluster".to_owned()]);
    // Its log gets longer than that of the old cluster.
    for n in 0..10 {
        write(&mut cluster, 2, &format!("put forced {n}"));
    }
    write(&mut cluster, 2, "put key second");
    until_value(&site, 2, "second");
    until_value(&site, 1, "first");
    assert!(!changed_keys(&site, 1).contains("forced"));
    assert!(
        !site.archive("get missed --latest --timeline=2").unwrap_or_default().contains("value")
    );
    let at = &cluster.nodes[2].endpoint();
    assert_eq!(site.hash_at(revision(at)), hash(at));
    assert!(objects.iter().all(|object| object.exists()));
}
