//! Shows that the slow rise of a new member's memory ends. Its statistics keep a day of traffic and
//! the writers of the last revisions, which takes more requests than the rounds of the cluster send.

use std::time::Duration;

use mainstay_client::Client;
use mainstay_end_to_end::{EtcdKind, LaunchSpec, TestDirectory, long_timeouts};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::limits::INSIGHT_WRITERS_MAX;
use tokio::task::JoinSet;

use super::clock::MemberClock;
use super::growth::median;
use super::load::put_request;
use super::sample::anonymous_mb;

/// Length of the longest intervals that the statistics keep.
const ROUND_LENGTH: Duration = Duration::from_mins(5);
/// Enough rounds to fill the statistics at every resolution.
const ROUNDS_PER_PHASE: usize = 400;
/// Enough puts to fill the record of writers in one phase.
const PUTS_PER_ROUND: usize = INSIGHT_WRITERS_MAX / ROUNDS_PER_PHASE + 1;

/// Writes keys in many groups, so that the statistics of the round reach their size limit.
async fn put_and_compact(client: &Client) {
    let mut puts = JoinSet::new();
    for index in 0..PUTS_PER_ROUND {
        let mut kv = client.kv();
        let request = put_request(&format!("/registry/kind-{index}/object"), 100);
        puts.spawn(async move { kv.put(request).await.expect("the put succeeds").into_inner() });
    }

    let headers = puts.join_all().await.into_iter().filter_map(|response| response.header);
    let revision = headers.map(|header| header.revision).max().expect("a response has a header");
    let compaction = pb::CompactionRequest { revision, physical: true };
    client.kv().compact(compaction).await.expect("the compaction succeeds");
}

#[tokio::test]
#[ignore = "soak: writes 400,000 revisions"]
async fn soak_memory_stops_rising_once_statistics_are_full() {
    let directory = TestDirectory::new("statistics");
    let mut clock = MemberClock::new(directory.path());
    let mut spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--snapshot-count=1000")
        .flag("--snapshot-catchup-entries=100");
    spec.env_vars = clock.env_vars();
    let member = spec.run();
    clock.assert_used_by(member.pid());
    let client = Client::connect(&member.endpoint(), &long_timeouts::options()).await;
    let client = client.expect("the member accepts connections");

    let mut samples_mb = Vec::new();
    for _ in 0..3 * ROUNDS_PER_PHASE {
        put_and_compact(&client).await;
        clock.advance(ROUND_LENGTH);
        // Let the member close the interval of its statistics.
        tokio::time::sleep(Duration::from_millis(120)).await;
        samples_mb.push(anonymous_mb(member.pid()).expect("the member is running"));
    }

    let levels_mb: Vec<f64> = samples_mb.chunks(ROUNDS_PER_PHASE / 4).map(median).collect();
    eprintln!("anonymous MB in each twelfth of {} rounds: {levels_mb:.1?}", samples_mb.len());
    let full_mb = levels_mb[5];
    assert!(levels_mb[0] * 1.05 < full_mb, "the statistics did not fill");
    assert!(levels_mb[11] < full_mb * 1.05, "the memory keeps rising");
}
