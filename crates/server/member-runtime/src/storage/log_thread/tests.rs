//! Power cuts while the log stores a leader's snapshot.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mainstay_apply::{CommittedState, committed_state};
use mainstay_env::Disk;
use mainstay_env_os::OsClock;
use mainstay_env_sim::{SimDisk, Unsynced};
use mainstay_membership::{self as membership, Member};
use mainstay_raft::{Entry, EntryKind, HardState, Mark, Snapshot};
use mainstay_raft_node::{Effect, Input};
use mainstay_types::{Index, MemberId, Term};

use super::{LogWriter, Persist, PersistBatch};
use crate::startup::boot::{Booted, boot};
use crate::startup::test_member::SmallSegments;
use crate::stats::Stats;
use crate::storage::snapshot_receiver::SnapshotReceiver;
use crate::storage::space_monitor::SpaceMonitor;
use crate::{Bootstrap, Options};

fn members() -> Vec<Member> {
    let named = |id| Member {
        id: MemberId(id),
        name: format!("m{id}"),
        peer_urls: vec![format!("http://m{id}:2380")],
        ..Member::default()
    };
    [1, 2].map(named).into()
}

fn start(disk: &SimDisk, options: &Options) -> Result<Booted, crate::BootError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    boot(&disk, options, 1, &mut SmallSegments)
}

/// Returns the snapshot and the db that a leader sends to a joining member, after applying its
/// first members.
fn leader_snapshot() -> (Snapshot, Vec<u8>) {
    let founding = Bootstrap::New { me: MemberId(1), members: members() };
    let options = Options { data_dir: "/m".into(), bootstrap: founding, ..Options::default() };
    let booted = start(&SimDisk::new(1), &options).expect("is born");
    let Booted { mut member, mut machine, .. } = booted;
    let mut effects = Vec::new();
    member.flush(&mut effects);
    while !effects.is_empty() {
        for effect in std::mem::take(&mut effects) {
            match effect {
                Effect::Persist { mark, .. } => member.feed(Input::Persisted(mark)),
                Effect::Apply(entries) => {
                    for entry in &entries {
                        let batch = machine.apply(entry, |_| false).expect("applies").batch;
                        machine.backend().append(batch.expect("a new member is a row"));
                    }
                }
                _ => {}
            }
        }
        member.flush(&mut effects);
    }
    machine.backend().commit().expect("commits");
    let CommittedState { snapshot, reader } = committed_state(machine.backend()).expect("reads");
    let copy = reader.file_image();
    let mut db = vec![0; usize::try_from(copy.len()).expect("small")];
    copy.read_at(0, &mut db).expect("reads");
    (snapshot, db)
}

/// Returns a received snapshot, followed by two entries.
fn persist_batch(snapshot: &Snapshot) -> PersistBatch {
    let entry = |behind| Entry {
        term: snapshot.term,
        index: Index(snapshot.index.0 + behind),
        kind: EntryKind::Normal,
        data: Bytes::from(vec![b'e'; 700]),
    };
    let mut batch = PersistBatch::default();
    batch.add(Persist {
        snapshot: Some(Box::new(snapshot.clone())),
        hard_state: Some(HardState {
            term: Term(snapshot.term.0 + 1),
            vote: MemberId::NONE,
            commit: snapshot.index,
        }),
        entries: vec![entry(1), entry(2)],
        must_sync: true,
        mark: Mark(1),
        then_send: Vec::new(),
    });
    batch
}

/// The commit index that makes a received snapshot count must be durable before the entries after
/// it (184c27a). Otherwise those entries would leave a gap.
#[test]
fn a_power_cut_while_a_snapshot_is_taken_over_leaves_all_of_it_or_nothing() {
    let (snapshot, db) = leader_snapshot();
    let cluster = membership::cluster_id(members().iter().map(|member| member.id));
    let founding = Bootstrap::Join { cluster, me: MemberId(2), members: members() };
    let options = Options { data_dir: "/m".into(), bootstrap: founding, ..Options::default() };
    let disk = SimDisk::new(2);
    let Booted { wal, .. } = start(&disk, &options).expect("is born");
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut received =
        SnapshotReceiver::create(Arc::clone(&shared), options.snap_path(), snapshot.index, 1)
            .expect("a file");
    received.write(&db).expect("writes");
    received.finish().expect("syncs");

    let left = Arc::new(Mutex::new(Vec::new()));
    let found = Arc::clone(&left);
    disk.observe(move |disk, step| {
        for seed in 0..80 {
            let way = Unsynced::ALL[seed as usize % 4];
            let story = format!("{} {:?}, {way:?} {seed}", step.number, step.kind);
            found.lock().expect("one thread").push((story, disk.crash_with(way, seed)));
        }
    });
    let place = (SpaceMonitor::default(), options.snap_path(), 0);
    let stats = Arc::new(Stats::default());
    let clock: Arc<dyn mainstay_env::Clock> = Arc::new(OsClock::new());
    let mut writer = LogWriter::new(wal, place, shared, &clock, &stats, Arc::new(()));
    writer.save(&mut persist_batch(&snapshot)).expect("saves");

    let left = std::mem::take(&mut *left.lock().expect("one thread"));
    let mut ends = std::collections::BTreeSet::new();
    for (story, disk) in left.into_iter().chain([("the end".to_owned(), disk.copy())]) {
        let booted = start(&disk, &options).unwrap_or_else(|why| panic!("cut at {story}: {why}"));
        let applied = booted.applied.0;
        let last = booted.member.status().last.0;
        let whole = applied == snapshot.index.0 && last >= applied;
        assert!(whole || (applied, last) == (0, 0), "cut at {story}: {applied} to {last}");
        ends.insert(last);
    }
    assert!(
        ends.contains(&0) && ends.contains(&(snapshot.index.0 + 2)),
        "both were seen: {ends:?}"
    );
}
