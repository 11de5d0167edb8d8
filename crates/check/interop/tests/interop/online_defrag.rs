//! Shrinks a db under load, and kills the member repeatedly meanwhile. Every key must be there
//! afterwards, and the real etcd must accept the db.

use std::path::Path;
use std::time::Instant;

use crate::member_state::read_state;
use crate::patient;
use anyhow::bail;
use mainstay_client::Client;
use mainstay_interop::{Directory, Kind, Member, Start};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 4_000;
/// Number of kills while the file shrinks.
const KILLS: usize = 3;
/// Free space for which a member begins no pass (docs/design/online-defragmentation.md).
const TOLERATED_FREE_BYTES: u64 = 16 << 20;

async fn client(endpoint: &str) -> anyhow::Result<Client> {
    Client::connect(endpoint, &patient::options()).await.map_err(anyhow::Error::from)
}

fn put(n: usize) -> pb::PutRequest {
    let key = format!("k{n:06}");
    let value = vec![n as u8; VALUE_BYTES];
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// Puts every key, deletes nine of ten, and compacts.
async fn prepare(endpoint: &str) -> anyhow::Result<()> {
    let client = client(endpoint).await?;
    let mut last = 0;
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|n| pb::request_op::Request::RequestPut(put(n)));
        last = txn(&client, puts).await?;
    }
    for first in (0..KEYS).step_by(1000) {
        let deletes = (first..first + 1000).step_by(10).map(|n| {
            pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: format!("k{:06}", n + 1).into(),
                range_end: format!("k{:06}", n + 10).into(),
                ..Default::default()
            })
        });
        last = txn(&client, deletes).await?.max(last);
    }
    let request = pb::CompactionRequest { revision: last, physical: true };
    client.kv().compact(request).await?;
    Ok(())
}

async fn txn(
    client: &Client,
    ops: impl Iterator<Item = pb::request_op::Request>,
) -> anyhow::Result<i64> {
    let success = ops.map(|request| pb::RequestOp { request: Some(request) }).collect();
    let request = pb::TxnRequest { success, ..Default::default() };
    let answer = client.kv().txn(request).await?;
    Ok(answer.into_inner().header.map_or(0, |header| header.revision))
}

/// Updates the remaining keys one after another, until `least` accepts the file's size.
async fn put_until(
    endpoint: &str,
    db: &Path,
    least: impl Fn(u64, u64) -> bool,
) -> anyhow::Result<()> {
    let client = client(endpoint).await?;
    let begun = Instant::now();
    for n in (0..KEYS).step_by(10).cycle() {
        client.kv().put(put(n)).await?;
        let status = client.maintenance().status(pb::StatusRequest {}).await;
        let status = status?.into_inner();
        let bytes = std::fs::metadata(db)?.len();
        if least(bytes, status.db_size_in_use.unsigned_abs()) {
            return Ok(());
        }
        if begun.elapsed() > TIMEOUT {
            let in_use = status.db_size_in_use;
            bail!("{bytes} bytes, {in_use} in use, after {TIMEOUT:?}");
        }
    }
    Ok(())
}

async fn live_keys(endpoint: &str) -> anyhow::Result<i64> {
    let request = pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        count_only: true,
        ..Default::default()
    };
    let answer = client(endpoint).await?.kv().range(request).await?;
    Ok(answer.into_inner().count)
}

#[test]
fn a_file_that_is_killed_while_it_shrinks_has_every_key_and_is_taken_by_etcd() {
    let directory = Directory::new("space");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"));
    let ours = start.clone().flag("--initial-cluster-version=3.5");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("an event loop");
    let done = |what: &str, result: anyhow::Result<()>| {
        result.unwrap_or_else(|why| panic!("{what}: {why}"));
    };
    let db = start.data_dir.join("member/snap/db");
    let run = || -> Member { ours.run().expect("ours is there") };
    let mut member = run();
    done("prepare", runtime.block_on(prepare(&member.endpoint())));
    let largest = std::fs::metadata(&db).expect("a db").len();
    let mut before = largest;
    assert!(before > 30 << 20, "{before} bytes");
    let small = |bytes: u64, in_use: u64| bytes < in_use + TOLERATED_FREE_BYTES;
    for kill in 0..KILLS {
        let smaller = |bytes: u64, in_use: u64| bytes < before || small(bytes, in_use);
        let shrunk = runtime.block_on(put_until(&member.endpoint(), &db, smaller));
        done("shrink", shrunk);
        member.kill();
        before = std::fs::metadata(&db).expect("a db").len();
        member = run();
        let keys = runtime.block_on(live_keys(&member.endpoint())).expect("a count");
        assert_eq!(keys, KEYS as i64 / 10, "after kill {kill}, at {before} bytes");
    }
    let shrunk = runtime.block_on(put_until(&member.endpoint(), &db, small));
    done("shrink", shrunk);
    let bytes = std::fs::metadata(&db).expect("a db").len();
    assert!(bytes < largest, "the puts have filled the file of {bytes} bytes");
    let told = runtime.block_on(read_state(&member)).expect("our own state");
    member.stop();
    let Some(theirs) = start.with_kind(Kind::Real).run() else { return };
    let after = runtime.block_on(read_state(&theirs)).expect("its state");
    assert_eq!(after.differences(&told), "");
    theirs.stop();
}
