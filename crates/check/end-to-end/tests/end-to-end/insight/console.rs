//! Tests the web console in headless Chromium. Set `MAINSTAY_SCREENSHOTS=DIR` to save a screenshot
//! of every page.

use mainstay_end_to_end::{InteractiveProcess, free_ports};
use mainstay_testing::{http, require_tool, until};

use super::permissions::{CANARY, SECRET_KEY, put_secret_and_hostile_key};
use super::*;

/// A session of the W3C WebDriver protocol.
struct Browser {
    address: String,
    /// URL path of the session, which prefixes every command.
    session_path: String,
    _chromedriver: InteractiveProcess,
}

impl Browser {
    fn start(profile_dir: &std::path::Path) -> Browser {
        let port = free_ports().client;
        let chromedriver = InteractiveProcess::start(
            Command::new(require_tool("chromedriver")).arg(format!("--port={port}")),
        );
        let mut browser = Browser {
            address: format!("127.0.0.1:{port}"),
            session_path: "/session".into(),
            _chromedriver: chromedriver,
        };
        until("the driver listens", || {
            http::request(&browser.address, "GET", "/status", &[], b"").is_ok()
        });

        let profile_flag = format!("--user-data-dir={}", profile_dir.display());
        let args = [
            "--headless",
            // Chromium's sandbox does not work for root.
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--window-size=1360,1000",
            &profile_flag,
        ];
        let capabilities = json!({
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
            "unhandledPromptBehavior": "dismiss and notify",
        });

        let session =
            browser.send_command("", &json!({ "capabilities": { "alwaysMatch": capabilities } }));
        let session_id = session["sessionId"].as_str().expect("a session ID");
        browser.session_path = format!("/session/{session_id}");
        browser
    }

    /// Sends a WebDriver command. Panics if an alert was opened since the previous command.
    #[track_caller]
    fn send_command(&self, path: &str, body: &Value) -> Value {
        let response = http::request(
            &self.address,
            "POST",
            &format!("{}{path}", self.session_path),
            &[],
            body.to_string().as_bytes(),
        )
        .expect("the driver responds");
        assert_eq!(response.status, 200, "{path} {body}: {}", response.text());
        serde_json::from_slice::<Value>(&response.body).expect("valid JSON")["value"].take()
    }

    #[track_caller]
    fn evaluate(&self, expression: &str) -> Value {
        self.send_command(
            "/execute/sync",
            &json!({ "script": format!("return {expression}"), "args": [] }),
        )
    }

    fn open(&self, url: &str) {
        self.send_command("/url", &json!({ "url": url }));
    }

    /// Clicks the first element that matches `xpath`, and waits for the next page to load.
    #[track_caller]
    fn click(&self, xpath: &str) {
        let element = format!("document.evaluate({}, document).iterateNext()", json!(xpath));
        self.evaluate(&format!(
            "(window.isOld = true, \
             {element}.dispatchEvent(new MouseEvent('click', {{bubbles: true}})))"
        ));
        until("the next page has loaded", || {
            self.evaluate("!window.isOld && document.readyState == 'complete'") == true
        });
    }

    /// Asserts that the page contains `expected_text`, and that no script failed, violated the
    /// content security policy, or was injected through a key.
    #[track_caller]
    fn assert_page(&self, name: &str, expected_text: &str) {
        assert_contains(
            self.evaluate("document.body.textContent").as_str().expect("a string"),
            expected_text,
        );
        assert_eq!(
            self.evaluate("[document.scripts.length, document.images.length]"),
            json!([1, 1]),
            "{name}"
        );
        assert_eq!(
            self.evaluate(&format!("document.documentElement.outerHTML.includes('{CANARY}')")),
            expected_text == CANARY,
            "{name}"
        );

        let count_external_resources = "performance.getEntriesByType('resource')\
            .filter(it => !it.name.startsWith(origin)).length";
        assert_eq!(self.evaluate(count_external_resources), 0);
        assert_eq!(
            self.send_command("/se/log", &json!({ "type": "browser" })),
            json!([]),
            "{name}"
        );
        self.save_screenshots(name);
    }

    /// Saves the page in both color schemes if `MAINSTAY_SCREENSHOTS` is set.
    fn save_screenshots(&self, name: &str) {
        let Some(directory) = std::env::var_os("MAINSTAY_SCREENSHOTS") else { return };
        let call_devtools = |command: &str, params: Value| {
            self.send_command("/goog/cdp/execute", &json!({ "cmd": command, "params": params }))
        };

        for (scheme, width) in [("dark", 600), ("light", 1360)] {
            call_devtools(
                "Emulation.setEmulatedMedia",
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
            );
            self.send_command("/window/rect", &json!({ "width": width, "height": 1000 }));

            let screenshot = call_devtools("Page.captureScreenshot", json!({}));
            let png_base64 = screenshot["data"].as_str().expect("a string");
            let png = mainstay_types::base64::decode(png_base64.as_bytes()).expect("valid base64");
            let path = std::path::Path::new(&directory).join(format!("{name}-{scheme}.png"));
            std::fs::write(path, png).expect("the directory exists");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Close the session, or the browser would keep running after chromedriver is killed.
        let _ = http::request(&self.address, "DELETE", &self.session_path, &[], b"");
    }
}

/// Starts `etcdctl console`, and returns the process and its one-time login link.
fn start_console(fixture: &InsightFixture, flags: &str) -> (InteractiveProcess, String) {
    let console = InteractiveProcess::start(
        &mut fixture.command(&format!("console --port 0 -w json {flags}")),
    );
    let link =
        serde_json::from_str::<Value>(&console.next_stdout_line()).expect("valid JSON")["link"]
            .as_str()
            .expect("a link")
            .to_owned();
    (console, link)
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
    for (source_flag, explanation) in fixture
        .live_and_snapshot_flags()
        .into_iter()
        .zip(["it runs upstream etcd", "A snapshot has no requests"])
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
            ("latency", "Only members"),
            ("watches", "watchers"),
            ("leases", "no leases"),
            ("events", "Only members"),
        ];
        for (page, expected_text) in pages {
            let response = get_page(&format!("{base_path}{page}"), cookie);
            assert_eq!(response.status, 200, "{page}");
            assert_contains(&response.text(), expected_text);
        }
    }
}
