//! The reserve is filled, given up and filled again, on a simulated disk.

use mainstay_env_sim::{FailingCall, SimDisk, Unsynced};

use super::*;

const KIB: u64 = 1 << 10;
const PATH: &str = "/m/mainstay/reserve";

fn open_with(disk: &SimDisk, bytes: u64) -> Reserve {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    Reserve::open(&disk, Path::new("/m"), bytes)
}

fn open(disk: &SimDisk) -> Reserve {
    open_with(disk, 64 * KIB)
}

/// Statistics of a large disk that promise much room.
const ROOMY: FsStats = FsStats { total: 10_000 * KIB, free: 10_000 * KIB, is_in_memory: false };

#[test]
fn a_reserve_is_made_given_up_and_made_again() {
    let disk = SimDisk::new(1);
    let reserve = open(&disk);
    assert_eq!((reserve.reserved_bytes(), reserve.is_used_up()), (64 * KIB, false));
    assert_eq!(reserve.release(), 64 * KIB);
    assert_eq!((reserve.release(), reserve.is_used_up(), disk.used()), (0, true, 0));
    // The allocation decides, whatever the statistics say.
    disk.set_capacity(Some(128 * KIB - 1));
    assert!(reserve.fill(ROOMY).is_err() && reserve.is_used_up());
    disk.set_capacity(Some(128 * KIB));
    assert!(reserve.fill(FsStats { free: 0, ..ROOMY }).is_ok());
    assert_eq!((disk.used(), reserve.is_used_up()), (64 * KIB, false));
}

#[test]
fn a_start_keeps_a_reserve_or_makes_it_smaller() {
    let disk = SimDisk::new(1);
    for kib in [64, 64, 16, 0] {
        assert_eq!(
            (open_with(&disk, kib * KIB).reserved_bytes(), disk.used()),
            (kib * KIB, kib * KIB)
        );
    }
    assert!(disk.contents(PATH).is_none());
}

#[test]
fn a_small_disk_gives_a_sixteenth() {
    let disk = SimDisk::new(1);
    disk.set_capacity(Some(160 * KIB));
    assert_eq!(open(&disk).reserved_bytes(), 10 * KIB);
}

#[test]
fn a_reserve_that_never_had_room_is_not_used_up() {
    let disk = SimDisk::new(1);
    disk.install("/other", &[0; 1_900 * KIB as usize]);
    disk.set_capacity(Some(2_000 * KIB));
    let reserve = open(&disk);
    assert!(!reserve.is_used_up() && reserve.release() == 0);
    // A quota refuses the allocation that the statistics allow.
    disk.set_capacity(Some(disk.used()));
    assert!(reserve.fill(ROOMY).is_err());
    assert!(!open(&disk).is_used_up());
}

/// An allocation that fails half-way leaves no blocks behind.
#[test]
fn a_reserve_that_cannot_be_synced_is_not_held() {
    let disk = SimDisk::new(1);
    let reserve = open(&disk);
    reserve.release();
    disk.fail(FailingCall::Sync, 1);
    assert!(reserve.fill(ROOMY).is_err());
    assert_eq!((reserve.reserved_bytes(), disk.used()), (0, 0));
    assert!(reserve.fill(ROOMY).is_ok());
}

#[test]
fn a_used_up_reserve_is_known_after_a_power_cut() {
    let disk = SimDisk::new(1);
    let reserve = open(&disk);
    ["/", "/m"].iter().for_each(|dir| disk.sync_dir(dir.as_ref()).expect("there"));
    reserve.release();
    let after = disk.crash_with(Unsynced::Lost, 1);
    after.install("/other", &[0; 1_900 * KIB as usize]);
    after.set_capacity(Some(2_000 * KIB));
    assert!(open(&after).is_used_up());
}

#[test]
fn released_reserve_refills_with_the_free_space_that_sufficed_before() {
    let disk = SimDisk::new(1);
    let reserve = open_with(&disk, 4 * DISK_FULL_BYTES);
    disk.set_capacity(Some(disk.used() + DISK_FULL_BYTES));
    assert_eq!(reserve.release(), 4 * DISK_FULL_BYTES);

    reserve.fill(FsStats { total: 1 << 30, ..ROOMY }).expect("the reserve fits again");

    assert_eq!(reserve.reserved_bytes(), 4 * DISK_FULL_BYTES);
}
