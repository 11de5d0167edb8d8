//! When a member treats its disk as full, and when no longer.

use mainstay_env_sim::SimDisk;

use super::*;

const MIB: u64 = 1 << 20;
const RESERVE: u64 = MIB;

fn space_on(disk: &SimDisk, log_directory: Option<&str>) -> SpaceMonitor {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    ["/m", "/log"].iter().for_each(|dir| disk.create_dir_all(dir.as_ref()).expect("made"));
    let reserve = Reserve::open(&disk, Path::new("/m"), RESERVE);
    let log_directory = log_directory.map(PathBuf::from);
    SpaceMonitor::new(
        MemberDirs { disk, reserve, directory: "/m".into(), log_directory },
        Events::default(),
    )
}

/// Leaves `free` bytes on a disk, whose other files take the rest.
fn leave(disk: &SimDisk, free: u64) {
    disk.set_capacity(None);
    disk.install("/ballast", &[]);
    let ballast = disk.open("/ballast".as_ref(), OpenMode::ReadWrite).expect("there");
    ballast.set_len(20 * MIB - disk.used() - free).expect("grows");
    disk.set_capacity(Some(20 * MIB));
}

fn is_full_with(disk: &SimDisk, space: &SpaceMonitor, free: u64) -> bool {
    leave(disk, free);
    (0..DISTRUST_EVERY).for_each(|_| space.refresh());
    space.is_full()
}

#[test]
fn disk_recovers_with_the_free_space_that_sufficed_before() {
    let disk = SimDisk::new(1);
    let space = space_on(&disk, None);
    let full_with = |free| is_full_with(&disk, &space, free);
    assert!(!full_with(DISK_FULL_BYTES));
    assert!(full_with(DISK_FULL_BYTES - 1));
    assert_eq!(space.free(), DISK_FULL_BYTES - 1);
    assert!(!full_with(DISK_FULL_BYTES));
    assert_eq!(space.reserved_bytes(), RESERVE, "only a writer gives the reserve up");
}

/// Only the blocks for root are left, and the member runs as root.
#[test]
fn a_disk_whose_statistics_show_no_room_is_not_full_while_writes_fit() {
    let disk = SimDisk::new(1);
    let space = space_on(&disk, None);
    disk.hide_free_space();
    assert!(!is_full_with(&disk, &space, DISK_FULL_BYTES));
    assert!(is_full_with(&disk, &space, 0) && space.release_reserve(DiskUser::Db));
    assert!(!is_full_with(&disk, &space, DISK_HEADROOM_BYTES));
}

#[test]
fn a_used_up_reserve_keeps_the_disk_full_also_after_a_restart() {
    let disk = SimDisk::new(1);
    let before = space_on(&disk, None);
    leave(&disk, 0);
    assert!(before.release_reserve(DiskUser::Log) && !before.release_reserve(DiskUser::Db));
    assert!(is_full_with(&disk, &before, RESERVE));
    let after = space_on(&disk, None);
    assert!(is_full_with(&disk, &after, 2 * RESERVE - 1));
    assert!(!is_full_with(&disk, &after, 2 * RESERVE) && after.reserved_bytes() == RESERVE);
}

#[test]
fn a_writer_that_waits_keeps_the_disk_full_whatever_a_probe_finds() {
    let disk = SimDisk::new(1);
    let space = space_on(&disk, None);
    assert!(space.set_db_full(true) && !space.set_db_full(true));
    assert!(is_full_with(&disk, &space, DISK_HEADROOM_BYTES));
    assert!(space.set_db_full(false) && is_full_with(&disk, &space, DISK_FULL_BYTES - 1));
    assert!(!is_full_with(&disk, &space, DISK_FULL_BYTES));
}

#[test]
fn only_a_log_without_a_reserve_keeps_the_end_of_its_segment_free() {
    for log_directory in [None, Some("/log")] {
        let disk = SimDisk::new(1);
        let space = space_on(&disk, log_directory);
        leave(&disk, DISK_HEADROOM_BYTES);
        space.check_room_of_log();
        assert!(!space.is_full(), "the log can grow");
        leave(&disk, DISK_HEADROOM_BYTES - 1);
        space.check_room_of_log();
        assert_eq!(space.is_full(), log_directory.is_some());
        assert_eq!(is_full_with(&disk, &space, DISK_HEADROOM_BYTES - 1), log_directory.is_some());
        assert!(!is_full_with(&disk, &space, DISK_HEADROOM_BYTES));
        assert_eq!(space.release_reserve(DiskUser::Log), log_directory.is_none());
        while space.release_reserve(DiskUser::Db) {}
        assert!(space.is_log_short(), "both directories lie on one disk");
    }
}
