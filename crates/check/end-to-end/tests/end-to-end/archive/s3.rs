//! Tests of an archive stored in SeaweedFS, an S3-compatible server.

use std::process::{Child, Stdio};

use mainstay_testing::{MemberPorts, free_ports, require_env_path};

use super::*;

const SECRET_ACCESS_KEY: &str = "canary-of-the-store";

/// A SeaweedFS process, which is killed on drop.
struct SeaweedServer(Child);

impl Drop for SeaweedServer {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the server, and returns it with its S3 port.
fn start_seaweed(fixture: &ArchiveFixture) -> (SeaweedServer, u16) {
    let binary = require_env_path("MAINSTAY_WEED", ".ci/peers");

    let mut command = Command::new(binary);
    let mut s3_port = 0;
    command.args([
        "server",
        "-dir=.",
        "-ip=127.0.0.1",
        "-s3",
        "-s3.port.iceberg=0",
        "-master.telemetry=false",
    ]);
    command.args(["-master.volumeSizeLimitMB=64", "-volume.max=100", "-volume.minFreeSpace=0"]);
    for service in ["master", "volume", "filer", "s3"] {
        let MemberPorts { client: http_port, peer: grpc_port } = free_ports();
        command.args([
            format!("-{service}.port={http_port}"),
            format!("-{service}.port.grpc={grpc_port}"),
        ]);
        // S3 is the last service in the list.
        s3_port = http_port;
    }

    fs::create_dir(fixture.path("weed")).expect("the directory is accessible");
    command
        .current_dir(fixture.path("weed"))
        .env("AWS_ACCESS_KEY_ID", "test")
        .env("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY);
    let log = fs::File::create(fixture.path("weed.log")).expect("the file is accessible");
    let child = command.stdout(Stdio::null()).stderr(log).spawn().expect("the server starts");
    (SeaweedServer(child), s3_port)
}

#[test]
#[ignore = "needs SeaweedFS"]
fn s3_archive_reloads_credentials_and_uses_multipart_upload() {
    let mut fixture = ArchiveFixture::encrypted();
    let (_server, port) = start_seaweed(&fixture);
    let config_path = fixture.path("store.env");
    let set_secret = |secret: &str| {
        let config = format!(
            "AWS_ENDPOINT=http://127.0.0.1:{port}  # a comment\nAWS_ALLOW_HTTP=true\nAWS_ACCESS_KEY_ID=test\nAWS_SECRET_ACCESS_KEY={secret}\n"
        );
        fs::write(&config_path, config).unwrap();
    };
    set_secret("canary-of-a-wrong-one");
    fixture.url = "s3://backup/prod".to_owned();
    fixture.flags.push(format!("--archive-config={}", config_path.display()));

    let spec = fixture.member_spec("m");
    LaunchSpec::new(EtcdKind::Mainstay, &fixture.path("m")).run().stop();
    let member = spec.run();
    let endpoint = &member.endpoint();

    // While uploads are rejected, write enough incompressible data for a multipart upload.
    for n in 0..10 {
        let mut random_value = vec![0; 1 << 20];
        aws_lc_rs::rand::fill(&mut random_value).unwrap();
        fs::write(fixture.path("value"), random_value).unwrap();
        let mut etcdctl = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
        run_command(
            etcdctl.stdin(fs::File::open(fixture.path("value")).unwrap()),
            &format!("--endpoints={endpoint} put key{n}"),
        )
        .unwrap();
    }
    until("a rejected upload", || scrape_metric(&member, "mainstay_archive_errors_total") > 0.0);
    set_secret(SECRET_ACCESS_KEY);
    fixture.wait_until_archived(11);

    // The member keeps its previous configuration if the new one is unusable.
    let assert_keeps_old_config = |break_config: &dyn Fn()| {
        break_config();
        let now_secs = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        until("a later restorable time", || {
            grant_lease(endpoint);
            scrape_metric(&member, RESTORABLE_TIME_METRIC) > now_secs
        });
    };
    assert_keeps_old_config(&|| set_secret("canary-of-a-wrong-one"));
    assert_keeps_old_config(&|| fs::write(&config_path, "AWS_ENDPOINT=localhost\n").unwrap());
    assert_keeps_old_config(&|| fs::remove_file(&config_path).unwrap());

    set_secret(SECRET_ACCESS_KEY);
    run_etcdctl(endpoint, "put key value");
    assert_eq!(fixture.wait_until_archived(12).len(), 1);
    assert_eq!(fixture.export_kv_hash(12), fetch_kv_hash(endpoint));
    fixture.run_archive("verify").unwrap();
    member.stop();

    // S3 dates objects in whole seconds, and `prune` needs to see which timeline was written last.
    let read_clock_secs = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let stop_time_secs = read_clock_secs();
    until("the next second", || read_clock_secs() > stop_time_secs);

    let restored_member = fixture.member_spec("new").flag("--archive-restore=required").run();
    assert_eq!(run_etcdctl(&restored_member.endpoint(), "get key"), "key\nvalue\n");
    fixture.wait_until_archived(current_revision(&restored_member.endpoint()));
    fixture.run_archive("prune --timeline=1 --apply").unwrap();
    assert_eq!(fixture.list_timelines().len(), 1);
}
