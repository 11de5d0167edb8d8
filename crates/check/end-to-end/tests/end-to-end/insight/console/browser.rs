//! Drives headless Chromium through chromedriver.

use mainstay_end_to_end::free_ports;
use mainstay_testing::require_tool;

use super::*;

/// A session of the W3C WebDriver protocol.
pub(super) struct Browser {
    address: String,
    /// URL path of the session, which prefixes every command.
    session_path: String,
    _chromedriver: InteractiveProcess,
}

impl Browser {
    pub(super) fn start(profile_dir: &std::path::Path) -> Browser {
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
            "--window-size=1280,1000",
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
    pub(super) fn evaluate(&self, expression: &str) -> Value {
        self.send_command(
            "/execute/sync",
            &json!({ "script": format!("return {expression}"), "args": [] }),
        )
    }

    pub(super) fn open(&self, url: &str) {
        self.send_command("/url", &json!({ "url": url }));
    }

    /// Clicks the first element that matches `xpath`, and waits for the next page to load.
    #[track_caller]
    pub(super) fn click(&self, xpath: &str) {
        let element = format!("document.evaluate({}, document).iterateNext()", json!(xpath));
        self.navigate(&format!(
            "{element}.dispatchEvent(new MouseEvent('click', {{bubbles: true}}))"
        ));
    }

    /// Puts `text` into the field `id`, submits its form, and waits for the next page to load.
    #[track_caller]
    pub(super) fn submit(&self, id: &str, text: &str) {
        let field = format!("document.getElementById('{id}')");
        self.navigate(&format!("{field}.value = {}, {field}.form.requestSubmit()", json!(text)));
    }

    /// Opens a page of the current console, such as `keys?prefix=/a/`.
    #[track_caller]
    pub(super) fn go_to(&self, page: &str) {
        self.navigate(&format!("location.assign({})", json!(format!("./{page}"))));
    }

    #[track_caller]
    fn navigate(&self, script: &str) {
        self.evaluate(&format!("(window.isOld = true, {script})"));
        until("the next page has loaded", || {
            self.evaluate("!window.isOld && document.readyState == 'complete'") == true
        });
    }

    /// Returns the text of each visible element that matches the CSS `selector`.
    #[track_caller]
    pub(super) fn texts(&self, selector: &str) -> Vec<String> {
        let texts = self.evaluate(&format!(
            "[...document.querySelectorAll({})]\
             .filter(it => it.checkVisibility()).map(it => it.innerText)",
            json!(selector)
        ));
        serde_json::from_value(texts).expect("a list of strings")
    }

    /// Like [`Browser::texts`], with one line break between the elements.
    #[track_caller]
    pub(super) fn text(&self, selector: &str) -> String {
        self.texts(selector).join("\n")
    }

    /// Waits until the page has changed by itself, and shows `text` within `selector`.
    #[track_caller]
    pub(super) fn wait_for_text(&self, selector: &str, text: &str) {
        until(&format!("{selector} shows {text:?}"), || self.text(selector).contains(text));
    }

    /// Clicks the copy button within `selector`, and returns the content of the clipboard.
    #[track_caller]
    pub(super) fn copy(&self, selector: &str) -> String {
        for name in ["clipboard-read", "clipboard-write"] {
            let permission = json!({ "descriptor": { "name": name }, "state": "granted" });
            self.send_command("/permissions", &permission);
        }

        let button = format!("{selector} button.copy");
        self.evaluate(&format!("document.querySelector({}).click()", json!(button)));
        self.wait_for_text(&button, "Copied");
        self.evaluate("navigator.clipboard.readText()").as_str().expect("a string").to_owned()
    }

    /// Runs the command at the end of the page in a shell, and returns what it prints.
    #[track_caller]
    pub(super) fn run_footer_command(&self, input: &str) -> String {
        // The function adds only longer timeouts.
        let script = format!(
            r#"etcdctl() {{ "$0" {} "$@" <<<"$INPUT"; }}; {}"#,
            long_timeouts::flags().join(" "),
            self.text("footer code")
        );
        let mut command = Command::new("bash");
        command.args(["-c", &script]).arg(mainstay_binary("etcdctl")).env("INPUT", input);
        let output = command.current_dir("/").output().expect("bash runs");
        assert!(!output.stdout.is_empty(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("valid UTF-8")
    }

    /// Asserts that no script has failed. Requests may have, as they do during a fault.
    #[track_caller]
    pub(super) fn assert_no_script_failed(&self, name: &str) {
        let log = self.send_command("/se/log", &json!({ "type": "browser" }));
        let mut entries = log.as_array().expect("a list").iter();
        assert!(entries.all(|entry| entry["source"] == "network"), "{name}: {log}");
        self.save_screenshots(name);
    }

    /// Asserts that the page contains `expected_text`, and that no script failed, violated the
    /// content security policy, or was injected through a key.
    #[track_caller]
    pub(super) fn assert_page(&self, name: &str, expected_text: &str) {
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

        for (scheme, width) in [("dark", 600), ("light", 1280)] {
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
