//! A view contains every row appended before its creation exactly once, whatever happens meanwhile.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mainstay_backend::bolt::Goal;
use mainstay_backend::{Backend, BackendView, Batch, KeyRow, Rows};
use mainstay_env::Rng;
use mainstay_env_sim::SimDisk;
use mainstay_testing::gate_or_soak;
use mainstay_types::{Index, Revision, Term};

use crate::support::{Generator, try_open};

type KeyRows = BTreeMap<Revision, (bool, Bytes)>;

/// A view with its expected content.
struct Pinned {
    view: BackendView,
    /// Rows that the view must contain: those present when it was created.
    must: KeyRows,
    /// Rows that the view may contain: also those whose deletion is not committed.
    may: KeyRows,
    until: i64,
}

impl Pinned {
    /// Checks the view. Rows with an uncommitted deletion may or may not appear.
    fn check(&self) {
        let mut rows = self.view.rows(Revision::default(), self.until).unwrap();
        self.compare(|| rows.next().unwrap(), Revision::default());
        let puts = self.must.iter().rev().filter(|(_, (tombstone, _))| !tombstone);
        let (revisions, expected): (Vec<_>, Vec<_>) =
            puts.map(|(revision, (_, value))| (*revision, Some(value.clone()))).unzip();
        let one_by_one: Vec<_> =
            revisions.iter().map(|revision| self.view.value(*revision).unwrap()).collect();
        assert_eq!(one_by_one, expected);
        assert_eq!(self.view.values(&revisions).unwrap(), expected);
        // Every fourth revision, each followed by one that never existed.
        let some = revisions.iter().step_by(4);
        let some: Vec<_> = some.flat_map(|at| [*at, Revision::new(at.main, 1000)]).collect();
        let expected: Vec<_> =
            expected.into_iter().step_by(4).flat_map(|value| [value, None]).collect();
        assert_eq!(self.view.values(&some).unwrap(), expected);
    }

    fn compare(&self, mut next: impl FnMut() -> Option<KeyRow>, from: Revision) {
        let mut must = self.must.range(from..).peekable();
        let mut last = None;
        while let Some(row) = next() {
            assert!(last < Some(row.revision), "rows ascend, each once");
            last = Some(row.revision);
            let have = (row.tombstone, row.value);
            assert_eq!(self.may.get(&row.revision), Some(&have), "{:?}", row.revision);
            if must.next_if(|(revision, _)| **revision == row.revision).is_none() {
                let ahead = must.peek().is_none_or(|(revision, _)| **revision > row.revision);
                assert!(ahead, "{:?} is missing", must.peek());
            }
        }
        assert_eq!(must.peek(), None, "rows are missing at the end");
    }
}

/// The expected state, for views that are created between any two disk operations.
#[derive(Default)]
struct ExpectedState {
    backend: Option<Backend>,
    rows: KeyRows,
    /// Every row that ever existed.
    all_rows: KeyRows,
    until: i64,
    pinned: Vec<Pinned>,
    taken: usize,
}

impl ExpectedState {
    fn take(&mut self) {
        let Some(backend) = &self.backend else { return };
        let must = self.rows.clone();
        let may = self.all_rows.clone();
        let pinned = Pinned { view: backend.snapshot(), must, may, until: self.until };
        pinned.check();
        self.taken += 1;
        self.pinned.push(pinned);
    }
}

/// An iteration that is interleaved with other operations.
struct InterleavedWalk {
    rows: Rows,
    from: Revision,
    seen: Vec<KeyRow>,
    of: Pinned,
}

impl InterleavedWalk {
    fn new(backend: &Backend, truth: &ExpectedState, rng: &mut impl Rng) -> InterleavedWalk {
        let until = truth.until - rng.below(20) as i64;
        let from = Revision::new(rng.below(truth.until as u64) as i64, rng.below(3) as i64);
        let below = |rows: &KeyRows| {
            rows.iter().filter(|(r, _)| r.main <= until).map(|(r, v)| (*r, v.clone())).collect()
        };
        let view = backend.snapshot();
        let rows = view.rows(from, until).unwrap();
        let of = Pinned { view, must: below(&truth.rows), may: below(&truth.all_rows), until };
        InterleavedWalk { rows, from, seen: Vec::new(), of }
    }

    /// Reads up to `count` more rows. Returns whether there were so many.
    fn read_more(&mut self, mut count: u64) -> bool {
        while count > 0 {
            let Some(row) = self.rows.next().unwrap() else { return false };
            self.seen.push(row);
            count -= 1;
        }
        true
    }

    fn end(mut self) {
        while self.read_more(1000) {}
        assert!(self.seen.iter().all(|row| row.revision >= self.from));
        let mut seen = self.seen.into_iter();
        self.of.compare(|| seen.next(), self.from);
    }
}

#[test]
fn a_view_shows_every_row_once() {
    for seed in 0..gate_or_soak(1, 4) {
        run(seed);
    }
}

fn run(seed: u64) {
    let disk = SimDisk::new(seed);
    let truth = Arc::new(Mutex::new(ExpectedState::default()));
    let observer = truth.clone();
    // Views are also created during commits, between any two disk operations.
    disk.observe(move |_, step| {
        if step.number % 5 == 0 {
            observer.lock().unwrap().take();
        }
    });
    let backend = try_open(&disk, false).unwrap();
    truth.lock().unwrap().backend = Some(backend.clone());
    let mut generator = Generator::new(seed);
    let mut walks = Vec::new();
    let mut shrunk = 0;
    for _ in 0..1500 {
        let what = generator.rng.below(200);
        if what < 12 {
            backend.commit_moving((what % 2) * (16 << 10)).unwrap();
        } else if what == 12 {
            backend.defragment().unwrap();
        } else if what < 16 {
            let bytes = backend.size_in_use();
            backend.shrink(Goal { bytes, pack: what == 13 }).unwrap();
            shrunk = shrunk.max(backend.size() - bytes);
        } else {
            let batch = generator.batch();
            let mut truth = truth.lock().unwrap();
            truth.rows = generator.rows();
            truth.all_rows.clone_from(&generator.all_rows);
            backend.append(batch);
            truth.until = generator.revision();
        }
        let mut truth = truth.lock().unwrap();
        match generator.rng.below(60) {
            0 => truth.take(),
            1 => truth.pinned.iter().for_each(Pinned::check),
            2 if truth.pinned.len() > 5 => truth.pinned.truncate(3),
            3 if walks.len() < 6 => {
                walks.push(InterleavedWalk::new(&backend, &truth, &mut generator.rng))
            }
            4 if !walks.is_empty() => walks.swap_remove(0).end(),
            _ => {}
        }
        for walk in &mut walks {
            walk.read_more(generator.rng.below(5));
        }
    }
    walks.into_iter().for_each(InterleavedWalk::end);
    let mut truth = truth.lock().unwrap();
    truth.pinned.iter().for_each(Pinned::check);
    assert!(truth.taken > 100 && shrunk > 1 << 16, "{} views, {shrunk} bytes", truth.taken);
    // The observer creates a cycle of references between the backend and its disk.
    truth.backend = None;
}

/// An iteration over more rows than a chunk has, while the current chunk grows.
#[test]
fn a_walk_crosses_chunks() {
    let disk = SimDisk::new(9);
    let backend = try_open(&disk, false).unwrap();
    let mut generator = Generator::new(9);
    let mut truth = ExpectedState::default();
    for n in 0..4000 {
        backend.append(generator.batch());
        if n == 2000 {
            backend.commit().unwrap();
        }
    }
    truth.rows = generator.rows();
    truth.all_rows = generator.all_rows.clone();
    truth.until = generator.revision();
    let view = backend.snapshot();
    let mut walk = InterleavedWalk::new(&backend, &truth, &mut generator.rng);
    walk.read_more(100);
    (0..500).for_each(|_| backend.append(generator.batch()));
    let count = truth.rows.range(walk.from..).filter(|(r, _)| r.main <= walk.of.until).count();
    while walk.read_more(1) {}
    assert!(walk.seen.len() >= count, "{} of {count}", walk.seen.len());
    let mut rows = view.rows(Revision::default(), truth.until).unwrap();
    let mut seen = std::collections::BTreeSet::new();
    while let Some(row) = rows.next().unwrap() {
        assert!(seen.insert(row.revision));
    }
    let missing: Vec<_> = truth.rows.keys().filter(|revision| !seen.contains(revision)).collect();
    assert!(missing.is_empty(), "{} of {}: {missing:?}", missing.len(), truth.rows.len());
}

#[test]
fn the_quota_counts_pending_rows_and_no_pending_deletions() {
    let backend = try_open(&SimDisk::new(1), false).unwrap();
    let revisions = (2..1_000).map(|main| Revision::new(main, 0));
    let mut puts = Batch::new((Index(1), Term(1)));
    for revision in revisions.clone() {
        puts.put_revision(KeyRow { revision, tombstone: false, value: vec![0; 1_000].into() });
    }
    backend.append(puts);
    assert!(backend.size_with_pending() > 998_000 && backend.size() < 998_000);
    backend.commit().unwrap();
    let mut deletions = Batch::new((Index(2), Term(1)));
    revisions.for_each(|revision| deletions.delete_revision(revision, false));
    let size = backend.size_with_pending();
    backend.append(deletions);
    assert!(backend.pending_bytes() > 0);
    assert_eq!(backend.size_with_pending(), size);
}
