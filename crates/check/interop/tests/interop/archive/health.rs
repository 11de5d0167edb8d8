//! `archive status`, `doctor` and the alert rules agree about a backup.

use std::time::{SystemTime, UNIX_EPOCH};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

/// Checks that exactly the `expected` alert fires if the ages in these metrics persist. A second
/// member, which does not write the archive, reports a current restorable time.
fn assert_alert(site: &Site, metrics: &str, expected: Option<&str>) {
    let Some(promtool) = std::env::var_os("MAINSTAY_PROMTOOL") else {
        return mainstay_testing::missing("promtool", "eval \"$(.ci/peers DIR)\"");
    };
    let value = |name| metric(metrics, name).expect(name);
    let now = value(RESTORABLE) + value("mainstay_archive_lag_seconds");
    // promtool's clock starts at 0, so the samples start on its fifth day.
    let skipped_steps = 100;
    let start = f64::from(skipped_steps * 3600);
    let series = |name: &str, instance: &str, value: f64| {
        let values = if name.ends_with("_timestamp_seconds") && value > 0.0 {
            format!("_x{skipped_steps} {:.0}+3600x3", value - now + start)
        } else {
            format!("_x{skipped_steps} {value}x3")
        };
        let series = format!("{name}{{job='etcd',instance='{instance}'}}");
        serde_json::json!({ "series": series, "values": values })
    };
    let names = metrics.lines().filter(|line| line.starts_with("mainstay_archive_"));
    let names = names.filter_map(|line| line.split(' ').next());
    let mut input: Vec<Value> = names.map(|name| series(name, "writer", value(name))).collect();
    input.push(series(RESTORABLE, "other", now));

    let samples = expected
        .map(|name| serde_json::json!({ "labels": format!("{{alertname='{name}'}}"), "value": 1 }));
    let test = serde_json::json!({
        "rule_files": [concat!(env!("CARGO_MANIFEST_DIR"), "/../../../deploy/archive-alerts.yaml")],
        "evaluation_interval": "1h",
        "tests": [{
            "interval": "1h",
            "input_series": input,
            "promql_expr_test": [{
                "expr": "count by (alertname) (ALERTS{alertstate='firing'})",
                "eval_time": format!("{}h", skipped_steps + 2),
                "exp_samples": Vec::from_iter(samples),
            }],
        }],
    });
    fs::write(site.path("alerts.yaml"), test.to_string()).expect("a file");
    run(Command::new(promtool).current_dir(site.directory.path()), "test rules alerts.yaml")
        .expect("the expected alerts");
}

fn doctor_finding(member: &Member) -> Option<String> {
    let mut doctor = patient::etcdctl(our_program("etcdctl"));
    doctor.args(["doctor", "-w", "json", "--endpoints", &member.endpoint()]);
    let output = json(&String::from_utf8_lossy(&doctor.output().expect("etcdctl runs").stdout));
    let mut findings = output["findings"].as_array().expect("findings").iter();
    findings.find(|finding| finding["rule"] == "archive").map(Value::to_string)
}

/// Expects either no problem, or an alert and words of both commands' messages.
fn assert_verdict(site: &Site, member: &Member, expected: Option<(&str, &str)>) {
    let metrics = member.http_get("/metrics").expect("metrics");
    for problem in [site.archive("status").err(), doctor_finding(member)] {
        match expected {
            Some((_, words)) => assert!(format!("{problem:?}").contains(words), "{problem:?}"),
            None => assert_eq!(problem, None),
        }
    }
    assert_alert(site, &metrics, expected.map(|(alert, _)| alert));
}

/// Returns an archive whose member has stopped, and its only base. A member examines the archive
/// when it starts, which saves the tests from waiting for its next round.
fn stopped_site() -> (Site, Start, PathBuf) {
    let site = Site::new();
    let start = site.start("m");
    let member = start.run().expect("a member");
    until_restorable(&member);
    member.stop();
    let base = files(&site.path("store/00000001/base")).remove(0);
    (site, start, base)
}

fn until_event(member: &Member, words: &str) {
    until(words, || {
        let events = ctl(&member.endpoint(), "events");
        events.lines().any(|line| {
            line.split_whitespace().take(4).any(|word| word == "archive") && line.contains(words)
        })
    });
}

#[test]
fn damaged_base_fails_status_doctor_and_alert() {
    let (site, start, base) = stopped_site();
    let mut bytes = fs::read(&base).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&base, bytes).unwrap();

    assert!(site.archive("status").unwrap_err().contains("00000001/base/"));
    assert_eq!(site.timelines()[0]["restorableUntil"], Value::Null);

    let member = start.run().unwrap();
    until_event(&member, "damaged object");
    until("no restorable time", || metric_of(&member, RESTORABLE) == 0.0);
    assert_verdict(&site, &member, Some(("EtcdArchiveBehind", "not known to be restorable")));
}

#[test]
fn status_doctor_and_alerts_share_age_limits() {
    let (site, start, base) = stopped_site();
    // New bases cannot be staged.
    fs::create_dir_all(site.path("m/member/mainstay/base/blocked")).unwrap();
    let results = site.path("store/00000001/verified");
    let overdue = Some(("EtcdArchiveNotVerified", "overdue"));

    for (base_hours, verified_hours, expected) in [
        (23, None, None),
        (25, None, overdue),
        (47, Some(73), overdue),
        (47, Some(71), None),
        (49, Some(1), Some(("EtcdArchiveBaseOld", "no new base"))),
    ] {
        fs::File::open(&base).unwrap().set_modified(SystemTime::now() - base_hours * HOUR).unwrap();
        if let Some(hours) = verified_hours {
            let time = (UNIX_EPOCH.elapsed().unwrap() - HOUR * hours).as_millis();
            fs::create_dir_all(&results).unwrap();
            fs::write(results.join(format!("{time:020}-{:020}-{:020}", 1, 1)), "").unwrap();
        }

        let member = start.run().unwrap();
        until_restorable(&member);
        assert_verdict(&site, &member, expected);
        if base_hours > 24 {
            until_event(&member, "failed to write a base");
        }
        member.stop();
    }
}
