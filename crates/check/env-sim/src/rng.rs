//! Reproducible random numbers.

use mainstay_env::Rng;
use mainstay_types::SplitMix64;

/// Random number generator whose numbers follow from its seed (SplitMix64).
#[derive(Clone, Debug)]
pub struct SimRng {
    state: SplitMix64,
}

impl SimRng {
    /// Returns a generator for a seed. All seeds are equally good.
    pub fn new(seed: u64) -> SimRng {
        SimRng { state: SplitMix64::new(seed) }
    }

    /// Returns a separate generator for a part of a simulation, so that one part's numbers do not
    /// depend on another's.
    pub fn fork(&mut self) -> SimRng {
        SimRng::new(self.next_u64())
    }

    /// Returns true once in `sides` calls on average; `sides` must not be 0.
    pub fn one_in(&mut self, sides: u64) -> bool {
        self.below(sides) == 0
    }
}

impl Rng for SimRng {
    fn next_u64(&mut self) -> u64 {
        self.state.next_u64()
    }
}
