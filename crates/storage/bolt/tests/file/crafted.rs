//! Hand-made files that no writer produces. A check terminates and finds their problems.

use mainstay_bolt::page_file::PageFile;
use mainstay_bolt::{Bolt, Error, Reader};
use mainstay_env_sim::SimDisk;

use crate::support::{PATH, options};

const SIZE: usize = 1024;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;

fn header(id: u64, flags: u16, count: usize) -> Vec<u8> {
    let mut page = id.to_le_bytes().to_vec();
    page.extend(flags.to_le_bytes());
    page.extend((count as u16).to_le_bytes());
    page.extend([0; 4]);
    page
}

fn meta(slot: u64, root: u64, pages: u64, txid: u64) -> Vec<u8> {
    let mut page = header(slot, META, 0);
    for number in [0xED0C_DAED, 2, SIZE as u32, 0] {
        page.extend(number.to_le_bytes());
    }
    for number in [root, 0, u64::MAX, pages, txid] {
        page.extend(number.to_le_bytes());
    }
    let sum = page[16..].iter().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    page.extend(sum.to_le_bytes());
    page.resize(SIZE, 0);
    page
}

fn branch(id: u64, children: &[(&str, u64)]) -> Vec<u8> {
    let mut page = header(id, BRANCH, children.len());
    let mut keys: Vec<u8> = Vec::new();
    for (i, (key, child)) in children.iter().enumerate() {
        let position = 16 * (children.len() - i) + keys.len();
        page.extend((position as u32).to_le_bytes());
        page.extend((key.len() as u32).to_le_bytes());
        page.extend(child.to_le_bytes());
        keys.extend(key.as_bytes());
    }
    page.extend(keys);
    page.resize(SIZE, 0);
    page
}

/// Encodes a leaf. `Some(root)` makes an element a bucket, `None` a row with an empty value.
fn leaf(id: u64, rows: &[(&str, Option<u64>)]) -> Vec<u8> {
    let mut page = header(id, LEAF, rows.len());
    let mut data: Vec<u8> = Vec::new();
    for (i, (key, bucket)) in rows.iter().enumerate() {
        let position = 16 * (rows.len() - i) + data.len();
        let value = bucket.map_or(0, |_| 16_u32);
        for number in [u32::from(bucket.is_some()), position as u32, key.len() as u32, value] {
            page.extend(number.to_le_bytes());
        }
        data.extend(key.as_bytes());
        data.extend(bucket.iter().flat_map(|root| [root.to_le_bytes(), [0; 8]].concat()));
    }
    page.extend(data);
    page.resize(SIZE, 0);
    page
}

/// Creates a file with these pages from page 2 on. The first one is the root of the top-level tree.
fn file(txid: u64, pages: &[Vec<u8>]) -> SimDisk {
    let end = 2 + pages.len() as u64;
    let slot = |slot| meta(slot, 2, end, txid - (txid - slot) % 2);
    let disk = SimDisk::new(1);
    disk.install(PATH, &[slot(0), slot(1), pages.concat()].concat());
    disk
}

/// Returns the problems that a check finds, with their pages. Opening the file for writing must
/// fail.
fn problems(disk: &SimDisk) -> Vec<(u64, String)> {
    let refused = Bolt::open(disk, PATH.as_ref(), options(SIZE));
    assert!(matches!(refused, Err(Error::Damaged { .. })), "opened");
    let found = Reader::open(disk, PATH.as_ref()).unwrap().check().unwrap();
    found.into_iter().map(|problem| (problem.page, problem.what)).collect()
}

#[test]
fn a_page_that_names_itself_is_walked_once() {
    let top = leaf(2, &[("key", Some(3))]);
    let found = problems(&file(9, &[top, branch(3, &[("a", 3), ("b", 3), ("c", 3)])]));
    assert!(!found.is_empty() && found.len() < 10, "{found:?}");
    // Buckets that contain themselves, twice each: 2^64 paths if pages were walked repeatedly.
    let top = leaf(2, &[("a", Some(2)), ("b", Some(2)), ("key", Some(2))]);
    let found = problems(&file(9, &[top]));
    assert_eq!(found.len(), 3, "{found:?}");
}

#[test]
fn keys_behind_the_end_of_a_branch_are_found() {
    let pages = |last: &str| {
        [
            leaf(2, &[("key", Some(3))]),
            branch(3, &[("a", 4), ("m", 5)]),
            branch(4, &[("a", 6), ("f", 7)]),
            branch(5, &[("m", 8), ("p", 9)]),
            leaf(6, &[("b", None)]),
            leaf(7, &[("f", None), (last, None)]),
            leaf(8, &[("m", None)]),
            leaf(9, &[("q", None)]),
        ]
    };
    let sound = file(9, &pages("g"));
    assert_eq!(Reader::open(&sound, PATH.as_ref()).unwrap().check().unwrap(), []);
    // "n" belongs below "m", so a lookup would not find it here.
    let found = problems(&file(9, &pages("n")));
    assert!(found.iter().any(|(page, what)| *page == 7 && what.contains("end")), "{found:?}");
}

#[test]
fn a_transaction_id_that_leaves_no_room_is_damage() {
    for txid in [u64::MAX, u64::MAX - 1] {
        let disk = file(txid, &[leaf(2, &[])]);
        let refused = Reader::open(&disk, PATH.as_ref()).err();
        assert!(matches!(refused, Some(Error::Damaged { .. })), "{refused:?}");
    }
}

#[test]
fn page_file_survives_bit_flips_and_reports_the_same_faults_as_reader() {
    let top = leaf(2, &[("key", Some(3))]);
    let mut faults = 0;
    // All bits after the page id, up to the end of the keys.
    for bit in 8 * 8..50 * 8 {
        let mut page = leaf(3, &[("a", None), ("b", None)]);
        page[bit / 8] ^= 1 << (bit % 8);
        let disk = file(5, &[top.clone(), page]);

        let pages = PageFile::open(&disk, PATH.as_ref()).unwrap();
        let Ok(node) = pages.node(3).unwrap() else { continue };
        let count = usize::from(node.header.count);
        let readable = (0..count).filter_map(|i| node.row(i)).count();

        if let Some(fault) = node.fault() {
            assert!(problems(&disk).contains(&(3, fault)), "bit {bit}");
            faults += 1;
        } else {
            assert_eq!(readable, count, "bit {bit}");
        }
    }
    assert!(faults > 100, "{faults}");
}
