//! The page in a browser: what it shows is read, and keys are pressed, over the browser's debugging protocol.

use std::time::{Duration, Instant};

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tenure_testbed::browser::Chromium;
use tokio::{net::TcpStream, time::sleep};
use tokio_tungstenite::{WebSocketStream, client_async, tungstenite::Message};

/// How long the browser may take to answer.
const ANSWER: Duration = Duration::from_secs(30);

/// An open page.
pub(crate) struct Page {
    socket: WebSocketStream<TcpStream>,
    session: Option<String>,
    calls: u64,
    /// What the browser complained of: errors of scripts, files that are missing, what the page's policy refused.
    pub(crate) complaints: Vec<String>,
    // Dropped after the connection to it.
    _browser: Chromium,
}

impl Page {
    pub(crate) async fn open(url: &str) -> Page {
        let browser = Chromium::start();
        let stream = TcpStream::connect(browser.address()).await.expect("the browser listens");
        let (socket, _) = client_async(browser.endpoint(), stream).await.expect("the browser answers");
        let mut page = Page { socket, session: None, calls: 0, complaints: Vec::new(), _browser: browser };
        let target = page.call("Target.createTarget", json!({ "url": "about:blank" })).await["targetId"].clone();
        let attached = page.call("Target.attachToTarget", json!({ "targetId": target, "flatten": true })).await;
        page.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Runtime.enable", "Log.enable", "Page.enable"] {
            page.call(domain, json!({})).await;
        }
        page.screen(1440, 900, "light").await;
        page.call("Page.navigate", json!({ "url": url })).await;
        page
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": params });
        if let Some(session) = &self.session {
            call["sessionId"] = json!(session);
        }
        self.socket.send(Message::text(call.to_string())).await.expect("the browser listens");
        let answer = async {
            loop {
                let message = self.socket.next().await.expect("the browser speaks").expect("a message");
                let Ok(mut said) = serde_json::from_slice::<Value>(&message.into_data()) else { continue };
                if said["id"] == self.calls {
                    assert!(said["error"].is_null(), "{method}: {said}");
                    return said["result"].take();
                }
                self.complaints.extend(complaint(&said));
            }
        };
        tokio::time::timeout(ANSWER, answer).await.unwrap_or_else(|_| panic!("{method} is not answered"))
    }

    /// What an expression gives in the page.
    pub(crate) async fn eval(&mut self, expression: &str) -> Value {
        let asked = json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let mut answer = self.call("Runtime.evaluate", asked).await;
        assert!(answer["exceptionDetails"].is_null(), "{expression}: {answer}");
        answer["result"]["value"].take()
    }

    /// Waits until the text of an element has all of these words. Gives how long that took.
    pub(crate) async fn shows(&mut self, id: &str, words: &[&str], within: Duration) -> Duration {
        let start = Instant::now();
        loop {
            let text = self.text(id).await;
            if words.iter().all(|word| text.contains(word)) {
                return start.elapsed();
            }
            assert!(start.elapsed() < within, "{id} shows no {words:?} within {within:?}, but: {text}");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// The text of an element, as people see it.
    pub(crate) async fn text(&mut self, id: &str) -> String {
        let text = self.eval(&format!("document.getElementById('{id}')?.innerText.replace(/\\s+/g, ' ')")).await;
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Presses a key: `Enter`, `Tab`, or one that types.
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

    /// Presses Tab until the focused element has that text.
    pub(crate) async fn tab_to(&mut self, text: &str) {
        for _ in 0..60 {
            if self.eval("document.activeElement.innerText").await.as_str().is_some_and(|it| it.starts_with(text)) {
                return;
            }
            self.press("Tab").await;
        }
        panic!("no Tab leads to {text:?}");
    }

    /// How large the screen is, and whether it is dark.
    pub(crate) async fn screen(&mut self, width: u32, height: u32, scheme: &str) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", size).await;
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", features).await;
    }
}

fn complaint(event: &Value) -> Option<String> {
    let told = match event["method"].as_str()? {
        "Runtime.exceptionThrown" => &event["params"]["exceptionDetails"],
        "Log.entryAdded" => &event["params"]["entry"],
        "Runtime.consoleAPICalled" => &event["params"]["args"],
        _ => return None,
    };
    Some(told.to_string())
}
