//! Lone members that claim one archive, while their requests and whole processes stall.

use std::sync::Arc;
use std::time::Duration;

use mainstay_archive::{Directory, Owner, Ownership};
use mainstay_env::{Clock as _, Rng as _};
use mainstay_testing::gate_or_soak;
use parking_lot::Mutex;

use crate::world::World;
use crate::{HOUR, SECOND};

const TIMEOUT: Duration = Duration::from_secs(30);

fn owner(world: &mut World, id: u64, directory: Directory) -> Owner {
    Owner::new(world.archive.clone(), world.clock.clone(), (id, directory), TIMEOUT, &mut world.rng)
}

#[test]
fn two_members_never_hold_the_claim_and_one_gets_it_in_the_end() {
    for seed in 0..gate_or_soak(200, 20_000) {
        let mut world = World::new(seed, 1, HOUR);
        world.store.0.lock().faults = [0, 4, 20][seed as usize % 3];
        let owners: Vec<_> =
            (1..4).map(|id| Mutex::new(owner(&mut world, id, Directory::Empty))).collect();
        let (clock, held_until) = (Arc::clone(&world.clock), Mutex::new([Duration::ZERO; 3]));
        let step = Arc::new(move |n: usize| {
            let begun = clock.now();
            let result = owners[n].try_lock()?.step().ok()?;
            if result == Ownership::Held {
                let mut until = held_until.lock();
                until[n] = begun + TIMEOUT;
                let holders = until.iter().filter(|until| **until > clock.now()).count();
                assert!(holders <= 1, "seed {seed}: {until:?}");
            }
            Some(result)
        });
        // One member stalls before a request, and the others go on for a minute.
        let (others, clock, rng) =
            (Arc::clone(&step), Arc::clone(&world.clock), Mutex::new(world.rng.fork()));
        let stall = move || {
            for _ in 0..if rng.lock().one_in(100) { 60 } else { 0 } {
                clock.advance(SECOND);
                let n = rng.lock().below(3) as usize;
                others(n);
            }
        };
        world.store.0.lock().stall = Some(Arc::new(stall));
        for _ in 0..100 {
            world.clock.advance(SECOND * if world.rng.one_in(20) { 29 } else { 2 });
            step(world.rng.below(3) as usize);
        }
        let store = &world.store.0;
        store.lock().stall = None;
        store.lock().faults = 0;
        let has_holder = (0..20).any(|_| {
            world.clock.advance(5 * SECOND);
            (0..3).any(|n| step(n) == Some(Ownership::Held))
        });
        assert!(has_holder, "seed {seed}");
    }
}

#[test]
fn a_newcomer_waits_for_a_living_member_and_not_for_one_that_has_stopped() {
    let mut world = World::new(1, 1, HOUR);
    let [mut first, mut second, mut third] =
        [1, 2, 3].map(|id| owner(&mut world, id, Directory::Empty));
    for _ in 0..20 {
        assert_eq!(first.step().unwrap(), Ownership::Held);
        assert_eq!(second.step().unwrap(), Ownership::Waiting(TIMEOUT));
        world.run(1, 5 * SECOND);
    }
    // A damaged claim ends nobody, and lets nobody in early.
    world.store.0.lock().objects.values_mut().rev().nth(1).unwrap().0.truncate(3);
    assert_eq!(
        (second.step().unwrap(), first.step().unwrap()),
        (Ownership::Waiting(TIMEOUT - 5 * SECOND), Ownership::Held)
    );
    first.release().unwrap();
    assert_eq!(second.step().unwrap(), Ownership::Held);
    assert_eq!(owner(&mut world, 1, Directory::Claimed).step().unwrap(), Ownership::Lost);
    let mut fenced = owner(&mut world, 2, Directory::Claimed);
    fenced.is_exclusive = true;
    assert_eq!(fenced.step().unwrap(), Ownership::Waiting(TIMEOUT));
    // Without a fence a restart goes on at once, and so does a copy, which ends the original.
    let mut copy = owner(&mut world, 2, Directory::Claimed);
    assert_eq!((copy.step().unwrap(), second.step().unwrap()), (Ownership::Held, Ownership::Lost));
    // A member that writes the log without claims is alive too.
    copy.release().unwrap();
    for _ in 0..100 {
        world.commit(0);
        world.run(2, 5 * SECOND);
        assert!(matches!(third.step().unwrap(), Ownership::Waiting(_)));
    }
    world.clock.advance(90 * SECOND);
    assert_eq!(third.step().unwrap(), Ownership::Held);
}
