//! When a member treats its disk as full, and when no longer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mainstay_env::Disk;
use mainstay_env_sim::SimDisk;
use mainstay_types::limits::RESERVE_HEADER_BYTES;
use mainstay_types::{ClusterId, MemberId};

use super::{DiskUser, MemberDirs, SpaceMonitor};
use crate::request::Identity;
use crate::storage::reserve::Reserve;

const SIZE: u64 = 64 << 10;
const HELD: u64 = SIZE + RESERVE_HEADER_BYTES;

fn space(disk: &SimDisk, log_folder: Option<&str>) -> SpaceMonitor {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let identity = Identity { cluster: ClusterId(7), member: MemberId(1) };
    let reserve = Reserve::open(&disk, Path::new("/m"), identity, SIZE);
    let log_folder = log_folder.map(PathBuf::from);
    SpaceMonitor::new(MemberDirs { disk, reserve, folder: "/m".into(), log_folder })
}

/// Leaves `free` bytes on a large disk, whose other files take the rest.
fn leave(disk: &SimDisk, free: u64) {
    disk.set_capacity(None);
    disk.install("/ballast", &[]);
    let ballast = disk.open("/ballast".as_ref(), mainstay_env::OpenMode::ReadWrite).expect("there");
    let rest = 100 * SIZE - (disk.used() - ballast.len().expect("open"));
    ballast.set_len(rest - free).expect("grows");
    disk.set_capacity(Some(100 * SIZE));
}

#[test]
fn between_the_marks_nothing_changes() {
    let disk = SimDisk::new(1);
    let space = space(&disk, None);
    let full_with = |free| {
        leave(&disk, free);
        space.refresh();
        space.is_full()
    };
    assert!(!full_with(SIZE));
    assert!(full_with(SIZE - 1));
    assert_eq!(space.free(), SIZE - 1);
    assert!(full_with(SIZE) && full_with(2 * SIZE - 1));
    assert!(!full_with(2 * SIZE) && !full_with(SIZE));
    // The reserve stays untouched.
    assert_eq!(space.reserved_bytes(), SIZE);
}

#[test]
fn a_used_up_reserve_stays_so_until_there_is_room_for_it_and_more() {
    let disk = SimDisk::new(1);
    let space = space(&disk, None);
    leave(&disk, 0);
    assert!(space.release_reserve(DiskUser::Log) && !space.release_reserve(DiskUser::Db));
    space.refresh();
    assert!(space.is_reserve_used_up() && space.is_full() && space.free() == SIZE);
    leave(&disk, 3 * SIZE - 1);
    space.refresh();
    assert!(space.is_reserve_used_up() && space.is_full());
    leave(&disk, 3 * SIZE);
    space.refresh();
    // The refilled reserve takes a part of the free space, and the rest reaches the high-water
    // mark.
    assert!(!space.is_reserve_used_up() && !space.is_full() && space.reserved_bytes() == SIZE);
}

#[test]
fn a_restart_does_not_forget_that_the_reserve_is_used_up() {
    let disk = SimDisk::new(1);
    let before = space(&disk, None);
    leave(&disk, 0);
    before.set_nospace_raised(true);
    before.release_reserve(DiskUser::Db);
    let after = space(&disk, None);
    assert!(after.is_reserve_used_up() && after.is_full() && after.has_raised_nospace());
    leave(&disk, 4 * SIZE);
    after.refresh();
    assert!(!after.is_full());
    // A new member whose disk has no space for a reserve yet does not count as full.
    let other = SimDisk::new(1);
    other.set_capacity(Some(100 * SIZE));
    leave(&other, SIZE + HELD);
    let young = space(&other, None);
    assert!(!young.is_reserve_used_up() && !young.is_full() && young.reserved_bytes() == 0);
}

#[test]
fn a_log_on_another_disk_has_no_part_in_the_reserve() {
    let disk = SimDisk::new(1);
    let space = space(&disk, Some("/elsewhere"));
    assert!(!space.release_reserve(DiskUser::Log) && !space.is_full());
    assert!(space.set_log_waiting(true) && !space.set_log_waiting(true) && space.is_full());
    assert!(space.set_log_waiting(false) && !space.is_full());
}

/// A writer gives up the reserve and stalls. The reserve is filled again before that writer has
/// recorded its step.
#[test]
fn a_late_report_of_a_used_up_reserve_does_not_last() {
    let space = space(&SimDisk::new(1), None);
    space.0.dirs.as_ref().expect("it has folders").reserve.release();
    space.refresh();
    space.0.reserve_used_up.store(true, Ordering::Release);
    space.refresh();
    assert!(!space.is_full() && space.reserved_bytes() == SIZE);
}
