//! Generates the member's table in `docs/reference/metrics.md`.
//!
//! A scrape omits metrics that have no value, so the test enables every feature that has metrics,
//! and causes or records each rare event once.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_member_runtime::ArchiveLink;
use mainstay_member_runtime::peer_stats::NetworkStats;
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use mainstay_testing::ca::TestCa;
use mainstay_testing::{TestDirectory, assert_metrics_documented, until};
use mainstay_types::MemberId;

use super::client::{GrpcClient, grpc_frame, http_get, put_request, range_all_request, run};
use super::member::Setup;
use super::tls::write_cert_files;
use crate::metrics::FeatureGateStatus;

fn setup_with_all_features(cert_dir: &Path) -> Setup {
    let mut setup = Setup::default();
    setup.options.archive = Some(Arc::new(ArchiveLink::new(1 << 30)));

    let config = &mut setup.config;
    config.extensive_metrics = true;
    config.features = vec![FeatureGateStatus { name: "Gate", stage: "BETA", is_enabled: true }];
    config.client_urls.push("https://127.0.0.1:0".into());
    let mut tls_settings = write_cert_files(cert_dir, &TestCa::new().issue_cert());
    tls_settings.expiry = Arc::clone(&config.expiry);
    config.client_tls = Some(tls_settings);

    let quota = mainstaypb::Setting {
        name: "prefix-quota".into(),
        value: "/a/=1GiB".into(),
        ..Default::default()
    };
    let request = mainstaypb::ChangeSettingsRequest { set: vec![quota], ..Default::default() };
    config.insight.settings.change(&request, 0).expect("the quota is valid");
    setup
}

fn network_stats_with_all_events() -> Arc<NetworkStats> {
    let network_stats = Arc::new(NetworkStats::default());
    let peer = network_stats.for_peer(MemberId(0xb));
    peer.disconnected.inc();
    peer.sent_bytes.inc();
    peer.received_bytes.inc();
    peer.sent_failures.inc();
    peer.received_failures.inc();
    peer.round_trip.observe(Duration::ZERO);
    for transfers in [&peer.snapshots_sent, &peer.snapshots_received] {
        transfers.begin_transfer().record_success(Duration::ZERO);
        transfers.failures.inc();
    }
    network_stats
}

#[test]
fn member_metrics_are_documented() {
    let directory = TestDirectory::new("metrics-page");
    let member = setup_with_all_features(directory.path())
        .start_customized(|server| server.with_network(network_stats_with_all_events()));
    member.local.stats().learners_not_promoted.inc("not ready");
    until("the cluster has a version", || member.local.cluster_version().is_some());

    let scrape = run(async {
        let client = GrpcClient::connect(&member.address()).await;
        client.call("/etcdserverpb.KV/Put", &put_request("k", "v")).await;
        client.call("/etcdserverpb.KV/Range", &range_all_request()).await;
        let malformed_message = grpc_frame(&[0xff]);
        client.send(client.request("/etcdserverpb.Watch/Watch"), malformed_message).await;
        member.raise_alarm(pb::AlarmType::Nospace).await;
        http_get(&member.address(), "/readyz").await;

        http_get(&member.address(), "/metrics").await.body
    });

    assert_metrics_documented("member", &scrape);
}
