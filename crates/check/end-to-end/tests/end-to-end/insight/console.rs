//! Tests the web console in headless Chromium. Set `MAINSTAY_SCREENSHOTS=DIR` to save a screenshot
//! of every page.

mod browser;
mod faults;
mod keys;
mod sources;

use mainstay_end_to_end::InteractiveProcess;
use mainstay_testing::{http, until};

use super::permissions::{CANARY, SECRET_KEY, put_secret_and_hostile_key};
use super::*;
use browser::Browser;

/// Starts `etcdctl console`, and returns the process and its one-time login link.
fn start_console(fixture: &InsightFixture, flags: &str) -> (InteractiveProcess, String) {
    start_console_with(fixture.command(""), flags)
}

fn start_console_with(mut etcdctl: Command, flags: &str) -> (InteractiveProcess, String) {
    etcdctl.args(["console", "--port=0", "-w=json"]).args(flags.split_whitespace());
    let console = InteractiveProcess::start(&mut etcdctl);
    let link =
        serde_json::from_str::<Value>(&console.next_stdout_line()).expect("valid JSON")["link"]
            .as_str()
            .expect("a link")
            .to_owned();
    (console, link)
}

/// Returns a command for a cluster with mutual TLS. Its paths are relative.
fn etcdctl_with_certificates(cluster: &ProcessCluster) -> Command {
    let mut command = Command::new(mainstay_binary("etcdctl"));
    command.current_dir(cluster.directory());
    command.arg(format!("--endpoints=https://{}", cluster.nodes[0].endpoint()));
    command.args(["--cacert=ca.crt", "--cert=root.crt", "--key=root.key"]);
    command
}

#[test]
#[ignore = "needs Chromium"]
fn console_pages_escape_hostile_keys_and_hide_secrets() {
    let fixture = InsightFixture::start_mainstay();
    put_secret_and_hostile_key(&fixture);
    let browser = Browser::start(&fixture.cluster.directory().join("chromium"));
    let (_console, link) = start_console(&fixture, "");

    browser.open(&link);
    browser.assert_page("overview", "m1 leads");
    for (page, expected_text) in [
        ("Traffic", "/registry/pods/"),
        ("Latency", "Slow requests"),
        ("Watches", "0 watchers"),
        ("Leases", "no leases"),
        ("Events", "leads in term"),
        ("Storage", "/registry/pods/ holds"),
    ] {
        browser.click(&format!("//nav/a[.='{page}']"));
        browser.assert_page(&page.to_lowercase(), expected_text);
    }

    // Markup in keys and values is displayed as text.
    browser.click("//td/a[contains(., 'onerror')]");
    browser.assert_page("hostile-prefix", "onerror");
    browser.click("//td/a[contains(., 'alert(2)')]");
    browser.click("//td/a[contains(., 'alert(2)</script>')]");
    browser.assert_page("hostile", "</pre><script>alert(1)</script>");
    browser.click("//a[.='changes']");
    browser.assert_page("hostile-changes", "alert(0)");

    // A Secret stays hidden until the user reveals it.
    browser.click("//nav/a[.='Keys']");
    browser.click(&format!("//td/a[.='{SECRET_KEY}']"));
    browser.assert_page("secret", "bytes hidden");
    browser.click("//a[.='changes']");
    browser.assert_page("secret-changes", "data.password changed");
    browser.click("//button[@id='reveal']");
    browser.assert_page("revealed", CANARY);

    browser.click("//nav/a[.='Traffic']");
    for n in 0..100 {
        fixture.put(format!("/new/load/{n}"), "");
    }
    until("the page refreshes itself", || {
        browser.evaluate("document.querySelector('h1').textContent.includes('/new/load/')") == true
    });
    browser.assert_page("refreshed", "live");
}

#[test]
#[ignore = "needs upstream etcd"]
fn console_explains_which_data_upstream_members_and_snapshots_lack() {
    let fixture = InsightFixture::start(ClusterSpec::new("insight", &[EtcdKind::Upstream]));
    for (source_flag, (explanation, headline)) in
        fixture.live_and_snapshot_flags().into_iter().zip([
            ("it runs upstream etcd", "Only members"),
            ("A snapshot has no requests", "A snapshot has no"),
        ])
    {
        let (_console, link) = start_console(&fixture, &source_flag);
        let (address, path) = link.trim_start_matches("http://").split_once('/').expect("a path");
        let get_page = |path: &str, cookie: &str| {
            http::request(address, "GET", path, &[("host", address), ("cookie", cookie)], b"")
                .expect("the console responds")
        };

        // The login link works only once.
        let login_response = get_page(&format!("/{path}"), "");
        assert_eq!(get_page(&format!("/{path}"), "").status, 403);
        let base_path = login_response.header("location").expect("a path");
        let cookie = login_response.header("set-cookie").expect("a cookie");

        let pages = [
            ("", "Checks"),
            ("storage", "/registry/pods/"),
            ("keys?contains=web-49", "1 key matches"),
            ("key?key=/registry/pods/default/web-1", "ConfigMap v1"),
            ("traffic", explanation),
            ("latency", headline),
            ("watches", "watchers."),
            ("leases", "no leases"),
            ("events", headline),
        ];
        for (page, expected_text) in pages {
            let response = get_page(&format!("{base_path}{page}"), cookie);
            assert_eq!(response.status, 200, "{page}");
            assert_contains(&response.text(), expected_text);
        }
    }
}
