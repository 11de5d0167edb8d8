//! Optional parts do not end a member, and the tools leave nothing open on their host.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::process::Stdio;

use mainstay_interop::InteractiveProcess;

use super::*;

#[test]
#[cfg(debug_assertions)]
fn a_panic_in_an_optional_part_is_reported_and_the_part_tries_again() {
    let site = Site::new();
    let panics = site.path("panics");
    fs::create_dir(&panics).unwrap();
    let parts = ["archive", "archive-keeper", "archive-reads", "insight", "traces"];
    parts.iter().for_each(|part| fs::write(panics.join(part), "").unwrap());
    let start = site.start("m").flag("--enable-distributed-tracing");
    let start = start.flag("--distributed-tracing-sampling-rate=1000000");
    let start =
        start.flag("--distributed-tracing-address=127.0.0.1:1").flag("--prefix-quota=k=1GB");
    let process =
        InteractiveProcess::start(start.command().unwrap().env("MAINSTAY_PANICS", &panics));
    let mut missing: Vec<String> = parts.map(|part| format!("in component {part},")).into();
    missing.push("ready to serve client requests".to_owned());
    while !missing.is_empty() {
        let line = process.error();
        missing.retain(|words| !line.contains(words));
    }
    let at = &format!("127.0.0.1:{}", start.ports.0);
    ctl(at, "put key value");
    assert!(try_ctl(at, "du").unwrap_err().contains("insight has failed"));
    let value = |name: &str| {
        let client = http::Client::tcp(at, TIMEOUT);
        metric(&client.request_once("GET", "/metrics", &[], b"").unwrap().text(), name)
    };
    assert!(
        value("mainstay_contained_panics_total") >= Some(5.0) && value(RESTORABLE) == Some(0.0)
    );
    parts.iter().for_each(|part| fs::remove_file(panics.join(part)).unwrap());
    until("a restorable time", || value(RESTORABLE) > Some(0.0));
    ctl(at, "du");
    ctl(at, "put key value");
    let is_tried =
        |line: String| line.contains("export traces") && !line.contains("internal error");
    while !is_tried(process.error()) {}
}

#[test]
#[cfg(debug_assertions)]
fn a_panic_in_the_library_of_a_store_or_in_a_call_of_a_kms_fails_only_that_request() {
    let site = Site::new();
    let kms = "providers:\n- kms: {apiVersion: v2, name: a, endpoint: 'unix:///missing'}\n";
    fs::write(site.path("keys.yaml"), kms).unwrap();
    fs::write(site.path("kms"), "").unwrap();
    let keys = format!("--archive-keys={}", site.path("keys.yaml").display());
    for (part, flag) in [("kms", &*keys), ("store", "--archive-url=s3://bucket")] {
        let start = site.start(part).flag(flag);
        let start = Start { data_dir: site.path(&format!("{part}.etcd")), ..start };
        let mut command = start.command().unwrap();
        command.env("MAINSTAY_PANICS", site.directory.path());
        // object_store panics on a header with a newline in it.
        command.envs([("AWS_ACCESS_KEY_ID", "a\nb"), ("AWS_SECRET_ACCESS_KEY", "c")]);
        let process = InteractiveProcess::start(&mut command);
        assert!(process.logs(&format!("internal error in component {part},")), "{part}");
        until("a put", || {
            try_ctl(&format!("127.0.0.1:{}", start.ports.0), "put key value").is_ok()
        });
    }
}

#[test]
fn an_archive_that_has_vanished_or_lies_in_the_data_directory_is_not_called_restorable() {
    let site = Site::new();
    let start = site.start("m");
    let member = start.run().unwrap();
    until_restorable(&member);
    member.stop();
    fs::rename(site.path("store"), site.path("unmounted")).unwrap();
    let process = InteractiveProcess::start(&mut start.command().unwrap());
    assert!(process.logs("has disappeared"));
    assert!(!site.path("store").exists());
    drop(process);
    let member = start.run().unwrap();
    assert!(try_ctl(&member.endpoint(), "doctor").is_err());
    fs::rename(site.path("unmounted"), site.path("store")).unwrap();
    until_restorable(&member);
    assert_eq!(site.timelines().len(), 1);
    member.stop();

    let inside = format!("--archive-url=file://{}", site.path("m/archive").display());
    let member = start.flag(&inside).run().unwrap();
    until("a base", || metric_of(&member, "mainstay_archive_base_timestamp_seconds") > 0.0);
    assert_eq!(metric_of(&member, RESTORABLE), 0.0);
}

#[test]
fn a_new_key_brings_a_base_that_needs_no_other_key() {
    let site = Site::encrypted();
    let start = site.start("m");
    let member = start.run().unwrap();
    ctl(&member.endpoint(), "put key value");
    site.until_archived(2);
    member.stop();
    let new = "    - {name: two, secret: AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=}\n";
    fs::write(site.path("keys.yaml"), format!("{KEYS}{new}")).unwrap();
    let member = start.run().unwrap();
    until("a second base", || site.timelines()[0]["bases"] == 2);
    until_restorable(&member);
    let status = site.archive("status").unwrap();
    assert!(
        status.contains("needs aesgcm \"one\"\n")
            && status.ends_with("\"one\" or aesgcm \"two\"\n"),
        "{status}"
    );
    fs::write(site.path("keys.yaml"), format!("providers:\n- aesgcm:\n    keys:\n{new}")).unwrap();
    assert_eq!(site.archive("get key --latest").unwrap(), "key\nvalue\n");
    assert!(site.archive("verify --max-age=0").unwrap_err().contains("were not checked"));
    site.archive("verify --max-age=0").unwrap();
    assert!(
        site.archive("verify --max-age=1ms")
            .unwrap_err()
            .contains("may be missing all writes since")
    );
    assert!(site.utl("archive verfy").unwrap_err().contains("unknown command"));
}

#[test]
fn the_copy_of_a_snapshot_has_no_name_and_files_of_root_get_the_owner_of_their_directory() {
    let site = Site::new();
    // Only root may change an owner. For another user, all files are its own anyway.
    let _ = chown(site.directory.path(), Some(4242), Some(4243));
    let member = site.start("m").run().unwrap();
    site.until_archived(1);
    ctl(&member.endpoint(), &format!("snapshot save {}", site.path("s.db").display()));
    member.stop();
    site.archive("verify --max-age=0").unwrap();
    site.archive("export --latest e.db").unwrap();
    site.utl("snapshot restore s.db --data-dir=restored").unwrap();
    site.utl("defrag --data-dir=restored").unwrap();
    let owner =
        |path: &Path| fs::metadata(path).map(|it| (it.uid(), it.gid(), it.mode() & 0o077)).unwrap();
    let (user, group, _) = owner(site.directory.path());
    let made = ["m", "store", "restored"].iter().flat_map(|name| files(&site.path(name)));
    for file in made.chain(["s.db", "e.db"].map(|name| site.path(name))) {
        for path in file.ancestors().take_while(|it| *it != site.directory.path()) {
            assert_eq!(owner(path), (user, group, 0), "{}", path.display());
        }
    }

    fs::create_dir(site.path("tmp")).unwrap();
    let mut console = Command::new(our_program("etcdctl"));
    console.args(["console", "--port=0", "--snapshot"]).arg(site.path("s.db"));
    let console =
        InteractiveProcess::start(console.env("TMPDIR", site.path("tmp")).stdin(Stdio::null()));
    while !console.line().contains("link") {}
    assert_eq!(fs::read_dir(site.path("tmp")).unwrap().count(), 0);
}
