//! The `mqtt` source: a persistent session with QoS 1, whose messages are acknowledged after their commit. With
//! QoS 0, there is no session and nothing is acknowledged.

mod lost_session;
pub mod packets;
mod reader;

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
    time::Duration,
};

use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{MqttSource, MqttVersion},
};
use tenure_net::transcript::{Transmission, report};
use tokio::time::{Instant, timeout_at};

use self::{
    lost_session::LostSession,
    packets::{ConnectRequest, MqttCodec, MqttPacket},
    reader::MqttReader,
};
use crate::{
    broker::{BrokerOpening, BrokerSource, failed, random_name},
    broker_rules::mqtt::MqttSubscription,
    broker_socket::BrokerSocket,
};

/// The longest silence that the broker should accept from Tenure, unless it demands another value.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

/// Connects, and subscribes to the flow's topics.
pub(crate) async fn open(mut opening: BrokerOpening) -> Result<Box<dyn BrokerSource>, Reason> {
    let source: &MqttSource = opening.settings();
    let deadline = Instant::now() + opening.timeout * 9 / 10;
    let (client_id, session_ttl) = match opening.is_preview {
        // Every broker accepts an ID of up to 23 letters and digits.
        true => (format!("tenure{}", random_name()?), None),
        false => (source.client_id(&opening.spec.id), source.session_ttl()),
    };
    if opening.is_preview
        && source.topics.items().iter().any(|it| it.starts_with("$share/") || it.starts_with("$queue/"))
    {
        return Err(failed(
            "a shared subscription would take messages from its group; try the topic without its prefix",
        ));
    }
    let (connection, is_present) = MqttConnection::open(&opening, &client_id, session_ttl).await?;
    match MqttSubscription::resume(source, &client_id, opening.position.as_deref(), is_present) {
        Ok(subscription) => {
            let reader = MqttReader::subscribe(connection, subscription, source.start).await?;
            opening.call.received_data();
            Ok(Box::new(reader))
        }
        Err(loss) => {
            // Connecting has created a new session, which would hide the loss from the next holder. Delete that session
            // until the loss is committed. If that fails, the loss must still be reported.
            let cleanup = async {
                connection.close().await;
                if !is_present && let Ok((clean, _)) = MqttConnection::open(&opening, &client_id, None).await {
                    clean.close().await;
                }
            };
            let _may_time_out = timeout_at(deadline, cleanup).await;
            Ok(Box::new(LostSession::new(loss, opening)))
        }
    }
}

/// A connection that the broker has accepted.
struct MqttConnection {
    socket: BrokerSocket,
    codec: MqttCodec,
    keepalive: Duration,
}

impl MqttConnection {
    /// Logs in, and returns whether the broker had a session. Without `session_ttl`, the broker deletes any session of
    /// this client, and keeps none.
    async fn open(
        opening: &BrokerOpening,
        client_id: &str,
        session_ttl: Option<Duration>,
    ) -> Result<(Self, bool), Reason> {
        let source: &MqttSource = opening.settings();
        let server = source.server().map_err(|error| failed(error.0))?;
        let mut socket = BrokerSocket::connect(&server.address, &opening.reach).await?;
        if server.is_tls {
            let files = [&source.tls_ca, &source.tls_cert, &source.tls_key];
            socket = socket.encrypt(opening, files).await?;
        }
        if let Some(url) = source.websocket_url() {
            socket.upgrade(opening, url, "mqtt").await?;
        }
        let codec = MqttCodec::new(source.version, opening.max_message_bytes()).with_qos(source.qos);
        let login = source.user.clone().zip(Some(opening.secret(source.password.as_ref())?.unwrap_or_default()));
        let request = ConnectRequest { client_id, login, session_ttl, keepalive: KEEPALIVE_INTERVAL };
        socket.send(&codec.connect(request).map_err(failed)?);
        report(Transmission::Sent(&format!("CONNECT as client {client_id}")));

        let mut connection = MqttConnection { socket, codec, keepalive: KEEPALIVE_INTERVAL };
        let response = poll_fn(|cx| connection.poll_packet(cx)).await.map_err(|Reason { code, detail, .. }| {
            let tls = if server.is_tls { "a client certificate (tls_cert)" } else { "TLS (mqtts://)" };
            let version = if source.version == MqttVersion::V5 { " or `version: 3.1.1`" } else { "" };
            Reason::new(
                code,
                format!("{detail}; the login got no response, so check whether the broker needs {tls}{version}"),
            )
        });
        match response.inspect_err(|_| opening.call.was_closed())? {
            MqttPacket::Accepted { is_session_present, keepalive } => {
                connection.keepalive = keepalive.filter(|it| !it.is_zero()).unwrap_or(KEEPALIVE_INTERVAL);
                Ok((connection, is_session_present))
            }
            MqttPacket::Refused(why) => Err(failed(format!("{} refused the connection: {why}", server.address))),
            _ => Err(failed(format!("{} sent another packet before it accepted the connection", server.address))),
        }
    }

    fn poll_packet(&mut self, cx: &mut Context<'_>) -> Poll<Result<MqttPacket, Reason>> {
        loop {
            let (decoded, address) = (self.codec.decode(&mut self.socket.input), &self.socket.address);
            match decoded.map_err(|error| failed(format!("{address} sent an invalid MQTT packet: {error}")))? {
                Some(MqttPacket::Disconnected(why)) => {
                    return Poll::Ready(Err(
                        Reason::new(Code::SourceClosed, format!("{address} disconnected: {why}")).announced()
                    ));
                }
                Some(packet) => return Poll::Ready(Ok(packet)),
                None => ready!(self.socket.poll_fill(cx))?,
            }
        }
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.socket.poll_close(cx, &packets::disconnect(), false)
    }

    async fn close(mut self) {
        poll_fn(|cx| self.poll_close(cx)).await;
    }
}
