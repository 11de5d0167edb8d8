//! Tests of the memory that members and standbys need to read an archive.

use mainstay_proto::{Message as _, raftpb};

use super::*;
use crate::memory::support::peak_anonymous_mib;

/// The most that a member which holds no data in memory may use, with or without an archive.
const PEAK_MIB_MAX: u64 = 50;
/// The key of the `entries` field of a log object (crates/state/archive/archive.md).
const ENTRIES_KEY: u8 = 0x62;

fn list_log_objects(fixture: &ArchiveFixture) -> Vec<PathBuf> {
    list_files(&fixture.path("store/00000001/log"))
}

/// Starts a member, and returns the memory that it has needed by the time it logs `message`.
fn peak_mib_until_log(spec: &LaunchSpec, message: &str) -> u64 {
    let process = EtcdProcess::spawn(spec.command());
    process.wait_for_log(message);
    peak_anonymous_mib(process.pid())
}

/// Stops a member, removes a recent log object, and has the member write a base after that gap.
fn force_new_base(fixture: &ArchiveFixture, spec: &LaunchSpec, member: StandaloneMember) {
    for _ in 0..3 {
        wait_until_restorable(&member);
    }
    member.stop();

    let log_objects = list_log_objects(fixture);
    fs::remove_file(&log_objects[log_objects.len() - 2]).expect("the object is removed");
    let process = EtcdProcess::spawn(spec.command());
    process.wait_for_log("uploaded a base of the archive");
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
    let peak_mib = peak_mib_until_log(&spec, "the archive has a damaged object");
    assert!(peak_mib <= PEAK_MIB_MAX, "{peak_mib} MiB");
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
    let peak_mib = peak_mib_until_log(&spec, "this member cannot continue a timeline");
    assert!(peak_mib <= PEAK_MIB_MAX, "{peak_mib} MiB");
}

#[test]
#[ignore = "soak: lists 300,000 files several times"]
fn soak_listing_many_log_objects_needs_little_memory() {
    let fixture = ArchiveFixture::new();
    let spec = fixture.member_spec("m");
    let member = spec.run();
    wait_until_restorable(&member);
    member.stop();

    // Links are much faster to create than files, but a file can have only 65,000.
    for block in 1..=6 {
        let file = fixture.path(&format!("empty-{block}"));
        fs::write(&file, "").unwrap();
        for serial in (block * 50_000..).take(50_000) {
            fs::hard_link(&file, fixture.path(&format!("store/00000001/log/{serial:020}")))
                .unwrap();
        }
    }

    let member = spec.run();
    wait_until_restorable(&member);
    let peak_mib = peak_anonymous_mib(member.pid());
    assert!(peak_mib <= PEAK_MIB_MAX, "{peak_mib} MiB");
}

#[test]
fn standby_that_replaces_its_database_holds_one_key_index() {
    const INDEX_MIB: u64 = 48;

    let fixture = ArchiveFixture::new();
    let spec = fixture.member_spec("m").flag("--snapshot-count=2");
    let member = spec.run();
    for number in 0..INDEX_MIB * 4 {
        // In base64, this is a key of 256 KiB.
        let key = format!("{number:04}{}", "kkkk".repeat((256 << 10) / 3));
        put_sized_value(&member.endpoint(), &key, 3);
    }
    force_new_base(&fixture, &spec, member);

    let standby_spec = fixture.member_spec("standby").flag("--archive-follow");
    let first_peak_mib = peak_mib_until_log(&standby_spec, "the standby has loaded a base");
    force_new_base(&fixture, &spec, spec.run());
    let second_peak_mib = peak_mib_until_log(&standby_spec, "the standby has loaded a base");
    assert!(
        second_peak_mib < first_peak_mib + INDEX_MIB / 2,
        "{second_peak_mib} MiB to replace a database, and {first_peak_mib} MiB to load the first"
    );
}
