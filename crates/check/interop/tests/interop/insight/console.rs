//! The console in headless Chromium. `MAINSTAY_SCREENSHOTS=DIR` keeps a picture of every page.

use mainstay_interop::{InteractiveProcess, free_ports};
use mainstay_testing::{http, tool, until};

use super::permissions::{CANARY, SECRET, plant};
use super::*;

/// A session of the W3C WebDriver protocol.
struct Browser {
    address: String,
    /// The path of the session.
    session: String,
    _driver: InteractiveProcess,
}

impl Browser {
    fn start(profile: &std::path::Path) -> Option<Browser> {
        let port = free_ports().0;
        let driver = InteractiveProcess::start(
            Command::new(tool("chromedriver")?).arg(format!("--port={port}")),
        );
        let mut browser = Browser {
            address: format!("127.0.0.1:{port}"),
            session: "/session".into(),
            _driver: driver,
        };
        until("the driver listens", || {
            http::request(&browser.address, "GET", "/status", &[], b"").is_ok()
        });
        // Chromium's sandbox refuses root.
        let profile = format!("--user-data-dir={}", profile.display());
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--window-size=1360,1000",
            &profile,
        ];
        let wanted = json!({ "goog:chromeOptions": { "args": args }, "goog:loggingPrefs": { "browser": "ALL" }, "unhandledPromptBehavior": "dismiss and notify" });
        let id =
            browser.call("", &json!({ "capabilities": { "alwaysMatch": wanted } }))["sessionId"]
                .take();
        browser.session = format!("/session/{}", id.as_str().expect("an id"));
        Some(browser)
    }

    /// An alert that a script has opened fails the next call.
    #[track_caller]
    fn call(&self, path: &str, body: &Value) -> Value {
        let response = http::request(
            &self.address,
            "POST",
            &format!("{}{path}", self.session),
            &[],
            body.to_string().as_bytes(),
        )
        .expect("the driver responds");
        assert_eq!(response.status, 200, "{path} {body}: {}", response.text());
        serde_json::from_slice::<Value>(&response.body).expect("JSON")["value"].take()
    }

    #[track_caller]
    fn evaluate(&self, expression: &str) -> Value {
        self.call("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    fn open(&self, address: &str) {
        self.call("/url", &json!({ "url": address }));
    }

    /// Clicks the first element of an XPath, and waits for the next page.
    #[track_caller]
    fn click(&self, path: &str) {
        let element = format!("document.evaluate({}, document).iterateNext()", json!(path));
        self.evaluate(&format!("(window.isOld = true, {element}.dispatchEvent(new MouseEvent('click', {{bubbles: true}})))"));
        until("the next page", || {
            self.evaluate("!window.isOld && document.readyState == 'complete'") == true
        });
    }

    /// Checks the page, and that no script has failed, broken the policy, or come from a key.
    #[track_caller]
    fn expect(&self, name: &str, words: &str) {
        assert_has(self.evaluate("document.body.textContent").as_str().expect("a text"), words);
        assert_eq!(
            self.evaluate("[document.scripts.length, document.images.length]"),
            json!([1, 1]),
            "{name}"
        );
        assert_eq!(
            self.evaluate(&format!("document.documentElement.outerHTML.includes('{CANARY}')")),
            words == CANARY,
            "{name}"
        );
        assert_eq!(self.evaluate("performance.getEntriesByType('resource').filter(it => !it.name.startsWith(origin)).length"), 0);
        assert_eq!(self.call("/se/log", &json!({ "type": "browser" })), json!([]), "{name}");
        let Some(directory) = std::env::var_os("MAINSTAY_SCREENSHOTS") else { return };
        let devtools = |command: &str, params: Value| {
            self.call("/goog/cdp/execute", &json!({ "cmd": command, "params": params }))
        };
        for (scheme, width) in [("dark", 600), ("light", 1360)] {
            devtools(
                "Emulation.setEmulatedMedia",
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
            );
            self.call("/window/rect", &json!({ "width": width, "height": 1000 }));
            let picture = mainstay_types::base64::decode(
                devtools("Page.captureScreenshot", json!({}))["data"]
                    .as_str()
                    .expect("base64")
                    .as_bytes(),
            );
            std::fs::write(
                std::path::Path::new(&directory).join(format!("{name}-{scheme}.png")),
                picture.expect("base64"),
            )
            .expect("the directory exists");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser would outlive its driver.
        let _ = http::request(&self.address, "DELETE", &self.session, &[], b"");
    }
}

fn start_console(scene: &Scene, flags: &str) -> (InteractiveProcess, String) {
    let console =
        InteractiveProcess::start(&mut scene.command(&format!("console --port 0 -w json {flags}")));
    let link = serde_json::from_str::<Value>(&console.line()).expect("JSON")["link"]
        .as_str()
        .expect("a link")
        .to_owned();
    (console, link)
}

#[test]
fn every_page_shows_hostile_keys_and_hides_a_secret() {
    let scene = Scene::ours();
    plant(&scene);
    let Some(browser) = Browser::start(&scene.cluster.directory().join("chromium")) else { return };
    let (_console, link) = start_console(&scene, "");
    browser.open(&link);
    browser.expect("overview", "m1 leads");
    for (page, words) in [
        ("Traffic", "/registry/pods/"),
        ("Latency", "Slow requests"),
        ("Watches", "0 watchers"),
        ("Leases", "no leases"),
        ("Events", "leads in term"),
        ("Storage", "/registry/pods/ holds"),
    ] {
        browser.click(&format!("//nav/a[.='{page}']"));
        browser.expect(&page.to_lowercase(), words);
    }
    browser.click("//td/a[contains(., 'onerror')]");
    browser.expect("hostile-prefix", "onerror");
    browser.click("//td/a[contains(., 'alert(2)')]");
    browser.click("//td/a[contains(., 'alert(2)</script>')]");
    browser.expect("hostile", "</pre><script>alert(1)</script>");
    browser.click("//a[.='changes']");
    browser.expect("hostile-changes", "alert(0)");
    browser.click("//nav/a[.='Keys']");
    browser.click(&format!("//td/a[.='{SECRET}']"));
    browser.expect("secret", "bytes hidden");
    browser.click("//a[.='changes']");
    browser.expect("secret-changes", "data.password changed");
    browser.click("//button[@id='reveal']");
    browser.expect("revealed", CANARY);
    browser.click("//nav/a[.='Traffic']");
    (0..100).for_each(|n| scene.put(format!("/new/load/{n}"), ""));
    until("the page refreshes itself", || {
        browser.evaluate("document.querySelector('h1').textContent.includes('/new/load/')") == true
    });
    browser.expect("refreshed", "live");
}

#[test]
fn the_pages_say_what_etcd_and_a_snapshot_lack() {
    let Some(scene) = Scene::start(Plan::new("insight", &[Implementation::Go])) else { return };
    for (source, lack) in
        scene.sources().into_iter().zip(["it runs upstream etcd", "A snapshot has no requests"])
    {
        let (_console, link) = start_console(&scene, &source);
        let (address, path) = link.trim_start_matches("http://").split_once('/').expect("a path");
        let get = |path: &str, cookie: &str| {
            http::request(address, "GET", path, &[("host", address), ("cookie", cookie)], b"")
                .expect("the console responds")
        };
        let welcome = get(&format!("/{path}"), "");
        assert_eq!(get(&format!("/{path}"), "").status, 403);
        let base = welcome.header("location").expect("a path");
        let cookie = welcome.header("set-cookie").expect("a cookie");
        let pages = [
            ("", "Checks"),
            ("storage", "/registry/pods/"),
            ("keys?contains=web-49", "1 key matches"),
            ("key?key=/registry/pods/default/web-1", "ConfigMap v1"),
            ("traffic", lack),
            ("latency", "Only members"),
            ("watches", "watchers"),
            ("leases", "no leases"),
            ("events", "Only members"),
        ];
        for (page, words) in pages {
            let response = get(&format!("{base}{page}"), cookie);
            assert_eq!(response.status, 200, "{page}");
            assert_has(&response.text(), words);
        }
    }
}
