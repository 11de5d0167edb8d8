//! Reproducible random numbers.

use mainstay_types::SplitMix64;

/// Random number generator whose sequence for a given seed is stable across releases.
#[derive(Clone, Debug)]
pub(crate) struct EpisodeRng(SplitMix64);

impl EpisodeRng {
    pub(crate) fn new(seed: u64) -> EpisodeRng {
        EpisodeRng(SplitMix64::new(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `bound`, which must not be 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&mut self, low: i64, high: i64) -> i64 {
        let width = u64::try_from(high - low).expect("low is not above high") + 1;
        low + i64::try_from(self.below(width)).expect("the offset fits in an i64")
    }

    /// Returns true with probability `numerator / denominator`.
    pub(crate) fn chance(&mut self, numerator: u64, denominator: u64) -> bool {
        self.below(denominator) < numerator
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        let len = u64::try_from(choices.len()).expect("the length fits in a u64");
        choices[usize::try_from(self.below(len)).expect("the index fits in a usize")].clone()
    }
}
