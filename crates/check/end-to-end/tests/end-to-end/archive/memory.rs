//! Tests that the memory for reading an archive does not depend on what its objects unpack to.

use mainstay_proto::{Message as _, raftpb};

use super::*;
use crate::memory::support::peak_anonymous_mib;

/// The most that a member which holds no data in memory may use, with or without an archive.
const PEAK_MIB_MAX: u64 = 50;
/// The key of the `entries` field of a log object (docs/formats/archive.md).
const ENTRIES_KEY: u8 = 0x62;

fn list_log_objects(fixture: &ArchiveFixture) -> Vec<PathBuf> {
    list_files(&fixture.path("store/00000001/log"))
}

/// Starts a member, and checks the memory that it has needed by the time it logs `message`.
fn assert_small_peak_until_log(spec: &LaunchSpec, message: &str) {
    let process = EtcdProcess::spawn(spec.command());
    process.wait_for_log(message);
    let peak_mib = peak_anonymous_mib(process.pid());
    assert!(peak_mib <= PEAK_MIB_MAX, "{peak_mib} MiB");
}

/// Encodes an entry as a field of a log object.
fn encode_entry_field(data: Option<Vec<u8>>) -> Vec<u8> {
    let entry = raftpb::Entry { data: data.map(Into::into), ..Default::default() };
    [vec![ENTRIES_KEY], entry.encode_length_delimited_to_vec()].concat()
}

#[test]
fn reading_back_compressible_log_needs_little_memory() {
    let fixture = ArchiveFixture::new();
    // Frequent snapshots keep the next startup from loading the entries.
    let spec = fixture.member_spec("m").flag("--snapshot-count=2");
    let member = spec.run();
    wait_until_restorable(&member);
    for _ in 0..80 {
        put_sized_value(&member.endpoint(), "blob", 1 << 20);
    }
    wait_until_restorable(&member);
    wait_until_restorable(&member);
    member.stop();

    // A starting member reads the log back in order, and then reports this damage near its end.
    let log_objects = list_log_objects(&fixture);
    fs::write(&log_objects[log_objects.len() - 2], "damaged").unwrap();
    assert_small_peak_until_log(&spec, "the archive has a damaged object");
}

#[test]
fn malicious_log_objects_need_little_memory() {
    let fixture = ArchiveFixture::new();
    let spec = fixture.member_spec("m");
    let member = spec.run();
    wait_until_restorable(&member);
    member.stop();

    let zeros = vec![0; 60 << 20];
    let large_entry = encode_entry_field(Some(zeros.clone()));
    let empty_entries = encode_entry_field(None).repeat(900_000);
    let compress = |message: &[u8]| zstd::bulk::compress(message, 1).unwrap();

    // The search for the last readable object visits each of three objects at the end.
    let first_serial = list_log_objects(&fixture).len();
    let planted_objects = [compress(&large_entry), compress(&empty_entries), zeros];
    for (serial, bytes) in (first_serial..).zip(planted_objects) {
        fs::write(fixture.path(&format!("store/00000001/log/{serial:020}")), bytes).unwrap();
    }
    assert_small_peak_until_log(&spec, "this member cannot continue a timeline");
}
