//! Reuse of free pages when values of very different sizes are rewritten.

use std::collections::BTreeMap;
use std::ops::Range;

use mainstay_bolt::{Bolt, WriteBatch};
use mainstay_env::Rng as _;
use mainstay_env_sim::{SimDisk, SimRng};

use crate::support::open;

const BUCKET: &[u8] = b"key";
const PUTS_PER_COMMIT: u64 = 50;

/// A kind of Kubernetes object.
struct ObjectKind {
    count: u64,
    value_bytes: Range<u64>,
}

/// Events, pods and Secrets.
const KINDS: [ObjectKind; 3] = [
    ObjectKind { count: 1_000, value_bytes: 600..1_200 },
    ObjectKind { count: 500, value_bytes: 4_000..16_000 },
    ObjectKind { count: 50, value_bytes: 20_000..300_000 },
];

/// Stores objects as etcd does: each write appends a row, and a compaction deletes the old ones.
struct ObjectStore {
    bolt: Bolt,
    rng: SimRng,
    revision: u64,
    /// The current revision of each object, by its kind's index and its number.
    revisions: BTreeMap<(usize, u64), u64>,
    replaced_revisions: Vec<u64>,
}

impl ObjectStore {
    fn commit_random_puts(&mut self) {
        let object_count: u64 = KINDS.iter().map(|kind| kind.count).sum();
        let mut batch = WriteBatch::new();
        batch.create_bucket(BUCKET);

        for _ in 0..PUTS_PER_COMMIT {
            let mut kind_index = 0;
            let mut number = self.rng.below(object_count);
            while number >= KINDS[kind_index].count {
                number -= KINDS[kind_index].count;
                kind_index += 1;
            }
            let sizes = &KINDS[kind_index].value_bytes;
            let value = vec![0; (sizes.start + self.rng.below(sizes.end - sizes.start)) as usize];

            self.revision += 1;
            let previous_revision = self.revisions.insert((kind_index, number), self.revision);
            self.replaced_revisions.extend(previous_revision);
            batch.put(BUCKET, self.revision.to_be_bytes().to_vec().into(), value.into());
        }
        self.bolt.commit(batch).unwrap();
    }

    fn compact(&mut self) {
        let mut batch = WriteBatch::new();
        for revision in self.replaced_revisions.drain(..) {
            batch.delete(BUCKET, revision.to_be_bytes().to_vec().into());
        }
        self.bolt.commit(batch).unwrap();
    }
}

#[test]
fn file_stays_small_when_values_of_mixed_sizes_are_rewritten() {
    let disk = SimDisk::new(1);
    let mut store = ObjectStore {
        bolt: open(&disk, 4096),
        rng: SimRng::new(7),
        revision: 0,
        revisions: BTreeMap::new(),
        replaced_revisions: Vec::new(),
    };

    let mut peak_used_bytes = 0;
    for _ in 0..80 {
        for _ in 0..4 {
            store.commit_random_puts();
        }
        peak_used_bytes = peak_used_bytes.max(store.bolt.reader().bytes_in_use());
        store.compact();
    }

    let file_bytes = store.bolt.reader().size();
    assert!(file_bytes < peak_used_bytes * 4 / 3, "{file_bytes} bytes for {peak_used_bytes}");
}
