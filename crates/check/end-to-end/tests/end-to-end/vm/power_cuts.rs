//! Cuts the power while a member writes, compacts, defragments and starts new WAL segments.
//!
//! After each cut, the member must start with every acknowledged write, and accept more.
//! `MAINSTAY_POWER_CUTS` sets the number of cuts per test.
//!
//! If btrfs turns read-only, run `btrfs check` on the image. docs/design/disk.md
//! describes a known kernel bug.

use std::time::Duration;

use anyhow::{Context as _, bail};
use mainstay_client::Client;
use mainstay_end_to_end::EtcdKind;
use mainstay_end_to_end::load::{Load, LoadOptions};
use mainstay_env::Rng as _;
use mainstay_env_os::OsRng;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::TIMEOUT;
use mainstay_types::SplitMix64;
use pb::request_op::Request as Op;
use tokio::runtime::Runtime;

use super::{FileSystem, VirtualMachine};
use crate::long_timeouts;

const DEFAULT_CUT_COUNT: usize = 9;
const CUT_DELAY_MAX_MILLIS: u64 = 30;
const WRITER_COUNT: usize = 4;
/// The request timeout grows with the election timeout, and must outlast the emulator's pauses.
const MEMBER_FLAGS: [&str; 2] = ["--snapshot-count=100", "--election-timeout=20000"];

/// What another client does while the power is cut.
#[derive(Clone, Copy, Debug)]
enum BackgroundWork {
    Nothing,
    FillLog,
    Defragment,
}

impl BackgroundWork {
    const ALL: [BackgroundWork; 3] = [Self::Nothing, Self::FillLog, Self::Defragment];

    /// Runs until a request fails.
    async fn run(self, endpoint: String) -> anyhow::Result<()> {
        let client = Client::connect(&endpoint, &long_timeouts::options()).await?;
        match self {
            BackgroundWork::Nothing => Ok(()),
            BackgroundWork::FillLog => loop {
                client.kv().txn(large_txn_without_effect()).await?;
            },
            BackgroundWork::Defragment => loop {
                client.maintenance().defragment(pb::DefragmentRequest {}).await?;
            },
        }
    }
}

/// Returns a request that takes 1 MB of the WAL, but adds no revision to the verified history.
fn large_txn_without_effect() -> pb::TxnRequest {
    let value = vec![7; 1_000_000].into();
    let put = pb::PutRequest { key: "unused".into(), value, ..Default::default() };
    let failure = vec![pb::RequestOp { request: Some(Op::RequestPut(put)) }];
    pb::TxnRequest { failure, ..Default::default() }
}

/// Cuts the power repeatedly. Returns an error if the member does not restart or its data fails
/// verification, and panics if anything else goes wrong.
#[expect(clippy::print_stdout, reason = "a soak test reports its measurements")]
fn run_power_cuts(machine: &mut VirtualMachine, extra_flags: &[&str]) -> anyhow::Result<()> {
    let cut_count = std::env::var("MAINSTAY_POWER_CUTS")
        .map_or(DEFAULT_CUT_COUNT, |count| count.parse().expect("the count is a number"));
    let seed = OsRng::new().next_u64();
    let mut rng = SplitMix64::new(seed);
    let load = Load::new(LoadOptions::bursts(seed, WRITER_COUNT));

    let runtime = Runtime::new().expect("the runtime starts");
    let endpoint = machine.endpoint();
    let flags = [&MEMBER_FLAGS, extra_flags].concat();
    let mut member = machine.start_member("/", &flags);

    let mut acknowledged = 0;
    for (cut, work) in (1..=cut_count).zip(BackgroundWork::ALL.into_iter().cycle()) {
        let background_task = runtime.spawn(work.run(endpoint.clone()));
        let write_count = 100 + rng.index(300);
        let result = load.run_burst(&endpoint, write_count, || {
            // Without a delay, every cut would directly follow a sync of the WAL.
            std::thread::sleep(Duration::from_millis(rng.below(CUT_DELAY_MAX_MILLIS)));
            machine.cut_power_and_reboot();
        });
        let summary = result.expect("the clients connect");
        background_task.abort();
        assert!(summary.acknowledged >= write_count, "writes failed:\n{}", member.log_tail());

        member = machine.spawn_member("/", &flags);
        let poll_ready = || member.log().contains("ready to serve client requests").then_some(());
        if member.try_wait_for(TIMEOUT, poll_ready).is_err() {
            bail!("cut {cut}: the member does not start:\n{}", member.log_tail());
        }
        member.wait_healthy(&endpoint);

        let report = load.verify(&[(0, endpoint.clone())]).context(format!("cut {cut}"))?;
        let segment_count = machine.run("ls /disk/data/member/wal/*.wal | wc -l");
        println!("cut {cut}, {work:?}: {segment_count} segments, {report:?}");
        acknowledged += report.acknowledged;
    }

    let summary = load.run_burst(&endpoint, 1, || ()).expect("the clients connect");
    assert_eq!(summary.failed, 0, "writes failed:\n{}", member.log_tail());

    let file_system = machine.disk.file_system.name();
    println!("{acknowledged} writes survived {cut_count} power cuts on {file_system}");
    Ok(())
}

fn assert_power_cuts_lose_nothing(kind: EtcdKind, file_system: FileSystem) {
    let mut machine = VirtualMachine::start(kind, file_system, 1);
    run_power_cuts(&mut machine, &[]).expect("every acknowledged write is present");
}

#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_power_cuts_on_ext4_lose_no_acknowledged_write() {
    assert_power_cuts_lose_nothing(EtcdKind::Mainstay, FileSystem::Ext4);
}

#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_power_cuts_on_xfs_lose_no_acknowledged_write() {
    assert_power_cuts_lose_nothing(EtcdKind::Mainstay, FileSystem::Xfs);
}

#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_power_cuts_on_btrfs_lose_no_acknowledged_write() {
    assert_power_cuts_lose_nothing(EtcdKind::Mainstay, FileSystem::Btrfs);
}

/// The control, which helps to tell the faults of btrfs from those of Mainstay.
#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_power_cuts_of_upstream_etcd_on_btrfs_lose_no_acknowledged_write() {
    assert_power_cuts_lose_nothing(EtcdKind::Upstream, FileSystem::Btrfs);
}

/// Proves that the other tests would notice a missing sync. Usually the last writes are lost, but
/// the files may also become unreadable.
#[test]
#[ignore = "soak: takes minutes in a virtual machine"]
fn soak_power_cuts_without_fsync_lose_acknowledged_writes() {
    for file_system in [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs] {
        let mut machine = VirtualMachine::start(EtcdKind::Mainstay, file_system, 1);

        let result = run_power_cuts(&mut machine, &["--unsafe-no-fsync"]);
        let error = result.expect_err("a write is lost");
        println!("{file_system:?}: {:.300}", format!("{error:#}"));
    }
}

/// Proves that a cut empties the disk's cache, and not only the kernel's.
#[test]
#[ignore = "soak: needs a virtual machine"]
fn soak_power_cut_keeps_flushed_blocks_and_drops_some_others() {
    let mut machine = VirtualMachine::start(EtcdKind::Mainstay, FileSystem::Ext4, 1);

    // These blocks are unused, so the file system can still be mounted afterwards.
    machine.run(
        "umount /disk
        yes | head -c 1048576 >/data
        dd if=/data of=/dev/vda bs=1M seek=3000 oflag=direct conv=fsync
        dd if=/data of=/dev/vda bs=1M seek=3001 oflag=direct",
    );
    machine.cut_power_and_reboot();

    let count_kept_bytes = |offset_mib: usize| -> usize {
        let read = format!("dd if=/dev/vda bs=1M skip={offset_mib} count=1 status=none");
        machine.run(&format!(r"{read} | tr -d '\0' | wc -c")).parse().expect("wc prints a number")
    };
    assert_eq!(count_kept_bytes(3000), 1 << 20);
    assert!((1..1 << 20).contains(&count_kept_bytes(3001)));
}
