//! Chromium, which a test controls by WebDriver (<https://www.w3.org/TR/webdriver2/>).

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::api::Api;
use crate::check::SOON;
use crate::{Failure, Result};

/// In Debian's package chromium-driver.
const DRIVER: &str = "/usr/bin/chromedriver";
/// The key of an element's id in WebDriver's messages.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A running browser with one page. It ends when the value is dropped.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    api: Api,
    /// The path of the session.
    session: String,
}

/// A key that has no character, for [`Browser::press`].
pub mod key {
    /// Tab
    pub const TAB: &str = "\u{e004}";
    /// Backspace
    pub const BACKSPACE: &str = "\u{e003}";
    /// Enter
    pub const ENTER: &str = "\u{e007}";
    /// Escape
    pub const ESCAPE: &str = "\u{e00c}";
}

impl Browser {
    /// Starts a browser with its files in this folder.
    pub fn start(folder: &Path) -> Result<Browser> {
        fs::create_dir_all(folder).map_err(Failure::while_doing("make a folder"))?;
        let mut driver = Command::new(DRIVER)
            .arg("--port=0")
            // Not TMPDIR, in which Chromium creates a socket, whose path must be short.
            .env("HOME", folder)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(Failure::while_doing(format!("start {DRIVER}")))?;
        let output = driver.stdout.as_mut().map(BufReader::new);
        let mut lines = output.into_iter().flat_map(BufRead::lines).map_while(|line| line.ok());
        let port = lines.find_map(|line| {
            let (_, port) = line.split_once("started successfully on port ")?;
            port.trim_end_matches('.').parse::<u16>().ok()
        });
        // On a busy machine, the start of the browser takes half a minute.
        let api = Api::at(&format!("http://127.0.0.1:{}", port.unwrap_or_default()), 4 * SOON);
        let mut browser = Browser { driver, api, session: "/session".to_owned() };
        let arguments = [
            "--headless=new",
            // Chromium has no sandbox for root.
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--no-proxy-server",
            "--hide-scrollbars",
            "--lang=en-US",
        ];
        let session = browser.post(
            "",
            &json!({ "capabilities": { "alwaysMatch": {
                "browserName": "chrome",
                "goog:chromeOptions": { "args": arguments },
                "goog:loggingPrefs": { "browser": "ALL" },
            }}}),
        )?;
        browser.session += &format!("/{}", session["sessionId"].as_str().unwrap_or_default());
        Ok(browser)
    }

    /// Opens a URL and waits until the page is loaded.
    pub fn open(&self, url: &str) -> Result<()> {
        self.post("/url", &json!({ "url": url })).map(drop)
    }

    /// Runs the body of a JavaScript function and returns its result.
    pub fn run(&self, script: &str) -> Result<Value> {
        self.post("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// The visible text of an element.
    pub fn text(&self, selector: &str) -> Result<String> {
        let text = self.run(&format!("return document.querySelector('{selector}').innerText"))?;
        Ok(text.as_str().unwrap_or_default().to_owned())
    }

    /// Clicks on the middle of the element. Fails if another element covers it.
    pub fn click(&self, selector: &str) -> Result<()> {
        let element = self.element(selector)?;
        let id = element[ELEMENT].as_str().unwrap_or_default();
        self.post(&format!("/element/{id}/click"), &json!({})).map(drop)
    }

    /// Double-clicks at the speed of a person.
    pub fn double_click(&self, selector: &str) -> Result<()> {
        let element = self.element(selector)?;
        let button = |action: &str| json!({ "type": action, "button": 0 });
        let [down, up] = ["pointerDown", "pointerUp"].map(button);
        let to = json!({ "type": "pointerMove", "origin": element, "x": 0, "y": 0 });
        let pause = json!({ "type": "pause", "duration": 150 });
        let steps = json!([to, down, up, pause, down, up]);
        self.act(&json!({ "type": "pointer", "id": "mouse", "actions": steps }))
    }

    fn element(&self, selector: &str) -> Result<Value> {
        self.post("/element", &json!({ "using": "css selector", "value": selector }))
    }

    /// Presses and releases keys, one for each character of `keys`.
    pub fn press(&self, keys: &str) -> Result<()> {
        let strokes = keys.chars().flat_map(|key| {
            ["keyDown", "keyUp"].map(|action| json!({ "type": action, "value": key }))
        });
        let strokes: Vec<Value> = strokes.collect();
        self.act(&json!({ "type": "key", "id": "keyboard", "actions": strokes }))
    }

    fn act(&self, device: &Value) -> Result<()> {
        self.post("/actions", &json!({ "actions": [device] })).map(drop)
    }

    /// The page's colour scheme (`light` or `dark`) and its size in pixels.
    pub fn show_as(&self, scheme: &str, (width, height): (u32, u32)) -> Result<()> {
        let feature = json!({ "name": "prefers-color-scheme", "value": scheme });
        self.devtools("Emulation.setEmulatedMedia", &json!({ "features": [feature] }))?;
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &size).map(drop)
    }

    /// Writes a picture of the whole page to a PNG file.
    pub fn take_picture(&self, file: &Path) -> Result<()> {
        let doing = || Failure::while_doing(format!("write \"{}\"", file.display()));
        let picture =
            self.devtools("Page.captureScreenshot", &json!({ "captureBeyondViewport": true }))?;
        let output = fs::File::create(file).map_err(doing())?;
        let decoder = Command::new("base64").arg("-d").stdin(Stdio::piped()).stdout(output).spawn();
        let mut decoder = decoder.map_err(doing())?;
        if let Some(mut input) = decoder.stdin.take() {
            let text = picture["data"].as_str().unwrap_or_default();
            input.write_all(text.as_bytes()).map_err(doing())?;
        }
        decoder.wait().map_err(doing()).map(drop)
    }

    /// Errors of scripts and of the content security policy since the last call.
    pub fn errors(&self) -> Result<Vec<String>> {
        let messages = self.post("/se/log", &json!({ "type": "browser" }))?;
        let messages = messages.as_array().into_iter().flatten();
        // Failed requests are messages of the network.
        let errors = messages.filter(|m| m["level"] == "SEVERE" && m["source"] != "network");
        Ok(errors.map(|message| message["message"].to_string()).collect())
    }

    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.post("/goog/cdp/execute", &json!({ "cmd": command, "params": parameters }))
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        let path = format!("{}{path}", self.session);
        let mut answer = self.api.post_with(&path, &body.to_string(), None)?;
        let value = answer.body["value"].take();
        match answer.status {
            200 => Ok(value),
            _ => Err(Failure::new(format!("POST {path} {body}: {}", value["message"]))),
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver removes the temporary files of the browser, if that has started.
        let _ = self.api.status("DELETE", &self.session);
        // Chromium would outlive its driver. Both may have ended already.
        let _ = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        let _ = self.driver.wait(); // the status is not needed
    }
}
