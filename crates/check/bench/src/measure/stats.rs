//! Statistics of a comparison: medians, spreads, ratios, and the order of runs.

use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

/// One of the two servers being compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// The server under test (`--ours`).
    Mainstay,
    /// The server that it is compared with (`--theirs`), usually upstream etcd.
    Reference,
}

impl Side {
    /// Returns the label used in reports and directory names.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Side::Mainstay => "ours",
            Side::Reference => "theirs",
        }
    }
}

/// One value for Mainstay and one for the reference. Can be indexed by [`Side`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PerSide<T> {
    pub(crate) mainstay: T,
    pub(crate) reference: T,
}

impl<T> PerSide<T> {
    pub(crate) fn map<U>(&self, convert: impl Fn(&T) -> U) -> PerSide<U> {
        PerSide { mainstay: convert(&self.mainstay), reference: convert(&self.reference) }
    }
}

impl<T> Index<Side> for PerSide<T> {
    type Output = T;

    fn index(&self, side: Side) -> &T {
        match side {
            Side::Mainstay => &self.mainstay,
            Side::Reference => &self.reference,
        }
    }
}

impl<T> IndexMut<Side> for PerSide<T> {
    fn index_mut(&mut self, side: Side) -> &mut T {
        match side {
            Side::Mainstay => &mut self.mainstay,
            Side::Reference => &mut self.reference,
        }
    }
}

/// Returns the order of the sides in each round: A B, then B A, and so on. Alternating the order
/// makes a gradual change in the machine's speed affect both sides equally.
pub(crate) fn round_orders(rounds: usize) -> impl Iterator<Item = [Side; 2]> {
    let orders = [[Side::Mainstay, Side::Reference], [Side::Reference, Side::Mainstay]];
    orders.into_iter().cycle().take(rounds)
}

/// Returns the runs of all [`round_orders`], for scenarios that run one side at a time.
pub(crate) fn run_order(rounds: usize) -> Vec<Side> {
    round_orders(rounds).flatten().collect()
}

/// Returns the median, or 0 if `values` is empty.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    match values.len() {
        0 => 0.0,
        len if len % 2 == 1 => values[len / 2],
        len => (values[len / 2 - 1] + values[len / 2]) / 2.0,
    }
}

/// Returns the range of the values as a percentage of their median, or 0 if there are none.
pub(crate) fn spread_percent(values: impl Iterator<Item = f64> + Clone) -> f64 {
    let median_value = median(values.clone());
    let min_value = values.clone().fold(f64::INFINITY, f64::min);
    let max_value = values.fold(f64::NEG_INFINITY, f64::max);
    if median_value > 0.0 { (max_value - min_value) / median_value * 100.0 } else { 0.0 }
}

/// Returns `numerator / denominator`, or `None` unless the denominator is positive.
pub(crate) fn ratio(numerator: f64, denominator: f64) -> Option<f64> {
    (denominator > 0.0).then(|| numerator / denominator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compared_servers_alternate_in_running_first() {
        let format_order = |rounds| -> String {
            run_order(rounds)
                .iter()
                .map(|side| if *side == Side::Mainstay { 'A' } else { 'B' })
                .collect()
        };
        assert_eq!(format_order(0), "");
        assert_eq!(format_order(1), "AB");
        assert_eq!(format_order(2), "ABBA");
        assert_eq!(format_order(3), "ABBAAB");
        assert_eq!(format_order(4), "ABBAABBA");
    }

    #[test]
    fn median_handles_empty_odd_and_even_inputs() {
        assert_eq!(median([].into_iter()), 0.0);
        assert_eq!(median([7.0].into_iter()), 7.0);
        assert_eq!(median([9.0, 1.0].into_iter()), 5.0);
        assert_eq!(median([9.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([100.0, 1.0, 2.0, 4.0].into_iter()), 3.0);
    }

    #[test]
    fn spread_is_value_range_as_percentage_of_median() {
        assert_eq!(spread_percent([].into_iter()), 0.0);
        assert_eq!(spread_percent([5.0].into_iter()), 0.0);
        assert_eq!(spread_percent([9.0, 11.0].into_iter()), 20.0);
    }

    #[test]
    fn ratio_is_none_for_zero_denominator() {
        assert_eq!(ratio(1.0, 4.0), Some(0.25));
        assert_eq!(ratio(1.0, 0.0), None);
    }
}
