//! Tests for the content and format of `/metrics`.

use mainstay_grpc::Code;
use mainstay_grpc::method::METHODS;
use mainstay_proto::etcdserverpb as pb;

use super::client::{GrpcClient, HttpResponse, create_watcher_frame, http_get, run, wait_until};
use super::member::TestMember;

#[test]
fn metrics_count_calls_by_method_and_code() {
    let server = TestMember::start();
    let text = run(async {
        let client = GrpcClient::connect(&server.address()).await;
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        for _ in 0..3 {
            let _: pb::PutResponse = client.call("/etcdserverpb.KV/Put", &put).await.ok();
        }
        client.call("/etcdserverpb.KV/Range", &pb::RangeRequest::default()).await;

        let (response, mut stream) = client.open(client.request("/etcdserverpb.Watch/Watch")).await;
        stream.send_data(create_watcher_frame(), false).expect("sent");
        let _response = response.await.expect("the watcher is created");
        wait_until(|| server.watch_stream_count() == 1).await;
        stream.send_reset(h2::Reason::CANCEL);
        wait_until(|| server.watch_stream_count() == 0).await;

        // The call is counted after its handler is dropped, possibly on another shard.
        let is_counted = |line: &str| line.contains("\"Canceled\"") && !line.ends_with(" 0");
        while !http_get(&server.address(), "/metrics").await.body.lines().any(is_counted) {}

        server.handle.commit_backend().await.expect("the database is committed");
        http_get(&server.address(), "/health").await;
        http_get(&server.address(), "/readyz").await;
        let HttpResponse { status, head, body } = http_get(&server.address(), "/metrics").await;
        assert_eq!(status, 200);
        assert!(head.contains("text/plain; version=0.0.4; charset=utf-8"));
        body
    });

    let assert_has_line = |expected: &str| {
        assert!(text.lines().any(|line| line == expected), "{expected}\nin\n{text}");
    };
    let kv_labels = r#"grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    assert_has_line(&format!(r#"grpc_server_started_total{{grpc_method="Put",{kv_labels}}} 3"#));
    assert_has_line(&format!(
        r#"grpc_server_handled_total{{grpc_code="OK",grpc_method="Put",{kv_labels}}} 3"#
    ));
    let error_labels = r#"grpc_code="InvalidArgument",grpc_method="Range""#;
    assert_has_line(&format!("grpc_server_handled_total{{{error_labels},{kv_labels}}} 1"));

    let watch_labels =
        r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    assert_has_line(&format!("grpc_server_started_total{{{watch_labels}}} 1"));
    assert_has_line(&format!(
        r#"grpc_server_handled_total{{grpc_code="Canceled",{watch_labels}}} 1"#
    ));

    assert_has_line(
        r#"etcd_server_client_requests_total{client_api_version="unknown",type="unary"} 4"#,
    );
    assert_has_line(r#"etcd_server_request_duration_seconds_count{success="true",type="Put"} 3"#);
    assert_has_line("etcd_network_client_grpc_received_bytes_total 23");
    assert_has_line("etcd_server_has_leader 1");
    assert_has_line("etcd_server_is_leader 1");
    assert_has_line(r#"etcd_server_version{server_version="3.7.5"} 1"#);
    assert_has_line(r#"etcd_server_id{server_id="a"} 1"#);
    assert_has_line(r#"etcd_cluster_version{cluster_version="3.7"} 1"#);
    assert_has_line("etcd_server_health_success 1");
    assert_has_line(r#"etcd_server_healthcheck{name="linearizable_read",type="readyz"} 1"#);
    let db_bytes = server.handle.backend().size();
    assert_has_line(&format!("etcd_mvcc_db_total_size_in_bytes {db_bytes}"));
    assert_has_line("etcd_server_quota_backend_bytes 2147483648");
    assert_has_line("# TYPE etcd_disk_wal_write_bytes_total gauge");
    for bound in ["0.001", "8.192"] {
        let bucket = format!(r#"etcd_disk_wal_fsync_duration_seconds_bucket{{le="{bound}"}} "#);
        assert!(text.contains(&bucket), "{bucket}\nin\n{text}");
    }

    let series_count =
        text.lines().filter(|line| line.starts_with("grpc_server_handled_total{")).count();
    assert_eq!(series_count, METHODS.len() * Code::ALL.len(), "one series per method and code");
}

#[test]
fn metric_families_are_sorted_unique_and_present_at_startup() {
    let server = TestMember::start();
    let metrics_text = run(http_get(&server.address(), "/metrics")).body;
    let names: Vec<&str> = metrics_text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "))
        .map(|line| line.split(' ').next().unwrap_or(""))
        .collect();

    assert!(names.is_sorted());
    let mut unique_names = names.clone();
    unique_names.dedup();
    assert_eq!(unique_names, names);

    // Alerts and dashboards need these metrics even before the first event.
    for name in [
        "etcd_server_has_leader",
        "etcd_server_leader_changes_seen_total",
        "etcd_server_proposals_failed_total",
        "etcd_server_proposals_pending",
        "etcd_disk_wal_fsync_duration_seconds",
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_network_client_grpc_sent_bytes_total",
        "grpc_server_started_total",
        "grpc_server_handled_total",
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_max_fds",
        "os_fd_limit",
    ] {
        assert!(names.contains(&name), "{name}");
    }
}
