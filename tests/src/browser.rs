//! Drives a headless browser (Debian's `chromium-headless-shell`) with the DevTools protocol, which is NUL-terminated
//! JSON over two pipes.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

/// Timeout for a response from the browser.
const BROWSER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A browser with one open page.
pub struct Browser {
    process: Child,
    commands: ChildStdin,
    messages: Receiver<Value>,
    events: VecDeque<Value>,
    session: Value,
    last_command_id: u64,
    _profile: TempDir,
}

impl Browser {
    pub fn start() -> Self {
        let profile = tempfile::tempdir().unwrap();
        // Chromium reads commands from file descriptor 3 and writes responses to descriptor 4.
        let mut process = Command::new("sh")
            .args(["-c", "exec \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1", "sh", "chromium-headless-shell"])
            .args(["--remote-debugging-pipe", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
            .args(["--disable-background-networking", "--no-first-run", "--hide-scrollbars", "--lang=en-GB"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut out = BufReader::new(process.stdout.take().unwrap());
        let (sender, messages) = channel();
        std::thread::spawn(move || {
            loop {
                let mut message = Vec::new();
                match out.read_until(0, &mut message) {
                    Ok(n) if n > 1 => message.pop(),
                    _ => return,
                };
                if sender.send(serde_json::from_slice(&message).unwrap()).is_err() {
                    return;
                }
            }
        });
        let commands = process.stdin.take().unwrap();
        let mut browser = Self {
            process,
            commands,
            messages,
            events: VecDeque::new(),
            session: Value::Null,
            last_command_id: 0,
            _profile: profile,
        };
        let target = browser.call_devtools("Target.createTarget", json!({"url": "about:blank"}));
        let attached =
            browser.call_devtools("Target.attachToTarget", json!({"targetId": target["targetId"], "flatten": true}));
        browser.session = attached["sessionId"].clone();
        for domain in ["Page", "Runtime", "Log", "Network"] {
            browser.call_devtools(&format!("{domain}.enable"), json!({}));
        }
        browser.set_window_size(1200, 900);
        browser
    }

    /// Sends a DevTools command and returns its result.
    pub fn call_devtools(&mut self, method: &str, params: Value) -> Value {
        self.last_command_id += 1;
        let mut command = json!({"id": self.last_command_id, "method": method, "params": params});
        if !self.session.is_null() {
            command["sessionId"] = self.session.clone();
        }
        let sent = self.commands.write_all(format!("{command}\0").as_bytes());
        assert!(sent.is_ok(), "cannot run chromium-headless-shell; is it installed?");
        let deadline = Instant::now() + BROWSER_RESPONSE_TIMEOUT;
        loop {
            let message = self.messages.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let message = message.unwrap_or_else(|e| {
                panic!(
                    "no response to {command} ({e}); is chromium-headless-shell installed? {:?}",
                    self.console_errors()
                )
            });
            match message["id"].as_u64() {
                Some(id) if id == self.last_command_id => {
                    assert!(message["error"].is_null(), "{command}: {message}");
                    return message["result"].clone();
                }
                Some(_) => {}
                None => self.events.push_back(message),
            }
        }
    }

    /// Opens a page and waits until it is loaded.
    pub fn open(&mut self, url: &str) {
        let load_count = |browser: &Self| browser.count_events("Page.loadEventFired");
        let before = load_count(self);
        let navigation = self.call_devtools("Page.navigate", json!({"url": url}));
        assert!(navigation["errorText"].is_null(), "{url}: {navigation}");
        while load_count(self) == before {
            let message = self.messages.recv_timeout(BROWSER_RESPONSE_TIMEOUT).expect("the page is loaded");
            self.events.push_back(message);
        }
    }

    /// Evaluates a JavaScript expression and returns its value, awaiting it if it is a promise.
    pub fn eval(&mut self, expression: &str) -> Value {
        let params =
            json!({"expression": expression, "returnByValue": true, "awaitPromise": true, "userGesture": true});
        let result = self.call_devtools("Runtime.evaluate", params);
        assert!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        result["result"]["value"].clone()
    }

    /// Waits until a JavaScript condition is true on the page.
    pub fn wait_for(&mut self, condition: &str) {
        let wait = format!(
            "new Promise((done) => {{ const look = () => ({condition}) ? done(true) : setTimeout(look, 20); look(); }})"
        );
        self.eval(&wait);
    }

    /// Returns the visible text of the element that matches `selector`.
    pub fn element_text(&mut self, selector: &str) -> String {
        let text = self.eval(&format!("document.querySelector({selector:?})?.innerText ?? 'nothing is there'"));
        text.as_str().unwrap().to_owned()
    }

    pub fn set_window_size(&mut self, width: u32, height: u32) {
        let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600});
        self.call_devtools("Emulation.setDeviceMetricsOverride", size);
    }

    /// Sets the preferred colour scheme to `light` or `dark`.
    pub fn set_colour_scheme(&mut self, scheme: &str) {
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call_devtools("Emulation.setEmulatedMedia", json!({"features": features}));
    }

    /// Enables or disables JavaScript for pages that are opened afterwards.
    pub fn enable_scripts(&mut self, is_enabled: bool) {
        self.call_devtools("Emulation.setScriptExecutionDisabled", json!({"value": !is_enabled}));
    }

    pub fn press_key(&mut self, key: &str) {
        for kind in ["keyDown", "keyUp"] {
            let code = if key == "Tab" { 9 } else { 13 };
            let text = if key == "Enter" && kind == "keyDown" { "\r" } else { "" };
            let event = json!({"type": kind, "key": key, "code": key, "windowsVirtualKeyCode": code, "text": text});
            self.call_devtools("Input.dispatchKeyEvent", event);
        }
    }

    /// Saves a screenshot for manual inspection in the directory that `PAGE_SCREENSHOTS` names, if it is set.
    pub fn screenshot(&mut self, name: &str) {
        let Some(dir) = std::env::var_os("PAGE_SCREENSHOTS") else { return };
        let height = self.eval("document.documentElement.scrollHeight").as_u64().unwrap();
        let width = self.eval("innerWidth").as_u64().unwrap();
        let clip = json!({"x": 0, "y": 0, "width": width, "height": height, "scale": 1});
        let screenshot =
            self.call_devtools("Page.captureScreenshot", json!({"captureBeyondViewport": true, "clip": clip}));
        std::fs::write(
            Path::new(&dir).join(format!("{name}.png")),
            decode_base64(screenshot["data"].as_str().unwrap()),
        )
        .unwrap();
    }

    /// Returns the console errors, console warnings and exceptions so far.
    pub fn console_errors(&self) -> Vec<String> {
        let is_error = |event: &&Value| match event["method"].as_str().unwrap_or_default() {
            "Runtime.exceptionThrown" => true,
            "Runtime.consoleAPICalled" => {
                ["error", "warning", "assert"].contains(&event["params"]["type"].as_str().unwrap())
            }
            "Log.entryAdded" => ["error", "warning"].contains(&event["params"]["entry"]["level"].as_str().unwrap()),
            _ => false,
        };
        self.events.iter().filter(is_error).map(ToString::to_string).collect()
    }

    /// Returns every URL that the browser has requested.
    pub fn requested_urls(&self) -> Vec<String> {
        let sent = self.events.iter().filter(|event| event["method"] == "Network.requestWillBeSent");
        sent.map(|event| event["params"]["request"]["url"].as_str().unwrap().to_owned()).collect()
    }

    fn count_events(&self, method: &str) -> usize {
        self.events.iter().filter(|event| event["method"] == method).count()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn decode_base64(text: &str) -> Vec<u8> {
    const BASE64_ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut bits = 0u32;
    let mut bit_count = 0;
    let mut out = Vec::new();
    for character in text.bytes().filter(|character| *character != b'=') {
        bits = bits << 6
            | BASE64_ALPHABET.iter().position(|known| *known == character).expect("a base64 character") as u32;
        bit_count += 6;
        if bit_count >= 8 {
            bit_count -= 8;
            out.push((bits >> bit_count) as u8);
        }
    }
    out
}
