//! The real archiver, keeper, log reader and replay, with a store and members that fail.

mod health;
mod member;
mod store;
mod world;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstay_archive::{
    ArchiveError, BaseName, Progress, ReplayError, Scope, Standby, Target, choose, choose_newest,
    verify,
};
use mainstay_env::{Clock as _, Disk, Rng as _};
use mainstay_env_sim::SimDisk;
use mainstay_testing::gate_or_soak;

use world::{World, fingerprint};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// Runs random events. Only with `loses_logs` or `forks` a second timeline may be needed.
fn disturb(world: &mut World, loses_logs: bool, forks: bool) {
    world.store.0.lock().faults = [0, 3, 20][world.rng.below(3) as usize];
    for _ in 0..600 {
        let cluster = world.rng.below(world.clusters.len() as u64) as usize;
        let n = world.rng.below(world.clusters[cluster].nodes.len() as u64) as usize;
        let member = Arc::clone(&world.clusters[cluster].nodes[n].member);
        let is_connected = !member.state.lock().is_cut_off;
        match world.rng.below(200) {
            0..35 => world.commit(cluster),
            35..60 if is_connected => member.write(&[]),
            60..85 if is_connected => member.apply(),
            85..140 => world.step(cluster, n),
            140..180 => world.clock.advance(Duration::from_millis(world.rng.below(1500))),
            180..183 => world.clock.advance(SECOND * world.rng.below(200) as u32),
            183..187 => world.lose_entries(cluster, n),
            187..190 => world.restart(cluster, n),
            190..193 => member.state.lock().is_cut_off = is_connected,
            193..195 => world.store.0.lock().is_away = world.rng.one_in(2),
            195 if loses_logs => member.install_snapshot(),
            196 if loses_logs => drop(member.state.lock().wal.purge(1)),
            197 if loses_logs => member
                .state
                .lock()
                .wal
                .release_to(mainstay_types::Index(u64::MAX))
                .expect("a sound disk"),
            198 if forks && world.clusters.len() < 3 => {
                let from = &world.clusters[cluster];
                let len = from.times.len().saturating_sub(world.rng.below(4) as usize * 5);
                let (entries, times) =
                    (from.log.lock()[..len].to_vec(), from.times[..len].to_vec());
                world.add_cluster(entries, times, 1);
            }
            _ => {}
        }
    }
    let store = &mut *world.store.0.lock();
    (store.faults, store.is_away) = (0, false);
}

/// Checks that each timeline has states of one history only, and none from after its target.
fn check_exports(world: &mut World) {
    let states = world.states();
    for timeline in world.timelines() {
        let Some(first) = timeline.listing.first_base() else { continue };
        let end = timeline.last.bound;
        let mut owners = (0..states.len()).collect::<Vec<_>>();
        let time = first.time + world.rng.below(end.time.saturating_sub(first.time) + 1);
        let revision = first.revision
            + world.rng.below((end.revision - first.revision).max(0) as u64 + 1) as i64;
        for target in [
            Target::Index(first.index),
            Target::Time(time),
            Target::Revision(revision),
            Target::Latest,
        ] {
            let replay = match world.replay(&timeline, target) {
                // The last object of an abandoned timeline may end before its bound.
                Err(ReplayError::NotCovered(..)) if target != Target::Latest => continue,
                replay => replay.expect("a sound archive"),
            };
            let index = replay.reached().index;
            let state = fingerprint(replay.machine());
            owners.retain(|owner| states[*owner].get(&index) == Some(&state));
            let owner = &world.clusters[*owners.first().expect("one history has all its states")];
            // The state has every entry from before the time that the archive vouches for.
            let until = replay.reached().complete_until;
            let next = |owner: &usize| world.clusters[*owner].times.get(index as usize).copied();
            assert!(owners.iter().any(|owner| next(owner).is_none_or(|time| time >= until)));
            match target {
                Target::Time(time) => assert!(owner.times[index as usize - 1] <= time),
                Target::Revision(revision) => assert_eq!(state.0, revision),
                Target::Index(_) | Target::Latest => {}
            }
        }
    }
}

#[test]
fn every_export_is_a_prefix_of_one_history_and_everything_gets_archived() {
    for seed in 0..gate_or_soak(60, 3000) {
        println!("seed {seed}");
        let loses_logs = seed % 4 >= 2;
        let forks = seed % 2 == 1;
        let mut world = World::new(seed, [1, 3, 3][seed as usize % 3], 168 * HOUR);
        world.store.0.lock().faults = seed % 5;
        world.run(2, SECOND);
        disturb(&mut world, loses_logs, forks);
        (0..world.clusters.len()).for_each(|cluster| world.commit(cluster));
        world.run(100, 2 * SECOND);
        check_exports(&mut world);
        let timelines = world.timelines();
        // Until they differ, a copy and its original may both continue either timeline.
        let most = 2 * world.clusters.len() - 1;
        assert!(loses_logs || timelines.len() <= most, "{} timelines", timelines.len());
        for (cluster, states) in world.clusters.iter().zip(world.states()) {
            let active = cluster.nodes.iter().filter_map(|node| node.archiver.position());
            let active: Vec<_> = active.filter(|position| position.is_active).collect();
            assert_eq!(active.len(), 1, "{active:?}");
            let own = timelines.iter().find(|it| it.listing.number == active[0].timeline).unwrap();
            let latest = world.replay(own, Target::Latest).unwrap();
            assert_eq!(Some(&fingerprint(latest.machine())), states.values().last());
        }
    }
}

#[test]
fn a_time_gives_the_last_state_before_it() {
    let mut world = World::new(1, 1, HOUR);
    let mut moments = Vec::new();
    for _ in 0..10 {
        world.run(3, SECOND / 7);
        moments.push((world.clock.wall().as_millis() as u64, world.clusters[0].times.len() as u64));
        world.clock.advance(SECOND / 100);
        world.commit(0);
    }
    world.run(3, SECOND);
    let timeline = &world.timelines()[0];
    for (time, index) in moments {
        assert_eq!(world.replay(timeline, Target::Time(time)).unwrap().reached().index, index);
    }
    let beyond = Target::Time(timeline.last.bound.time + 1);
    assert!(matches!(world.replay(timeline, beyond), Err(ReplayError::NotCovered(..))));
}

#[test]
fn two_histories_are_a_conflict() {
    let mut world = World::new(1, 1, HOUR);
    world.run(3, SECOND);
    world.add_cluster(Vec::new(), Vec::new(), 1);
    world.run(100, 2 * SECOND);
    assert!(world.clusters.iter().all(|cluster| cluster.nodes[0].archiver.has_conflict()));
    world.clusters.remove(0);
    world.run(100, 2 * SECOND);
    assert!(!world.clusters[0].nodes[0].archiver.has_conflict());
}

#[test]
fn a_store_that_overwrites_is_not_used() {
    let mut world = World::new(1, 1, HOUR);
    world.store.0.lock().overwrites = true;
    assert!(matches!(world.clusters[0].nodes[0].archiver.step(), Err(ArchiveError::Overwrites)));
    assert!(world.timelines().is_empty());
}

/// Runs a lone member for some days, with a write every few minutes.
fn aged(days: u32, retention: Duration) -> World {
    let mut world = World::new(1, 1, retention);
    for _ in 0..days * 24 * 3 {
        world.commit(0);
        world.run(5, 240 * SECOND);
    }
    world
}

fn verify_with(world: &World, scope: Scope) -> Result<usize, ReplayError> {
    let (disk, progress): (Arc<dyn Disk>, Progress) =
        (Arc::new(SimDisk::new(1)), Arc::new(|_, _| {}));
    let place = ((&disk, Path::new("/db")), &*world.clock as _);
    verify(&world.archive, &world.timelines()[0], scope, place, &progress)
        .map(|it| it.bases_compared)
}

fn verify_all(world: &World) -> Result<usize, ReplayError> {
    verify_with(world, Scope::All)
}

#[test]
fn the_retention_keeps_its_time_and_deletes_the_rest() {
    let world = aged(4, 30 * HOUR);
    let timeline = &world.timelines()[0];
    let now = world.clock.wall();
    let ago = |hours| Target::Time((now - HOUR * hours).as_millis() as u64);
    world.replay(timeline, ago(30)).unwrap();
    assert!(matches!(world.replay(timeline, ago(55)), Err(ReplayError::NotCovered(..))));
    assert_eq!((timeline.listing.missing(), verify_all(&world).unwrap()), (None, 1));
    let count =
        |kind| world.store.0.lock().objects.keys().filter(|name| name.contains(kind)).count();
    assert!(
        count("/log/") < 25 && count("/merged/") < 55 * 8,
        "{} {}",
        count("/log/"),
        count("/merged/")
    );
}

#[test]
fn a_damaged_missing_or_swapped_object_is_named() {
    let mut world = aged(2, Duration::ZERO);
    let sound = world.store.0.lock().objects.clone();
    let names = |kind| sound.keys().filter(|name| name.contains(kind)).cloned().collect::<Vec<_>>();
    let merged = names("/merged/");
    let bases = names("/base/");
    for (name, other) in [(&merged[40], &merged[41]), (&bases[0], &bases[1])] {
        let bytes = &sound[name].0;
        let mut flipped = bytes.to_vec();
        flipped[bytes.len() / 4 + world.rng.below(20) as usize] ^= 1;
        for wrong in [flipped.into(), bytes.slice(..bytes.len() - 1), sound[other].0.clone()] {
            world.store.0.lock().objects.insert(name.clone(), (wrong, sound[name].1));
            let error = verify_all(&world).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
        world.store.0.lock().objects = sound.clone();
    }
    world.store.0.lock().objects.remove(&merged[40]);
    let error = verify_all(&world).unwrap_err().to_string();
    assert!(
        error.contains("missing; this timeline can be restored up to")
            && error.contains("again from"),
        "{error}"
    );
    // The newest base is behind the hole, and an older one replaces it when it is damaged.
    world.replay(&world.timelines()[0], Target::Latest).unwrap();
    world.store.0.lock().objects = sound;
    world.store.0.lock().objects.get_mut(&bases[1]).unwrap().0.truncate(99);
    assert_eq!(world.replay(&world.timelines()[0], Target::Latest).unwrap().warnings.len(), 1);
}

#[test]
fn a_standby_that_loses_power_has_a_state_of_the_history_and_ends_with_the_last() {
    for seed in 0..gate_or_soak(16, 500) {
        println!("seed {seed}");
        let mut world = World::new(seed, 1, HOUR);
        let mut disk = Arc::new(SimDisk::new(seed));
        let start = |world: &World, disk: &Arc<SimDisk>| {
            Standby::new(world.archive.clone(), (disk.clone(), world.clock.clone()), Path::new("/"))
        };
        let state = |standby: &Standby| standby.replay().map(|it| fingerprint(it.machine()));
        world.run(2, SECOND);
        let mut standby = start(&world, &disk);
        for _ in 0..3 {
            disturb(&mut world, seed % 2 == 1, false);
            world.store.0.lock().faults = 5;
            let is_durable = standby.step().is_ok();
            let before = state(&standby);
            assert!(before.is_none_or(|it| world.states()[0].values().any(|state| *state == it)));
            drop(standby);
            disk = Arc::new(disk.crash());
            standby = start(&world, &disk);
            assert!(!is_durable || state(&standby) == before);
        }
        world.store.0.lock().faults = 0;
        world.commit(0);
        world.run(100, 2 * SECOND);
        standby.step().unwrap();
        assert_eq!(state(&standby).as_ref(), world.states()[0].values().last());
    }
}

#[test]
fn a_standby_passes_a_damaged_object_by_the_next_base_and_follows_no_other_history() {
    let mut world = World::new(1, 1, Duration::ZERO);
    let place = (Arc::new(SimDisk::new(1)) as _, world.clock.clone() as _);
    let mut standby = Standby::new(world.archive.clone(), place, Path::new("/"));
    world.run(3, SECOND);
    standby.step().unwrap();
    world.commit(0);
    world.run(3, SECOND);
    let newest =
        world.store.0.lock().objects.keys().rfind(|name| name.contains("/log/")).cloned().unwrap();
    world.store.0.lock().objects.get_mut(&newest).unwrap().0.truncate(9);
    for _ in 0..2 {
        assert!(standby.step().unwrap_err().to_string().contains(&newest));
    }
    world.run(30, HOUR);
    world.commit(0);
    world.run(3, SECOND);
    standby.step().unwrap();
    assert!(!standby.has_conflict());
    world.add_cluster(Vec::new(), Vec::new(), 1);
    world.run(100, SECOND);
    standby.step().unwrap();
    let state = fingerprint(standby.replay().unwrap().machine());
    assert!(standby.has_conflict() && Some(&state) == world.states()[0].values().last());
}

#[test]
fn a_start_without_a_human_takes_only_an_archive_that_leaves_no_doubt() {
    let mut world = World::new(1, 1, HOUR);
    let newest =
        |world: &World| choose_newest(&world.archive).map(|it| it.map(|it| it.0.listing.number));
    assert_eq!(newest(&world).unwrap(), None);
    world.run(3, SECOND);
    world.store.0.lock().is_away = true;
    assert!(matches!(newest(&world), Err(ReplayError::Archive(error)) if !error.is_lasting()));
    world.store.0.lock().is_away = false;
    assert_eq!(newest(&world).unwrap(), Some(1));
    let sound = world.store.0.lock().objects.clone();
    for kind in ["/log/", "/base/"] {
        world.store.0.lock().objects.retain(|name, _| !name.contains(kind));
        assert!(newest(&world).is_err(), "{kind}");
        world.store.0.lock().objects = sound.clone();
    }
    world.add_cluster(Vec::new(), Vec::new(), 1);
    world.run(5, SECOND);
    assert_eq!(newest(&world).unwrap(), Some(2));
    // Neither an old timeline that cannot be read is in the way, nor is it taken for a newer one.
    let sound = world.store.0.lock().objects.clone();
    world
        .store
        .0
        .lock()
        .objects
        .range_mut(.."00000002".to_owned())
        .for_each(|(_, it)| it.0.clear());
    assert_eq!(newest(&world).unwrap(), Some(2));
    world.store.0.lock().objects = sound.clone();
    world.store.0.lock().objects.retain(|name, _| !name.starts_with("00000002/base/"));
    assert!(matches!(newest(&world), Err(ReplayError::NotCovered(..))));
    assert!(choose(&world.timelines(), Target::Latest, None).is_err());
    world.store.0.lock().objects = sound;
    world.commit(0);
    world.run(2, SECOND);
    assert!(matches!(newest(&world), Err(ReplayError::Forked(_))));
}

#[test]
fn a_failed_verification_brings_a_new_base_and_a_stray_name_brings_none() {
    let mut world = World::new(1, 1, HOUR);
    world.run(3, SECOND);
    let bases = |world: &World| world.timelines()[0].listing.bases.clone();
    let first = bases(&world)[0].0;
    let stray = BaseName { index: 1 << 40, ..first }.in_timeline(1);
    world.store.0.lock().objects.insert(stray.clone(), Default::default());
    world.run(100, 2 * SECOND);
    assert_eq!(bases(&world).len(), 2);
    world.store.0.lock().objects.remove(&stray);
    world.store.0.lock().objects.get_mut(&first.in_timeline(1)).unwrap().0.truncate(9);
    assert!(matches!(verify_all(&world), Err(ReplayError::Archive(_))));
    world.run(100, 2 * SECOND);
    assert_eq!(bases(&world).len(), 2);
    world.replay(&world.timelines()[0], Target::Latest).unwrap();
}

#[test]
fn a_base_that_no_longer_opens_is_replaced_without_a_verification() {
    let mut world = World::new(1, 1, HOUR);
    world.run(100, 2 * SECOND);
    let first = world.timelines()[0].listing.bases[0].0;
    world.store.0.lock().objects.get_mut(&first.in_timeline(1)).unwrap().0.truncate(9);
    world.run(100, 2 * SECOND);
    assert_eq!(world.timelines()[0].listing.bases.len(), 2);
}

#[test]
fn a_member_that_stops_writes_its_rest_and_the_active_one_goes_on() {
    let mut world = World::new(1, 3, HOUR);
    world.run(30, SECOND);
    world.commit(0);
    let passive = (world.active() + 1) % 3;
    let mut last = world.clusters[0].nodes.remove(passive);
    last.member.write(&[]);
    last.member.apply();
    assert!(last.archiver.finish().unwrap());
    assert_eq!(world.timelines()[0].last.bound.revision, 3);
    world.run(1, SECOND);
    assert!(world.active() < 2);
}

#[test]
fn a_standby_does_not_take_the_timeline_of_a_drill_for_that_of_the_cluster() {
    let mut world = World::new(1, 1, HOUR);
    let start = |world: &World| {
        Standby::new(
            world.archive.clone(),
            (Arc::new(SimDisk::new(1)), world.clock.clone()),
            Path::new("/"),
        )
    };
    world.run(3, SECOND);
    let mut early = start(&world);
    early.step().unwrap();
    world.add_cluster(Vec::new(), Vec::new(), 1);
    world.run(3, SECOND);
    let mut during = start(&world);
    during.step().unwrap();
    world.clusters.pop();
    world.run(100, 2 * SECOND);
    assert!(matches!(start(&world).step(), Err(ReplayError::Forked(_))));
    [&mut early, &mut during].into_iter().for_each(|standby| standby.step().unwrap());
    assert!(!early.has_conflict() && during.has_conflict());
}

#[test]
fn the_retention_goes_on_while_the_store_has_no_room_for_a_base() {
    let mut world = aged(3, 60 * HOUR);
    let first = |world: &World| world.timelines()[0].listing.bases[0].0;
    let before = first(&world);
    world.store.0.lock().is_full = true;
    world.run(30, HOUR);
    assert_ne!(first(&world), before);
}

#[test]
fn a_member_that_is_cut_off_from_the_store_does_not_call_itself_active() {
    let mut world = World::new(1, 1, HOUR);
    for is_away in [false, true, false] {
        world.store.0.lock().is_away = is_away;
        world.run(30, SECOND);
        assert_eq!(world.clusters[0].nodes[0].archiver.is_writing(), !is_away);
    }
}
