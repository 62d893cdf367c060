//! Mocks of feeds that report the positions of aircraft, ships and radio stations.

use std::sync::Arc;

use futures_util::SinkExt;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;

use super::{
    super::host::{Disconnect, Peer, UpstreamLog, rule},
    START_SECONDS, Served, secret,
    sessions::{LinePeer, Part, next_message, tls_acceptor},
};

/// FlightAware Firehose. The command starts with either `live` or `pitr`, and `pitr` repeats the given second.
pub(super) async fn flightaware(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let time = |n: u64| (START_SECONDS + n).to_string();
    let position = |n: u64, ident: &str| {
        json!({ "pitr": time(n + 5), "type": "position", "ident": ident, "clock": time(n), "lat": "60.19392",
                "lon": "-1.29556", "alt": "12500", "gs": "284" })
    };
    let stream = tls_acceptor().accept(stream).await.map_err(|error| Disconnect::Rule(format!("TLS: {error}")))?;
    let mut peer = LinePeer::new(stream);
    let (command, part) = (peer.line().await?, Part::next(&log)?);
    let range = part.pick("live".to_owned(), format!("pitr {}", time(6)));
    let login = format!("username {} password {}", secret("FLIGHTAWARE_USER"), secret("FLIGHTAWARE_KEY"));
    rule(command == format!("{range} {login} events \"position\" keepalive 60\n"), format!("sent {command:?}"))?;
    let keepalive = json!({ "type": "keepalive", "serverTime": time(9), "pitr": time(6) });
    let first = vec![position(0, "TNR1"), position(0, "TNR2"), position(1, "TNR1")];
    let second = vec![position(1, "TNR1"), position(1, "TNR2"), keepalive, position(2, "TNR1")];
    peer.finish(part, part.pick(first, second).iter().map(|message| format!("{message}\n")).collect::<String>()).await
}

/// An ADS-B receiver's port 30003. Lines other than `MSG` have fewer fields, and an empty line is a heartbeat.
pub(super) async fn sbs1(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let part = Part::next(&log)?;
    let first = "AIR,,1,1,47A0B1,1,2026/03/14,09:26:52.900,2026/03/14,09:26:52.950\r\n\
        MSG,1,1,1,47A0B1,1,2026/03/14,09:26:53.001,2026/03/14,09:26:53.050,TNR1234A,,,,,,,,,,,0\r\n\
        MSG,3,1,1,47A0B1,1,2026/03/14,09:26:53.520,2026/03/14,09:26:53.550,,12500,,,60.19392,-1.29556,,,0,0,0,0\r\n";
    let second = "\r\n\
        MSG,4,1,1,47A0B1,1,2026/03/14,23:59:59.999,2026/03/15,00:00:00.020,,,284.5,91.2,,,-640,,,,,0\r\n\
        MSG,6,1,1,000E10,1,2026/03/15,00:00:00.000,2026/03/15,00:00:00.030,,,,,,,,0421,0,0,0,-1\r\n";
    LinePeer::new(stream).finish(part, part.pick(first, second)).await
}

/// aisstream.io. The client must subscribe within three seconds. The JSON arrives in binary messages, and its times
/// have up to nine decimal places.
pub(super) async fn aisstream(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let mut peer = Peer::accept(stream, "/v0/stream").await?;
    let request: Value = serde_json::from_slice(&next_message(&mut peer, 30).await?.into_data()).unwrap_or_default();
    rule(request["APIKey"] == secret("AISSTREAM_KEY"), "a wrong key")?;
    rule(request["BoundingBoxes"][0][1][1].is_number(), "a malformed bounding box")?;
    let part = Part::next(&log)?;
    let time = part.pick("2026-03-14 09:26:53.318353117 +0000 UTC", "2026-03-14 09:26:54 +0000 UTC");
    let report = json!({
        "MessageType": "PositionReport",
        "MetaData": { "MMSI": 257_000_001, "ShipName": "LAMPLIGHTER", "time_utc": time },
        "Message": { "PositionReport": { "Latitude": 58.970_125, "Longitude": 5.731_5, "Sog": part.pick(11.3, 0.0) } },
    });
    peer.0.send(Message::binary(report.to_string())).await?;
    part.finish(peer, []).await
}

/// The Norwegian Coastal Administration's AIS feed: NMEA sentences, usually after a tag block.
pub(super) async fn norwegian_ais(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let checked = |text: &str| format!("{text}*{:02X}", text.bytes().fold(0, |sum, byte| sum ^ byte));
    let line = |tags: &str, sentence: &str| format!("\\{}\\!{}\r\n", checked(tags), checked(sentence));
    let part = Part::next(&log)?;
    let first = [
        line(&format!("s:2573001,c:{START_SECONDS}"), "BSVDM,1,1,,A,13m62@@P1TPH25PRWTp3Q2lt0000,0"),
        format!("!{}\r\n", checked("BSVDM,1,1,,B,B3m62@@00H6@PH8ar>0pHe`00000,0")),
    ];
    let second = [
        line(
            &format!("g:1-2-17,c:{},s:2573002", START_SECONDS + 1),
            "BSVDM,2,1,7,B,53m62@@000000000000h4m0hTLQ@E8000000,0",
        ),
        line("g:2-2-17", "BSVDM,2,2,7,B,00000000000,2"),
    ];
    LinePeer::new(stream).finish(part, part.pick(first, second).concat()).await
}

/// An APRS-IS server. The login is one line that ends in CRLF. Comments start with `#`, and packets have any encoding.
pub(super) async fn aprs_is(stream: TcpStream, log: Arc<UpstreamLog>) -> Served {
    let (mut peer, callsign) = (LinePeer::new(stream), secret("APRS_CALLSIGN"));
    peer.send("# aprsc 2.1.19\r\n").await?;
    let login = peer.line().await?;
    let words: Vec<&str> = login.split(' ').collect();
    let is_valid = matches!(words[..], ["user", user, "pass", "-1", "vers", _, _, "filter", _] if user == callsign);
    rule(is_valid && login.ends_with("\r\n"), format!("sent {login:?}"))?;
    peer.send(format!("# logresp {callsign} unverified, server T2TEST\r\n")).await?;
    let part = Part::next(&log)?;
    let first: &[u8] = b"XX1AA-9>APRS,WIDE1-1,qAR,XX1GW:!5954.80N/01044.35E>P\xe5 vei, 3\xb0C\r\n\
        # aprsc 2.1.19 14 Mar 2026 09:26:53 GMT T2TEST 192.0.2.1:14580\r\n\
        XX2BB>APRS,TCPIP*,qAC,T2TEST::XX1AA-9  :meet at 10:30{1\r\n";
    let second: &[u8] = b"XX3CC>APRS,qAS,XX1GW:@140926z0807.05S\\00312.50W_090/004\r\n\
        XX4DD>APRS,qAR,XX1GW:=/0Ab1R2cd>  T\r\n";
    peer.finish(part, part.pick(first, second)).await
}
