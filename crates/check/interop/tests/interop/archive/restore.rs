//! Exports of a lone member's archive, and what an archive must not have.

use mainstay_interop::secrets::Outputs;
use mainstay_interop::{RealProgram, real_program};
use mainstay_testing::gate_or_soak;

use super::*;

#[test]
fn any_revision_and_time_is_exported_as_the_member_had_it() {
    let site = Site::encrypted();
    let member = site.start("m").run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    let mut states = Vec::new();
    for n in 0..gate_or_soak(8, 100) {
        let lease = grant(at);
        ctl(at, &format!("put key{} value{n} --lease={lease}", n % 5));
        states.push((revision(at), hash(at)));
        match n % 4 {
            0 => ctl(at, &format!("lease revoke {lease}")),
            1 => ctl(at, &format!("compact --physical {}", revision(at))),
            2 => ctl(at, &format!("user add user{n}:password")),
            _ => ctl(at, &format!("del key{}", n % 3)),
        };
    }
    site.until_archived(revision(at));
    for (revision, hash) in states {
        assert_eq!(site.hash_at(revision), hash, "revision {revision}");
    }
    let changes = site.archive("changes --match=k*0").unwrap();
    let [first, second, ..] = changes.lines().collect::<Vec<_>>()[..] else { panic!("{changes}") };
    assert!(
        first.ends_with(" 2  created  key0") && second.ends_with(" 3  deleted  key0"),
        "{changes}"
    );
    let time = first.split(' ').next().unwrap();
    assert_eq!(site.archive(&format!("get key0 --to-time={time}")).unwrap(), "key0\nvalue0\n");
    assert!(
        site.archive("export --to-time=2999-01-01T00:00:00Z late.db")
            .unwrap_err()
            .contains("timeline 1 covers")
    );

    assert_eq!(metric_of(&member, "mainstay_archive_verified_timestamp_seconds"), 0.0);
    assert!(
        site.archive("verify").unwrap().contains(&format!("restores to revision {}", revision(at)))
    );
    assert!(site.timelines()[0]["verified"].is_string());
    member.stop();
    let member = site.start("m").run().unwrap();
    until("the metric", || metric_of(&member, "mainstay_archive_verified_timestamp_seconds") > 0.0);
    assert_eq!(site.timelines().len(), 1);
    assert!(
        site.utl(&format!("archive status {}", site.url)).unwrap_err().contains("it is encrypted")
    );
}

#[test]
fn a_restored_export_has_leases_and_users_and_begins_another_timeline() {
    let site = Site::new();
    let first = site.start("first");
    let lines = ["get  --prefix", "lease list", "user list", "alarm list"];
    let member = first.run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    ctl(at, "user add alice:password");
    ctl(at, &format!("put key value --lease={}", grant(at)));
    let before = lines.map(|line| ctl(at, line));
    ctl(at, "put key later");
    member.stop();
    let mut highest = 3;
    // The same URLs give the same cluster id, and the same indexes again.
    for (name, timelines) in [("second", 2), ("third", 3)] {
        site.archive(&format!("export --to-revision=2 {name}.db")).unwrap();
        let start = Start { data_dir: site.path(name), ..first.clone() };
        site.utl(&format!("snapshot restore {name}.db {}", restore_flags(&start))).unwrap();
        let member = start.run().unwrap();
        assert_eq!(lines.map(|line| ctl(at, line)), before);
        assert!(revision(at) > highest);
        ctl(at, &format!("put key {name}"));
        highest = revision(at);
        assert_eq!(site.until_archived(highest).len(), timelines);
        member.stop();
    }
    assert_eq!(site.archive("get key --latest").unwrap(), "key\nthird\n");
    assert_eq!(site.archive("get key --latest --timeline=1").unwrap(), "key\nlater\n");
    assert!(site.archive("prune --timeline=2").unwrap().contains("Nothing was changed"));
    assert_eq!(site.timelines().len(), 3);
    assert!(site.archive("prune --timeline=3 --apply").unwrap_err().contains("pass --force"));
    let base = &files(&site.path("store/00000003/base"))[0];
    let intact = fs::read(base).unwrap();
    fs::write(base, &intact[..intact.len() - 1]).unwrap();
    assert!(site.archive("prune --timeline=2 --apply").unwrap_err().contains("last usable"));
    fs::write(base, intact).unwrap();
    site.archive("prune --timeline=2 --apply").unwrap();
    assert_eq!(site.timelines().len(), 2);
}

#[test]
fn a_damaged_object_is_named_and_leaves_no_file() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    site.until_archived(1);
    for n in 2..5 {
        ctl(&member.endpoint(), "put key value");
        site.until_archived(n);
    }
    member.stop();
    let log = files(&site.path("store/00000001/log"));
    let has_put = |path: &&PathBuf| {
        zstd::decode_all(&fs::read(path).unwrap()[..]).unwrap().windows(5).any(|it| it == b"value")
    };
    let second = log.iter().filter(has_put).nth(1).unwrap();
    let bomb = zstd::encode_all(&vec![0; 1 << 20][..], 1).unwrap().repeat(100_000);
    for wrong in [fs::read(&log[0]).unwrap(), b"short".to_vec(), bomb] {
        fs::write(second, wrong).unwrap();
        let error = site.archive("export --latest out.db").unwrap_err();
        assert!(error.contains(second.file_name().unwrap().to_str().unwrap()), "{error}");
        assert!(
            error.contains("can be restored up to") && error.contains("(revision 2)"),
            "{error}"
        );
        assert!(
            files(site.directory.path())
                .iter()
                .all(|file| file.parent() != Some(site.directory.path())
                    || file.extension().unwrap() == "log")
        );
    }
    site.archive("export --to-revision=2 out.db").unwrap();
}

#[test]
fn no_object_has_a_token_or_a_password() {
    let site = Site::new();
    let member = site.start("m").run().unwrap();
    let at = &member.endpoint();
    site.until_archived(1);
    for line in ["user add root:canary-of-root", "user grant-role root root", "auth enable"] {
        ctl(at, line);
    }
    let login = br#"{"name": "root", "password": "canary-of-root"}"#;
    let client = mainstay_testing::http::Client::tcp(at, mainstay_testing::TIMEOUT);
    let token = json(
        &client.request_once("POST", "/v3/auth/authenticate", &[], login).unwrap().text(),
    )["token"]
        .take();
    ctl(at, "put key a-plain-value --user=root:canary-of-root");
    site.until_archived(2);
    member.stop();
    let mut objects = Outputs::default();
    for file in files(&site.path("store/00000001")) {
        objects.add(
            file.display().to_string(),
            zstd::decode_all(&fs::read(&file).unwrap()[..]).unwrap(),
        );
    }
    assert_eq!(objects.find("a-plain-value").len(), 1);
    assert_eq!(objects.find(token.as_str().unwrap().split('.').next().unwrap()), [""; 0]);
    assert_eq!(objects.find("canary-of-root"), [""; 0]);
    assert_eq!(site.archive("get key --latest").unwrap(), "key\na-plain-value\n");
    let url = "--archive-url=s3://me:canary-of-the-url@bucket";
    let log = run(&mut site.start("refused").command().unwrap(), url).unwrap_err();
    assert!(log.contains("must not contain a user or a query") && !log.contains("canary"), "{log}");
}

#[test]
fn a_member_serves_without_store_and_keys_and_then_catches_up() {
    let site = Site::encrypted();
    site.set_away(true);
    fs::remove_file(site.path("keys.yaml")).unwrap();
    let member = site.start("m").run().unwrap();
    let fails = || {
        ctl(&member.endpoint(), "put key value");
        let errors = metric_of(&member, "mainstay_archive_errors_total");
        until("a failure", || metric_of(&member, "mainstay_archive_errors_total") > errors + 1.0);
        let before = metric_of(&member, RESTORABLE);
        until("a failure", || metric_of(&member, "mainstay_archive_errors_total") > errors + 2.0);
        assert_eq!(metric_of(&member, RESTORABLE), before);
    };
    fails();
    site.set_away(false);
    fails();
    assert_eq!(
        files(&site.path("real/00000001")),
        Vec::<PathBuf>::new(),
        "nothing is uploaded in plain"
    );
    fs::write(site.path("keys.yaml"), KEYS).unwrap();
    site.until_archived(3);
    site.set_away(true);
    fails();
    site.set_away(false);
    assert_eq!(site.until_archived(4).len(), 1);
    until_restorable(&member);
}

/// Writes up to 1 MB per second while the store is away for ten minutes. Returns the timelines
/// after that.
fn outage_of_the_store(log_megabytes: usize) -> Vec<Value> {
    let site = Site::new();
    site.set_away(false);
    let start = site.start("m").flag("--max-wals=1").flag("--snapshot-count=1000");
    let member = start
        .flag(&format!("--archive-log-megabytes={log_megabytes}"))
        .run()
        .expect("ours is there");
    let at = &member.endpoint();
    let begun = std::time::Instant::now();
    site.until_archived(1);
    site.set_away(true);
    while begun.elapsed() < Duration::from_secs(600) {
        put(at, "load", 10_000);
        std::thread::sleep(LOAD_PAUSE);
    }
    let is_segment = |path: &&PathBuf| path.extension().is_some_and(|it| it == "wal");
    let segments = || files(&site.path("m/member/wal")).iter().filter(is_segment).count();
    until("a bounded log", || segments() <= log_megabytes / 64 + 2);
    site.set_away(false);
    let all = site.until_archived(revision(at));
    assert_eq!(site.hash_at(revision(at)), hash(at));
    if all.len() > 1 {
        let error =
            site.archive("export --to-revision=100 hole.db").expect_err("an object is missing");
        assert!(error.contains("timeline 1 covers") && error.contains("timeline 2 has"), "{error}");
    }
    all
}

#[test]
#[ignore = "soak: takes ten minutes"]
fn the_log_waits_for_a_store_that_is_away() {
    assert_eq!(outage_of_the_store(1024).len(), 1);
}

#[test]
#[ignore = "soak: takes ten minutes"]
fn a_log_at_its_limit_leaves_a_gap_in_the_archive() {
    let all = outage_of_the_store(16);
    assert_eq!((all.len(), &all[1]["began"]), (2, &"after a gap".into()));
}

#[test]
fn an_encrypted_snapshot_is_restored_by_us_and_after_decryption_by_go() {
    let site = Site::encrypted();
    let member = Start::new(Kind::Ours, &site.path("m")).run().unwrap();
    let keys = format!("--encryption-provider-config={}", site.path("keys.yaml").display());
    ctl(&member.endpoint(), "put key a-plain-value");
    ctl(&member.endpoint(), &format!("snapshot save {} {keys}", site.path("s.db").display()));
    let mut saved = Outputs::default();
    saved.add("s.db", fs::read(site.path("s.db")).unwrap());
    assert_eq!(saved.find("a-plain-value"), [""; 0]);
    assert!(
        site.utl("snapshot restore s.db")
            .unwrap_err()
            .contains("pass --encryption-provider-config")
    );
    assert_eq!(
        json(&site.utl(&format!("snapshot status s.db -w json {keys}")).unwrap())["revision"],
        2
    );
    let start = Start::new(Kind::Ours, &site.path("restored"));
    site.utl(&format!("snapshot restore s.db {keys} {}", restore_flags(&start))).unwrap();
    assert_eq!(ctl(&start.run().unwrap().endpoint(), "get key"), "key\na-plain-value\n");
    site.utl(&format!("encryption decrypt s.db plain.db {keys}")).unwrap();
    let Some(go) = real_program(RealProgram::Etcdutl) else { return };
    run(
        Command::new(go).current_dir(site.directory.path()),
        "snapshot restore plain.db --data-dir=go",
    )
    .unwrap();
}
