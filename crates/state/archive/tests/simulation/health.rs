//! The restorable time, and restores beside objects that cannot be used.

use std::time::Duration;

use bytes::Bytes;
use mainstay_archive::{ReplayError, Scope, Target, choose, choose_newest, free_revision};
use mainstay_env::Clock as _;

use crate::world::{World, fingerprint};
use crate::{HOUR, SECOND, verify_with};

/// Returns the age of the first member's restorable time in seconds.
fn lag(world: &World) -> u64 {
    (world.clock.wall().as_millis() as u64 - world.restorable_until(0, 0)) / 1000
}

/// Commits an entry in each of these seconds.
fn write_for(world: &mut World, seconds: u32) {
    for _ in 0..seconds {
        (0..world.clusters.len()).for_each(|cluster| world.commit(cluster));
        world.run(1, SECOND);
    }
}

fn has_latest(world: &World) -> bool {
    let timelines = world.timelines();
    let replay =
        choose(&timelines, Target::Latest, None).and_then(|it| world.replay(it, Target::Latest));
    let wanted = world.states()[0].values().last().copied();
    replay.is_ok_and(|replay| Some(fingerprint(replay.machine())) == wanted)
}

/// Replaces the cluster by one with another history, as a restore does.
fn replace_cluster(world: &mut World) {
    world.clusters.clear();
    world.clock.advance(SECOND);
    world.add_cluster(Vec::new(), Vec::new(), 1);
}

#[test]
fn the_restorable_time_stands_still_while_the_member_is_cut_off_or_the_store_is_away() {
    let mut world = World::new(1, 1, HOUR);
    world.run(100, SECOND);
    assert!(lag(&world) <= 10);
    assert_eq!(world.timelines()[0].restorable_until(), world.restorable_until(0, 0));
    world.clusters[0].nodes[0].member.state.lock().is_cut_off = true;
    for _ in 0..100 {
        world.commit(0);
        world.clock.advance(SECOND);
        world.step(0, 0);
    }
    let during = world.clock.wall().as_millis() as u64 - 10_000;
    assert!(lag(&world) >= 100);
    world.run(3, SECOND);
    assert!(lag(&world) <= 3);
    let reached = world.replay(&world.timelines()[0], Target::Time(during)).unwrap().reached();
    assert!(during - reached.complete_until >= 90_000);
    world.store.0.lock().is_away = true;
    world.run(100, SECOND);
    assert!(lag(&world) >= 100);
    world.store.0.lock().is_away = false;
    world.run(15, SECOND);
    assert!(lag(&world) <= 10);
}

#[test]
fn stray_objects_block_neither_a_restore_nor_the_member() {
    let mut world = World::new(1, 1, HOUR);
    write_for(&mut world, 5);
    let log = |serial: u64| format!("00000001/log/{serial:020}");
    for name in [log(1000), log(1001), format!("00000001/merged/{:020}-{:020}", 5000, 6000)] {
        world.store.0.lock().objects.insert(name, Default::default());
    }
    assert!(has_latest(&world) && !world.timelines()[0].warnings.is_empty());
    world.restart(0, 0);
    write_for(&mut world, 130);
    assert!(has_latest(&world) && lag(&world) <= 2);
    assert_eq!((world.timelines().len(), world.names("/base/").len()), (1, 1));
}

#[test]
fn everything_before_a_damaged_end_is_restored() {
    let mut world = World::new(1, 1, HOUR);
    write_for(&mut world, 40);
    for name in &world.names("/log/")[10..] {
        world.store.0.lock().objects.get_mut(name).unwrap().0.clear();
    }
    let timeline = &world.timelines()[0];
    let error = world.replay(timeline, Target::Latest).err();
    let Some(ReplayError::Broken { reached, .. }) = error else { panic!("{error:?}") };
    assert!(reached.revision == timeline.last.bound.revision && reached.revision > 9);
    world.replay(timeline, Target::Revision(reached.revision)).unwrap();
}

/// Changes the bytes of an object, but not its time.
fn damage(world: &World, name: &str, change: fn(&mut Vec<u8>)) {
    let mut store = world.store.0.lock();
    let (stored, _) = store.objects.get_mut(name).expect("the object exists");
    let mut bytes = stored.to_vec();
    change(&mut bytes);
    *stored = bytes.into();
}

fn reads_back(world: &World) -> bool {
    world.timelines()[0].read_back(&world.archive, &|_, _| {}).is_ok()
}

#[test]
fn damage_brings_one_new_base_and_shows_on_all_members_until_verified() {
    let changes: [fn(&mut Vec<u8>); 3] = [
        Vec::clear,
        |bytes| bytes.truncate(bytes.len() - 9),
        |bytes| *bytes.last_mut().unwrap() ^= 1,
    ];
    for (kind, position) in [("/base/", 0), ("/log/", 5)] {
        for change in changes {
            let mut world = World::new(1, 3, HOUR);
            write_for(&mut world, 20);
            world.run(70, SECOND);
            assert!(reads_back(&world));

            damage(&world, &world.names(kind)[position], change);
            assert!(!reads_back(&world) && !has_latest(&world));
            world.run(60, SECOND);
            assert_eq!(world.restorable_until(0, world.active()), 0, "{kind}");

            world.run(400, SECOND);
            assert!(has_latest(&world));
            assert_eq!(world.names("/base/").len(), 2);
            assert!((0..3).all(|member| world.restorable_until(0, member) == 0));

            verify_with(&world, Scope::New).unwrap();
            world.run(70, SECOND);
            assert!(reads_back(&world) && lag(&world) <= 30);
        }
    }
}

#[test]
fn denied_reads_stop_restorable_time_and_upload_no_base() {
    for denied in ["/base/", "/log/"] {
        let mut world = World::new(1, 1, HOUR);
        write_for(&mut world, 5);

        world.store.0.lock().denied = Some(denied);
        world.run(200, SECOND);
        assert_eq!(world.restorable_until(0, 0), 0);
        assert_eq!(world.names("/base/").len(), 1);

        world.store.0.lock().denied = None;
        world.run(70, SECOND);
        assert!(lag(&world) <= 10);
    }
}

#[test]
fn store_that_damages_new_bases_keeps_last_good_one_and_is_not_flooded() {
    let mut world = World::new(1, 1, HOUR);
    write_for(&mut world, 5);

    world.store.0.lock().truncates_bases = true;
    world.run(24, HOUR);
    world.run(240, 60 * SECOND);

    assert!(has_latest(&world));
    assert!((3..12).contains(&world.names("/base/").len()));
    assert_eq!(world.restorable_until(0, 0), 0);
}

#[test]
fn retention_keeps_predecessor_of_damaged_base() {
    let mut world = World::new(1, 1, 40 * HOUR);
    write_for(&mut world, 5);
    world.run(55, HOUR);
    let bases = world.names("/base/");

    damage(&world, &bases[1], |bytes| bytes.truncate(bytes.len() - 9));
    world.run(20, HOUR);
    let start = (world.clock.wall() - 40 * HOUR).as_millis() as u64;
    world.replay(&world.timelines()[0], Target::Time(start)).unwrap();

    world.run(24, HOUR);
    assert_eq!(world.names("/base/")[0], bases[2]);
}

#[test]
fn a_base_that_differs_fails_each_verification_and_is_not_restored() {
    for is_accepted in [false, true] {
        let mut world = World::new(1, 1, HOUR);
        write_for(&mut world, 3);
        verify_with(&world, Scope::New).unwrap();
        world.diverge();
        for _ in 0..3 {
            world.run(25, HOUR);
            let verified = verify_with(&world, Scope::New);
            assert!(matches!(verified, Err(ReplayError::Differs(..))), "{verified:?}");
            assert!(has_latest(&world));
        }
        world.run(70, SECOND);
        assert!(lag(&world) > 3600);
        if !is_accepted {
            world.replace_member();
            world.run(25, HOUR);
        }
        verify_with(&world, if is_accepted { Scope::Accept } else { Scope::New }).unwrap();
        assert!(is_accepted || verify_with(&world, Scope::All).is_ok());
        world.run(70, SECOND);
        assert!(lag(&world) <= 10);
    }
}

#[test]
fn an_old_timeline_blocks_nothing_and_expires_once_the_new_one_is_as_old_as_the_retention() {
    let mut world = World::new(1, 1, 6 * HOUR);
    for _ in 0..2 {
        write_for(&mut world, 3);
        replace_cluster(&mut world);
    }
    world.clock.advance(100 * HOUR);
    world.store.0.lock().cold = Some("00000001/");
    write_for(&mut world, 3);
    assert_eq!(choose_newest(&world.archive).unwrap().unwrap().0.listing.number, 3);
    world.store.0.lock().cold = None;
    world.run(5, HOUR);
    assert!(has_latest(&world) && world.timelines().len() == 3);
    world.run(3, HOUR);
    assert!(has_latest(&world) && world.timelines().len() == 1);
}

#[test]
fn a_member_that_begins_with_a_snapshot_waits_while_its_timeline_is_written() {
    let mut world = World::new(1, 3, HOUR);
    write_for(&mut world, 5);
    (0..5).for_each(|_| world.commit(0));
    world.clusters[0].nodes[2].member.install_snapshot();
    world.run(200, SECOND);
    assert_eq!(world.timelines().len(), 1);
    write_for(&mut world, 10);
    assert!(world.clusters[0].nodes[2].archiver.position().is_some());
}

#[test]
fn a_member_that_takes_over_continues_the_object_that_the_store_has_kept() {
    let mut world = World::new(1, 2, HOUR);
    write_for(&mut world, 20);
    let first = world.active();
    let second = 1 - world.active();
    let commit = |world: &mut World, n: usize| {
        world.commit(0);
        world.clusters[0].nodes[n].member.write(&[]);
        world.clusters[0].nodes[n].member.apply();
    };
    // The request of the first member hangs, and the second one takes over with more entries.
    commit(&mut world, first);
    world.clock.advance(SECOND);
    world.step(0, first);
    let name = world.names("/log/").pop().unwrap();
    let late: (Bytes, u64) = world.store.0.lock().objects.remove(&name).unwrap();
    commit(&mut world, second);
    let has_written = (0..10).any(|_| {
        world.clock.advance(SECOND);
        world.step(0, second);
        world.names("/log/").contains(&name)
    });
    assert!(has_written);
    world.store.0.lock().objects.insert(name, late);
    world.clusters[0].nodes.remove(first);
    write_for(&mut world, 20);
    assert!(has_latest(&world));
}

#[test]
fn a_raised_revision_has_at_most_14_digits_and_is_above_the_archive() {
    let year_2200 = Duration::from_secs(230 * 365 * 86_400);
    let first = free_revision(7, year_2200);
    assert!((1 << 40..100_000_000_000_000).contains(&first));
    assert!(free_revision(first + 5, year_2200) > first + 1_000_000);
}
