//! Every build opens the files of every release (docs/stability.md).
//!
//! `testdata/releases/VERSION.tar.gz` was written by that release, and never changes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use mainstay_interop::{Kind, Member, Start};
use mainstay_testing::until;

use super::{Site, ctl, files, grant, json, restore_flags, revision, run};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// A user who is not root logs in, so that the stored hash of a password is checked too.
const READER: &str = "--user=reader:secret";
const ROOT: &str = "--user=root:secret";

fn stored() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/releases")
}

#[test]
fn the_files_of_every_release_open() {
    let releases = files(&stored());
    assert!(
        releases.contains(&stored().join(format!("{VERSION}.tar.gz"))),
        "release {VERSION} has no files yet: see \"A release\" in CONTRIBUTING.md"
    );
    releases.iter().for_each(|release| check(release));
}

/// With `UPDATE=1`, stores the files unless this version has some already.
#[test]
#[ignore = "soak: waits for the archive to merge log objects"]
fn the_files_of_this_build_open() {
    let plain = Site::new();
    let encrypted = Site::encrypted();
    std::thread::scope(|scope| {
        scope.spawn(|| write_files(&plain));
        scope.spawn(|| write_files(&encrypted));
    });
    let all = Site::new();
    for (site, name) in [(&plain, "plain"), (&encrypted, "encrypted")] {
        run(Command::new("cp").arg(site.path(".")).arg(all.path(name)), "-a --sparse=always")
            .expect("a copy");
    }
    let mut tar = Command::new("tar");
    let create = "--sparse --owner=0 --group=0 --numeric-owner --exclude=*.log \
                  --exclude=*.tmp --exclude=reserve -czf files.tar.gz plain encrypted";
    run(tar.current_dir(all.path(".")), create).expect("an archive");
    check(&all.path("files.tar.gz"));
    let to = stored().join(format!("{VERSION}.tar.gz"));
    if std::env::var_os("UPDATE").is_some() && !to.exists() {
        fs::create_dir_all(stored()).expect("a directory");
        fs::copy(all.path("files.tar.gz"), to).expect("a copy");
    }
}

/// Writes an archive, a snapshot, the data directory of a killed member, and the state that they
/// all contain.
fn write_files(site: &Site) {
    let member = site.start("killed.etcd").flag("--snapshot-count=10").run().expect("ours");
    let at = member.endpoint();
    site.until_archived(1);
    let lease = grant(&at);
    let large = format!("put /shop/large {}", "0123456789".repeat(1_000));
    for line in [
        "put /shop/stock 1",
        "put /shop/stock 2",
        "compaction 3",
        "put /shop/stock 3",
        "put /shop/deleted 4",
        "del /shop/deleted",
        &large,
        &format!("put /shop/leased 5 --lease={lease}"),
        "user add root:secret",
        "user grant-role root root",
        "user add reader:secret",
        "role add readers",
        "role grant-permission readers read /shop/ --prefix",
        "user grant-role reader readers",
        "auth enable",
    ] {
        ctl(&at, line);
    }
    let until_all_archived = || {
        let header = json(&ctl(&at, &format!("get a -w json {ROOT}")))["header"].take();
        site.until_archived(header["revision"].as_i64().expect("a revision"));
    };
    until_all_archived();
    // Log objects are merged when they are five minutes old.
    for path in files(&site.path("store/00000001/log")) {
        let earlier = SystemTime::now() - Duration::from_secs(360);
        fs::File::open(path).and_then(|file| file.set_modified(earlier)).expect("a file");
    }
    let merged = site.path("store/00000001/merged");
    until("a merged object", || !files(&merged).is_empty());
    // The member deletes the originals an hour later. Then only the merged object has these entries.
    let name = files(&merged)[0].file_name().expect("a name").to_string_lossy().into_owned();
    let (_, last) = name.split_once('-').expect("FIRST-LAST");
    let originals = files(&site.path("store/00000001/log")).into_iter();
    let originals = originals.filter(|path| path.file_name().is_some_and(|name| name <= last));
    originals.for_each(|path| fs::remove_file(path).expect("a file"));

    ctl(&at, &format!("put /shop/stock 6 {ROOT}"));
    until_all_archived();
    let saved = site.path("snapshot.db");
    ctl(&at, &format!("snapshot save {} {ROOT}{}", saved.display(), encryption_flag(site)));
    fs::write(site.path("state.json"), format!("{:#}\n", state(&member))).expect("a file");
    member.kill();
}

fn encryption_flag(site: &Site) -> String {
    let keys = site.path("keys.yaml");
    if keys.exists() {
        format!(" --encryption-provider-config={}", keys.display())
    } else {
        String::new()
    }
}

/// Returns keys, history, leases, users and roles.
fn state(member: &Member) -> serde_json::Value {
    let read = |line: &str, field: &str| {
        let value = json(&ctl(&member.endpoint(), &format!("{line} -w json")))[field].take();
        assert!(!value.is_null(), "{line} has no {field}");
        value
    };
    serde_json::json!({
        "keys": read(&format!("get --prefix /shop/ {READER}"), "kvs"),
        "history": read(&format!("get --prefix /shop/ --rev=5 {READER}"), "kvs"),
        "leases": read(&format!("lease list {ROOT}"), "leases"),
        "users": read(&format!("user list {ROOT}"), "users"),
        "permissions": read(&format!("role get readers {ROOT}"), "perm"),
    })
}

fn check(release: &Path) {
    for (name, site) in [("plain", Site::new()), ("encrypted", Site::encrypted())] {
        let mut tar = Command::new("tar");
        tar.current_dir(site.path(".")).arg("-xzf").arg(release);
        run(&mut tar, &format!("--no-same-owner --strip-components=1 {name}")).expect("files");
        let expected = json(&fs::read_to_string(site.path("state.json")).expect("a file"));
        let what = format!("{name} files of {}", release.display());

        site.archive("export --latest --bump-revision=0 exported.db").expect(&what);
        for (file, flag) in [("exported", String::new()), ("snapshot", encryption_flag(&site))] {
            let start = Start::new(Kind::Ours, &site.path(&format!("{file}.etcd")));
            let restore = format!("snapshot restore {file}.db {}{flag}", restore_flags(&start));
            site.utl(&restore).expect(&what);
            assert_eq!(state(&start.run().expect("ours")), expected, "{file}.db of the {what}");
        }

        // The member opens its data directory, and continues the same timeline.
        let member = site.start("killed.etcd").run().expect("ours");
        assert_eq!(state(&member), expected, "data directory of the {what}");
        ctl(&member.endpoint(), &format!("auth disable {ROOT}"));
        ctl(&member.endpoint(), "put /shop/stock 7");
        assert_eq!(site.until_archived(revision(&member.endpoint())).len(), 1, "{what}");
    }
}
