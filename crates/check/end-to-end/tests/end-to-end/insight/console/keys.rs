//! Every key, deletion and revision can be reached, and values appear as they are stored.

use super::*;

const KEY_CELLS: &str = "tbody td:first-child";
const NEXT_PAGE: &str = "//a[@rel='next']";
/// More keys than a member returns at once.
const KEY_COUNT: usize = 1200;

#[test]
#[ignore = "needs Chromium"]
fn console_reaches_every_key_and_shows_values_as_stored() {
    let fixture = InsightFixture::start_mainstay();
    let browser = Browser::start(&fixture.cluster.directory().join("chromium"));
    let (_console, link) = start_console(&fixture, "");
    browser.open(&link);

    check_stored_values(&browser, &fixture);
    check_long_lists(&browser, &fixture);
    check_deleted_keys(&browser, &fixture);
    check_long_history(&browser, &fixture);
    check_unusual_keys(&browser, &fixture);
    check_restricted_user(&browser, &fixture);
    check_snapshot(&browser, &fixture);
}

/// Follows the links to later pages, and returns the texts of `selector` on all of them.
fn read_all_pages(browser: &Browser, selector: &str) -> Vec<String> {
    let mut texts = browser.texts(selector);
    while !browser.texts("a[rel=next]").is_empty() {
        browser.click(NEXT_PAGE);
        texts.extend(browser.texts(selector));
    }
    texts
}

fn check_stored_values(browser: &Browser, fixture: &InsightFixture) {
    let value = r#"{"id":12345678901234567890124,"price":1.10}"#;
    fixture.put("/number", value.replace("124", "123"));
    fixture.put("/number", value);
    browser.go_to("key?key=/number");
    assert_eq!(browser.text("pre"), value);
    assert_eq!(browser.copy(".value"), value);
    browser.assert_page("number", "JSON");

    let change = "id 12345678901234567890123 → 12345678901234567890124";
    browser.click("//a[.='changes']");
    assert_eq!(browser.text(".changes li"), change);
    assert_contains(&browser.run_footer_command("root"), change);
    for command in ["show /number", "show /number -w json"] {
        let output = fixture.etcdctl_stdout(command).replace([' ', '\n'], "");
        assert_contains(&output, value);
    }

    let text = "\n100% a\r\nb\\x0d\t ";
    fixture.put("/text", text);
    browser.go_to("key?key=/text");
    assert_eq!(browser.texts("pre .escape"), [r"\x0d"]);
    assert_eq!(browser.copy(".value"), text);
    browser.assert_page("text", "100%");

    let binary = [&[0; 5008][..], b"the end"].concat();
    fixture.put("/binary", binary.clone());
    browser.go_to("key?key=/binary");
    assert_contains(&browser.text("pre"), "the end");
    assert_eq!(browser.copy(".value"), mainstay_types::base64::encode(&binary));
    assert_contains(&fixture.etcdctl_stdout("show /binary"), "the end");

    browser.go_to("key?key=/never");
    assert_eq!(browser.text("h1"), "/never does not exist.");
    assert!(!browser.text("main").contains("compacted"));
}

fn check_long_lists(browser: &Browser, fixture: &InsightFixture) {
    let keys = Vec::from_iter((0..KEY_COUNT).map(|number| format!("/big/{number:04}")));
    for keys in keys.chunks(100) {
        let to_operation = |key: &String| {
            let request = pb::PutRequest { key: key.clone().into(), ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) }
        };
        let success = keys.iter().map(to_operation).collect();
        let mut kv = fixture.app_client.kv();
        let txn = kv.txn(pb::TxnRequest { success, ..Default::default() });
        fixture.runtime.block_on(txn).expect("the transaction succeeds");
    }

    browser.go_to("storage?prefix=/big/");
    browser.assert_page("long-storage", "1,100 more rows");
    assert_contains(&fixture.etcdctl_stdout("du /big/"), "1,180 more rows are not shown");
    browser.click(NEXT_PAGE);
    assert_eq!(browser.texts(KEY_CELLS), keys[100..200]);
    assert_contains(&browser.run_footer_command("root"), &keys[199]);

    browser.click("//a[.='by name']");
    assert_eq!(read_all_pages(browser, KEY_CELLS), keys);
    browser.assert_page("last-keys", "Rows 1,101 to 1,200 of 1,200");

    for command in ["du", "du --keys", "history --prefix"] {
        let report = fixture.etcdctl_json(&format!("{command} --limit 0 /big/"));
        assert_eq!(report["rows"].as_array().map(Vec::len), Some(KEY_COUNT), "{command}");
    }
}

fn check_deleted_keys(browser: &Browser, fixture: &InsightFixture) {
    fixture.put("/other/0007", "");
    fixture.etcdctl_stdout("del /other/0007");
    fixture.etcdctl_stdout("del /big/0000 /big/0150");

    browser.go_to("keys?prefix=/big/");
    browser.click("//a[.='deleted']");
    assert_eq!(read_all_pages(browser, KEY_CELLS).len(), 150);

    // The search keeps the tab and the folder, and so does the command.
    browser.submit("search", "0007");
    assert_eq!(browser.texts(KEY_CELLS), ["/big/0007"]);
    assert_contains(&browser.run_footer_command("root"), &browser.text("h1"));
    browser.assert_page("deleted-search", "1 matching key was deleted");
}

fn check_long_history(browser: &Browser, fixture: &InsightFixture) {
    for number in 0..45 {
        fixture.put("/counter", number.to_string());
    }

    browser.go_to("key?key=/counter");
    let revisions = read_all_pages(browser, ".revisions b");
    assert_eq!(revisions.len(), 45);
    assert_eq!(browser.text("pre"), "4");
    assert_contains(&browser.run_footer_command("root"), "created");

    browser.submit("from", &revisions[14]);
    assert_eq!(browser.text("pre"), "30");
    browser.assert_page("old-revision", "At revision");
}

fn check_unusual_keys(browser: &Browser, fixture: &InsightFixture) {
    let keys = [
        b"/odd/ $(a)'".to_vec(),
        b"/odd/a  b".to_vec(),
        b"/odd/a b".to_vec(),
        b"/odd/a b ".to_vec(),
        [&b"/odd/"[..], &[b'k'; 1201]].concat(),
        [&b"/odd/"[..], &[b'k'; 100_000]].concat(),
        b"/odd/\xff".to_vec(),
    ];
    for (index, key) in keys.iter().enumerate() {
        fixture.put(key.clone(), format!("value {index}"));
    }

    browser.go_to("keys?prefix=/odd/");
    let names = browser.texts(KEY_CELLS);
    assert_eq!(names[1..4], [r"/odd/a\x20\x20b", "/odd/a b", r"/odd/a b\x20"]);
    browser.assert_page("unusual-keys", "7 keys match");
    for index in 0..keys.len() {
        browser.go_to("keys?prefix=/odd/");
        browser.click(&format!("//tbody/tr[{}]//a", index + 1));
        assert_eq!(browser.text("pre"), format!("value {index}"));
        assert_contains(&browser.run_footer_command("root"), "created");
    }

    browser.submit("search", r"\xff");
    assert_eq!(browser.texts(KEY_CELLS), [r"/odd/\xff"]);
    assert_contains(&browser.run_footer_command("root"), "1 key matches");

    fixture.put("plain", "");
    browser.go_to("storage");
    browser.click("//td/a[.='(no prefix)']");
    assert_eq!(browser.texts(KEY_CELLS), ["plain"]);
    assert_contains(&browser.run_footer_command("root"), "1 key matches");
}

fn check_restricted_user(browser: &Browser, fixture: &InsightFixture) {
    for line in [
        "user add dev:hunter2",
        "role add dev",
        "role grant-permission dev read /big/ --prefix",
        "user grant-role dev dev",
    ] {
        fixture.etcdctl_stdout(line);
    }
    let (_console, link) = start_console_with(etcdctl(&fixture.cluster, "--user=dev:hunter2"), "");
    browser.open(&link);
    assert_eq!(browser.texts(".changes a"), ["/big/"]);
    browser.assert_no_script_failed("restricted-overview");

    browser.submit("search", "1199");
    assert_contains(&browser.text("h1"), "Permission denied");
    browser.assert_no_script_failed("restricted-search");
    browser.submit("prefix", "/big/");
    assert_eq!(browser.texts(KEY_CELLS), ["/big/1199"]);

    browser.click("//td/a");
    assert_contains(&browser.text(".note"), "only to root");
    assert!(!browser.text("body").contains("hunter2"));
    assert_contains(&browser.run_footer_command("hunter2"), "created");
}

fn check_snapshot(browser: &Browser, fixture: &InsightFixture) {
    let [_, snapshot_flag] = fixture.live_and_snapshot_flags();
    fixture.etcdctl_stdout("del /counter");
    let (_console, link) = start_console(fixture, &snapshot_flag);
    browser.open(&link);

    for page in ["watches", "latency", "events", "storage", "key?key=/counter"] {
        browser.go_to(page);
        let headline = browser.text("h1");
        assert!(!headline.is_empty(), "{page}");
        assert_contains(&browser.run_footer_command(""), &headline);
    }
}
