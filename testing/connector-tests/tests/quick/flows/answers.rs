//! Tests `answers[].then` and `keepalive.timeout`.

use std::{sync::Arc, time::Duration};

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tenure_connector::{source::Opener as _, stop::Stop};
use tenure_document::flow::{OnLeaseLoss::RideThrough, Spec, reason::Code};
use tenure_flow_rules::supervisor::Exit;
use tenure_pipeline::pipeline::BATCH_RECORDS;
use tenure_testbed::upstream::Upstream;
use tokio::{io::AsyncWriteExt, net::TcpStream, time::Instant};
use tokio_tungstenite::tungstenite::Message;

use super::{
    sources::{accept, drain, open, sources},
    stage::Stage,
    upstream::listen,
};
use crate::support::{TIMEOUT, grant, spec};

/// A pipeline whose writes stay in flight until the test commits them, and the upstream's end of its connection.
struct Rig {
    stage: Stage,
    upstream: TcpStream,
    replies: Vec<u8>,
    is_closed: bool,
    exit: Option<Exit>,
}

fn acknowledging_flow(address: &str, hello: &Value) -> Arc<Spec> {
    let answers = json!([{ "to": { "at": "/id" }, "send": "ack {/id}", "then": "store" },
                         { "to": { "at": "/ping" }, "send": "pong" }]);
    let flow = json!({ "id": "f", "source": { "tcp": { "address": address, "hello": hello, "answers": answers } },
                       "codec": { "ndjson": { "where": { "/skip": null } } },
                       "sink": { "sqlite": { "path": "x", "table": "t", "columns": { "seq": "/id" } } } });
    spec(&flow.to_string())
}

fn events(ids: impl IntoIterator<Item = usize>) -> String {
    ids.into_iter().map(|id| format!("{{\"id\":{id}}}\n")).collect()
}

fn acks(ids: impl IntoIterator<Item = usize>) -> String {
    ids.into_iter().map(|id| format!("ack {id}\n")).collect()
}

impl Rig {
    /// The upstream sends `greeting` while the flow performs `hello`.
    async fn start(hello: Value, greeting: &str) -> Rig {
        let (listener, address) = listen().await;
        let flow = acknowledging_flow(&address, &hello);
        let greet = async {
            let (mut upstream, _) = listener.accept().await.unwrap();
            upstream.write_all(greeting.as_bytes()).await.unwrap();
            upstream
        };
        let (source, upstream) = tokio::join!(sources().open(&flow, None), greet);
        let stage = Stage::new(flow, grant(RideThrough, 1));
        *stage.opens.other.lock().unwrap() = Some(source.unwrap());
        stage.sink.hold(true);
        Rig { stage, upstream, replies: Vec::new(), is_closed: false, exit: None }
    }

    /// Runs the pipeline and collects its replies until `is_done` holds.
    async fn until(&mut self, is_done: impl Fn(&Rig) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !is_done(self) {
            assert!(Instant::now() < deadline, "timed out with the replies {:.200}", self.replies());
            self.exit = self.exit.take().or_else(|| self.stage.run());
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.is_closed |= matches!(self.upstream.try_read_buf(&mut self.replies), Ok(0));
        }
    }

    fn replies(&self) -> &str {
        std::str::from_utf8(&self.replies).unwrap()
    }

    /// Sends `text` and a ping. Returns the replies that precede the pong.
    async fn send(&mut self, text: &str) -> String {
        self.upstream.write_all(format!("{text}{{\"ping\":1}}\n").as_bytes()).await.unwrap();
        self.until(|rig| rig.replies().contains("pong\n")).await;
        String::from_utf8(std::mem::take(&mut self.replies)).unwrap().replace("pong\n", "")
    }

    fn commit(&mut self) {
        self.stage.clock.step(200);
        assert!(self.stage.sink.reply());
        self.exit = self.stage.run();
    }
}

#[tokio::test]
async fn a_stored_message_is_answered_only_after_its_commit() {
    let mut rig = Rig::start(Value::Null, "").await;
    assert_eq!(rig.send(&events([1])).await, "");
    assert_eq!(rig.send(&(events([2]) + "{\"id\":3,\"skip\":true}\n")).await, "");
    rig.commit();
    rig.until(|rig| rig.replies() == acks([1])).await;
    assert_eq!(rig.send("").await, acks([1]));
    rig.commit();
    rig.until(|rig| rig.replies() == acks([2, 3])).await;
}

#[tokio::test]
async fn a_message_that_arrives_during_the_hello_is_answered_after_its_commit() {
    let mut rig = Rig::start(json!([{ "expect": { "at": "/ok" } }]), &(events([1]) + "{\"ok\":1}\n")).await;
    assert_eq!(rig.send("").await, "");
    rig.commit();
    rig.until(|rig| rig.replies() == acks([1])).await;
}

#[tokio::test]
async fn a_message_that_waits_behind_a_full_batch_is_not_answered_with_that_batch() {
    let (mut rig, last) = (Rig::start(Value::Null, "").await, BATCH_RECORDS + 10);
    assert_eq!(rig.send(&events([1])).await + &rig.send(&events(2..=last)).await, "");
    rig.commit();
    rig.commit();
    let answered = rig.send("").await;
    assert!(answered.starts_with("ack 1\n") && acks(1..=BATCH_RECORDS + 1).starts_with(&answered), "{answered}");
    rig.commit();
    rig.until(|rig| answered.clone() + rig.replies() == acks(1..=last)).await;
}

#[tokio::test]
async fn a_stop_sends_the_replies_to_stored_messages_and_to_no_others() {
    for (stop, commits, expected) in [(Stop::Flush, 2, acks([1, 2])), (Stop::Drop, 1, String::new())] {
        let mut rig = Rig::start(Value::Null, "").await;
        assert_eq!(rig.send(&events([1])).await + &rig.send(&events([2])).await, "");
        rig.stage.stop.raise(stop);
        assert_eq!(rig.stage.run(), None);
        (0..commits).for_each(|_| rig.commit());
        rig.until(|rig| rig.is_closed).await;
        assert_eq!((rig.replies(), &rig.exit), (&*expected, &Some(Exit::Stopped)));
    }
}

#[tokio::test]
async fn a_message_with_then_reconnect_ends_the_connection_and_is_quoted() {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        for text in [r#"{"type":"next"}"#, r#"{"type":"complete"}"#] {
            socket.send(Message::text(text)).await.unwrap();
        }
        socket.next().await
    });
    let answers = json!([{ "to": { "at": "/type", "is": "complete" }, "then": "reconnect" }]);
    let ws = json!({ "websocket": { "url": format!("ws://{address}"), "answers": answers } });
    let mut source = open(&sources(), &ws.to_string(), None).await.unwrap();
    let (got, reason) = drain(&mut *source).await;
    assert_eq!((&got[..], reason.code), (&br#"{"type":"next"}|"#[..], Code::SourceClosed));
    assert_eq!(reason.detail, r#"reconnecting because the upstream sent {"type":"complete"}"#);
    assert_eq!(source.take_report().filtered, 1);
}

#[tokio::test]
async fn records_that_arrive_with_the_end_of_the_hello_and_a_request_to_reconnect_are_kept() {
    let upstream = Upstream::start(|mut client| client.send("{\"ok\":1}\n{\"n\":1}\n{\"bye\":1}\n").wait());
    let tcp = json!({ "address": upstream.address.to_string(), "hello": [{ "expect": { "at": "/ok" } }],
                      "answers": [{ "to": { "at": "/bye" }, "then": "reconnect" }] });
    let (got, reason) = drain(&mut *open(&sources(), &json!({ "tcp": tcp }).to_string(), None).await.unwrap()).await;
    assert!(got == b"{\"n\":1}\n" && reason.detail.ends_with(r#"{"bye":1}"#), "{reason}");
}

#[test]
fn acknowledged_messages_cannot_be_declared_as_increasing() {
    let mut flow = acknowledging_flow("h:1", &Value::Null).document().clone();
    flow.codec =
        serde_json::from_value(json!({ "ndjson": { "position": { "at": "/id", "order": "increasing" } } })).unwrap();
    assert_eq!(flow.check().unwrap_err()[0].path, "codec.ndjson.position.order");
}

#[tokio::test]
async fn a_connection_ends_once_its_pings_get_no_pong() {
    let (listener, address) = listen().await;
    let server = tokio::spawn(async move {
        let mut socket = accept(&listener).await;
        // The library responds to the pings that it reads. Three of them take longer than the timeout.
        for _ in 0..3 {
            assert!(socket.next().await.unwrap().unwrap().is_ping());
            socket.flush().await.unwrap();
        }
        socket.send(Message::text("last")).await.unwrap();
        socket
    });
    let keepalive = json!({ "every": "1s", "timeout": "1500ms" });
    let ws = json!({ "websocket": { "url": format!("ws://{address}"), "keepalive": keepalive } });
    let (got, reason) = drain(&mut *open(&sources(), &ws.to_string(), None).await.unwrap()).await;
    assert_eq!(got, b"last|");
    assert!(reason.detail.contains("after a keepalive"), "{reason}");
    drop(server.await.unwrap());
}
