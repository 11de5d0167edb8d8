//! Tests that `archive status`, `doctor` and the alert rules agree on an archive's health.

use std::time::{SystemTime, UNIX_EPOCH};

use mainstay_testing::require_env_path;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// How an unhealthy archive must be reported.
#[derive(Clone, Copy)]
struct ExpectedArchiveProblem {
    alert_name: &'static str,
    /// Text that both `archive status` and `doctor` must print.
    message: &'static str,
}

/// Asserts that one way of monitoring the archive reports exactly the expected problem.
type HealthAssertion = fn(&ArchiveFixture, &StandaloneMember, Option<ExpectedArchiveProblem>);

/// Evaluates the alert rules with promtool, and checks that only the `expected` alert fires.
///
/// The input repeats the member's metrics for three hours, and advances each timestamp so that its
/// age stays constant. It also includes a second member, which does not write the archive and
/// reports it as up to date.
fn assert_alert(
    fixture: &ArchiveFixture,
    member: &StandaloneMember,
    expected: Option<ExpectedArchiveProblem>,
) {
    let promtool = require_env_path("MAINSTAY_PROMTOOL", ".ci/peers");

    let metrics = member.http_get("/metrics").expect("metrics");
    let metric_value = |name| parse_metric(&metrics, name).expect(name);
    let now_secs =
        metric_value(RESTORABLE_TIME_METRIC) + metric_value("mainstay_archive_lag_seconds");
    // promtool's clock starts at 0. Skip 100 hours, so that past timestamps are still positive.
    let skipped_hours = 100;
    let first_sample_secs = f64::from(skipped_hours * 3600);
    let build_series = |name: &str, instance: &str, value: f64| {
        let values = if name.ends_with("_timestamp_seconds") && value > 0.0 {
            format!("_x{skipped_hours} {:.0}+3600x3", value - now_secs + first_sample_secs)
        } else {
            format!("_x{skipped_hours} {value}x3")
        };
        let series = format!("{name}{{job='etcd',instance='{instance}'}}");
        serde_json::json!({ "series": series, "values": values })
    };

    let mut input_series: Vec<Value> = metrics
        .lines()
        .filter(|line| line.starts_with("mainstay_archive_"))
        .filter_map(|line| line.split(' ').next())
        .map(|name| build_series(name, "writer", metric_value(name)))
        .collect();
    input_series.push(build_series(RESTORABLE_TIME_METRIC, "other", now_secs));

    let expected_samples = expected
        .map(|problem| problem.alert_name)
        .map(|name| serde_json::json!({ "labels": format!("{{alertname='{name}'}}"), "value": 1 }));
    let rule_test = serde_json::json!({
        "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/archive-alerts.yaml")],
        "evaluation_interval": "1h",
        "tests": [{
            "interval": "1h",
            "input_series": input_series,
            "promql_expr_test": [{
                "expr": "count by (alertname) (ALERTS{alertstate='firing'})",
                "eval_time": format!("{}h", skipped_hours + 2),
                "exp_samples": Vec::from_iter(expected_samples),
            }],
        }],
    });

    fs::write(fixture.path("alerts.yaml"), rule_test.to_string()).expect("the file is accessible");
    run_command(
        Command::new(promtool).current_dir(fixture.directory.path()),
        "test rules alerts.yaml",
    )
    .expect("the expected alerts");
}

/// Runs `etcdctl doctor`, and returns its finding about the archive, if any.
fn diagnose_archive(member: &StandaloneMember) -> Option<String> {
    let mut doctor = long_timeouts::etcdctl(mainstay_binary("etcdctl"));
    doctor.args(["doctor", "-w", "json", "--endpoints", &member.endpoint()]);
    let output =
        parse_json(&String::from_utf8_lossy(&doctor.output().expect("etcdctl runs").stdout));
    let mut findings = output["findings"].as_array().expect("findings").iter();
    findings.find(|finding| finding["rule"] == "archive").map(Value::to_string)
}

/// Checks `archive status` and `doctor`. `expected` is `None` for a healthy archive.
fn assert_command_reports(
    fixture: &ArchiveFixture,
    member: &StandaloneMember,
    expected: Option<ExpectedArchiveProblem>,
) {
    for problem in [fixture.run_archive("status").err(), diagnose_archive(member)] {
        match expected {
            Some(expected) => {
                assert!(format!("{problem:?}").contains(expected.message), "{problem:?}")
            }
            None => assert_eq!(problem, None),
        }
    }
}

/// Runs a member until the archive is restorable, and returns the member's settings and the
/// path of the only base snapshot. The member is left stopped: when the test restarts it, it
/// examines the archive immediately instead of at the next periodic check.
fn create_archive(fixture: &ArchiveFixture) -> (LaunchSpec, PathBuf) {
    let spec = fixture.member_spec("m");
    let member = spec.run();
    wait_until_restorable(&member);
    member.stop();
    let base_snapshot_path = list_files(&fixture.path("store/00000001/base")).remove(0);
    (spec, base_snapshot_path)
}

fn wait_for_archive_event(member: &StandaloneMember, message: &str) {
    until(message, || {
        let events = run_etcdctl(&member.endpoint(), "events");
        events.lines().any(|line| {
            line.split_whitespace().take(4).any(|word| word == "archive") && line.contains(message)
        })
    });
}

fn check_damaged_base_snapshot(assert_health: HealthAssertion) {
    let fixture = ArchiveFixture::new();
    let (spec, base_snapshot_path) = create_archive(&fixture);
    let mut bytes = fs::read(&base_snapshot_path).expect("the file is readable");
    *bytes.last_mut().expect("the file is not empty") ^= 1;
    fs::write(&base_snapshot_path, bytes).expect("the file is writable");

    let error = fixture.run_archive("status").expect_err("the base snapshot is damaged");
    assert!(error.contains("00000001/base/"), "{error}");
    assert_eq!(fixture.list_timelines()[0]["restorableUntil"], Value::Null);

    let member = spec.run();
    wait_for_archive_event(&member, "damaged object");
    until("no restorable time", || scrape_metric(&member, RESTORABLE_TIME_METRIC) == 0.0);
    assert_health(
        &fixture,
        &member,
        Some(ExpectedArchiveProblem {
            alert_name: "EtcdArchiveBehind",
            message: "not known to be restorable",
        }),
    );
}

#[test]
fn damaged_base_snapshot_is_reported_by_commands() {
    check_damaged_base_snapshot(assert_command_reports);
}

#[test]
#[ignore = "needs promtool"]
fn damaged_base_snapshot_is_reported_by_alerts() {
    check_damaged_base_snapshot(assert_alert);
}

fn check_age_limits(assert_health: HealthAssertion) {
    let fixture = ArchiveFixture::new();
    let (spec, base_snapshot_path) = create_archive(&fixture);
    // A directory at the staging path prevents the member from writing a new base snapshot.
    fs::create_dir_all(fixture.path("m/member/mainstay/base/blocked"))
        .expect("the directory is created");
    let verified_dir = fixture.path("store/00000001/verified");
    let overdue_alert =
        Some(ExpectedArchiveProblem { alert_name: "EtcdArchiveNotVerified", message: "overdue" });
    let old_snapshot_alert =
        Some(ExpectedArchiveProblem { alert_name: "EtcdArchiveBaseOld", message: "no new base" });

    for (snapshot_age_hours, verification_age_hours, expected) in [
        (23, None, None),
        (25, None, overdue_alert),
        (47, Some(73), overdue_alert),
        (47, Some(71), None),
        (49, Some(1), old_snapshot_alert),
    ] {
        fs::File::open(&base_snapshot_path)
            .expect("the file exists")
            .set_modified(SystemTime::now() - snapshot_age_hours * HOUR)
            .expect("the time is set");
        if let Some(hours) = verification_age_hours {
            let timestamp_ms =
                (UNIX_EPOCH.elapsed().expect("the clock is set") - HOUR * hours).as_millis();
            fs::create_dir_all(&verified_dir).expect("the directory is created");
            fs::write(verified_dir.join(format!("{timestamp_ms:020}-{:020}-{:020}", 1, 1)), "")
                .expect("the file is written");
        }

        let member = spec.run();
        wait_until_restorable(&member);
        assert_health(&fixture, &member, expected);
        if snapshot_age_hours > 24 {
            wait_for_archive_event(&member, "failed to write a base");
        }
        member.stop();
    }
}

#[test]
fn exceeded_archive_age_limits_are_reported_by_commands() {
    check_age_limits(assert_command_reports);
}

#[test]
#[ignore = "needs promtool"]
fn exceeded_archive_age_limits_are_reported_by_alerts() {
    check_age_limits(assert_alert);
}

const CONFLICT: ExpectedArchiveProblem = ExpectedArchiveProblem {
    alert_name: "EtcdArchiveConflict",
    message: "--latest cannot be restored",
};

/// Resumes the original cluster after a restore, and checks that `--latest` fails with `advice`,
/// as do all checks, until the restored cluster's timeline is pruned.
fn check_abandoned_timeline(
    assert_health: HealthAssertion,
    damage: fn(&ArchiveFixture),
    advice: &str,
) {
    let fixture = ArchiveFixture::new();
    let spec = fixture.archive_original_and_restored_cluster();
    damage(&fixture);
    let member = spec.run();
    wait_until_restorable(&member);

    for command in ["status", "verify", "export --latest latest.db"] {
        let error = fixture.run_archive(command).expect_err(command);
        assert!(error.contains(advice), "{command}: {error}");
        assert!(error.contains("prune --timeline 2 --apply"), "{command}: {error}");
    }
    until("a conflict", || scrape_metric(&member, "mainstay_archive_conflict") == 1.0);
    assert_health(&fixture, &member, Some(CONFLICT));
    for command in
        ["export --latest --timeline=1 1.db", "status --timeline=1", "verify --timeline=1"]
    {
        fixture.run_archive(command).expect(command);
    }

    fixture.run_archive("prune --timeline 2 --apply").expect("the advice works");
    member.stop();
    let member = spec.run();
    wait_until_restorable(&member);
    for command in ["export --latest latest.db", "verify"] {
        fixture.run_archive(command).expect(command);
    }
    assert_health(&fixture, &member, None);
}

#[test]
fn abandoned_timeline_is_reported_by_commands() {
    check_abandoned_timeline(assert_command_reports, |_| {}, "restore it with --timeline 1");
}

#[test]
#[ignore = "needs promtool"]
fn abandoned_timeline_is_reported_by_alerts() {
    check_abandoned_timeline(assert_alert, |_| {}, "restore it with --timeline 1");
}

#[test]
fn newer_timeline_without_log_is_reported_by_commands() {
    let remove_log = |fixture: &ArchiveFixture| {
        fs::remove_dir_all(fixture.path("store/00000002/log")).expect("the directory is removed");
    };
    check_abandoned_timeline(assert_command_reports, remove_log, "timeline 2 cannot be read");
}

#[test]
fn timeline_that_restored_cluster_has_replaced_is_not_reported() {
    let fixture = ArchiveFixture::new();
    fixture.archive_original_and_restored_cluster();
    let member = fixture.member_spec("restored").run();
    wait_until_restorable(&member);

    fixture.run_archive("verify").unwrap();
    assert_command_reports(&fixture, &member, None);
}
