//! Headless Chromium, driven by its DevTools protocol over a pipe. Chromium ends when the pipe does, and so with the test.

use base64::Engine;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use systest::lab::{PATIENCE, wait_for};
use systest::skip;

const FLAGS: [&str; 11] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
    // Chromium looks up its maker's hosts at every start.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE 10.77.*",
    "--no-proxy-server",
];
/// Runs Chromium with the pipe as its descriptors 3 and 4, and removes its profile however the test has ended.
const SCRIPT: &str = r#"folder=$(mktemp -d) || exit
trap 'rm -rf "$folder"' EXIT
trap : INT TERM
HOME=$folder TMPDIR=$folder "$@" --user-data-dir="$folder/profile" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#;

/// A browser with one page.
pub struct Browser {
    process: Child,
    messages: Receiver<Value>,
    session: Value,
    calls: u64,
    /// The exceptions of scripts, and the errors and warnings on the console.
    pub complaints: Vec<String>,
}

/// Whether Chromium is installed. If not, the test is recorded as skipped.
pub fn is_installed() -> bool {
    let found =
        Command::new("sh").args(["-c", "command -v chromium"]).output().is_ok_and(|ran| ran.status.success());
    if !found {
        skip("needs the package chromium");
    }
    found
}

impl Browser {
    /// Starts Chromium, in the network namespace of this process if one is named.
    pub fn start(network_of: Option<i64>) -> Browser {
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "sh"]);
        if let Some(pid) = network_of {
            command.args(["nsenter", "--net", "--target", &pid.to_string()]);
        }
        command.arg("chromium").args(FLAGS).args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh runs");
        let (output, (tell, messages)) = (process.stdout.take().expect("piped"), channel());
        std::thread::spawn(move || {
            for message in BufReader::new(output).split(0).map_while(Result::ok) {
                let _ = tell.send(serde_json::from_slice(&message).expect("JSON"));
            }
        });
        let mut browser =
            Browser { process, messages, session: Value::Null, calls: 0, complaints: Vec::new() };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }))["targetId"].take();
        let attach = json!({ "targetId": target, "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attach)["sessionId"].take();
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser
    }

    /// Calls a method of the protocol, and returns its result.
    pub fn call(&mut self, method: &str, params: Value) -> Value {
        self.try_call(method, params).unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&mut self, method: &str, params: Value) -> Result<Value, Value> {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": params });
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        let input = self.process.stdin.as_mut().expect("piped");
        input.write_all(format!("{call}\0").as_bytes()).expect("Chromium listens");
        loop {
            let mut message = self.messages.recv_timeout(*PATIENCE).expect("Chromium answers");
            if message["id"] == self.calls {
                return message.get("error").cloned().map_or_else(|| Ok(message["result"].take()), Err);
            }
            let params = &message["params"];
            let level = params["entry"]["level"].as_str().or(params["type"].as_str());
            if message["method"] == "Runtime.exceptionThrown" || matches!(level, Some("error" | "warning")) {
                self.complaints.push(params.to_string());
            }
        }
    }

    /// Sets the size of the window, and the colours that the user prefers: `light` or `dark`.
    pub fn window(&mut self, width: u32, height: u32, colours: &str) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", size);
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": colours }] });
        self.call("Emulation.setEmulatedMedia", features);
    }

    /// Opens the page, and waits until it shows the cluster.
    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
        self.until("document.querySelector('#link').textContent == 'live'");
    }

    /// The value of an expression in the page.
    #[track_caller]
    pub fn value(&mut self, expression: &str) -> Value {
        let params = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut answer = self.call("Runtime.evaluate", params);
        assert!(answer.get("exceptionDetails").is_none(), "{expression}: {answer}");
        answer["result"]["value"].take()
    }

    /// Waits until an expression is true. An exception means "not yet".
    #[track_caller]
    pub fn until(&mut self, expression: &str) {
        wait_for(expression, || {
            let answer =
                self.try_call("Runtime.evaluate", json!({ "expression": format!("!!({expression})") }));
            assert!(self.complaints.is_empty(), "{:#?}", self.complaints);
            (answer.ok()?["result"]["value"] == true).then_some(())
        });
    }

    /// Waits until the text of an element contains `text`.
    #[track_caller]
    pub fn until_text(&mut self, selector: &str, text: &str) {
        self.until(&format!("document.querySelector({selector:?}).textContent.includes({text:?})"));
    }

    /// The middle of an element, as soon as there is one.
    #[track_caller]
    fn place(&mut self, selector: &str) -> Value {
        self.until(&format!("document.querySelector({selector:?})"));
        self.value(&format!(
            "{{ const found = document.querySelector({selector:?}); found.scrollIntoView({{ block: 'nearest' }});
                const box = found.getBoundingClientRect(); [box.x + box.width / 2, box.y + box.height / 2] }}"
        ))
    }

    fn mouse(&mut self, kind: &str, place: &Value, count: u32) {
        let event =
            json!({ "type": kind, "x": place[0], "y": place[1], "button": "left", "clickCount": count });
        self.call("Input.dispatchMouseEvent", event);
    }

    /// Clicks an element so many times.
    #[track_caller]
    pub fn click(&mut self, selector: &str, times: u32) {
        let place = self.place(selector);
        for count in 1..=times {
            self.mouse("mousePressed", &place, count);
            self.mouse("mouseReleased", &place, count);
        }
    }

    /// Puts a finger on an element, moves it up by so many pixels, and lifts it.
    #[track_caller]
    pub fn touch(&mut self, selector: &str, up: u32) {
        let place = self.place(selector);
        let at =
            |up: u32| json!([{ "x": place[0], "y": place[1].as_f64().expect("a number") - f64::from(up) }]);
        let moves = (1..=up / 20).map(|step| ("touchMove", at(step * 20)));
        for (kind, points) in
            [("touchStart", at(0))].into_iter().chain(moves).chain([("touchEnd", json!([]))])
        {
            self.call("Input.dispatchTouchEvent", json!({ "type": kind, "touchPoints": points }));
        }
    }

    /// Drags one element to another with the mouse.
    #[track_caller]
    pub fn drag(&mut self, from: &str, to: &str) {
        let place = self.place(from);
        self.mouse("mousePressed", &place, 1);
        let place = self.place(to);
        self.mouse("mouseMoved", &place, 0);
        self.mouse("mouseReleased", &place, 1);
    }

    /// Presses keys, each named as in a `KeyboardEvent`.
    pub fn press(&mut self, keys: &[&str]) {
        for key in keys {
            let (code, text) = match *key {
                "Tab" => (9, ""),
                "Enter" => (13, "\r"),
                "End" => (35, ""),
                "Home" => (36, ""),
                "ArrowLeft" => (37, ""),
                "ArrowDown" => (40, ""),
                letter => (0, letter),
            };
            for kind in ["keyDown", "keyUp"] {
                let event = json!({ "type": kind, "key": key, "text": text, "windowsVirtualKeyCode": code });
                self.call("Input.dispatchKeyEvent", event);
            }
        }
    }

    /// Saves a picture of the window as `NAME.png` in the folder that `PAGE_SCREENSHOTS` names, if it names one.
    pub fn screenshot(&mut self, name: &str) {
        let Some(folder) = std::env::var_os("PAGE_SCREENSHOTS") else { return };
        let taken = self.call("Page.captureScreenshot", json!({}));
        let png =
            base64::engine::general_purpose::STANDARD.decode(taken["data"].as_str().expect("a picture"));
        std::fs::write(Path::new(&folder).join(format!("{name}.png")), png.expect("base64"))
            .expect("written");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // `wait` closes the pipe first.
        let _ = self.process.wait();
    }
}
