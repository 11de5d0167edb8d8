//! Selects the member for the next connection: RFC 2782, as etcd's gateway reads it.

use mainstay_env::Rng;

/// While some members have a weight, one in this many connections goes to a member without one.
const UNWEIGHTED_ONE_IN: u64 = 100;

/// Address and rank of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// Host and port.
    pub(super) address: String,
    /// Members with the lowest number are selected first.
    pub(super) priority: u16,
    /// Share of the connections among members of one priority.
    pub(super) weight: u16,
    /// The member did not answer the last dial.
    pub(super) unreachable: bool,
}

impl Target {
    pub(super) fn new(address: String) -> Target {
        Target { address, priority: 0, weight: 0, unreachable: false }
    }
}

/// All members, in the order of the flag or the records.
pub(super) struct Targets {
    pub(super) all: Vec<Target>,
    /// Number of connections that went to members without a weight.
    unweighted_connections: usize,
}

impl Targets {
    pub(super) fn new(all: Vec<Target>) -> Targets {
        Targets { all, unweighted_connections: 0 }
    }

    /// Selects a member among those that are reachable and have the lowest priority number. Members
    /// with a weight are drawn by weight, the others take turns. Returns `None` when all members
    /// are away.
    pub(super) fn next(&mut self, rng: &mut dyn Rng) -> Option<usize> {
        let there = || self.all.iter().enumerate().filter(|(_, target)| !target.unreachable);
        let first = there().map(|(_, target)| target.priority).min()?;
        let (weighted, others): (Vec<_>, Vec<_>) = there()
            .filter(|(_, target)| target.priority == first)
            .map(|(at, target)| (at, u64::from(target.weight)))
            .partition(|(_, weight)| *weight > 0);
        let sum: u64 = weighted.iter().map(|(_, weight)| weight).sum();
        if sum == 0 || !others.is_empty() && rng.below(UNWEIGHTED_ONE_IN) == 0 {
            let (at, _) = others[self.unweighted_connections % others.len()];
            self.unweighted_connections = self.unweighted_connections.wrapping_add(1);
            return Some(at);
        }
        let mut left = rng.below(sum);
        let falls_on = |(_, weight): &&(usize, u64)| match left.checked_sub(*weight) {
            Some(rest) => {
                left = rest;
                false
            }
            None => true,
        };
        weighted.iter().find(falls_on).map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goes through all numbers evenly.
    struct EvenRng(u64);

    impl Rng for EvenRng {
        fn next_u64(&mut self) -> u64 {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            self.0
        }
    }

    fn targets(of: &[(u16, u16)]) -> Targets {
        let target =
            |&(priority, weight)| Target { priority, weight, ..Target::new(String::new()) };
        Targets::new(of.iter().map(target).collect())
    }

    fn shares(targets: &mut Targets) -> Vec<usize> {
        let mut shares = vec![0; targets.all.len()];
        let mut rng = EvenRng(1);
        for _ in 0..10_000 {
            shares[targets.next(&mut rng).expect("somebody is there")] += 1;
        }
        shares
    }

    #[test]
    fn without_weights_all_get_their_turn() {
        let mut all = targets(&[(0, 0), (0, 0), (0, 0), (0, 0)]);
        all.all[1].unreachable = true;
        let mut rng = EvenRng(1);
        let order: Vec<_> = (0..6).map(|_| all.next(&mut rng)).collect();
        assert_eq!(order, [0, 2, 3, 0, 2, 3].map(Some));
    }

    #[test]
    fn weights_are_shares_among_those_that_go_first() {
        let mut all = targets(&[(5, 9), (1, 30), (1, 10), (1, 0)]);
        let near = |shares: &[usize], expected: [usize; 4]| {
            assert!(shares.iter().zip(expected).all(|(a, b)| a.abs_diff(b) < 300), "{shares:?}");
        };
        near(&shares(&mut all), [0, 7_425, 2_475, 100]);
        assert!(shares(&mut all)[3] > 0, "a weight of 0 is a small chance, not none");
        all.all[1].unreachable = true;
        all.all[2].unreachable = true;
        near(&shares(&mut all), [0, 0, 0, 10_000]);
        all.all[3].unreachable = true;
        near(&shares(&mut all), [10_000, 0, 0, 0]);
        all.all[0].unreachable = true;
        assert_eq!(all.next(&mut EvenRng(1)), None);
    }
}
