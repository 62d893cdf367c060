//! Drives the dashboard in a browser over the Chrome DevTools Protocol: reads the page's text and presses keys.

use std::time::{Duration, Instant};

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tenure_testbed::browser::Chromium;
use tokio::{net::TcpStream, time::sleep};
use tokio_tungstenite::{WebSocketStream, client_async, tungstenite::Message};

/// Maximum time to wait for the browser to respond to a command.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// An open page.
pub(crate) struct Page {
    socket: WebSocketStream<TcpStream>,
    session: Option<String>,
    calls: u64,
    /// Problems that the browser reported: script errors, missing files and Content Security Policy violations.
    pub(crate) complaints: Vec<String>,
    /// What the user enters at the next password prompt. Without a password, the user cancels the prompt.
    pub(crate) password: Option<String>,
    /// The number of password prompts so far.
    pub(crate) prompts: usize,
    // Declared last, so that the browser is dropped after the connection to it.
    _browser: Chromium,
}

impl Page {
    pub(crate) async fn open(url: &str) -> Page {
        let mut page = Page::blank().await;
        page.go_to(url).await;
        page
    }

    /// Opens a page over HTTPS as a user who accepts its certificate, and enters `password` at the prompt.
    pub(crate) async fn log_in(url: &str, password: &str) -> Page {
        let mut page = Page::blank().await;
        page.password = Some(password.to_owned());
        page.call("Security.setIgnoreCertificateErrors", json!({ "ignore": true })).await;
        page.call("Fetch.enable", json!({ "handleAuthRequests": true })).await;
        page.go_to(url).await;
        page
    }

    pub(crate) async fn go_to(&mut self, url: &str) {
        let outcome = self.call("Page.navigate", json!({ "url": url })).await;
        assert!(outcome["errorText"].is_null(), "{url}: {outcome}");
    }

    async fn blank() -> Page {
        let browser = Chromium::start();
        let stream = TcpStream::connect(browser.address()).await.expect("the browser listens");
        let (socket, _) = client_async(browser.endpoint(), stream).await.expect("the browser answers");
        let mut page = Page {
            socket,
            session: None,
            calls: 0,
            complaints: Vec::new(),
            password: None,
            prompts: 0,
            _browser: browser,
        };
        let target = page.call("Target.createTarget", json!({ "url": "about:blank" })).await["targetId"].clone();
        let attached = page.call("Target.attachToTarget", json!({ "targetId": target, "flatten": true })).await;
        page.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Runtime.enable", "Log.enable", "Page.enable"] {
            page.call(domain, json!({})).await;
        }
        page.screen(1440, 900, "light").await;
        page
    }

    /// Sends a command, and returns its ID.
    async fn send(&mut self, method: &str, params: Value) -> u64 {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": params });
        if let Some(session) = &self.session {
            call["sessionId"] = json!(session);
        }
        self.socket.send(Message::text(call.to_string())).await.expect("the browser listens");
        self.calls
    }

    /// Continues a request that the browser has paused, and answers its password prompt.
    async fn continue_request(&mut self, event: &Value) {
        let id = &event["params"]["requestId"];
        if event["method"] == "Fetch.requestPaused" {
            self.send("Fetch.continueRequest", json!({ "requestId": id })).await;
        } else if event["method"] == "Fetch.authRequired" {
            self.prompts += 1;
            let answer = match self.password.take() {
                Some(password) => json!({ "response": "ProvideCredentials", "username": "me", "password": password }),
                None => json!({ "response": "CancelAuth" }),
            };
            self.send("Fetch.continueWithAuth", json!({ "requestId": id, "authChallengeResponse": answer })).await;
        }
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        let id = self.send(method, params).await;
        let response = async {
            loop {
                let message =
                    self.socket.next().await.expect("the browser keeps the connection open").expect("a message");
                let Ok(mut reply) = serde_json::from_slice::<Value>(&message.into_data()) else { continue };
                if reply["id"] == id {
                    assert!(reply["error"].is_null(), "{method}: {reply}");
                    return reply["result"].take();
                }
                self.complaints.extend(problem(&reply));
                self.continue_request(&reply).await;
            }
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, response)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for the response to {method}"))
    }

    /// Evaluates a JavaScript expression in the page and returns its value.
    pub(crate) async fn eval(&mut self, expression: &str) -> Value {
        let params = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut response = self.call("Runtime.evaluate", params).await;
        assert!(response["exceptionDetails"].is_null(), "{expression}: {response}");
        response["result"]["value"].take()
    }

    /// Waits until the text of the element `id` contains all of `words`, and returns how long that took.
    pub(crate) async fn shows(&mut self, id: &str, words: &[&str], timeout: Duration) -> Duration {
        let start = Instant::now();
        loop {
            let text = self.text(id).await;
            if words.iter().all(|word| text.contains(word)) {
                return start.elapsed();
            }
            assert!(start.elapsed() < timeout, "{id} did not show {words:?} within {timeout:?}; it shows: {text}");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the visible text of the element `id`, with whitespace collapsed.
    pub(crate) async fn text(&mut self, id: &str) -> String {
        let text = self.eval(&format!("document.getElementById('{id}')?.innerText.replace(/\\s+/g, ' ')")).await;
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Presses a key: `Enter`, `Tab` or a printable character.
    pub(crate) async fn press(&mut self, key: &str) {
        let (code, text) = match key {
            "Enter" => (13, "\r"),
            "Tab" => (9, ""),
            typed => (0, typed),
        };
        let pressed = json!({ "type": "keyDown", "key": key, "windowsVirtualKeyCode": code, "text": text });
        self.call("Input.dispatchKeyEvent", pressed).await;
        self.call("Input.dispatchKeyEvent", json!({ "type": "keyUp", "key": key, "windowsVirtualKeyCode": code }))
            .await;
    }

    /// Presses Tab until the focused element's text starts with `text`.
    pub(crate) async fn tab_to(&mut self, text: &str) {
        for _ in 0..60 {
            if self.eval("document.activeElement.innerText").await.as_str().is_some_and(|it| it.starts_with(text)) {
                return;
            }
            self.press("Tab").await;
        }
        panic!("cannot reach {text:?} with the Tab key");
    }

    /// Sets the screen size and the colour scheme (`light` or `dark`).
    pub(crate) async fn screen(&mut self, width: u32, height: u32, scheme: &str) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", features).await;
    }
}

fn problem(event: &Value) -> Option<String> {
    let details = match event["method"].as_str()? {
        "Runtime.exceptionThrown" => &event["params"]["exceptionDetails"],
        "Log.entryAdded" => &event["params"]["entry"],
        "Runtime.consoleAPICalled" => &event["params"]["args"],
        _ => return None,
    };
    Some(details.to_string())
}
