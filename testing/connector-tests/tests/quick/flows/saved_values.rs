//! Tests `source.login`, and the `hello` steps that save values.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

use ring::hmac;
use serde_json::{Value, json};
use tenure_connector::source::Opener as _;
use tenure_document::flow::{Reason, Spec};
use tenure_net::transcript::{Transmission, listen};
use tenure_sources::opener::Sources;
use tenure_testbed::upstream::{Upstream, header};

use super::{
    redirects::upgrade,
    sources::{drain, sources},
};
use crate::support::spec;

fn flow(params: Value, source: Value) -> Arc<Spec> {
    let flow = json!({ "id": "f", "params": params, "source": source, "codec": { "ndjson": {} },
                       "sink": { "stdout": {} } });
    spec(&flow.to_string())
}

fn login(server: &Upstream, save: Value) -> Value {
    json!([{ "request": { "url": format!("http://{}/login", server.address), "save": save } }])
}

/// Returns what one connection or response delivers, and why it ends.
async fn read(sources: &Sources, flow: &Arc<Spec>) -> Result<(String, Reason), Reason> {
    let (got, reason) = drain(&mut *sources.open(flow, None).await?).await;
    Ok((String::from_utf8(got).unwrap(), reason))
}

#[tokio::test]
async fn each_websocket_connection_gets_a_new_ticket_and_its_address_from_the_login() {
    let feed = Upstream::start(|mut client| {
        let head = client.request();
        upgrade(&mut client, &head, head.split(' ').nth(1).unwrap());
    });
    let (tickets, endpoint) = (AtomicUsize::new(0), format!("ws://{}/feed?v=2", feed.address));
    let api = Upstream::start(move |mut client| {
        let (head, body) = client.request_with_body();
        let is_valid =
            head.starts_with("POST ") && body == r#"{"key":"a\"b"}"# && header(&head, "x-app") == Some("one");
        let ticket = format!("t&{}", tickets.fetch_add(1, Ordering::SeqCst));
        let status = if is_valid { "200 OK" } else { "400 Bad Request" };
        client.respond(status, json!({ "data": { "url": endpoint, "token": ticket } }).to_string());
    });
    let mut steps = login(&api, json!({ "endpoint": "/data/url", "token": "/data/token" }));
    steps[0]["request"]["body"] = json!(r#"{"key":"{key}"}"#);
    steps[0]["request"]["headers"] = json!({ "X-App": { "value": "one" } });
    let source = json!({ "login": steps, "websocket": { "url": "{endpoint}?token={token}" } });
    let (sources, flow) = (sources(), flow(json!({ "key": { "value": "a\"b" } }), source));
    for ticket in 0..2 {
        assert_eq!(read(&sources, &flow).await.unwrap().0, format!("/feed?v=2&token=t%26{ticket}|"));
    }
}

/// Starts a server whose login sets a cookie in a redirect. A cookie works for two polls, and then gets `rejection`.
fn expiring_sessions(rejection: &'static str) -> Upstream {
    let session = Mutex::new((0, 0));
    Upstream::start(move |mut client| {
        let (head, (id, polls)) = (client.request(), &mut *session.lock().unwrap());
        if head.starts_with("GET /login") {
            (*id, *polls) = (*id + 1, 0);
            let cookies =
                format!("Set-Cookie: SID=; Max-Age=0\r\nSet-Cookie: SID=s{id}; HttpOnly\r\nSet-Cookie: XSID=x");
            client.respond(&format!("302 Found\r\nLocation: /home\r\n{cookies}"), "");
        } else if header(&head, "cookie") == Some(&format!("SID=s{id}")) && *polls < 2 {
            *polls += 1;
            client.respond("200 OK", format!("{id}"));
        } else {
            client.respond(rejection, "<!DOCTYPE html><html>log in</html>");
        }
    })
}

#[tokio::test]
async fn a_polled_source_logs_in_again_only_when_its_login_has_expired() {
    for (rejection, expected) in [
        ("401 Unauthorized", "1|1|2|2|3|3|"),
        ("403 Forbidden", "1|1|2|2|3|3|"),
        ("404 Not Found", "1|1|---2|"),
        ("200 OK\r\nContent-Type: text/html", "1|1|2|"),
    ] {
        let server = expiring_sessions(rejection);
        let http = json!({ "url": format!("http://{}/items", server.address), "every": "1s",
                           "headers": { "Cookie": "SID={sid}" } });
        let source = json!({ "login": login(&server, json!({ "sid": { "cookie": "SID" } })), "http": http });
        let (sources, mut got) = (sources(), String::new());
        for _ in 0..6 {
            // A node makes a new copy of the document for each request, to unseal its secrets.
            let flow = flow(json!({}), source.clone());
            got += &read(&sources, &flow).await.map_or_else(|_| "-".to_owned(), |(text, _)| text);
        }
        assert_eq!(got, expected, "{rejection}");
    }
}

#[tokio::test]
async fn a_hello_signs_a_challenge_and_subscribes_by_a_request() {
    let api = Upstream::start(|mut client| {
        let (_, body) = client.request_with_body();
        let status = if body == r#"{"session":"session-7"}"# { "202 Accepted" } else { "400 Bad Request" };
        client.respond(&format!("{status}\r\nX-Subscription: subscription-9"), "");
    });
    let feed = Upstream::start(|mut client| {
        client.send("{\"hi\":1}\n{\"id\":\"session-7\",\"challenge\":\"challenge-8\"}\n").line();
        client.send("{\"n\":1}\n{\"error\":\"subscription-9 of session-7 ended\"}\n").wait();
    });
    let hello = json!([
        { "expect": { "at": "/hi" } },
        { "expect": { "at": "/challenge", "save": { "id": "/id", "challenge": "/challenge" } } },
        { "request": { "url": api.url("http"), "body": r#"{"session":"{id}"}"#,
                       "save": { "sub": { "header": "x-subscription" } } } },
        { "send": "AUTH {sign} {sub}" },
    ]);
    let sign = json!({ "hmac": { "key": { "value": "key" }, "message": "{challenge}", "encoding": "base64" } });
    let answers = json!([{ "to": { "at": "/error" }, "then": "reconnect" }]);
    let source = json!({ "tcp": { "address": feed.address.to_string(), "hello": hello, "answers": answers } });
    let (known, shown) = (Mutex::new(Vec::new()), Arc::new(Mutex::new(String::new())));
    let transcript = Arc::clone(&shown);
    let listener = Arc::new(move |transmission: Transmission<'_>| {
        let text = match transmission {
            Transmission::Credential { value, .. } => return known.lock().unwrap().push(value.to_owned()),
            Transmission::Received(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            other => format!("{other:?}"),
        };
        *transcript.lock().unwrap() += &known.lock().unwrap().iter().fold(text, |text, it| text.replace(it, "*"));
    });
    let (got, reason) = listen(listener, read(&sources(), &flow(json!({ "sign": sign }), source))).await.unwrap();

    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, b"key"), b"challenge-8");
    let signature = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, signature);
    assert_eq!((feed.requests(), &*got), (vec![format!("AUTH {signature} subscription-9\n")], "{\"n\":1}\n"));
    assert!(reason.detail.ends_with(r#"{"error":"{sub} of {id} ended"}"#), "{reason}");
    let shown = shown.lock().unwrap();
    assert!(shown.contains("AUTH * *") && ["n-7", "e-8", "n-9"].iter().all(|it| !shown.contains(it)), "{shown}");
}

#[tokio::test]
async fn a_failed_login_names_its_cause_and_shows_no_credentials() {
    let long = format!(r#"{{"token":"{}"}}"#, "x".repeat(20_000));
    for (status, body, expected) in [
        (
            "200 OK",
            r#"{"error":"invalid_auth","refresh":"hunter2"}"#.to_owned(),
            r#"[error = "invalid_auth", refresh]"#,
        ),
        ("200 OK", "<html>hunter2".to_owned(), "has no value at \"/token\"; it is not JSON"),
        ("200 OK", long, "longer than 16384 bytes"),
        ("200 OK", " ".repeat(2 << 20), "responded with more than 1048576 bytes"),
        ("200 OK", r#"{"token":"hunter2\nQUIT"}"#.to_owned(), "cannot send {token}"),
        ("401 Unauthorized", "wrong key".to_owned(), "responded with 401 Unauthorized (wrong key)"),
        ("301 Moved\r\nLocation: /v2?hunter2", String::new(), "responded with 301 Moved Permanently to /v2"),
    ] {
        let api = Upstream::start(move |mut client| {
            client.request();
            client.respond(status, &body);
        });
        let tcp = json!({ "address": api.address.to_string(), "hello": [{ "send": "AUTH {token}" }] });
        let source = json!({ "login": login(&api, json!({ "token": "/token" })), "tcp": tcp });
        let reason = read(&sources(), &flow(json!({}), source)).await.unwrap_err();
        assert!(reason.detail.contains(expected) && !reason.detail.contains("hunter2"), "{reason}");
        assert_eq!(api.connections(), 1);
    }
}

#[tokio::test]
async fn a_flow_that_has_waited_long_for_its_turn_gets_a_new_ticket() {
    let feed = Upstream::start(|mut client| drop(client.line()));
    let tickets = AtomicUsize::new(0);
    let api = Upstream::start(move |mut client| {
        client.request();
        client.respond("200 OK", format!("ticket-{}", tickets.fetch_add(1, Ordering::SeqCst)));
    });
    let tcp = json!({ "address": feed.address.to_string(), "hello": [{ "send": "AUTH {ticket}" }] });
    let flow = flow(json!({}), json!({ "login": login(&api, json!({ "ticket": "" })), "tcp": tcp }));
    let limits = [(feed.address.to_string(), "1/8s".parse().unwrap())];
    let sources = sources().limited(limits.into());
    for _ in 0..2 {
        read(&sources, &flow).await.unwrap();
    }
    let last_ticket = format!("AUTH ticket-{}\n", api.connections() - 1);
    assert!(api.connections() >= 3 && feed.requests()[1] == last_ticket, "{:?}", feed.requests());
}

#[tokio::test]
async fn a_saved_address_cannot_name_another_server_in_the_networks_of_reach() {
    let other = Upstream::sending("");
    let endpoint = other.url("http");
    let api = Upstream::start(move |mut client| {
        client.request();
        client.respond("200 OK", &endpoint);
    });
    let source =
        json!({ "login": login(&api, json!({ "at": "" })), "http": { "url": "{at}", "reach": ["127.0.0.0/8"] } });
    let reason = read(&sources(), &flow(json!({}), source)).await.unwrap_err();
    assert!(reason.detail.contains("outside the allowed networks"), "{reason}");
    assert_eq!((api.connections(), other.connections()), (1, 0));
}
