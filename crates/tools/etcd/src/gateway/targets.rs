//! Selects the member for each connection, following upstream's interpretation of RFC 2782.

use mainstay_env::Rng;

/// If some members have a nonzero weight, one in this many connections goes to an unweighted one.
const UNWEIGHTED_ONE_IN: u64 = 100;

/// A member to which the gateway can forward connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// The address in the form `host:port`.
    pub(super) address: String,
    /// Members with the lowest number are selected first.
    pub(super) priority: u16,
    /// The relative share of connections among members with the same priority.
    pub(super) weight: u16,
    /// Whether the most recent attempt to connect failed.
    pub(super) is_unreachable: bool,
}

impl Target {
    pub(super) fn new(address: String) -> Target {
        Target { address, priority: 0, weight: 0, is_unreachable: false }
    }
}

/// Distributes connections among members by priority and weight.
pub(super) struct TargetSelector {
    /// All members, in the order of `--endpoints` or the SRV records.
    pub(super) targets: Vec<Target>,
    /// The number of connections sent to unweighted members, used for round-robin selection.
    unweighted_connections: usize,
}

impl TargetSelector {
    pub(super) fn new(targets: Vec<Target>) -> TargetSelector {
        TargetSelector { targets, unweighted_connections: 0 }
    }

    /// Returns the index of a reachable member with the lowest priority number, or `None` if no
    /// member is reachable. Weighted members are chosen at random, in proportion to their weight.
    /// Unweighted members are chosen round-robin.
    pub(super) fn select(&mut self, rng: &mut dyn Rng) -> Option<usize> {
        let reachable_targets =
            self.targets.iter().enumerate().filter(|(_, target)| !target.is_unreachable);
        let best_priority = reachable_targets.clone().map(|(_, target)| target.priority).min()?;
        let (weighted_targets, unweighted_targets): (Vec<_>, Vec<_>) = reachable_targets
            .filter(|(_, target)| target.priority == best_priority)
            .map(|(index, target)| (index, u64::from(target.weight)))
            .partition(|(_, weight)| *weight > 0);
        let total_weight: u64 = weighted_targets.iter().map(|(_, weight)| weight).sum();

        if total_weight == 0
            || (!unweighted_targets.is_empty() && rng.below(UNWEIGHTED_ONE_IN) == 0)
        {
            let (index, _) =
                unweighted_targets[self.unweighted_connections % unweighted_targets.len()];
            self.unweighted_connections = self.unweighted_connections.wrapping_add(1);
            return Some(index);
        }

        let mut remaining_weight = rng.below(total_weight);
        for (index, weight) in weighted_targets {
            if remaining_weight < weight {
                return Some(index);
            }
            remaining_weight -= weight;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A deterministic generator whose output is spread evenly over the `u64` range.
    struct EvenlySpacedRng(u64);

    impl Rng for EvenlySpacedRng {
        fn next_u64(&mut self) -> u64 {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            self.0
        }
    }

    fn new_selector(priorities_and_weights: &[(u16, u16)]) -> TargetSelector {
        let to_target =
            |&(priority, weight)| Target { priority, weight, ..Target::new(String::new()) };
        TargetSelector::new(priorities_and_weights.iter().map(to_target).collect())
    }

    /// Returns how often each target is chosen in 10,000 selections.
    fn count_selections(selector: &mut TargetSelector) -> Vec<usize> {
        let mut counts = vec![0; selector.targets.len()];
        let mut rng = EvenlySpacedRng(1);
        for _ in 0..10_000 {
            let index = selector.select(&mut rng).expect("a target is reachable");
            counts[index] += 1;
        }
        counts
    }

    #[test]
    fn gateway_selects_unweighted_targets_round_robin() {
        let mut selector = new_selector(&[(0, 0), (0, 0), (0, 0), (0, 0)]);
        selector.targets[1].is_unreachable = true;
        let mut rng = EvenlySpacedRng(1);
        let order: Vec<_> = (0..6).map(|_| selector.select(&mut rng)).collect();
        assert_eq!(order, [0, 2, 3, 0, 2, 3].map(Some));
    }

    #[test]
    fn gateway_selects_by_weight_among_highest_priority_reachable_targets() {
        let mut selector = new_selector(&[(5, 9), (1, 30), (1, 10), (1, 0)]);
        let assert_close = |counts: &[usize], expected: [usize; 4]| {
            assert!(counts.iter().zip(expected).all(|(a, b)| a.abs_diff(b) < 300), "{counts:?}");
        };

        assert_close(&count_selections(&mut selector), [0, 7_425, 2_475, 100]);
        assert!(
            count_selections(&mut selector)[3] > 0,
            "an unweighted target must sometimes be selected"
        );

        selector.targets[1].is_unreachable = true;
        selector.targets[2].is_unreachable = true;
        assert_close(&count_selections(&mut selector), [0, 0, 0, 10_000]);

        selector.targets[3].is_unreachable = true;
        assert_close(&count_selections(&mut selector), [10_000, 0, 0, 0]);

        selector.targets[0].is_unreachable = true;
        assert_eq!(selector.select(&mut EvenlySpacedRng(1)), None);
    }
}
