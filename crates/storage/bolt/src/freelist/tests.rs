//! A page is reused exactly when no snapshot can read it any more.

use super::{FreeList, PageRun};
use crate::pager::{LiveSnapshots, SnapshotPins};

fn live_snapshots(txids: &[u64]) -> LiveSnapshots {
    txids.iter().map(|txid| (*txid, SnapshotPins { count: 1, high_water: 100 })).collect()
}

#[test]
fn freed_page_is_not_reused_while_snapshot_can_read_it() {
    let mut free_list = FreeList::default();
    free_list.record_commit(5, &live_snapshots(&[2, 4]), &[], &[PageRun::new(10, 3)]);
    assert_eq!(free_list.page_count(), 3);

    free_list.release(&live_snapshots(&[2, 5]), |_, _| panic!("snapshot 2 still uses the run"));
    assert_eq!(free_list.allocate(1, false), None);

    let mut evicted_runs = Vec::new();
    free_list.release(&live_snapshots(&[5]), |first_page, page_count| {
        evicted_runs.push(PageRun::new(first_page, page_count))
    });
    assert_eq!(evicted_runs, [PageRun::new(10, 3)]);
    assert_eq!(free_list.allocate(3, false), Some(10));
    assert_eq!(free_list.page_count(), 0);
}

#[test]
fn old_snapshot_does_not_block_reuse_of_newer_page() {
    let mut free_list = FreeList::default();
    free_list.record_commit(5, &live_snapshots(&[2, 4]), &[PageRun::new(20, 2)], &[]);
    free_list.release(&live_snapshots(&[2, 5]), |_, _| ());
    free_list.record_commit(6, &live_snapshots(&[2, 5]), &[], &[PageRun::new(20, 2)]);

    free_list.release(&live_snapshots(&[2, 5, 6]), |_, _| panic!("snapshot 5 still uses the run"));
    free_list.release(&live_snapshots(&[2, 6]), |_, _| ());
    assert_eq!(free_list.allocate(2, false), Some(20), "snapshot 2 predates the run");
}

#[test]
fn free_list_merges_adjacent_runs_and_allocates_shortest_that_fits() {
    let mut free_list = FreeList::default();
    for (first_page, page_count) in [(30, 2), (10, 1), (12, 3), (11, 1), (40, 4)] {
        free_list.add(first_page, page_count);
    }
    let merged_runs = [PageRun::new(10, 5), PageRun::new(30, 2), PageRun::new(40, 4)];
    assert_eq!(free_list.runs().collect::<Vec<_>>(), merged_runs);

    assert_eq!(free_list.allocate(3, false), Some(40));
    assert_eq!(free_list.allocate(1, false), Some(43), "continues in the same run");
    assert_eq!(free_list.allocate(1, false), Some(30));
    assert_eq!(free_list.allocate(6, false), None);
    assert_eq!(free_list.allocate(1, true), Some(10));
    assert_eq!(free_list.allocate(2, true), Some(11));

    free_list.return_unallocated_pages();
    assert_eq!(free_list.runs().collect::<Vec<_>>(), [PageRun::new(13, 2), PageRun::new(31, 1)]);
    assert_eq!(free_list.page_count(), 3);
}
