//! Mocks of exchanges and market data feeds.

use std::{io::Write, sync::Arc, time::SystemTime};

use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::{Compression, write::GzEncoder};
use futures_util::SinkExt;
use ring::hmac;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;

use super::{
    super::host::{Peer, UpstreamLog, rule},
    START_SECONDS, Served, secret,
    sessions::{Part, next_message},
};

/// Alpaca. Every message is an array, and the client must log in before it subscribes.
pub(super) async fn alpaca(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let trade = |n: u64, conditions: Value| {
        json!({ "T": "t", "S": "AAPL", "i": n, "x": "V", "p": 231.455, "s": n * 10, "c": conditions, "z": "C",
                "t": format!("2026-03-14T09:26:5{n}.123456189Z") })
    };
    let mut peer = Peer::accept(stream, "/v2/iex").await?;
    peer.send_json(json!([{ "T": "success", "msg": "connected" }])).await?;
    let login = json!({ "action": "auth", "key": secret("ALPACA_KEY"), "secret": secret("ALPACA_SECRET") });
    rule(peer.json().await? == login, "a wrong login")?;
    peer.send_json(json!([{ "T": "success", "msg": "authenticated" }])).await?;
    rule(peer.json().await? == json!({ "action": "subscribe", "trades": ["AAPL"] }), "another subscription")?;
    peer.send_json(json!([{ "T": "subscription", "trades": ["AAPL"], "cancelErrors": ["AAPL"] }])).await?;
    let part = Part::next(&log)?;
    let first = json!([trade(3, json!(["@", "I"])), trade(4, json!([" "]))]);
    let second = json!([{ "T": "x", "S": "AAPL", "i": 4, "a": "C" }, trade(5, json!(["@"]))]);
    part.finish(peer, [part.pick(first, second)]).await
}

/// Kraken. A snapshot of the latest trades includes those that the client missed while it was disconnected.
pub(super) async fn kraken(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let trades = |kind: &str, ids: &[u64]| {
        let trade = |n: &u64| {
            json!({ "symbol": "BTC/USD", "side": "sell", "price": 70123.4, "qty": 0.000_051, "ord_type": "limit",
                    "trade_id": n, "timestamp": format!("2026-03-14T09:26:5{n}.000250Z") })
        };
        json!({ "channel": "trade", "type": kind, "data": ids.iter().map(trade).collect::<Vec<_>>() })
    };
    let mut peer = Peer::accept(stream, "/v2").await?;
    peer.send_json(json!({ "channel": "status", "type": "update", "data": [{ "system": "online" }] })).await?;
    let request = peer.json().await?;
    let params = json!({ "channel": "trade", "symbol": ["BTC/USD"], "snapshot": true });
    rule(request["method"] == "subscribe" && request["params"] == params, format!("sent {request}"))?;
    peer.send_json(json!({ "method": "subscribe", "result": { "channel": "trade" }, "success": true })).await?;
    let part = Part::next(&log)?;
    let (snapshot, update) = part.pick((&[3][..], 4), (&[3, 4, 5][..], 6));
    part.finish(peer, [trades("snapshot", snapshot), json!({ "channel": "heartbeat" }), trades("update", &[update])])
        .await
}

/// Coinbase Exchange. The client must subscribe within five seconds, and first receives the latest trade.
pub(super) async fn coinbase(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let trade = |kind: &str, n: u64| {
        json!({ "type": kind, "trade_id": n, "side": "buy", "size": "0.00000001", "price": "70123.40",
                "product_id": "BTC-USD", "sequence": n * 7, "time": format!("2026-03-14T09:26:5{n}.062102Z") })
    };
    let mut peer = Peer::accept(stream, "/").await?;
    let subscription = json!({ "type": "subscribe", "product_ids": ["BTC-USD"], "channels": ["matches"] });
    rule(peer.json().await? == subscription, "another subscription")?;
    peer.send_json(json!({ "type": "subscriptions", "channels": [{ "name": "matches" }] })).await?;
    let part = Part::next(&log)?;
    let latest = part.pick(3, 4);
    part.finish(peer, [trade("last_match", latest), trade("match", latest + 1)]).await
}

/// Checks a login signature of Coinbase or OKX, which is valid for 30 seconds.
fn check_signature(key: &[u8], timestamp: &Value, signature: &Value) -> Served {
    let timestamp = timestamp.as_str().unwrap_or_default();
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    rule(timestamp.parse().is_ok_and(|then: u64| now.abs_diff(then) <= 30), format!("the timestamp {timestamp:?}"))?;
    let signed = format!("{timestamp}GET/users/self/verify");
    let expected = STANDARD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), signed.as_bytes()));
    rule(*signature == expected, "a wrong signature")
}

/// Coinbase Exchange's `level2` channel. The subscription is signed with the bytes that the secret encodes in Base64.
pub(super) async fn coinbase_book(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let mut peer = Peer::accept(stream, "/").await?;
    let request = peer.json().await?;
    rule(request["type"] == "subscribe" && request["channels"] == json!(["level2"]), "another subscription")?;
    rule(
        request["key"] == secret("COINBASE_KEY") && request["passphrase"] == secret("COINBASE_PASSPHRASE"),
        "a wrong login",
    )?;
    check_signature(&STANDARD.decode(secret("COINBASE_SECRET"))?, &request["timestamp"], &request["signature"])?;
    peer.send_json(json!({ "type": "subscriptions", "channels": [{ "name": "level2" }] })).await?;
    let part = Part::next(&log)?;
    let snapshot = json!({ "type": "snapshot", "product_id": "BTC-USD", "bids": [["70123.40", "1.5"]], "asks": [] });
    let changes =
        part.pick(json!([["buy", "70123.40", "0"], ["sell", "70124.00", "0.25"]]), json!([["buy", "70122.10", "2"]]));
    let time = part.pick("2026-03-14T09:26:53.265Z", "2026-03-14T09:26:54.265Z");
    let update = json!({ "type": "l2update", "product_id": "BTC-USD", "time": time, "changes": changes });
    part.finish(peer, [snapshot, update]).await
}

/// Confirms a subscription to an OKX channel, and sends one message with `first` or `second` as its data. Before the
/// second part the channel is idle, so the client must send `ping` within 30 seconds.
async fn okx_channel(mut peer: Peer, log: &UpstreamLog, channel: Value, first: Value, second: Value) -> Served {
    rule(peer.json().await? == json!({ "op": "subscribe", "args": [channel] }), "another subscription")?;
    peer.send_json(json!({ "event": "subscribe", "arg": channel, "connId": "a1" })).await?;
    let part = Part::next(log)?;
    if part == Part::Second {
        rule(next_message(&mut peer, 30).await? == Message::text("ping"), "sent a message that is not ping")?;
        peer.0.send(Message::text("pong")).await?;
    }
    part.finish(peer, [json!({ "arg": channel, "data": part.pick(first, second) })]).await
}

/// OKX's public trades.
pub(super) async fn okx(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let trade = |id: u64| {
        json!({ "instId": "BTC-USDT", "tradeId": id.to_string(), "px": "70123.4", "sz": "0.012", "side": "buy",
                "ts": (START_SECONDS * 1000 + id).to_string() })
    };
    let peer = Peer::accept(stream, "/ws/v5/public").await?;
    let channel = json!({ "channel": "trades", "instId": "BTC-USDT" });
    okx_channel(peer, &log, channel, json!([trade(98), trade(99)]), json!([trade(100)])).await
}

/// OKX's private order updates, which require a signed login.
pub(super) async fn okx_orders(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let mut peer = Peer::accept(stream, "/ws/v5/private").await?;
    let request = peer.json().await?;
    let login = &request["args"][0];
    rule(request["op"] == "login", "did not log in first")?;
    rule(login["apiKey"] == secret("OKX_KEY") && login["passphrase"] == secret("OKX_PASSPHRASE"), "a wrong login")?;
    check_signature(secret("OKX_SECRET").as_bytes(), &login["timestamp"], &login["sign"])?;
    peer.send_json(json!({ "event": "login", "code": "0", "msg": "", "connId": "a1" })).await?;
    peer.send_json(json!({ "event": "channel-conn-count", "channel": "orders", "connCount": "1" })).await?;
    let time = |millis: u64| (START_SECONDS * 1000 + millis).to_string();
    let order = |state: &str, updated: &str, price: &str, filled: &str| {
        json!([{ "instId": "BTC-USDT", "ordId": "3100000000000000001", "state": state, "uTime": updated,
                 "fillPx": price, "fillTime": filled }])
    };
    let (live, filled) = (order("live", &time(5), "", ""), order("filled", &time(910), "70123.4", &time(909)));
    okx_channel(peer, &log, json!({ "channel": "orders", "instType": "SPOT" }), live, filled).await
}

async fn send_gzip(peer: &mut Peer, message: Value) -> Served {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message.to_string().as_bytes())?;
    Ok(peer.0.send(Message::binary(encoder.finish()?)).await?)
}

/// HTX. All of its messages are compressed, and a pong must repeat the ping's number.
pub(super) async fn htx(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    const TOPIC: &str = "market.btcusdt.trade.detail";
    let now = START_SECONDS * 1000;
    let trade =
        |id: u64| json!({ "tradeId": id, "ts": now + id, "price": 70123.4, "amount": 0.0099, "direction": "sell" });
    let mut peer = Peer::accept(stream, "/ws").await?;
    let request = peer.json().await?;
    rule(request["sub"] == TOPIC, format!("sent {request}"))?;
    send_gzip(&mut peer, json!({ "id": request["id"], "status": "ok", "subbed": TOPIC, "ts": now })).await?;
    send_gzip(&mut peer, json!({ "ping": now })).await?;
    rule(peer.json().await? == json!({ "pong": now }), "a wrong pong")?;
    let part = Part::next(&log)?;
    let trades = part.pick(json!([trade(2), trade(1)]), json!([trade(3)]));
    send_gzip(&mut peer, json!({ "ch": TOPIC, "ts": now, "tick": { "id": 1, "ts": now, "data": trades } })).await?;
    part.finish(peer, []).await
}
