//! Tests of the damage marker under power cuts, bit flips and a full disk.

use std::assert_matches;

use mainstay_env_sim::{CrashEffect, SimDisk};

use super::*;

fn sample_damage() -> RecordedDamage {
    RecordedDamage {
        cluster: ClusterId(0xc0ff_ee00),
        member: MemberId(u64::MAX),
        file: "/m/member/snap/db".to_owned(),
        offset: 8192,
        description: "page 2: \"crc\" of another\npage".to_owned(),
    }
}

#[test]
fn damage_marker_write_and_clear_survive_power_cut() {
    let disk = SimDisk::new(1);
    let path = marker_path(Path::new("/m/member"));
    disk.create_dir_all(Path::new("/m/member")).expect("the directory exists");
    assert_eq!(read_marker(&disk, &path).expect("the read succeeds"), DamageMarker::None);
    clear_marker(&disk, &path).expect("a missing marker is not an error");

    write_marker(&disk, &path, &sample_damage()).expect("the write succeeds");
    let second_damage = RecordedDamage { offset: 4096, ..sample_damage() };
    write_marker(&disk, &path, &second_damage).expect("the marker is replaced");
    disk.sync_dir(Path::new("/")).expect("the sync succeeds");
    disk.sync_dir(Path::new("/m")).expect("the sync succeeds");
    let disk = disk.crash_with(CrashEffect::Lost, 1);
    assert_eq!(
        read_marker(&disk, &path).expect("the read succeeds"),
        DamageMarker::Damage(second_damage)
    );

    clear_marker(&disk, &path).expect("the marker is removed");
    let disk = disk.crash_with(CrashEffect::Lost, 1);
    assert_eq!(read_marker(&disk, &path).expect("the read succeeds"), DamageMarker::None);
}

#[test]
fn damage_marker_with_flipped_bit_is_unreadable() {
    let disk = SimDisk::new(1);
    let path = marker_path(Path::new("/m/member"));
    write_marker(&disk, &path, &sample_damage()).expect("the write succeeds");
    let marker_len = disk.contents(&path).expect("the file exists").len() as u64;

    for offset in 0..marker_len - 1 {
        let corrupted_disk = disk.copy();
        corrupted_disk.flip_bit(&path, offset, 2);
        let marker = read_marker(&corrupted_disk, &path).expect("the read succeeds");
        assert!(matches!(marker, DamageMarker::Unreadable(_)), "offset {offset}: {marker:?}");
    }
}

#[test]
fn write_marker_on_full_disk_leaves_unreadable_marker() {
    let disk = SimDisk::new(1);
    let path = marker_path(Path::new("/m/member"));
    disk.create_dir_all(Path::new("/m/member/mainstay")).expect("the directory exists");
    disk.set_capacity(Some(0));

    write_marker(&disk, &path, &sample_damage()).expect("the write succeeds");
    assert_matches!(read_marker(&disk, &path), Ok(DamageMarker::Unreadable(_)));
}
