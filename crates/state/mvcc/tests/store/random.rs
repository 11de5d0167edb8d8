//! Random transactions, compactions, commits, defragmentations and restarts. After each step,
//! random queries must return the same as the model.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstay_backend::{Backend, Batch};
use mainstay_env::Rng;
use mainstay_env_sim::{SimDisk, SimRng};
use mainstay_mvcc::{MvccError, Store, View, WriteTxn};
use mainstay_proto::{Message as _, mvccpb::KeyValue};
use mainstay_testing::gate_or_soak;
use mainstay_types::{KeyRange, LeaseId, Revision};

use crate::model::{Model, Record, rows_in};
use crate::queries::{all, check, key, random, range};
use crate::support::{batch, disk, try_load};

struct Run {
    disk: SimDisk,
    rng: SimRng,
    backend: Backend,
    store: Store,
    model: Model,
    /// The index of the last entry.
    index: u64,
    /// Older views with their full content.
    pinned: Vec<(View, Vec<Bytes>)>,
    /// Number of checks after a finished compaction.
    finished: u32,
    what: String,
}

impl Run {
    fn new(seed: u64) -> Run {
        let disk = disk(seed);
        let (backend, loaded) = try_load(&disk).unwrap();
        Run {
            disk,
            rng: SimRng::new(seed),
            backend,
            store: loaded.store,
            model: Model::new(),
            index: 0,
            pinned: Vec::new(),
            finished: 0,
            what: String::new(),
        }
    }

    fn step(&mut self) {
        self.index += 1;
        let mut batch = batch(self.index);
        match self.rng.below(40) {
            0..=27 => self.write(&mut batch),
            28 => self.compact(&mut batch),
            29..=32 => {
                let limit = 1 + self.rng.below(60) as usize;
                self.store.compaction_slice(limit, &mut batch);
            }
            33 | 34 => drop(self.backend.commit().unwrap()),
            35 if self.rng.one_in(3) => self.backend.defragment().unwrap(),
            36 => self.restart(),
            _ => {}
        }
        self.backend.append(batch);
        self.check_reads();
    }

    fn write(&mut self, batch: &mut Batch) {
        let Run { rng, store, model, what, .. } = self;
        let mut txn =
            Txn { main: model.current + 1, live: clone_rows(model.live()), new: Vec::new() };
        let mut ours = store.write();
        for _ in 0..=rng.below(4) {
            match rng.one_in(4) {
                true => txn.delete(&mut ours, range(rng), what),
                false => txn.put(&mut ours, rng, what),
            }
        }
        let end = ours.end();
        if !txn.new.is_empty() {
            model.current = txn.main;
        }
        assert_eq!((end.revision, end.rows.len()), (model.current, txn.new.len()), "{what}");
        for (row, record) in end.rows.iter().zip(&txn.new) {
            let found = (row.revision, row.tombstone, row.value.to_vec());
            let expected = (record.revision, record.deleted, record.kv.encode_to_vec());
            assert_eq!(found, expected, "{what}");
        }
        end.rows.into_iter().for_each(|row| batch.put_revision(row));
        model.records.extend(txn.new);
    }

    fn compact(&mut self, batch: &mut Batch) {
        let Model { current, compacted, .. } = self.model;
        let at = self.rng.below(current as u64 + 3) as i64 - 1;
        match self.store.compact(at, batch) {
            Ok(()) => {
                assert!(at > compacted && at <= current, "{}", self.what);
                self.model.compacted = at;
            }
            Err(MvccError::Compacted) => assert!(at <= compacted, "{}", self.what),
            Err(MvccError::FutureRevision) => assert!(at > current, "{}", self.what),
            Err(error) => panic!("{}: {error}", self.what),
        }
    }

    fn restart(&mut self) {
        self.backend.commit().unwrap();
        self.pinned.clear();
        let elsewhere = disk(0);
        // The old store must be dropped before the file can be locked again.
        let (aside, loaded) = try_load(&elsewhere).unwrap();
        (self.backend, self.store) = (aside, loaded.store);
        let (backend, loaded) = try_load(&self.disk).unwrap();
        (self.backend, self.store) = (backend, loaded.store);
        let found = (self.store.revision(), self.store.compact_revision());
        assert_eq!(found, (self.model.current, self.model.compacted), "{}", self.what);
        let leased = self.model.live().into_iter().filter(|(_, record)| record.kv.lease != 0);
        let attached: Vec<_> =
            leased.map(|(key, record)| (key, LeaseId(record.kv.lease))).collect();
        assert_eq!(loaded.attached, attached, "{}", self.what);
        assert_eq!(self.backend.meta().unwrap().applied.0, self.index - 1, "{}", self.what);
    }

    /// Queries a new view, and sometimes the older ones and the rows in the file.
    fn check_reads(&mut self) {
        let view = self.store.view();
        let found = (view.revision(), view.compact_revision(), view.len());
        let Model { current, compacted, .. } = self.model;
        assert_eq!(found, (current, compacted, self.model.live().len()), "{}", self.what);
        for _ in 0..3 {
            let query = random(&mut self.rng, &self.model);
            check(&view, &self.model, &query, &self.what);
        }
        if self.rng.one_in(15) {
            self.pinned.push((view.clone(), view.range(&all()).unwrap().kvs));
            for (view, kvs) in &self.pinned {
                assert_eq!(view.range(&all()).unwrap().kvs, *kvs, "{}: pinned", self.what);
            }
            if self.pinned.len() > 4 {
                self.pinned.remove(0);
            }
        }
        if self.rng.one_in(10) {
            self.check_hashes();
            self.check_history(&view);
        }
        if !self.store.is_compacting() && compacted > 0 && self.rng.one_in(10) {
            self.finished += 1;
            let rows: Vec<_> = rows_in(&self.backend).iter().map(|row| row.0).collect();
            assert_eq!(
                rows,
                self.model.rows_after_compaction(),
                "{}: compacted at {compacted}",
                self.what
            );
        }
    }

    fn check_hashes(&mut self) {
        let rows = rows_in(&self.backend);
        let Model { current, compacted, .. } = self.model;
        let any = self.rng.below(current as u64 + 1) as i64;
        for at in [0, compacted.max(0), current, any] {
            let found = self.store.view().hash_kv(at);
            if at > 0 && at < compacted {
                assert!(matches!(found, Err(MvccError::Compacted)), "{}", self.what);
                continue;
            }
            let expected = self.model.hash(&rows, at);
            assert_eq!(found.unwrap().hash, expected, "{}: hash at {at}", self.what);
        }
    }

    /// Reads the events of a random range from a random revision on, in slices of a few revisions.
    /// At the compacted revision itself only some events are kept, so it is left out.
    fn check_history(&mut self, view: &View) {
        let Model { current, compacted, .. } = self.model;
        let from = compacted.max(1);
        let from = from + self.rng.below((current - from + 1) as u64) as i64;
        let (start, end) = range(&mut self.rng);
        let range = KeyRange::from_wire(start, end);
        let mut found = Vec::new();
        let mut next = from;
        while next <= current {
            let most = 1 + self.rng.below(3) as usize;
            let slice = view.history(&range, next, most, 1 << 20).unwrap();
            assert!(slice.next > next, "{}", self.what);
            next = slice.next;
            let events = slice.events.iter().filter(|event| event.revision.main > compacted);
            found.extend(events.map(|event| (event.revision, event.deleted, event.key.clone())));
        }
        let fits = |record: &&Record| {
            let main = record.revision.main;
            main >= from && main > compacted && range.contains(&record.kv.key)
        };
        let event = |record: &Record| (record.revision, record.deleted, record.kv.key.clone());
        let expected: Vec<_> = self.model.records.iter().filter(fits).map(event).collect();
        assert_eq!(found, expected, "{}", self.what);
    }
}

fn clone_rows(live: BTreeMap<Bytes, &Record>) -> BTreeMap<Bytes, KeyValue> {
    live.into_iter().map(|(key, record)| (key, record.kv.clone())).collect()
}

/// A transaction of the model.
struct Txn {
    main: i64,
    live: BTreeMap<Bytes, KeyValue>,
    new: Vec<Record>,
}

impl Txn {
    fn record(&mut self, deleted: bool, kv: KeyValue) {
        let revision = Revision::new(self.main, self.new.len() as i64);
        self.new.push(Record { revision, deleted, kv });
    }

    fn delete(&mut self, ours: &mut WriteTxn<'_>, (start, end): (Bytes, Bytes), what: &str) {
        let range = KeyRange::from_wire(start, end);
        let deleted = ours.delete_range(&range, true).unwrap();
        let found: Vec<_> = deleted.into_iter().map(|d| (d.key, d.prev.unwrap())).collect();
        let gone = self.live.iter().filter(|(key, _)| range.contains(key));
        let gone: Vec<_> = gone.map(|(key, kv)| (key.clone(), kv.clone())).collect();
        assert_eq!(found, gone, "{what}");
        for (key, _) in gone {
            self.live.remove(&key);
            self.record(true, KeyValue { key, ..Default::default() });
        }
    }

    fn put(&mut self, ours: &mut WriteTxn<'_>, rng: &mut SimRng, what: &str) {
        let key = key(rng);
        let value = Bytes::from(vec![rng.below(5) as u8; rng.below(30) as usize]);
        let lease = if rng.one_in(4) { rng.below(3) as i64 - 1 } else { 0 };
        let before = self.live.get(&key).cloned();
        assert_eq!(ours.get(&key).unwrap(), before, "{what}");
        ours.put(&key, &value, LeaseId(lease));
        let (create_revision, version) =
            before.map_or((self.main, 1), |kv| (kv.create_revision, kv.version + 1));
        let mod_revision = self.main;
        let kv = KeyValue { key, create_revision, mod_revision, version, value, lease };
        self.live.insert(kv.key.clone(), kv.clone());
        self.record(false, kv);
    }
}

#[test]
fn the_store_is_as_the_model() {
    let mut finished = 0;
    for seed in 0..gate_or_soak(15, 60) {
        let mut run = Run::new(seed);
        for step in 0..300 {
            run.what = format!("seed {seed} step {step}");
            run.step();
        }
        finished += run.finished;
    }
    assert!(finished > gate_or_soak(60, 300), "only {finished} looks at a finished compaction");
}
