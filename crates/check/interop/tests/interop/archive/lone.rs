//! A lone member that starts from its archive, and a standby.

use std::net::TcpListener;

use mainstay_interop::InteractiveProcess;
use mainstay_testing::free_ports;

use super::*;
use crate::fault::Injection;

const IF_EMPTY: &str = "--archive-restore=if-empty";

/// Starts a member, and waits until it has logged these words.
fn spawn(start: &Start, words: &str) -> InteractiveProcess {
    let process = InteractiveProcess::start(&mut start.command().expect("our own program"));
    until_logged(&process, words);
    process
}

fn until_logged(process: &InteractiveProcess, words: &str) {
    while !process.error().contains(words) {}
}

fn endpoint(start: &Start) -> String {
    format!("127.0.0.1:{}", start.ports.0)
}

#[test]
fn a_member_without_a_disk_waits_for_the_store_and_for_the_old_member() {
    let site = Site::encrypted();
    site.set_away(false);
    let error =
        run(&mut site.start("none").command().unwrap(), "--archive-restore=required").unwrap_err();
    assert!(error.contains("the archive is empty"), "{error}");
    let old = site.start("first").flag(IF_EMPTY).run().unwrap();
    grant(&old.endpoint());
    site.set_away(true);
    // With this interval the wait outlasts the test, however busy the machine is.
    let second = site.start("second").flag(IF_EMPTY).flag("--archive-interval=10m");
    let new = spawn(&second, "waiting to restore from the archive");
    site.set_away(false);
    until_logged(&new, "waiting for another member");
    ctl(&old.endpoint(), "put key value");
    site.until_archived(1);
    ctl(&old.endpoint(), "put last value");
    assert!(!site.path("second/member").exists());
    old.stop();
    until_logged(&new, "ready to serve client requests");
    assert_eq!(ctl(&endpoint(&second), "get  --prefix"), "key\nvalue\nlast\nvalue\n");
    assert!(revision(&endpoint(&second)) > 1 << 30);
    assert!(ctl(&endpoint(&second), "lease list").starts_with("found 1 "));
}

#[test]
fn a_standby_follows_through_kills_and_is_promoted_when_the_cluster_has_stopped() {
    let site = Site::new();
    site.set_away(false);
    let member = site.start("m").run().unwrap();
    let at = &member.endpoint();
    let metrics = format!("127.0.0.1:{}", free_ports().0);
    let start = site
        .start("standby")
        .flag("--archive-follow")
        .flag(&format!("--listen-metrics-urls=http://{metrics}"));
    let until_revision = |revision: i64| {
        until("the standby has the revision", || {
            let scraped =
                http::Client::tcp(&metrics, TIMEOUT).request_once("GET", "/metrics", &[], b"");
            scraped.is_ok_and(|it| {
                metric(&it.text(), "mainstay_standby_revision") >= Some(revision as f64)
            })
        });
    };
    let promote =
        |flag: &str| site.utl(format!("archive promote --data-dir=standby {flag}").trim_end());
    assert!(promote("").unwrap_err().contains("no standby is running"));
    std::thread::scope(|scope| {
        let kills = scope.spawn(|| {
            for n in 0..mainstay_testing::gate_or_soak(3, 20) {
                let _killed = spawn(&start, "as a standby");
                ctl(at, &format!("put key{n} value --lease={}", grant(at)));
                until_revision(revision(at));
            }
        });
        while !kills.is_finished() {
            put(at, "load", 100);
            std::thread::sleep(LOAD_PAUSE);
        }
    });
    let standby = spawn(&start, "as a standby");
    until_revision(revision(at));
    assert!(std::net::TcpStream::connect(endpoint(&start)).is_err());
    let sorted = |at: &str, line| {
        ctl(at, line).lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>()
    };
    let before = ["get  --prefix", "lease list"].map(|line| sorted(at, line));
    let old_hash = hash(at);
    let old_peer = member.start().ports.1;
    member.stop();
    let old_peer = TcpListener::bind(("127.0.0.1", old_peer)).unwrap();
    old_peer.set_nonblocking(true).unwrap();

    // Its own disk is enough.
    drop(standby);
    let copy = site.utl("hashkv standby/mainstay-archive/db -w json").unwrap();
    assert_eq!(json(&copy)["hash"], old_hash);
    site.set_away(true);
    let standby = spawn(&start, "failed to follow the archive");
    assert!(promote("").unwrap_err().contains("--force promotes revision"));
    site.set_away(false);
    let promoted = mainstay_testing::until_some("a promotion", || promote("").ok());
    assert!(promoted.starts_with("restored revision"), "{promoted}");
    until_logged(&standby, "ready to serve client requests");
    drop(standby);
    let member = start.run().unwrap();
    assert_eq!(
        ["get  --prefix", "lease list"].map(|line| sorted(&member.endpoint(), line)),
        before
    );
    site.until_archived(revision(&member.endpoint()));
    assert!(old_peer.accept().is_err(), "the old cluster's peer URL was dialed");
}

#[test]
fn a_promotion_that_is_killed_at_any_step_leaves_a_standby_or_a_member() {
    const RENAME: &str = "?rename,?renameat,?renameat2";
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    ctl(&member.endpoint(), &format!("put key value --lease={}", grant(&member.endpoint())));
    let lines = ["get  --prefix", "lease list"];
    let before = lines.map(|line| ctl(&member.endpoint(), line));
    member.stop();
    let calls = [RENAME, "fsync", "fdatasync", "?unlink,?unlinkat", "?mkdir,?mkdirat"];
    let cases = [true, false].into_iter().flat_map(|apart| calls.map(|call| (apart, call)));
    for (has_wal_dir, call) in cases.take(mainstay_testing::gate_or_soak(1, 10)) {
        for nth in 1.. {
            let mut start = site.start("standby").flag("--archive-follow");
            if has_wal_dir {
                start = start.flag(&format!("--wal-dir={}", site.path("log").display()));
            }
            let standby = spawn(&start, "has loaded a base");
            let Some(_strace) = Injection::kill_at(standby.pid(), call, nth) else { return };
            let promote = || site.utl("archive promote --data-dir=standby --force");
            let is_whole = promote().is_ok();
            drop(standby);
            let again = InteractiveProcess::start(&mut start.command().unwrap());
            if !site.path("standby/member").exists() {
                assert!(again.logs("as a standby"), "{call} {nth}");
                promote().unwrap();
            }
            assert!(again.logs("ready to serve client requests"), "{call} {nth}");
            assert_eq!(lines.map(|line| ctl(&endpoint(&start), line)), before, "{call} {nth}");
            drop(again);
            for used in ["standby", "log", "store/00000002", "store/00000003"] {
                // Not every run has made them.
                let _ = fs::remove_dir_all(site.path(used));
            }
            if is_whole {
                break;
            }
        }
    }
}

#[test]
fn a_standby_is_not_promoted_beside_a_running_cluster_unless_forced() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    ctl(&member.endpoint(), "put key value");
    site.until_archived(2);
    let start = site.start("standby").flag("--archive-follow");
    let standby = spawn(&start, "has loaded a base");
    // The cluster is idle meanwhile.
    let error = site.utl("archive promote --data-dir=standby").unwrap_err();
    assert!(error.contains("the archive is still growing"), "{error}");
    site.utl("archive promote --data-dir=standby --force").unwrap();
    until_logged(&standby, "ready to serve client requests");
    assert_eq!(ctl(&endpoint(&start), "get key"), "key\nvalue\n");
}
