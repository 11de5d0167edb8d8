//! Decides whether a member's use of a resource has leveled off.

use mainstay_testing::is_soak;

use super::sample::{MemberSample, Sample};

/// Something that a member uses, and how much more of it the member may use at the end of a run
/// than in the middle. The larger of the two tolerances applies.
pub(super) struct Resource {
    pub(super) name: &'static str,
    pub(super) measure: fn(&Sample, &MemberSample) -> f64,
    tolerated_percent: f64,
    tolerated_amount: f64,
}

/// Returns the resources with the tolerances of a soak, or of a short run.
pub(super) fn resources(is_soak: bool) -> [Resource; 8] {
    // In the second half of a short run, the members' statistics are still filling.
    let tolerated_mb = if is_soak { 0.0 } else { 8.0 };
    let resource = |name, measure, tolerated_percent, tolerated_amount| Resource {
        name,
        measure,
        tolerated_percent,
        tolerated_amount,
    };
    [
        resource("anonymous MB", |_, member| member.memory_mb, 5.0, tolerated_mb),
        resource("threads", |_, member| member.thread_count, 0.0, 2.0),
        resource("descriptors", |_, member| member.descriptor_count, 0.0, 3.0),
        // Many series appear only after their first event, such as a call that timed out.
        resource("metric series", |_, member| member.series_count, 0.0, 40.0),
        resource("files", |_, member| member.files.count, 0.0, 2.0),
        resource("MB of files", |_, member| member.files.megabytes, 5.0, 0.0),
        // The archive grows for a day, and then loses a day at once.
        resource("archive files", |sample, _| sample.archive.files.count, 30.0, 0.0),
        resource("archive MB", |sample, _| sample.archive.files.megabytes, 30.0, 0.0),
    ]
}

impl Resource {
    /// Returns whether the use has grown by more than the tolerance from `before` to `after`.
    fn has_grown(&self, before: f64, after: f64) -> bool {
        let tolerance = self.tolerated_amount.max(before * self.tolerated_percent / 100.0);
        after - before > tolerance
    }

    fn levels_off(&self, series: &[f64]) -> bool {
        let (middle, end) = middle_and_end_levels(series);
        !self.has_grown(middle, end)
    }
}

/// Returns the medians of the last third of each half of `series`. These lie half a run apart.
pub(super) fn middle_and_end_levels(series: &[f64]) -> (f64, f64) {
    let (first_half, second_half) = series.split_at(series.len() / 2);
    let final_level = |half: &[f64]| median(&half[half.len() * 2 / 3..]);
    (final_level(first_half), final_level(second_half))
}

pub(super) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() / 2]
}

/// Prints the levels of all resources, and returns a line for each that grows on some member.
pub(super) fn find_growth(samples: &[Sample]) -> Vec<String> {
    let mut findings = Vec::new();
    for resource in resources(is_soak()) {
        for member in 0..samples[0].members.len() {
            let measure = |sample: &Sample| (resource.measure)(sample, &sample.members[member]);
            let series: Vec<f64> = samples.iter().map(measure).collect();
            let (middle, end) = middle_and_end_levels(&series);
            let summary =
                format!("{} of m{}: {middle:.1}, then {end:.1}", resource.name, member + 1);
            eprintln!("{summary}");
            if !resource.levels_off(&series) {
                findings.push(format!("growth in the second half: {summary}"));
            }
        }
    }
    findings
}

/// Returns whether a soak accepts a resource that has the value `at_hour` for 12 days.
fn accepts(name: &str, at_hour: impl Fn(f64) -> f64) -> bool {
    let resource = resources(true).into_iter().find(|resource| resource.name == name);
    let series: Vec<f64> = (0..12 * 24).map(f64::from).map(at_hour).collect();
    resource.expect("the resource exists").levels_off(&series)
}

#[test]
fn growth_check_detects_planted_leaks() {
    for (name, initial_amount, leak_per_day) in [
        ("anonymous MB", 100.0, 1.0),
        ("threads", 40.0, 1.0),
        ("descriptors", 60.0, 1.0),
        ("metric series", 2_400.0, 20.0),
        ("files", 15.0, 1.0),
        ("MB of files", 200.0, 2.0),
        ("archive files", 0.0, 24.0),
        ("archive MB", 0.0, 0.1),
    ] {
        assert!(!accepts(name, |hour| initial_amount + leak_per_day * hour / 24.0), "{name}");
    }
}

#[test]
fn growth_check_detects_leak_that_starts_late_or_hides_in_daily_cycle() {
    assert!(!accepts("anonymous MB", |hour| 30.0 + (hour - 200.0).max(0.0) / 10.0));
    assert!(!accepts("anonymous MB", |hour| 30.0 + hour % 24.0 + hour / 24.0));
}

#[test]
fn growth_check_accepts_warm_up_cycles_and_spikes() {
    assert!(accepts("anonymous MB", |hour| 100.0 + 0.7 * hour / 24.0));
    assert!(accepts("anonymous MB", |hour| 30.0 + hour.min(100.0)));
    assert!(accepts("anonymous MB", |hour| 30.0 + hour % 24.0));
    assert!(accepts("anonymous MB", |hour| if hour > 280.0 { 300.0 } else { 30.0 }));
    assert!(accepts("archive files", |hour| 48.0 + hour % 28.0));
}
