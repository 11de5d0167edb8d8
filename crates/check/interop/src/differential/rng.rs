//! Reproducible random numbers.

use mainstay_types::SplitMix64;

/// Random number generator (SplitMix64), whose numbers never change for a seed.
#[derive(Clone, Debug)]
pub(crate) struct CaseRng(SplitMix64);

impl CaseRng {
    pub(crate) fn new(seed: u64) -> CaseRng {
        CaseRng(SplitMix64::new(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number below `n`, which must not be 0.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.0.below(n)
    }

    /// Returns a number from `low` to `high`, both included.
    pub(crate) fn between(&mut self, low: i64, high: i64) -> i64 {
        let width = u64::try_from(high - low).expect("low is not above high") + 1;
        low + i64::try_from(self.below(width)).expect("below an i64's width")
    }

    /// Returns true with a probability of `n` in `of`.
    pub(crate) fn chance(&mut self, n: u64, of: u64) -> bool {
        self.below(of) < n
    }

    pub(crate) fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        let len = u64::try_from(of.len()).expect("a length");
        of[usize::try_from(self.below(len)).expect("an index")].clone()
    }
}
