//! Mocks of five real feeds that enforce the feeds' published rules. Where a feed has a time limit, its mock waits
//! for the required message, so that a client that never sends it cannot read all records.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{SinkExt, StreamExt};
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::WebPkiClientVerifier,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::tungstenite::Message;

use super::host::{Disconnect, Peer, UpstreamLog, rule};
use crate::support::cluster::TIMEOUT;

/// Number of records in each feed.
pub(crate) const RECORDS: u64 = 200;
/// The value of every secret in the example documents.
pub(crate) const SECRET: &str = "a \"quoted\" secret";
/// Number of records after which some of the mock feeds close a connection.
const RECORDS_PER_CONNECTION: u64 = 60;
const SEND_INTERVAL: Duration = Duration::from_millis(5);

/// A mock of Deribit. Raw trades require a login, and a client that does not respond to a test request is disconnected.
pub(crate) async fn deribit(stream: TcpStream, log: Arc<UpstreamLog>) -> Result<(), Disconnect> {
    let mut peer = Peer::accept(stream, "/ws/api/v2").await?;
    let mut expect_request = async |method: &str, result: Value| -> Result<Value, Disconnect> {
        let request = peer.json().await?;
        rule(request["method"] == method && request["jsonrpc"] == "2.0", format!("{request} instead of {method}"))?;
        peer.send_json(json!({ "jsonrpc": "2.0", "id": request["id"], "result": result, "usIn": 1, "usOut": 2 }))
            .await?;
        Ok(request["params"].clone())
    };
    let login =
        expect_request("public/auth", json!({ "access_token": "t", "expires_in": 900, "scope": "connection" })).await?;
    rule(login["client_id"] == SECRET && login["client_secret"] == SECRET, "a wrong login")?;
    expect_request("public/set_heartbeat", json!("ok")).await?;
    let channel = json!(["trades.BTC-PERPETUAL.raw"]);
    rule(expect_request("private/subscribe", channel.clone()).await?["channels"] == channel, "another channel")?;
    for visit in 1.. {
        let trade = |seq| {
            json!({ "trade_seq": seq, "trade_id": format!("t{seq}"), "price": 64000.5, "amount": 10.0,
                    "direction": "buy", "instrument_name": "BTC-PERPETUAL" })
        };
        let trades: Vec<Value> = (0..3).map_while(|_| log.next(RECORDS)).map(trade).collect();
        if trades.is_empty() {
            return peer.stay().await;
        }
        let params = json!({ "channel": "trades.BTC-PERPETUAL.raw", "data": trades });
        peer.send_json(json!({ "jsonrpc": "2.0", "method": "subscription", "params": params })).await?;
        if visit % 5 == 0 {
            peer.send_json(json!({ "jsonrpc": "2.0", "method": "heartbeat", "params": { "type": "heartbeat" } }))
                .await?;
            peer.send_json(json!({ "jsonrpc": "2.0", "method": "heartbeat", "params": { "type": "test_request" } }))
                .await?;
            let response = peer.json().await?;
            rule(response["method"] == "public/test", format!("{response} instead of public/test"))?;
            peer.send_json(json!({ "jsonrpc": "2.0", "id": response["id"], "result": { "version": "1.2.26" } }))
                .await?;
        }
        if visit * 3 >= RECORDS_PER_CONNECTION {
            return peer.leave().await;
        }
        sleep(SEND_INTERVAL).await;
    }
    Ok(())
}

/// A mock of Upbit, which requires keepalives. The mock serves the next records only after it has received one.
pub(crate) async fn upbit(stream: TcpStream, log: Arc<UpstreamLog>) -> Result<(), Disconnect> {
    let mut peer = Peer::accept(stream, "/websocket/v1").await?;
    let request = peer.json().await?;
    rule(
        request[0]["ticket"].is_string() && request[1]["codes"] == json!(["SGD-BTC"]),
        format!("requested {request}"),
    )?;
    loop {
        match peer.0.next().await {
            Some(Ok(Message::Text(text))) => {
                rule(text.as_str() == "PING", format!("sent {text}"))?;
                break peer.send_json(json!({ "status": "UP" })).await?;
            }
            Some(Ok(Message::Ping(_))) => break,
            Some(Ok(_)) => (),
            _ => return Ok(()),
        }
    }
    for _ in 0..RECORDS_PER_CONNECTION {
        let Some(id) = log.next(RECORDS) else { return peer.stay().await };
        let trade = json!({ "type": "trade", "code": "SGD-BTC", "trade_price": 81000.0, "trade_volume": 0.25,
                            "ask_bid": "ASK", "sequential_id": id, "stream_type": "REALTIME" });
        peer.0.send(Message::binary(trade.to_string())).await?;
    }
    peer.leave().await
}

/// A mock of Massive. Every message is a JSON array, and only one connection per API key is allowed.
pub(crate) async fn massive(stream: TcpStream, log: Arc<UpstreamLog>) -> Result<(), Disconnect> {
    rule(log.readers.load(Ordering::Relaxed) <= 1, "a second connection")?;
    let mut peer = Peer::accept(stream, "/stocks").await?;
    let status = |status, message| json!([{ "ev": "status", "status": status, "message": message }]);
    peer.send_json(status("connected", "Connected Successfully")).await?;
    rule(peer.json().await? == json!({ "action": "auth", "params": SECRET }), "a wrong login")?;
    peer.send_json(status("auth_success", "authenticated")).await?;
    rule(peer.json().await? == json!({ "action": "subscribe", "params": "T.MSFT" }), "another subscription")?;
    peer.send_json(status("success", "subscribed to: T.MSFT")).await?;
    let mut left = RECORDS_PER_CONNECTION;
    for many in (1..6).cycle() {
        let trade =
            |seq| json!({ "ev": "T", "sym": "MSFT", "x": 4, "p": 114.125, "s": 100, "t": 1536036818784_u64, "q": seq });
        let trades: Vec<Value> = (0..many).map_while(|_| log.next(RECORDS)).map(trade).collect();
        left = left.saturating_sub(many);
        match trades.is_empty() {
            true => return peer.stay().await,
            false => peer.send_json(Value::Array(trades)).await?,
        }
        if left == 0 {
            return peer.leave().await;
        }
        sleep(SEND_INTERVAL).await;
    }
    Ok(())
}

/// A mock of Binance. The real feed pings every 20 seconds and requires a pong within a minute. It limits the client's
/// other messages. It also closes every connection after 24 hours, which the mock does after 60 records.
pub(crate) async fn binance(stream: TcpStream, log: Arc<UpstreamLog>) -> Result<(), Disconnect> {
    rule(log.connections.load(Ordering::Relaxed) <= 300, "300 connections within five minutes")?;
    let mut peer = Peer::accept(stream, "/ws/btcusdt@trade").await?;
    for _ in 0..RECORDS_PER_CONNECTION {
        peer.0.send(Message::Ping("1735000000000".into())).await?;
        match timeout(TIMEOUT, peer.0.next()).await {
            Ok(Some(Ok(Message::Pong(payload)))) => {
                rule(payload == "1735000000000".as_bytes(), "a pong for another ping")?
            }
            Ok(Some(Ok(Message::Close(_))) | Some(Err(_)) | None) => return Ok(()),
            Ok(Some(Ok(other))) => return Err(Disconnect::Rule(format!("sent {other:?}"))),
            Err(_) => return Err(Disconnect::Rule("no pong".to_owned())),
        }
        let Some(id) = log.next(RECORDS) else { return peer.stay().await };
        peer.send_json(
            json!({ "e": "trade", "E": 1, "s": "BTCUSDT", "t": id, "p": "64000.01", "q": "0.00100000", "m": true }),
        )
        .await?;
    }
    peer.leave().await
}

/// A mock of Betfair, which sends lines of JSON over TLS and requires a client certificate and a login.
pub(crate) async fn betfair(acceptor: TlsAcceptor, stream: TcpStream, log: Arc<UpstreamLog>) -> Result<(), Disconnect> {
    let stream = acceptor.accept(stream).await.map_err(|error| Disconnect::Rule(format!("TLS: {error}")))?;
    let mut stream = BufReader::new(stream);
    let line = |value: Value| format!("{value}\r\n");
    let success =
        |id: &Value| line(json!({ "op": "status", "id": id, "statusCode": "SUCCESS", "connectionClosed": false }));
    stream.write_all(line(json!({ "op": "connection", "connectionId": "002-1" })).as_bytes()).await?;
    let login = read_request(&mut stream).await?;
    let is_right = login["op"] == "authentication" && login["appKey"] == SECRET && login["session"] == SECRET;
    rule(is_right, "a wrong login")?;
    stream.write_all(success(&login["id"]).as_bytes()).await?;
    let wanted = read_request(&mut stream).await?;
    rule(wanted["op"] == "marketSubscription" && wanted["marketFilter"].is_object(), format!("requested {wanted}"))?;
    stream.write_all(success(&wanted["id"]).as_bytes()).await?;
    for number in 1..=RECORDS_PER_CONNECTION {
        let Some(id) = log.next(RECORDS) else { break };
        let markets = json!([{ "id": "1.2", "rc": [{ "id": 7, "ltp": 4.7 }] }]);
        let mut change = json!({ "op": "mcm", "id": 2, "clk": "AAA", "pt": id, "mc": markets });
        if number == 1 {
            change["ct"] = json!("SUB_IMAGE");
        }
        let heartbeat = json!({ "op": "mcm", "id": 2, "clk": "AAA", "pt": 0, "ct": "HEARTBEAT" });
        stream.write_all((line(change) + &line(heartbeat)).as_bytes()).await?;
        stream.flush().await?;
        sleep(SEND_INTERVAL).await;
    }
    if log.sent() == RECORDS {
        let _gone = stream.read_line(&mut String::new()).await;
    }
    Ok(stream.shutdown().await?)
}

/// Reads the client's next line of JSON, which must end in CRLF.
async fn read_request(stream: &mut (impl AsyncBufReadExt + AsyncRead + Unpin)) -> Result<Value, Disconnect> {
    let mut line = String::new();
    let read = timeout(TIMEOUT, stream.read_line(&mut line)).await;
    read.map_err(|_| Disconnect::Rule("sent nothing in time".to_owned()))??;
    rule(line.ends_with("\r\n"), format!("{line:?} does not end in CRLF"))?;
    serde_json::from_str(&line).map_err(|error| Disconnect::Rule(format!("sent {line}: {error}")))
}

/// Returns a TLS acceptor that requires client certificates, the CA certificate in PEM, and a client certificate with
/// its key in PEM.
pub(crate) fn with_certificates() -> (TlsAcceptor, String, String) {
    let mut authority = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().expect("a key");
    let authority = rcgen::CertifiedIssuer::self_signed(authority, key).expect("an authority");
    let issue = |name: &str| {
        let key = rcgen::KeyPair::generate().expect("a key");
        let params = rcgen::CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        (params.signed_by(&key, &authority).expect("a certificate"), key)
    };
    let ((server, server_key), (client, client_key)) = (issue("localhost"), issue("client"));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(authority.der().to_vec())).expect("an authority");
    let provider = Arc::new(tenure_system::tls::provider());
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_client_cert_verifier(clients.expect("a verifier"))
        .with_single_cert(
            vec![server.der().clone()],
            PrivateKeyDer::try_from(server_key.serialize_der()).expect("a key"),
        );
    let acceptor = TlsAcceptor::from(Arc::new(config.expect("a server")));
    (acceptor, authority.pem(), client.pem() + &client_key.serialize_pem())
}
