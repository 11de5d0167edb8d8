//! Starting a member, and the errors that prevent it.

use std::assert_matches;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use mainstay_embed::{ConfigError, Etcd, EtcdConfig, NotReadyError, StartError};
use mainstay_testing::{TestDirectory, free_ports, http};

use crate::support::{
    config, connect, has_key, list_members, new_runtime, put, put_request, start, start_cluster,
};

#[test]
fn member_advertises_assigned_ports_and_keeps_data_across_drop() {
    let dir = TestDirectory::new("embed-ports");
    for is_restart in [false, true] {
        let etcd = start(EtcdConfig::builder(dir.path()).build().unwrap());
        let member = &list_members(&etcd)[0];

        assert_eq!(member.client_ur_ls, etcd.client_urls());
        assert!(is_restart || member.peer_ur_ls == etcd.peer_urls());
        assert_eq!(has_key(&etcd, "key"), is_restart);
        put(&etcd, "key");
    }
}

#[test]
fn member_starts_and_stops_inside_single_threaded_runtime() {
    let dir = TestDirectory::new("embed-async");
    let config = config(dir.path(), "a", &[]);
    let task = async move {
        let etcd = Etcd::start(config.clone()).await.unwrap();
        etcd.ready().await.unwrap();
        let client = connect(&etcd).await.unwrap();
        client.kv().put(put_request("key")).await.unwrap();
        etcd.shutdown().await.unwrap();

        drop(Etcd::start(config.clone()).await.unwrap());
        Etcd::start_blocking(config).unwrap().shutdown_blocking().unwrap();
    };

    // Spawning also checks that the futures are `Send`.
    let runtime = new_runtime();
    runtime.block_on(runtime.spawn(task)).unwrap();
}

#[test]
fn members_in_one_process_have_separate_limits() {
    let dir = TestDirectory::new("embed-limits");
    let strict_member = start(config(dir.path(), "strict", &["--limits=header-bytes=8KiB"]));
    let default_member = start(config(dir.path(), "default-limits", &[]));

    let accepts_long_header = |etcd: &Etcd| {
        let address = etcd.client_urls()[0].trim_start_matches("http://");
        let value = "x".repeat(20_000);
        let response = http::request(address, "GET", "/version", &[("x-long", &value)], b"");
        response.is_ok_and(|response| response.status == 200)
    };
    assert!(!accepts_long_header(&strict_member));
    assert!(accepts_long_header(&default_member));
}

#[test]
fn member_without_quorum_times_out_and_shuts_down() {
    let dir = TestDirectory::new("embed-no-quorum");
    let missing_port = free_ports().peer;
    let cluster =
        format!("--initial-cluster=a=http://127.0.0.1:0,b=http://127.0.0.1:{missing_port}");
    let etcd = Etcd::start_blocking(config(dir.path(), "a", &[&cluster])).unwrap();

    let timeout = Duration::from_millis(10);
    assert_eq!(etcd.ready_blocking(timeout), Err(NotReadyError::Timeout(timeout)));
    assert_eq!(etcd.shutdown_blocking(), Ok(()));
}

#[test]
fn invalid_arguments_return_config_error() {
    for (arg, expected_text, is_usage_error) in [
        ("--no-such-flag", "no-such-flag", true),
        ("--heartbeat-interval=0", "--heartbeat-interval", false),
        ("--config-file=/missing.yaml", "/missing.yaml", false),
        ("--version", "--version", true),
    ] {
        let message = match EtcdConfig::from_args([arg]) {
            Err(ConfigError::Usage(message)) if is_usage_error => message,
            Err(ConfigError::Invalid(message)) if !is_usage_error => message,
            result => panic!("{arg}: {result:?}"),
        };
        assert!(message.contains(expected_text) && !message.contains("Usage"), "{message}");
    }
}

#[test]
fn start_cluster_rejects_duplicate_names_and_existing_member_with_port_0() {
    let dir = TestDirectory::new("embed-cluster-errors");
    let start_members = |names: [&str; 2]| {
        Etcd::start_cluster_blocking(names.map(|name| config(dir.path(), name, &[])))
    };
    assert!(matches!(
        start_members(["a", "a"]),
        Err(StartError::Config(ConfigError::DuplicateName(_)))
    ));

    drop(start_members(["a", "b"]).unwrap());
    assert!(matches!(
        start_members(["a", "b"]),
        Err(StartError::Config(ConfigError::PeerPortRequired(_)))
    ));
}

#[test]
fn start_cluster_repairs_first_member() {
    let dir = TestDirectory::new("embed-repair");
    let members = start_cluster(["a", "b", "c"].map(|name| config(dir.path(), name, &[])));
    put(&members[0], "key");
    let configs: Vec<_> = members.iter().map(Etcd::config).collect();
    drop(members);

    let db = std::fs::File::options().write(true).open(dir.path().join("a/member/snap/db"));
    db.unwrap().write_all_at(&[0xff; 8192], 0).unwrap();
    assert!(has_key(&start_cluster(configs)[0], "key"));
}

#[test]
fn advertised_port_0_gets_fixed_port_of_listener() {
    let dir = TestDirectory::new("embed-fixed-port");
    let flag = format!("--listen-client-urls=http://127.0.0.1:{}", free_ports().client);
    let etcd = start(config(dir.path(), "a", &[&flag]));
    assert_eq!(list_members(&etcd)[0].client_ur_ls, etcd.client_urls());
}

#[test]
fn builder_rejects_config_file() {
    let dir = TestDirectory::new("embed-config-file");
    let file = dir.path().join("etcd.yaml");
    std::fs::write(&file, "snapshot-count: 500\n").unwrap();
    let flag = format!("--config-file={}", file.display());
    let result = EtcdConfig::builder(dir.path().join("a")).arg(flag).build();
    assert_matches!(result, Err(ConfigError::DataDirOverridden(_)));
}

#[test]
fn damaged_wal_of_only_member_returns_damaged() {
    let dir = TestDirectory::new("embed-damaged");
    let config = config(dir.path(), "a", &[]);
    drop(start(config.clone()));

    let segment = dir.path().join("a/member/wal/0000000000000000-0000000000000000.wal");
    let file = std::fs::File::options().write(true).open(segment).unwrap();
    file.write_all_at(&[0xff; 16], 32).unwrap();
    let result = Etcd::start_blocking(config);
    assert_matches!(result, Err(StartError::Damaged(_)));
}

#[test]
fn setting_is_accepted_only_if_its_feature_is_enabled() {
    let dir = TestDirectory::new("embed-features");
    let data_dir = dir.path().join("a");
    for (flag, value, feature, is_enabled) in [
        ("--archive-url", "s3://bucket", "cloud-stores", cfg!(feature = "cloud-stores")),
        ("--archive-keys", "/keys.yaml", "encryption", cfg!(feature = "encryption")),
        ("--enable-distributed-tracing", "true", "trace-export", cfg!(feature = "trace-export")),
    ] {
        let builder = EtcdConfig::builder(&data_dir).arg("--archive-url=file:///archive");
        let error = builder.arg(format!("{flag}={value}")).build().err();

        let expected_error = ConfigError::FeatureDisabled { flag, feature };
        let message = expected_error.to_string();
        assert!(message.contains(flag) && message.contains(feature), "{message}");
        assert_eq!(error, (!is_enabled).then_some(expected_error));
        assert!(!data_dir.exists());
    }
}
