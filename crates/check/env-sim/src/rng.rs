//! Reproducible random numbers.

use mainstay_env::Rng;
use mainstay_types::SplitMix64;

/// A deterministic, seeded random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub struct SimRng {
    state: SplitMix64,
}

impl SimRng {
    /// Creates a generator. Any seed works, including 0.
    pub fn new(seed: u64) -> SimRng {
        SimRng { state: SplitMix64::new(seed) }
    }

    /// Derives an independent generator, so that one component of a simulation can consume more or
    /// fewer random numbers without affecting the others.
    pub fn fork(&mut self) -> SimRng {
        SimRng::new(self.next_u64())
    }

    /// Returns true with probability `1 / sides`. `sides` must not be 0.
    pub fn one_in(&mut self, sides: u64) -> bool {
        self.below(sides) == 0
    }
}

impl Rng for SimRng {
    fn next_u64(&mut self) -> u64 {
        self.state.next_u64()
    }
}
