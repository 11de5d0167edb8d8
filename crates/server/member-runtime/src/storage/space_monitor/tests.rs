//! Tests of when a disk starts and stops counting as full.

use mainstay_env_sim::SimDisk;

use super::*;

const MIB: u64 = 1 << 20;
const RESERVE_BYTES: u64 = MIB;

fn new_monitor(disk: &SimDisk, log_directory: Option<&str>) -> SpaceMonitor {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    for dir in ["/m", "/log"] {
        disk.create_dir_all(dir.as_ref()).expect("the directory is created");
    }

    let reserve = DiskReserve::open(&disk, Path::new("/m"), RESERVE_BYTES);
    let log_directory = log_directory.map(PathBuf::from);
    SpaceMonitor::new(
        MemberDirs { disk, reserve, db_directory: "/m".into(), log_directory },
        EventSink::default(),
    )
}

/// Fills the disk with a ballast file until exactly `free_bytes` are left.
fn set_free_space(disk: &SimDisk, free_bytes: u64) {
    disk.set_capacity(None);
    disk.install("/ballast", &[]);
    let ballast = disk.open("/ballast".as_ref(), OpenMode::ReadWrite).expect("the file exists");
    ballast.set_len(20 * MIB - disk.used_bytes() - free_bytes).expect("the ballast file grows");
    disk.set_capacity(Some(20 * MIB));
}

/// Sets the free space, runs enough checks to force a probe, and returns whether the disk is full.
fn is_full_with_free_bytes(disk: &SimDisk, monitor: &SpaceMonitor, free_bytes: u64) -> bool {
    set_free_space(disk, free_bytes);
    for _ in 0..CHECKS_PER_FORCED_PROBE {
        monitor.refresh();
    }
    monitor.is_full()
}

#[test]
fn disk_becomes_full_and_recovers_at_same_threshold() {
    let disk = SimDisk::new(1);
    let monitor = new_monitor(&disk, None);
    let is_full_with = |free_bytes| is_full_with_free_bytes(&disk, &monitor, free_bytes);

    assert!(!is_full_with(DISK_FULL_BYTES));
    assert!(is_full_with(DISK_FULL_BYTES - 1));
    assert_eq!(monitor.free_bytes(), DISK_FULL_BYTES - 1);
    assert!(!is_full_with(DISK_FULL_BYTES));
    assert_eq!(monitor.reserved_bytes(), RESERVE_BYTES, "only a writer releases the reserve");
}

/// Only the blocks reserved for root are left, and the member runs as root.
#[test]
fn disk_is_not_full_while_allocations_succeed_despite_zero_free_bytes() {
    let disk = SimDisk::new(1);
    let monitor = new_monitor(&disk, None);
    disk.hide_free_space();

    assert!(!is_full_with_free_bytes(&disk, &monitor, DISK_FULL_BYTES));
    assert!(is_full_with_free_bytes(&disk, &monitor, 0));
    assert!(monitor.release_reserve(DiskUser::Db));
    assert!(!is_full_with_free_bytes(&disk, &monitor, DISK_HEADROOM_BYTES));
}

#[test]
fn disk_counts_as_full_until_reserve_is_refilled_even_after_restart() {
    let disk = SimDisk::new(1);
    let monitor = new_monitor(&disk, None);
    set_free_space(&disk, 0);
    assert!(monitor.release_reserve(DiskUser::Log));
    assert!(!monitor.release_reserve(DiskUser::Db));
    assert!(is_full_with_free_bytes(&disk, &monitor, RESERVE_BYTES));

    let restarted_monitor = new_monitor(&disk, None);
    assert!(is_full_with_free_bytes(&disk, &restarted_monitor, 2 * RESERVE_BYTES - 1));
    assert!(!is_full_with_free_bytes(&disk, &restarted_monitor, 2 * RESERVE_BYTES));
    assert_eq!(restarted_monitor.reserved_bytes(), RESERVE_BYTES);
}

#[test]
fn disk_counts_as_full_while_database_commit_is_blocked() {
    let disk = SimDisk::new(1);
    let monitor = new_monitor(&disk, None);
    assert!(monitor.set_db_full(true));
    assert!(!monitor.set_db_full(true));
    assert!(is_full_with_free_bytes(&disk, &monitor, DISK_HEADROOM_BYTES));

    assert!(monitor.set_db_full(false));
    assert!(is_full_with_free_bytes(&disk, &monitor, DISK_FULL_BYTES - 1));
    assert!(!is_full_with_free_bytes(&disk, &monitor, DISK_FULL_BYTES));
}

#[test]
fn low_wal_space_counts_as_full_disk_only_with_separate_wal_dir() {
    for log_directory in [None, Some("/log")] {
        let disk = SimDisk::new(1);
        let monitor = new_monitor(&disk, log_directory);
        set_free_space(&disk, DISK_HEADROOM_BYTES);
        monitor.check_log_headroom();
        assert!(!monitor.is_full(), "the log can grow");

        set_free_space(&disk, DISK_HEADROOM_BYTES - 1);
        monitor.check_log_headroom();
        assert_eq!(monitor.is_full(), log_directory.is_some());
        assert_eq!(
            is_full_with_free_bytes(&disk, &monitor, DISK_HEADROOM_BYTES - 1),
            log_directory.is_some()
        );
        assert!(!is_full_with_free_bytes(&disk, &monitor, DISK_HEADROOM_BYTES));

        assert_eq!(monitor.release_reserve(DiskUser::Log), log_directory.is_none());
        while monitor.release_reserve(DiskUser::Db) {}
        assert!(monitor.is_wal_low_on_space(), "both directories are on one disk");
    }
}
