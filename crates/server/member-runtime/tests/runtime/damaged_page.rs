//! Tests of a single-member cluster with a damaged database page.

use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use mainstay_env_os::OsDisk;
use mainstay_member_runtime::{
    BootError, MemberHandle, MemberRuntime, RequestField, RuntimeOptions,
};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;

use crate::support::{TempDataDir, block_on, long_timeout_options};

/// With 1 KiB values, this many keys fill on the order of a hundred pages.
const KEY_COUNT: usize = 400;

fn start_member(
    data_dir: &TempDataDir,
    scrub_period: Duration,
) -> Result<MemberRuntime, BootError> {
    let options = RuntimeOptions {
        scrub_period,
        // A commit between the puts could leave a second copy of a value in a free page.
        backend_batch_interval: Duration::from_secs(3600),
        ..long_timeout_options()
    };
    data_dir.start(options, OsDisk)
}

fn value_for_key(n: usize) -> String {
    format!("value {n:0>1018}")
}

/// Writes all keys, then flips one bit of one value in the database file.
fn write_keys_and_corrupt_one_value(
    data_dir: &TempDataDir,
    runtime: &mut MemberRuntime,
) -> MemberHandle {
    let handle = runtime.handle();
    block_on(async {
        runtime.ready().await;
        let put = async |n: usize| {
            let key = format!("k{n}").into();
            let value = value_for_key(n).into();
            let request = pb::PutRequest { key, value, ..Default::default() };
            handle.propose(RequestField::Put, &request).await.expect("put succeeds");
        };
        for n in 0..KEY_COUNT {
            put(n).await;
        }
        handle.commit_backend().await.expect("commit succeeds");
        // One more put publishes a new view, which reads the rows from the file. The previous view
        // may still hold them in memory, and would not notice the damage.
        put(0).await;
    });

    let db_path = data_dir.path.join("member/snap/db");
    let bytes = std::fs::read(&db_path).expect("database file exists");
    let target_value = value_for_key(KEY_COUNT / 2).into_bytes();
    let offset = bytes
        .windows(target_value.len())
        .rposition(|window| window == target_value)
        .expect("file contains the value");
    assert!(
        !bytes[..offset].windows(target_value.len()).any(|window| window == target_value),
        "the value must occur only once"
    );

    let file =
        std::fs::OpenOptions::new().write(true).open(&db_path).expect("database file exists");
    file.write_all_at(&[bytes[offset + 500] ^ 4], offset as u64 + 500).expect("write succeeds");
    handle
}

#[test]
fn single_member_fails_reads_of_damaged_page_and_serves_other_keys() {
    let data_dir = TempDataDir::new("reads");
    let mut runtime = start_member(&data_dir, Duration::ZERO).expect("member starts");
    let handle = write_keys_and_corrupt_one_value(&data_dir, &mut runtime);

    let mut failed_reads = 0;
    for n in 0..KEY_COUNT {
        match handle.view().expect("view is loaded").get(format!("k{n}").as_bytes()) {
            Ok(kv) => assert_eq!(kv.expect("key exists").value, value_for_key(n)),
            Err(error) => {
                let message = error.to_string();
                assert!(
                    message.contains("member/snap/db: page") && message.contains("checksum"),
                    "{message}"
                );
                failed_reads += 1;
            }
        }
    }
    assert!((1..8).contains(&failed_reads), "{failed_reads} reads failed for one page");
    assert_eq!(handle.stats().damaged_pages.get(), 1);

    block_on(async {
        let request = pb::PutRequest { key: "new".into(), value: "v".into(), ..Default::default() };
        handle.propose(RequestField::Put, &request).await.expect("new writes are accepted");
        handle.commit_backend().await.expect("commit succeeds");
    });

    // Hashes and snapshots fail rather than include the damaged page.
    assert!(handle.view().expect("view is loaded").hash_kv(0).is_err());
    let snapshot_file = handle.backend().snapshot().reader().export_db();
    let mut buf = vec![0; snapshot_file.len() as usize];
    assert!(snapshot_file.read_at(0, &mut buf).is_err());
    drop(snapshot_file);
    drop(handle);
    runtime.stop();

    // After a restart, the member detects the damage before it serves clients.
    let error = start_member(&data_dir, Duration::ZERO).err().expect("startup fails").to_string();
    assert!(error.contains("member/snap/db: page") && error.contains("repair"), "{error}");
}

#[test]
fn scrub_detects_damaged_page_without_client_read() {
    let data_dir = TempDataDir::new("scrub");
    let mut runtime = start_member(&data_dir, Duration::from_millis(300)).expect("member starts");
    let handle = write_keys_and_corrupt_one_value(&data_dir, &mut runtime);

    let started_at = Instant::now();
    let stats = handle.stats();
    while stats.damaged_pages.get() == 0 || stats.scrub_ended.get() == 0 {
        assert!(started_at.elapsed() < TIMEOUT, "the scrub did not find the damage");
        std::thread::yield_now();
    }

    assert!(stats.scrubbed_pages.get() > 0 && stats.scrub_passes.get() > 0);
    assert_eq!(stats.damaged_pages.get(), 1, "the page is counted once");
    runtime.stop();
}
