//! Mocks of feeds about the web, social networks and public registers.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{
    super::host::{Peer, UpstreamLog, rule},
    START_SECONDS, Served, secret,
    sessions::{LinePeer, Part, accept_websocket, next_message, ping},
};

/// Wikimedia EventStreams. A client must identify itself, and resumes with `Last-Event-ID`. An ID holds a time, so the
/// last event can arrive again.
pub(super) async fn wikimedia(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let id = |n: u64| {
        json!([{ "topic": "eqiad.mediawiki.recentchange", "partition": 0, "timestamp": (START_SECONDS + n) * 1000 },
               { "topic": "codfw.mediawiki.recentchange", "partition": 0, "offset": -1 }])
        .to_string()
    };
    let event = |n: u64, domain: &str, kind: &str, title: &str, length: Value| {
        let data = json!({
            "meta": { "id": format!("00000000-0000-4000-8000-00000000000{n}"), "domain": domain }, "type": kind,
            "title": title, "timestamp": START_SECONDS + n, "user": "Quillwright",
            "bot": kind == "new", "length": length,
        });
        format!("event: message\nid: {}\ndata: {data}\n\n", id(n))
    };
    let mut peer = LinePeer::new(stream);
    let (request, part) = (peer.request().await?, Part::next(&log)?);
    rule(request.target == "/v2/stream/recentchange", format!("requested {}", request.target))?;
    rule(request.header("user-agent").is_some_and(|agent| agent.contains('@')), "no contact in the User-Agent")?;
    let resumed = request.header("last-event-id");
    rule(resumed == part.pick(None, Some(id(2).as_str())), format!("resumed from {resumed:?}"))?;
    let edit = event(2, "en.wikipedia.org", "edit", "Tromsø", json!({ "old": 5120, "new": 5098 }));
    let events = match part {
        Part::First => [
            event(0, "canary", "edit", "Test", json!({})),
            event(1, "de.wikipedia.org", "edit", "Ulm", json!({})),
            edit,
        ],
        Part::Second => [
            edit,
            event(3, "en.wikipedia.org", "log", "User:Newcomer", Value::Null),
            event(4, "en.wikipedia.org", "new", "Lamp oil", json!({ "new": 310 })),
        ],
    };
    peer.respond(part, "text/event-stream; charset=utf-8", &format!(":ok\n\n{}", events.concat())).await
}

/// The Companies House streaming API. It requires basic authentication, and a timepoint must be valid if there is one.
pub(super) async fn companies_house(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let event = |n: u64, kind: &str, data: Value| {
        let event = json!({ "timepoint": 9000 + n, "published_at": format!("2026-03-14T09:26:5{n}"), "type": kind });
        json!({ "resource_kind": "company-profile", "resource_id": format!("0099000{n}"), "data": data, "event": event })
    };
    let mut peer = LinePeer::new(stream);
    let (request, part) = (peer.request().await?, Part::next(&log)?);
    let credentials = format!("Basic {}", STANDARD.encode(format!("{}:", secret("COMPANIES_HOUSE_KEY"))));
    rule(request.header("authorization") == Some(credentials.as_str()), "a wrong key")?;
    rule(
        request.target == part.pick("/companies", "/companies?timepoint=9003"),
        format!("requested {}", request.target),
    )?;
    let profile = json!({ "company_name": "LAMP & WICK LTD",
                          "date_of_creation": "1998-07-01", "sic_codes": ["01110", "47190"] });
    let (changed, deleted) = (event(3, "changed", profile), event(4, "deleted", Value::Null));
    let body = part.pick(format!("\n{changed}\n\n"), format!("{changed}\n\n{deleted}\n"));
    peer.respond(part, "application/json", &body).await
}

/// Mastodon's streaming API. It requires a token and a pong for each ping. A payload is always a string.
pub(super) async fn mastodon(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let event = |event: &str, payload: String| json!({ "stream": ["public"], "event": event, "payload": payload });
    let post = |n: u64, language: Value, tags: Value| {
        json!({ "id": format!("11620000000000000{n}"), "created_at": format!("2026-03-14T09:26:5{n}.120Z"),
                "sensitive": n == 4, "language": language, "content": "<p class=\"x\">Snø ❄</p>",
                "account": { "id": "7", "acct": "wren@birds.example" }, "tags": tags })
        .to_string()
    };
    let (mut peer, request) = accept_websocket(stream).await?;
    rule(request.target == "/api/v1/streaming", format!("requested {}", request.target))?;
    rule(
        request.header("authorization") == Some(format!("Bearer {}", secret("MASTODON_TOKEN")).as_str()),
        "a wrong token",
    )?;
    rule(peer.json().await? == json!({ "type": "subscribe", "stream": "public" }), "another subscription")?;
    ping(&mut peer, 30).await?;
    let part = Part::next(&log)?;
    let first =
        [event("update", post(3, json!("no"), json!([{ "name": "winter" }]))), event("delete", "1162".to_owned())];
    let second =
        [event("status.update", post(3, json!("nn"), json!([]))), event("update", post(4, Value::Null, json!([])))];
    part.finish(peer, part.pick(first, second)).await
}

/// Bluesky's Jetstream. Without a cursor it sends the current events. With a cursor it starts at that event.
pub(super) async fn bluesky(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let time = |n: u64| START_SECONDS * 1_000_000 + n;
    let commit = |n: u64, operation: &str, record: Value| {
        json!({ "did": "did:plc:wren", "time_us": time(n), "kind": "commit", "commit": {
            "operation": operation, "collection": "app.bsky.feed.post", "rkey": format!("3mk{n}"), "record": record } })
    };
    let post = |n: u64, text: &str| commit(n, "create", json!({ "text": text, "langs": ["en", "cy"] }));
    let (peer, request) = accept_websocket(stream).await?;
    let part = Part::next(&log)?;
    let cursor = part.pick(String::new(), format!("&cursor={}", time(4)));
    let target = format!("/subscribe?wantedCollections=app.bsky.feed.post{cursor}");
    rule(request.target == target, format!("requested {}", request.target))?;
    let identity = json!({ "did": "did:plc:wren", "time_us": time(5), "kind": "identity", "identity": { "seq": 1 } });
    let first = [post(1, "first"), post(3, "early"), post(2, "late"), post(4, "before the break")];
    let second = [
        post(4, "before the break"),
        identity,
        commit(6, "delete", Value::Null),
        commit(7, "create", json!({ "text": "last" })),
    ];
    part.finish(peer, part.pick(first, second)).await
}

/// RIS Live. It confirms a subscription only if the client asks for that.
pub(super) async fn ris_live(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let mut peer = Peer::accept(stream, "/v1/ws/?client=tenure-example").await?;
    let request = peer.json().await?;
    rule(request["type"] == "ris_subscribe" && request["data"]["host"] == "rrc21", format!("sent {request}"))?;
    if request["data"]["socketOptions"]["acknowledge"] == true {
        peer.send_json(json!({ "type": "ris_subscribe_ok", "data": { "subscription": { "host": "rrc21" } } })).await?;
    }
    let part = Part::next(&log)?;
    let announcement = json!({
        "timestamp": START_SECONDS as f64 + 0.07, "peer": "192.0.2.9", "peer_asn": "4200000001", "type": "UPDATE",
        "path": [4_200_000_001_u32, 64500, [64501, 64502]], "withdrawals": [],
        "announcements": [{ "next_hop": "192.0.2.9", "prefixes": ["198.51.100.0/24"] }],
    });
    let withdrawal = json!({
        "timestamp": START_SECONDS + 1, "peer": "2001:db8::9", "peer_asn": "64496", "type": "UPDATE",
        "withdrawals": ["2001:db8:a::/48", "203.0.113.0/24"],
    });
    part.finish(peer, [json!({ "type": "ris_message", "data": part.pick(announcement, withdrawal) })]).await
}

/// A Certstream server, which disconnects a client that sends no ping for a minute.
pub(super) async fn certstream(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let mut peer = Peer::accept(stream, "/").await?;
    let part = Part::next(&log)?;
    if part == Part::Second {
        rule(next_message(&mut peer, 60).await?.is_ping(), "sent a message that is not a ping")?;
    }
    let certificate = json!({
        "all_domains": part.pick(json!(["*.lamp.example", "lamp.example"]), json!([])),
        "not_after": START_SECONDS + 90 * 86_400,
    });
    let data = json!({
        "update_type": "X509LogEntry", "leaf_cert": certificate,
        "cert_index": part.pick(3_000_000_001_u64, 3_000_000_002),
        "seen": START_SECONDS as f64 + part.pick(0.654_321, 1.5), "source": { "name": "Example 'Birch' log" },
    });
    let heartbeat = json!({ "message_type": "heartbeat", "timestamp": START_SECONDS });
    part.finish(peer, [heartbeat, json!({ "message_type": "certificate_update", "data": data })]).await
}
