//! Random numbers for keys and values.

use mainstay_types::SplitMix64;

/// Reproducible random numbers (splitmix64), so that all runs send equal requests.
pub(crate) struct LoadRng(SplitMix64);

impl LoadRng {
    pub(crate) fn new(seed: u64) -> LoadRng {
        LoadRng(SplitMix64::new(seed))
    }

    /// Returns the next number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }
}
