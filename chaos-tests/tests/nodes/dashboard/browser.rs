//! Drives a headless Chromium over the DevTools protocol. Each message is JSON, terminated by a NUL byte.

use std::{
    io,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use flotilla_chaos_tests::{peers, process::SOON};
use nix::{sys::stat::Mode, unistd::mkfifo};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::unix::pipe,
    process::Child,
    time::{Instant, sleep, timeout},
};

/// The timeout for a DevTools response. It is long because the browser starts on a machine that also runs a fleet.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay between two polls of the web page in a headless browser test.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An element that this many clicks miss is covered, or never stays in one place.
const CLICKS_MAX: usize = 3;

pub(crate) struct Browser {
    _process: Child,
    writer: pipe::Sender,
    reader: BufReader<pipe::Receiver>,
    last_call_id: u64,
    /// The ID of the Chrome DevTools Protocol session that is attached to the test browser's page.
    session: Option<String>,
    /// Errors that the page in the headless test browser reported: exceptions and Content Security Policy violations.
    pub(crate) errors: Vec<String>,
    _directory: tempfile::TempDir,
}

impl Browser {
    /// Starts Chromium, or returns `None` if it is not installed. `hosts` holds host resolver rules, such as `MAP
    /// fleet.example 127.0.0.2`.
    pub(crate) async fn start(hosts: &str) -> Option<Self> {
        let program = peers::program("chromium")?;
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["in", "out"] {
            mkfifo(&path(name), Mode::S_IRWXU).unwrap();
        }
        // The browser reads from file descriptor 3 and writes to 4.
        let mut command = Command::new("sh");
        command.args(["-c", "exec \"$0\" \"$@\" 3<in 4>out"]).arg(program).args([
            "--headless",
            "--remote-debugging-pipe",
            "--disable-gpu",
            "--disable-quic",
            "--disable-dev-shm-usage",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--hide-scrollbars",
            &format!("--host-resolver-rules={hosts}"),
            &format!("--user-data-dir={}", path("profile").display()),
        ]);
        if rustix::process::geteuid().is_root() {
            // Chromium refuses to run as root with the sandbox enabled.
            command.arg("--no-sandbox");
        }
        command
            .current_dir(directory.path())
            .env("HOME", directory.path())
            .env_remove("XDG_CONFIG_HOME")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // Open the FIFOs read-write, so that opening does not wait for the browser.
        let mut open = pipe::OpenOptions::new();
        let writer = open.read_write(true).open_sender(path("in")).unwrap();
        let reader = BufReader::new(open.open_receiver(path("out")).unwrap());
        let process = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
        let mut browser = Self {
            _process: process,
            writer,
            reader,
            last_call_id: 0,
            session: None,
            errors: Vec::new(),
            _directory: directory,
        };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" })).await;
        let params = json!({ "targetId": page["targetId"], "flatten": true });
        let attached = browser.call("Target.attachToTarget", params).await;
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({})).await;
        }
        Some(browser)
    }

    pub(crate) async fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.last_call_id += 1;
        let mut message = json!({ "id": self.last_call_id, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        self.writer.write_all(format!("{message}\0").as_bytes()).await.unwrap();
        loop {
            let response =
                timeout(RESPONSE_TIMEOUT, self.read()).await.expect("the browser responds in time").unwrap();
            if response["id"] == self.last_call_id {
                assert!(response["error"].is_null(), "{method}: {response}");
                return response["result"].clone();
            }
            let parameters = &response["params"];
            match response["method"].as_str() {
                Some("Runtime.exceptionThrown") => {
                    self.errors.push(parameters["exceptionDetails"].to_string())
                }
                // Skip network entries: the browser also logs every error response from a node.
                Some("Log.entryAdded") if parameters["entry"]["source"] != "network" => {
                    self.errors.push(parameters["entry"]["text"].to_string());
                }
                _ => {}
            }
        }
    }

    async fn read(&mut self) -> io::Result<Value> {
        let mut message = Vec::new();
        self.reader.read_until(0, &mut message).await?;
        message.pop();
        Ok(serde_json::from_slice(&message)?)
    }

    pub(crate) async fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url })).await;
        self.wait_until("the page has loaded", "document.readyState === 'complete'").await;
    }

    /// Evaluates a JavaScript expression in the page and returns its value.
    pub(crate) async fn evaluate(&mut self, expression: &str) -> Value {
        let params = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let response = self.call("Runtime.evaluate", params).await;
        assert!(response["exceptionDetails"].is_null(), "{expression}: {response}");
        response["result"]["value"].clone()
    }

    /// Returns the text of the element that matches a CSS selector in the browser's page, or an empty string if there
    /// is no such element.
    pub(crate) async fn text(&mut self, selector: &str) -> String {
        let text = self.evaluate(&format!("document.querySelector({selector:?})?.innerText ?? ''")).await;
        text.as_str().unwrap().to_owned()
    }

    /// Waits until a JavaScript expression evaluates to true in the test browser's page.
    pub(crate) async fn wait_until(&mut self, what: &str, expression: &str) {
        let deadline = Instant::now() + 2 * SOON;
        while self.evaluate(&format!("Boolean({expression})")).await != true {
            if Instant::now() >= deadline {
                panic!(
                    "timed out after {:?} waiting until {what}; page: {}",
                    2 * SOON,
                    self.text("body").await
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the text of the first element that matches `selector` contains `text`.
    pub(crate) async fn wait_for_text(&mut self, selector: &str, text: &str) {
        let expression = format!("document.querySelector({selector:?})?.innerText.includes({text:?})");
        self.wait_until(&format!("{selector} contains {text:?}"), &expression).await;
    }

    /// Waits until exactly `count` elements match `selector`.
    pub(crate) async fn wait_for_count(&mut self, selector: &str, count: usize) {
        let expression = format!("document.querySelectorAll({selector:?}).length === {count}");
        self.wait_until(&format!("{count} elements match {selector}"), &expression).await;
    }

    /// Waits until the first element that matches `selector` is visible, then clicks its centre with the mouse.
    pub(crate) async fn click(&mut self, selector: &str) {
        // A live update can move the element between the measurement and the click, which must then do nothing.
        let aim = format!(
            "(() => {{
                window.hasMissed = true;
                window.onclickOnce ??= (event) => {{
                    window.hasMissed = !event.target.closest(window.aimedAt);
                    if (window.hasMissed) {{ event.preventDefault(); event.stopPropagation(); }}
                }};
                window.aimedAt = {selector:?};
                addEventListener('click', window.onclickOnce, {{ capture: true, once: true }});
                const element = document.querySelector({selector:?});
                element?.scrollIntoView({{ block: 'center' }});
                const box = element?.getBoundingClientRect();
                return box ? [box.x + box.width / 2, box.y + box.height / 2] : [0, 0];
            }})()"
        );
        for _ in 0..CLICKS_MAX {
            let is_visible = format!("document.querySelector({selector:?})?.offsetParent");
            self.wait_until(&format!("{selector} can be clicked"), &is_visible).await;
            let at = self.evaluate(&aim).await;
            for kind in ["mousePressed", "mouseReleased"] {
                let event =
                    json!({ "type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1 });
                self.call("Input.dispatchMouseEvent", event).await;
            }
            // The variable is undefined if the click has loaded another page.
            if self.evaluate("window.hasMissed === true").await == false {
                return;
            }
        }
        panic!("{CLICKS_MAX} clicks have missed {selector}");
    }

    /// Types text into the focused element of the page in the test browser.
    pub(crate) async fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({ "text": text })).await;
    }

    pub(crate) async fn press(&mut self, key: &str) {
        let text = if key.len() == 1 { key } else { "" };
        let code = match key {
            "Enter" => 13,
            "Escape" => 27,
            _ => 0,
        };
        let text = if key == "Enter" { "\r" } else { text };
        let mut event = json!({ "key": key, "windowsVirtualKeyCode": code, "type": "keyDown" });
        if !text.is_empty() {
            event["text"] = json!(text);
        }
        self.call("Input.dispatchKeyEvent", event).await;
        self.call(
            "Input.dispatchKeyEvent",
            json!({ "key": key, "windowsVirtualKeyCode": code, "type": "keyUp" }),
        )
        .await;
    }

    /// Sets the test browser's viewport size in pixels and its preferred colour scheme.
    pub(crate) async fn set_viewport(&mut self, width: u32, height: u32, scheme: &str) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", features).await;
    }

    /// Saves a PNG screenshot for manual inspection.
    pub(crate) async fn screenshot(&mut self, path: &Path) {
        let capture = self.call("Page.captureScreenshot", json!({ "format": "png" })).await;
        std::fs::write(path, BASE64.decode(capture["data"].as_str().unwrap()).unwrap()).unwrap();
    }
}
