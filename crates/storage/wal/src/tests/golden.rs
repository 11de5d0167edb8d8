//! Compatibility with etcd 3.5.16: its files are decoded and re-encoded byte for byte. If the
//! upstream binary is available, it also reads a log written by Mainstay.
//!
//! `golden/3.5.16.wal` is a segment written by etcd 3.5.16 after 14 puts, a delete and a lease
//! grant, without its trailing zeros. `records.txt` lists the offset, checksum, kind and fields of
//! each record, as decoded by an independent tool.

use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use mainstay_env_sim::SimDisk;
use mainstay_proto::{Message, etcdserverpb};
use mainstay_testing::{
    EtcdProcess, MemberFlags, TestDirectory, UpstreamBinary, require_upstream_binary,
};
use mainstay_types::{Index, MemberId, Term};

use super::support::{create_wal, open_wal, segment_size_options, wal_dir};
use crate::record::{
    LENGTH_BYTES, LengthField, Record, RecordEncoder, WalRecordContent, WalRecordKind,
};
use crate::{SnapshotRecord, Wal, WalOptions, read, snap, valid_snapshots};

const UPSTREAM_SEGMENT: &[u8] = include_bytes!("golden/3.5.16.wal");
const UPSTREAM_SNAP: &[u8] = include_bytes!("golden/3.5.16.snap");
const EXPECTED_RECORDS: &str = include_str!("golden/records.txt");

struct DecodedRecord {
    offset: usize,
    crc: u32,
    content: WalRecordContent,
}

fn decode_records(segment: &[u8]) -> Vec<DecodedRecord> {
    let mut offset = 0;
    let mut records = Vec::new();
    while let Some(field) = segment.get(offset..offset + LENGTH_BYTES)
        && let Some(length) = LengthField::parse(field.try_into().unwrap())
    {
        let record = Record::parse(&segment[offset + LENGTH_BYTES..]).unwrap();
        assert_eq!(record.len as u64, length.record_len);
        let content = WalRecordContent::decode(record.kind, record.data).unwrap();
        records.push(DecodedRecord { offset, crc: record.crc, content });
        offset += length.frame_len() as usize;
    }
    records
}

/// Formats a record's content as in `records.txt`.
fn describe_record(content: &WalRecordContent) -> String {
    match content {
        WalRecordContent::Crc => "crc".into(),
        WalRecordContent::Metadata(metadata) => {
            format!("metadata {} {}", metadata.member, metadata.cluster)
        }
        WalRecordContent::State(state) => {
            format!("state {} {} {}", state.term, state.vote, state.commit)
        }
        WalRecordContent::Entry(entry) => {
            let data: String = entry.data.iter().map(|byte| format!("{byte:02x}")).collect();
            let kind = crate::convert::entry_kind_number(entry.kind);
            format!("entry {kind} {} {} {data}", entry.term, entry.index).trim().to_owned()
        }
        WalRecordContent::Snapshot(snapshot_record) => {
            let mut description =
                format!("snapshot {} {}", snapshot_record.index, snapshot_record.term);
            if let Some(conf_state) = &snapshot_record.conf_state {
                let voters: Vec<String> =
                    conf_state.voters.iter().map(|id| id.to_string()).collect();
                description += &format!(" voters {}", voters.join(" "));
            }
            description
        }
    }
}

fn encode_records(records: &[DecodedRecord]) -> Vec<u8> {
    let mut encoder = RecordEncoder::new(records[0].crc);
    for record in records {
        match &record.content {
            WalRecordContent::Crc => encoder.encode_crc(),
            WalRecordContent::Metadata(metadata) => encoder.encode_metadata(*metadata),
            WalRecordContent::State(state) => encoder.encode_state(state),
            WalRecordContent::Entry(entry) => encoder.encode_entry(entry),
            WalRecordContent::Snapshot(snapshot_record) => encoder.encode_snapshot(snapshot_record),
        }
    }
    encoder.buffer
}

#[test]
fn upstream_segment_round_trips_byte_for_byte() {
    let records = decode_records(UPSTREAM_SEGMENT);
    let descriptions: Vec<String> = records
        .iter()
        .map(|DecodedRecord { offset, crc, content }| {
            format!("{offset} {crc:08x} {}", describe_record(content))
        })
        .collect();
    assert_eq!(descriptions, EXPECTED_RECORDS.lines().collect::<Vec<_>>());
    assert!(encode_records(&records) == UPSTREAM_SEGMENT, "the encoding differs from upstream's");
}

#[test]
fn upstream_log_can_be_opened_and_appended_to() {
    let disk = SimDisk::new(1);
    let path = wal_dir().join("0000000000000000-0000000000000000.wal");
    disk.install(&path, &[UPSTREAM_SEGMENT, &[0; 5000]].concat());

    let snapshot_records = valid_snapshots(&disk, wal_dir()).unwrap();
    let terms_and_indexes: Vec<(u64, u64)> =
        snapshot_records.iter().map(|record| (record.term.0, record.index.0)).collect();
    assert_eq!(terms_and_indexes, [(0, 0), (2, 11)]);

    let (mut wal, replay) = open_wal(&disk, &snapshot_records[1], WalOptions::default()).unwrap();
    assert_eq!(replay.entries.len(), 10);
    assert_eq!(replay.hard_state.commit, Index(21));
    assert_eq!(replay.metadata.member, MemberId(0x6678_8015_7b88_12c8));

    wal.save(None, &[super::support::entry(3, 22, "ours")], true).unwrap();
    let replay = read(&disk, wal_dir(), &SnapshotRecord::default()).unwrap();
    assert_eq!(replay.entries.len(), 22);
}

#[test]
fn upstream_snap_file_round_trips_byte_for_byte() {
    let disk = SimDisk::new(1);
    let name = "0000000000000002-000000000000000b.snap";
    let path = Path::new("/snap").join(name);
    disk.install(&path, UPSTREAM_SNAP);

    let names = snap::list(&disk, "/snap".as_ref()).unwrap();
    assert_eq!(names, [snap::SnapName { term: Term(2), index: Index(11) }]);
    let snapshot = snap::load(&disk, "/snap".as_ref(), names[0]).unwrap();
    assert_eq!((snapshot.index, snapshot.term), (Index(11), Term(2)));
    assert_eq!(snapshot.conf_state.voters, [MemberId(0x6678_8015_7b88_12c8)]);
    assert!(snapshot.data.starts_with(b"{\"Root\":{"), "the JSON of the v2 store");

    mainstay_env::Disk::create_dir_all(&disk, "/again".as_ref()).unwrap();
    let saved_path = snap::save(&disk, "/again".as_ref(), &snapshot).unwrap();
    assert_eq!(saved_path, Path::new("/again").join(name));
    assert!(
        disk.contents(saved_path).unwrap() == UPSTREAM_SNAP,
        "the file differs from upstream's"
    );
}

/// An etcd 3.5.16 process with a temporary data directory.
struct UpstreamMember {
    binary: PathBuf,
    data_dir: PathBuf,
    endpoint: String,
    process: EtcdProcess,
    _directory: TestDirectory,
}

impl UpstreamMember {
    /// Starts a member and waits until it is healthy.
    fn start(test_name: &str) -> UpstreamMember {
        let binary = require_upstream_binary(UpstreamBinary::Etcd35);
        let directory = TestDirectory::new(test_name);
        let data_dir = directory.path().join("data");
        let ports = mainstay_testing::free_ports();
        let endpoint = format!("127.0.0.1:{}", ports.client);

        let mut command = Command::new(&binary);
        command
            .args(MemberFlags::loopback("golden", &data_dir, ports).to_single_member_args())
            .arg("--snapshot-count=10");
        let process = EtcdProcess::spawn_with_log_file(command, &directory.path().join("log"));
        process.wait_healthy(&endpoint);
        UpstreamMember { binary, data_dir, endpoint, process, _directory: directory }
    }

    /// Runs upstream's etcdctl against this member. Returns its output if it succeeds.
    fn run_etcdctl(&self, args: &[&str]) -> Option<String> {
        let output = Command::new(self.binary.with_file_name("etcdctl"))
            .arg(format!("--endpoints=http://{}", self.endpoint))
            .args(args)
            .output()
            .unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Copies the log to a simulated disk, without the segments' trailing zeros.
    fn copy_log(&self) -> SimDisk {
        let disk = SimDisk::new(1);
        for file in std::fs::read_dir(self.data_dir.join("member/wal")).unwrap() {
            let file = file.unwrap();
            let mut bytes = std::fs::read(file.path()).unwrap();
            let end = crate::used_len(&bytes);
            bytes.truncate(end.next_multiple_of(8));
            disk.install(wal_dir().join(file.file_name()), &bytes);
        }
        disk
    }
}

/// Writes the content of a log into a new one with small segments.
fn rewrite_log(source_disk: &SimDisk) -> SimDisk {
    let target_disk = SimDisk::new(2);
    let mut wal = None;
    for path in source_disk.paths().iter().filter(|path| path.ends_with(".wal")) {
        for record in decode_records(&source_disk.contents(path).unwrap()) {
            copy_record(&target_disk, &mut wal, record.content);
        }
    }
    wal.unwrap().close().unwrap();
    target_disk
}

fn copy_record(target_disk: &SimDisk, wal: &mut Option<Wal>, content: WalRecordContent) {
    let options = segment_size_options(1000);
    match (content, wal) {
        (WalRecordContent::Metadata(metadata), wal @ None) => {
            let disk = super::support::shared_disk(target_disk);
            *wal = Some(Wal::create_with(disk, wal_dir(), metadata, options).unwrap());
        }
        (WalRecordContent::Entry(entry), Some(wal)) => wal.save(None, &[entry], true).unwrap(),
        (WalRecordContent::State(state), Some(wal)) => wal.save(Some(&state), &[], false).unwrap(),
        (WalRecordContent::Snapshot(snapshot_record), Some(wal)) if snapshot_record.index.0 > 0 => {
            wal.save_snapshot(&snapshot_record).unwrap();
        }
        _ => {}
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn upstream_restarts_from_log_rewritten_by_mainstay() {
    let mut etcd = UpstreamMember::start("turns");
    for key in 0..25 {
        etcd.run_etcdctl(&["put", &format!("key{key}"), &"v".repeat(key * 20)]).unwrap();
    }
    etcd.process.kill();

    // Mainstay decodes upstream's log and encodes it identically.
    let upstream_disk = etcd.copy_log();
    for path in upstream_disk.paths().iter().filter(|path| path.ends_with(".wal")) {
        let bytes = upstream_disk.contents(path).unwrap();
        let mut encoded_bytes = encode_records(&decode_records(&bytes));
        encoded_bytes.resize(encoded_bytes.len().max(bytes.len()), 0);
        assert!(encoded_bytes == bytes, "{path} is written differently");
    }

    let original_replay = read(&upstream_disk, wal_dir(), &SnapshotRecord::default()).unwrap();
    let put_keys: Vec<_> =
        original_replay.entries.iter().filter_map(|entry| decode_put_key(&entry.data)).collect();
    assert_eq!(put_keys.len(), 25);
    assert_eq!(put_keys[3], "key3");

    // Upstream starts from Mainstay's copy of the log, reads it and appends to it.
    let mainstay_disk = rewrite_log(&upstream_disk);
    assert!(mainstay_disk.paths().len() > 2, "several segments");
    let rewritten_replay = read(&mainstay_disk, wal_dir(), &SnapshotRecord::default()).unwrap();
    assert_eq!(
        (&rewritten_replay.entries, rewritten_replay.hard_state),
        (&original_replay.entries, original_replay.hard_state)
    );

    let upstream_wal_dir = etcd.data_dir.join("member/wal");
    std::fs::remove_dir_all(&upstream_wal_dir).unwrap();
    std::fs::create_dir(&upstream_wal_dir).unwrap();
    for path in mainstay_disk.paths() {
        let name = Path::new(&path).file_name().unwrap().to_owned();
        std::fs::write(upstream_wal_dir.join(name), mainstay_disk.contents(&path).unwrap())
            .unwrap();
    }

    etcd.process.restart().unwrap();
    etcd.process.wait_healthy(&etcd.endpoint);
    assert_eq!(
        etcd.run_etcdctl(&["get", "--print-value-only", "key24"]).unwrap().trim(),
        "v".repeat(480)
    );
    etcd.run_etcdctl(&["put", "after", "us"]).unwrap();
    etcd.process.kill();

    // Upstream may have purged the oldest of the many small segments, so start at the oldest
    // snapshot from which the log is still readable.
    let final_disk = etcd.copy_log();
    let snapshot_records = valid_snapshots(&final_disk, wal_dir()).unwrap();
    let oldest_readable_snapshot = snapshot_records.iter().find_map(|snapshot_record| {
        Some((snapshot_record, read(&final_disk, wal_dir(), snapshot_record).ok()?))
    });
    let (snapshot_record, final_replay) = oldest_readable_snapshot.unwrap();
    assert!(snapshot_record.index.0 < 28, "{snapshot_record:?}");
    assert!(
        final_replay
            .entries
            .starts_with(&original_replay.entries[snapshot_record.index.0 as usize..])
    );
    assert!(
        final_replay
            .entries
            .iter()
            .any(|entry| decode_put_key(&entry.data).as_deref() == Some("after"))
    );
}

/// Returns the key of a put request.
fn decode_put_key(data: &Bytes) -> Option<String> {
    let request = etcdserverpb::InternalRaftRequest::decode(data.clone()).ok()?;
    Some(String::from_utf8_lossy(&request.put?.key).into_owned())
}

#[test]
fn new_log_starts_with_same_records_as_upstream() {
    let disk = SimDisk::new(1);
    drop(create_wal(&disk, WalOptions::default()));
    let segment = disk.contents(disk.paths()[0].clone()).unwrap();
    assert_eq!(segment[..16], UPSTREAM_SEGMENT[..16], "the crc record");
    let descriptions: Vec<String> =
        decode_records(&segment).iter().map(|record| describe_record(&record.content)).collect();
    assert_eq!(descriptions[0], "crc");
    assert!(descriptions[1].starts_with("metadata"));
    assert_eq!(descriptions[2..], ["snapshot 0 0"]);
}

/// Since 3.7, upstream omits the kind of a normal entry. These bytes come from a 3.7.3 log.
#[test]
fn decode_accepts_etcd_3_7_entry_without_kind() {
    let describe_entry = |data: &[u8]| {
        WalRecordContent::decode(WalRecordKind::Entry, data)
            .map(|content| describe_record(&content))
            .unwrap_or_default()
    };
    assert_eq!(describe_entry(&[0x10, 2, 0x18, 6]), "entry 0 2 6");
    assert_eq!(describe_entry(&[0x10, 2, 0x18, 7, 0x22, 1, 0x2a]), "entry 0 2 7 2a");
    assert_eq!(describe_entry(&[0x08, 1, 0x10, 1, 0x18, 1, 0x22, 1, 0x10]), "entry 1 1 1 10");

    // No other field may be missing, and no other kind of record accepts these bytes.
    for invalid_data in [&[0x10, 2][..], &[0x18, 6], &[0x08, 0, 0x18, 6], &[0x10, 0, 0x18, 6], &[]]
    {
        assert_eq!(describe_entry(invalid_data), "", "{invalid_data:x?}");
    }
    let entry = [0x10, 2, 0x18, 6];
    for kind in [WalRecordKind::Metadata, WalRecordKind::State, WalRecordKind::Snapshot] {
        assert!(WalRecordContent::decode(kind, &entry).is_err(), "{kind:?}");
    }
}
