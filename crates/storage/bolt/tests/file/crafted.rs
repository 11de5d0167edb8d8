//! Crafted files that no writer would produce. A check must terminate and report their problems.

use std::assert_matches;

use mainstay_bolt::page_file::PageFile;
use mainstay_bolt::{Bolt, BoltReader, Error, ShrinkGoal, WriteBatch};
use mainstay_env::Rng as _;
use mainstay_env_sim::{SimDisk, SimRng};

use crate::support::{DB_PATH, options};

const PAGE_SIZE: usize = 1024;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;

fn encode_header(id: u64, flags: u16, count: usize) -> Vec<u8> {
    let mut page = id.to_le_bytes().to_vec();
    page.extend(flags.to_le_bytes());
    page.extend((count as u16).to_le_bytes());
    page.extend([0; 4]);
    page
}

fn meta_page(slot: u64, root: u64, high_water: u64, txid: u64) -> Vec<u8> {
    let mut page = encode_header(slot, META, 0);
    for field in [0xED0C_DAED, 2, PAGE_SIZE as u32, 0] {
        page.extend(field.to_le_bytes());
    }
    for field in [root, 0, u64::MAX, high_water, txid] {
        page.extend(field.to_le_bytes());
    }

    let checksum = page[16..].iter().fold(0xcbf2_9ce4_8422_2325_u64, |checksum, byte| {
        (checksum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    page.extend(checksum.to_le_bytes());
    page.resize(PAGE_SIZE, 0);
    page
}

fn branch_page(id: u64, children: &[(&str, u64)]) -> Vec<u8> {
    let mut page = encode_header(id, BRANCH, children.len());
    let mut keys: Vec<u8> = Vec::new();
    for (i, (key, child)) in children.iter().enumerate() {
        let key_offset = 16 * (children.len() - i) + keys.len();
        page.extend((key_offset as u32).to_le_bytes());
        page.extend((key.len() as u32).to_le_bytes());
        page.extend(child.to_le_bytes());
        keys.extend(key.as_bytes());
    }

    page.extend(keys);
    page.resize(PAGE_SIZE, 0);
    page
}

/// Encodes a leaf. `Some(root)` makes an element a bucket, `None` a row with an empty value.
fn leaf_page(id: u64, rows: &[(&str, Option<u64>)]) -> Vec<u8> {
    let mut page = encode_header(id, LEAF, rows.len());
    let mut data: Vec<u8> = Vec::new();
    for (i, (key, bucket)) in rows.iter().enumerate() {
        let key_offset = 16 * (rows.len() - i) + data.len();
        let value_len = bucket.map_or(0, |_| 16_u32);
        for field in [u32::from(bucket.is_some()), key_offset as u32, key.len() as u32, value_len] {
            page.extend(field.to_le_bytes());
        }
        data.extend(key.as_bytes());
        data.extend(bucket.iter().flat_map(|root| [root.to_le_bytes(), [0; 8]].concat()));
    }

    page.extend(data);
    page.resize(PAGE_SIZE, 0);
    page
}

/// Creates a db with `pages` after its meta pages. The first is the root of the top-level tree.
fn disk_with_pages(txid: u64, pages: &[Vec<u8>]) -> SimDisk {
    let high_water = 2 + pages.len() as u64;
    let meta_for_slot = |slot| meta_page(slot, 2, high_water, txid - (txid - slot) % 2);
    let disk = SimDisk::new(1);
    disk.install(DB_PATH, &[meta_for_slot(0), meta_for_slot(1), pages.concat()].concat());
    disk
}

/// Returns the problems that a check finds, with their pages. Opening the file for writing must
/// fail.
fn find_problems(disk: &SimDisk) -> Vec<(u64, String)> {
    let open_result = Bolt::open(disk, DB_PATH.as_ref(), options(PAGE_SIZE));
    assert!(matches!(open_result, Err(Error::Damaged { .. })), "open must report damage");

    let problems = BoltReader::open(disk, DB_PATH.as_ref()).unwrap().check().unwrap();
    problems.into_iter().map(|problem| (problem.page, problem.description)).collect()
}

#[test]
fn consistency_check_visits_self_referencing_page_once() {
    let root_page = leaf_page(2, &[("key", Some(3))]);
    let problems = find_problems(&disk_with_pages(
        9,
        &[root_page, branch_page(3, &[("a", 3), ("b", 3), ("c", 3)])],
    ));
    assert!(!problems.is_empty() && problems.len() < 10, "{problems:?}");

    // Buckets that contain themselves, twice each: 2^64 paths if pages were walked repeatedly.
    let root_page = leaf_page(2, &[("a", Some(2)), ("b", Some(2)), ("key", Some(2))]);
    let problems = find_problems(&disk_with_pages(9, &[root_page]));
    assert_eq!(problems.len(), 3, "{problems:?}");
}

#[test]
fn consistency_check_detects_key_beyond_branch_upper_bound() {
    let build_pages = |last_key: &str| {
        [
            leaf_page(2, &[("key", Some(3))]),
            branch_page(3, &[("a", 4), ("m", 5)]),
            branch_page(4, &[("a", 6), ("f", 7)]),
            branch_page(5, &[("m", 8), ("p", 9)]),
            leaf_page(6, &[("b", None)]),
            leaf_page(7, &[("f", None), (last_key, None)]),
            leaf_page(8, &[("m", None)]),
            leaf_page(9, &[("q", None)]),
        ]
    };

    let valid_disk = disk_with_pages(9, &build_pages("g"));
    assert_eq!(BoltReader::open(&valid_disk, DB_PATH.as_ref()).unwrap().check().unwrap(), []);

    // "n" belongs in the subtree of "m", so a lookup would not find it in page 7.
    let problems = find_problems(&disk_with_pages(9, &build_pages("n")));
    assert!(
        problems.iter().any(|(page, description)| *page == 7 && description.contains("end")),
        "{problems:?}"
    );
}

#[test]
fn open_rejects_txid_close_to_overflow() {
    for txid in [u64::MAX, u64::MAX - 1] {
        let disk = disk_with_pages(txid, &[leaf_page(2, &[])]);
        let error = BoltReader::open(&disk, DB_PATH.as_ref()).err();
        assert_matches!(error, Some(Error::Damaged { .. }));
    }
}

#[test]
fn raw_page_inspection_agrees_with_consistency_check_after_bit_flips() {
    let root_page = leaf_page(2, &[("key", Some(3))]);
    let mut fault_count = 0;
    // Flip each bit between the page id and the end of the keys.
    for bit in 8 * 8..50 * 8 {
        let mut page = leaf_page(3, &[("a", None), ("b", None)]);
        page[bit / 8] ^= 1 << (bit % 8);
        let disk = disk_with_pages(5, &[root_page.clone(), page]);

        let page_file = PageFile::open(&disk, DB_PATH.as_ref()).unwrap();
        let Ok(raw_page) = page_file.read_page(3).unwrap() else { continue };
        let count = usize::from(raw_page.header.count);
        let readable_rows = (0..count).filter_map(|i| raw_page.row(i)).count();

        if let Some(fault) = raw_page.layout_error() {
            assert!(find_problems(&disk).contains(&(3, fault)), "bit {bit}");
            fault_count += 1;
        } else {
            assert_eq!(readable_rows, count, "bit {bit}");
        }
    }
    assert!(fault_count > 100, "{fault_count}");
}

/// Builds trees with empty leaves, branches of one child, and leaves at different depths.
struct IrregularTree {
    rng: SimRng,
    pages: Vec<Vec<u8>>,
    key_count: u64,
}

impl IrregularTree {
    /// Appends the pages of a random subtree, and returns its first key and its root.
    fn add_subtree(&mut self, height: u32) -> (String, u64) {
        let first_key = format!("{:04}", self.key_count);
        let position = self.pages.len();
        let id = position as u64 + 2;
        self.pages.push(Vec::new());

        self.pages[position] = if height == 0 || self.rng.one_in(5) {
            let second_key = format!("{:04}", self.key_count + 1);
            self.key_count += 2;
            let row_count = if self.rng.one_in(20) { 0 } else { 1 + self.rng.below(2) as usize };
            leaf_page(id, &[(&*first_key, None), (&*second_key, None)][..row_count])
        } else {
            let subtrees: Vec<_> =
                (0..=self.rng.below(3)).map(|_| self.add_subtree(height - 1)).collect();
            let children: Vec<_> = subtrees.iter().map(|(key, id)| (key.as_str(), *id)).collect();
            branch_page(id, &children)
        };
        (first_key, id)
    }
}

#[test]
fn commit_to_irregular_tree_fails_or_keeps_file_consistent() {
    let mut commit_count = 0;
    for seed in 0..2_000 {
        let pages = vec![leaf_page(2, &[("key", Some(3))])];
        let mut tree = IrregularTree { rng: SimRng::new(seed), pages, key_count: 0 };
        tree.add_subtree(3);
        let IrregularTree { mut rng, pages, key_count } = tree;
        let disk = disk_with_pages(9, &pages);
        let Ok(mut bolt) = Bolt::open(&disk, DB_PATH.as_ref(), options(PAGE_SIZE)) else {
            continue;
        };

        for _ in 0..4 {
            let mut batch = WriteBatch::new();
            for _ in 0..rng.below(key_count) {
                let key = format!("{:04}", rng.below(key_count)).into();
                if rng.one_in(4) {
                    batch.put(b"key", key, vec![1; rng.below(900) as usize].into());
                } else {
                    batch.delete(b"key", key);
                }
            }
            if bolt.commit_and_shrink(batch, 1 << 20).is_err() {
                break;
            }

            commit_count += 1;
            assert_eq!(bolt.reader().check().unwrap(), [], "seed {seed}");
            bolt.start_shrinking(ShrinkGoal { bytes: 0, pack_leaves: rng.one_in(2) });
        }
    }
    assert!(commit_count > 1_000, "{commit_count}");
}

/// Defragmentation creates a file with the page size of the existing one.
#[test]
fn file_can_be_created_with_large_pages() {
    let bolt = Bolt::open(&SimDisk::new(1), DB_PATH.as_ref(), options(256 << 10)).unwrap();
    assert_eq!(bolt.reader().page_size(), 256 << 10);
}
