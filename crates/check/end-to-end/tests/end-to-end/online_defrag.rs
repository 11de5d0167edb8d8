//! Kills a member repeatedly while online defragmentation shrinks its database under load. No key
//! may be lost, and upstream etcd must accept the resulting file.

use std::path::Path;
use std::time::Instant;

use crate::long_timeouts;
use crate::member_state::read_state;
use anyhow::bail;
use mainstay_client::Client;
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

const KEY_COUNT: usize = 10_000;
const VALUE_BYTES: usize = 4_000;
/// Number of kills while the file shrinks.
const KILL_COUNT: usize = 3;
/// Free space that does not trigger a defragmentation pass (docs/design/disk.md).
const TOLERATED_FREE_BYTES: u64 = 16 << 20;

async fn connect(endpoint: &str) -> anyhow::Result<Client> {
    Client::connect(endpoint, &long_timeouts::options()).await.map_err(anyhow::Error::from)
}

fn put_request(n: usize) -> pb::PutRequest {
    let key = format!("k{n:06}");
    let value = vec![n as u8; VALUE_BYTES];
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// Writes all keys, deletes nine out of every ten, and compacts. Returns the last revision.
async fn fragment_database(endpoint: &str) -> anyhow::Result<i64> {
    let client = connect(endpoint).await?;
    let mut last_revision = 0;
    for batch_start in (0..KEY_COUNT).step_by(100) {
        let puts = (batch_start..batch_start + 100)
            .map(|n| pb::request_op::Request::RequestPut(put_request(n)));
        last_revision = commit_txn(&client, puts).await?;
    }

    for batch_start in (0..KEY_COUNT).step_by(1000) {
        let deletes = (batch_start..batch_start + 1000).step_by(10).map(|n| {
            pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: format!("k{:06}", n + 1).into(),
                range_end: format!("k{:06}", n + 10).into(),
                ..Default::default()
            })
        });
        last_revision = commit_txn(&client, deletes).await?.max(last_revision);
    }

    let request = pb::CompactionRequest { revision: last_revision, physical: true };
    client.kv().compact(request).await?;
    Ok(last_revision)
}

/// Executes the operations in one transaction, and returns its revision.
async fn commit_txn(
    client: &Client,
    ops: impl Iterator<Item = pb::request_op::Request>,
) -> anyhow::Result<i64> {
    let success = ops.map(|request| pb::RequestOp { request: Some(request) }).collect();
    let request = pb::TxnRequest { success, ..Default::default() };
    let response = client.kv().txn(request).await?;
    Ok(response.into_inner().header.map_or(0, |header| header.revision))
}

/// Keeps overwriting the remaining keys until `is_small_enough(file_bytes, used_bytes)` holds.
async fn put_until_database_shrinks(
    endpoint: &str,
    db_path: &Path,
    is_small_enough: impl Fn(u64, u64) -> bool,
) -> anyhow::Result<()> {
    let client = connect(endpoint).await?;
    let start = Instant::now();
    for n in (0..KEY_COUNT).step_by(10).cycle() {
        client.kv().put(put_request(n)).await?;

        let status = client.maintenance().status(pb::StatusRequest {}).await?.into_inner();
        let file_bytes = std::fs::metadata(db_path)?.len();
        if is_small_enough(file_bytes, status.db_size_in_use.unsigned_abs()) {
            return Ok(());
        }
        if start.elapsed() > TIMEOUT {
            let used_bytes = status.db_size_in_use;
            bail!("{file_bytes} bytes, {used_bytes} in use, after {TIMEOUT:?}");
        }
    }
    Ok(())
}

async fn count_live_keys(endpoint: &str) -> anyhow::Result<i64> {
    let request = pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        count_only: true,
        ..Default::default()
    };
    let response = connect(endpoint).await?.kv().range(request).await?;
    Ok(response.into_inner().count)
}

async fn read_status(endpoint: &str) -> anyhow::Result<pb::StatusResponse> {
    let response = connect(endpoint).await?.maintenance().status(pb::StatusRequest {}).await?;
    Ok(response.into_inner())
}

/// Kills a member repeatedly while its database shrinks, and then starts `final_kind` on the file.
fn check_interrupted_defrag(final_kind: EtcdKind) {
    let directory = TestDirectory::new("space");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"));
    let mainstay_spec = spec.clone().flag(&spec.upstream_version.initial_cluster_version_flag());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("the runtime starts");
    let assert_ok = |step: &str, result: anyhow::Result<()>| {
        result.unwrap_or_else(|error| panic!("{step}: {error}"));
    };
    let db_path = spec.data_dir.join("member/snap/db");
    // Only a database that is close to its quota shrinks without a delay of ten minutes. The size
    // that counts is less than the file's length.
    let start_near_quota = || -> StandaloneMember {
        let member = mainstay_spec.run();
        let status = runtime.block_on(read_status(&member.endpoint())).expect("a status");
        member.stop();
        // A database that has already shrunk needs room for the load.
        let quota_bytes_min = status.db_size_in_use + TOLERATED_FREE_BYTES as i64;
        let quota_bytes = (status.db_size + status.db_size / 8).max(quota_bytes_min);
        mainstay_spec.clone().flag(&format!("--quota-backend-bytes={quota_bytes}")).run()
    };

    let mut member = mainstay_spec.run();
    let revision =
        runtime.block_on(fragment_database(&member.endpoint())).expect("the writes succeed");
    let initial_bytes = std::fs::metadata(&db_path).expect("the file exists").len();
    let mut previous_bytes = initial_bytes;
    assert!(previous_bytes > 30 << 20, "{previous_bytes} bytes");
    member.stop();
    member = start_near_quota();

    let load = Load::new(LoadOptions::background(1, revision, false));
    load.allow_failures(0);
    load.add_member(0, &member.endpoint());

    let is_defragmented =
        |file_bytes: u64, used_bytes: u64| file_bytes < used_bytes + TOLERATED_FREE_BYTES;
    for kill_index in 0..KILL_COUNT {
        let has_shrunk = |file_bytes: u64, used_bytes: u64| {
            file_bytes < previous_bytes || is_defragmented(file_bytes, used_bytes)
        };
        let result =
            runtime.block_on(put_until_database_shrinks(&member.endpoint(), &db_path, has_shrunk));
        assert_ok("shrink", result);

        member.kill();
        previous_bytes = std::fs::metadata(&db_path).expect("the file exists").len();
        member = start_near_quota();
        let key_count =
            runtime.block_on(count_live_keys(&member.endpoint())).expect("the range succeeds");
        assert_eq!(
            key_count,
            KEY_COUNT as i64 / 10,
            "after kill {kill_index}, at {previous_bytes} bytes"
        );
    }

    let result =
        runtime.block_on(put_until_database_shrinks(&member.endpoint(), &db_path, is_defragmented));
    assert_ok("shrink", result);
    let file_bytes = std::fs::metadata(&db_path).expect("the file exists").len();
    assert!(file_bytes < initial_bytes, "the puts have filled the file of {file_bytes} bytes");

    member.verify_load(&load, "after the kills");
    let mainstay_state = runtime.block_on(read_state(&member)).expect("the state is readable");
    member.stop();
    let final_member = spec.with_kind(final_kind).run();
    let final_state = runtime.block_on(read_state(&final_member)).expect("the state is readable");
    assert_eq!(final_state.differences(&mainstay_state), "");
    final_member.stop();
}

#[test]
fn online_defrag_loses_no_keys_when_member_is_killed() {
    check_interrupted_defrag(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_starts_on_database_after_interrupted_online_defrag() {
    check_interrupted_defrag(EtcdKind::Upstream);
}
