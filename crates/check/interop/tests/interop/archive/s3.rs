//! An archive in a real S3 server, SeaweedFS.

use std::process::{Child, Stdio};

use mainstay_testing::{free_ports, missing};

use super::*;

const SECRET: &str = "canary-of-the-store";

/// The server, which is killed on drop.
struct Weed(Child);

impl Drop for Weed {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the server, and returns it with its S3 port.
fn weed(site: &Site) -> Option<(Weed, u16)> {
    let Some(program) = std::env::var_os("MAINSTAY_WEED") else {
        missing("SeaweedFS (MAINSTAY_WEED)", "eval \"$(bash .ci/peers DIRECTORY)\"");
        return None;
    };
    let mut command = Command::new(program);
    let mut port = 0;
    command.args([
        "server",
        "-dir=.",
        "-ip=127.0.0.1",
        "-s3",
        "-s3.port.iceberg=0",
        "-master.telemetry=false",
    ]);
    command.args(["-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.minFreeSpace=0"]);
    for part in ["master", "volume", "filer", "s3"] {
        let (http, grpc) = free_ports();
        command.args([format!("-{part}.port={http}"), format!("-{part}.port.grpc={grpc}")]);
        port = http;
    }
    fs::create_dir(site.path("weed")).expect("a directory");
    command
        .current_dir(site.path("weed"))
        .env("AWS_ACCESS_KEY_ID", "test")
        .env("AWS_SECRET_ACCESS_KEY", SECRET);
    let log = fs::File::create(site.path("weed.log")).expect("a file");
    Some((
        Weed(command.stdout(Stdio::null()).stderr(log).spawn().expect("the server starts")),
        port,
    ))
}

#[test]
fn an_archive_in_s3_takes_new_credentials_and_a_base_of_several_parts() {
    let mut site = Site::encrypted();
    let Some((_weed, port)) = weed(&site) else { return };
    let config = site.path("store.env");
    let set_secret = |secret: &str| {
        let text = format!(
            "AWS_ENDPOINT=http://127.0.0.1:{port}  # a comment\nAWS_ALLOW_HTTP=true\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY={secret}\n"
        );
        fs::write(&config, text).unwrap();
    };
    set_secret("canary-of-a-wrong-one");
    site.url = "s3://backup/prod".to_owned();
    site.flags.push(format!("--archive-config={}", config.display()));
    let member = site.start("m");
    Start::new(Kind::Ours, &site.path("m")).run().unwrap().stop();
    let member = member.run().unwrap();
    let at = &member.endpoint();
    for n in 0..10 {
        let mut noise = vec![0; 1 << 20];
        aws_lc_rs::rand::fill(&mut noise).unwrap();
        fs::write(site.path("value"), noise).unwrap();
        let mut put = patient::etcdctl(our_program("etcdctl"));
        run(
            put.stdin(fs::File::open(site.path("value")).unwrap()),
            &format!("--endpoints={at} put key{n}"),
        )
        .unwrap();
    }
    until("a refusal", || metric_of(&member, "mainstay_archive_errors_total") > 0.0);
    set_secret(SECRET);
    site.until_archived(11);
    // Wrong settings leave the former ones in force.
    let uses_old_settings = |break_them: &dyn Fn()| {
        break_them();
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        until("a later restorable time", || {
            grant(at);
            metric_of(&member, RESTORABLE) > now
        });
    };
    uses_old_settings(&|| set_secret("canary-of-a-wrong-one"));
    uses_old_settings(&|| fs::write(&config, "AWS_ENDPOINT=localhost\n").unwrap());
    uses_old_settings(&|| fs::remove_file(&config).unwrap());
    set_secret(SECRET);
    ctl(at, "put key value");
    assert_eq!(site.until_archived(12).len(), 1);
    assert_eq!(site.hash_at(12), hash(at));
    site.archive("verify").unwrap();
    member.stop();
    let new = site.start("new").flag("--archive-restore=required").run().unwrap();
    assert_eq!(ctl(&new.endpoint(), "get key"), "key\nvalue\n");
    site.until_archived(revision(&new.endpoint()));
    site.archive("prune --timeline=1 --apply").unwrap();
    assert_eq!(site.timelines().len(), 1);
}
