//! What an open console says while members, and the console itself, fail.

use mainstay_end_to_end::signal::Signal;
use mainstay_proto::etcdserverpb::DeleteRangeRequest;

use super::*;

const BANNER: &str = "#outdated";

#[test]
#[ignore = "needs Chromium"]
fn console_says_when_its_facts_are_old() {
    let mut cluster =
        ClusterSpec::unmixed("console", EtcdKind::Mainstay, 3).with_mutual_tls().start();
    cluster.fetch_member_ids();
    cluster.move_leader(0);
    let browser = Browser::start(&cluster.directory().join("chromium"));
    let (console, link) = start_console_with(etcdctl_with_certificates(&cluster), "");
    browser.open(&link);
    browser.wait_for_text("h1", "3 members are up");
    assert_contains(&browser.run_footer_command(""), "checks passed");
    delete_key_through(&cluster, 2);

    check_paused_member(&browser, &mut cluster);
    check_failure_while_text_is_selected(&browser, &mut cluster);
    check_missing_quorum(&browser);
    let fault_time = browser.evaluate("Date.now()");
    check_outage(&browser, &mut cluster);
    check_past_time(&browser, &fault_time);

    browser.go_to("key?key=/victim");
    assert_contains(&browser.text(".note"), "m3 has forgotten the clients from before its start");
    check_failed_console(&browser, console);
}

fn delete_key_through(cluster: &ProcessCluster, member: usize) {
    let put_and_delete = |client: Client| async move {
        put(&client, "/victim", "").await;
        let request = DeleteRangeRequest { key: "/victim".into(), ..Default::default() };
        client.kv().delete_range(request).await
    };
    cluster.query(member, put_and_delete).expect("the key is deleted");
}

/// The paused member is the console's only endpoint.
fn check_paused_member(browser: &Browser, cluster: &mut ProcessCluster) {
    cluster.nodes[0].pause();
    browser.wait_for_text(".finding h2", "No response from m1 since");
    browser.wait_for_text(".finding", "start it again. If it is lost");
    assert_contains(&browser.text("h1"), "2 of 3 members are up");
    let command = browser.text(".finding code");
    let id = cluster.nodes[0].id;
    assert_contains(&command, &format!("root.key member remove {id:x}"));
    assert!(!command.contains(&cluster.nodes[0].endpoint()), "{command}");
    browser.assert_no_script_failed("paused-member");
}

fn check_failure_while_text_is_selected(browser: &Browser, cluster: &mut ProcessCluster) {
    browser.evaluate("getSelection().selectAllChildren(document.querySelector('h1'))");
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    browser.wait_for_text(BANNER, "1 of 3 members");
    assert_eq!(browser.text("#state"), "paused");
    assert_contains(&browser.evaluate("getSelection().toString()").to_string(), "2 of 3 members");
    browser.assert_no_script_failed("selection");

    browser.evaluate("getSelection().removeAllRanges()");
    browser.wait_for_text("h1", "1 of 3 members");
}

fn check_missing_quorum(browser: &Browser) {
    browser.go_to("keys");
    assert_contains(&browser.text("main .alert"), "not confirmed by a quorum");

    browser.go_to("latency");
    browser.wait_for_text("td", "a missing quorum (no response from m1, m3)");
    assert_contains(&browser.text("main .alert"), "No response from m1 since");
    browser.assert_no_script_failed("missing-quorum");

    // The details of a lost peer are long, and must not need sideways scrolling.
    browser.go_to("events");
    assert!(!browser.texts(".long").is_empty());
    let table = "document.querySelector('.scroll')";
    assert_eq!(browser.evaluate(&format!("{table}.scrollWidth - {table}.clientWidth")), 0);
    browser.assert_no_script_failed("events-without-quorum");
}

fn check_outage(browser: &Browser, cluster: &mut ProcessCluster) {
    browser.go_to("keys");
    cluster.nodes[1].kill();
    browser.wait_for_text(BANNER, "No member responds. No response from m1, m2, m3 since");
    browser.assert_no_script_failed("outage-of-fixed-page");

    browser.go_to("");
    assert_eq!(browser.text("h1"), "No member responds.");
    assert_eq!(browser.text("#state"), "no data");
    assert_contains(&browser.text("main .alert"), "Start the members");
    browser.assert_no_script_failed("outage");

    for member in 0..3 {
        cluster.spawn(member, &[]);
    }
    cluster.wait_all_healthy();
    browser.wait_for_text("h1", "3 members are up");
    assert_eq!(browser.text("#state"), "live");
}

fn check_past_time(browser: &Browser, time: &Value) {
    browser.go_to(&format!("?range=60&until={time}"));
    assert_contains(&browser.text("main .alert"), "This page shows the past");
    let text = browser.text("main");
    assert!(!text.contains("members are up") && !text.contains("attention"), "{text}");
    browser.assert_no_script_failed("past");

    browser.click("//nav/a[.='Events']");
    let first_event = browser.text("tbody tr:first-child td:first-child");
    let output = browser.run_footer_command("");
    assert_contains(&output, "in the 60 s before");
    assert_contains(&output, &first_event);
}

fn check_failed_console(browser: &Browser, console: InteractiveProcess) {
    browser.go_to("");
    console.signal(Signal::STOP);
    browser.wait_for_text(BANNER, "An update is overdue");
    assert_eq!(browser.text("#state"), "overdue");
    browser.assert_no_script_failed("overdue");

    console.signal(Signal::KILL);
    browser.wait_for_text(BANNER, "The console does not respond");
    assert_contains(&browser.text(BANNER), "This page is from ");
    assert_eq!(browser.text("#state"), "stale");
    browser.assert_no_script_failed("console-down");
}
