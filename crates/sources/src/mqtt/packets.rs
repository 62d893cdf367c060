//! Gives the two versions of MQTT one interface, on top of the packet codecs of `rumqttc`. It does no I/O.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rumqttc::{
    mqttbytes::{self, PacketType, v4},
    v5::mqttbytes::{QoS, v5},
};
use tenure_codec::decoder::{BrokerFacts, HeaderVisitor, MessageMetadata};
use tenure_document::flow::spec::{BrokerStart, MqttQos, MqttVersion};

use crate::broker_data::InvalidBrokerData;

/// The number of unacknowledged messages that a version 5 broker may send. Several batches fit, so that reading and
/// committing overlap.
const RECEIVE_MAXIMUM: u16 = 16_384;
/// The room for a message's topic and properties, and the maximum size of any other packet, in bytes.
const MAX_HEAD_BYTES: usize = 256 * 1024;
/// Maximum number of topic filters in a `SUBSCRIBE` or `UNSUBSCRIBE` packet. AWS IoT Core disconnects a client that
/// sends more.
pub(super) const MAX_FILTERS_PER_PACKET: usize = 8;
const WRONG_LOGIN: &str =
    "the user name or password is wrong, or the client is not authorised; check `user` and `password`";
const WRONG_CLIENT_ID: &str = "the client ID is not allowed; set `client_id`";
const WRONG_VERSION: &str = "the broker does not support this version of MQTT; set `version` to the other one";
const ONLY_QOS_0: &str = "it grants only QoS 0, with which messages would be lost; to accept that, set `qos: 0`";

/// Why the broker has not granted the subscription to a topic filter.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct SubscriptionRefusal(String);

/// A packet from the broker.
#[derive(Debug, PartialEq)]
pub enum MqttPacket {
    /// The broker has accepted the connection.
    Accepted {
        /// Whether the broker had a session for the client.
        is_session_present: bool,
        /// The keepalive interval that the broker demands, if any.
        keepalive: Option<Duration>,
    },
    /// The broker has refused the connection, for this reason.
    Refused(String),
    /// The ID of a `SUBSCRIBE` packet, and the result for each of its topic filters.
    Subscribed(u16, Vec<Result<(), SubscriptionRefusal>>),
    /// The response to the removal of topic filters.
    Unsubscribed,
    /// A published message.
    Message(MqttMessage),
    /// The response to a ping.
    Pong,
    /// The broker is closing the connection, for this reason.
    Disconnected(String),
}

/// A published message.
#[derive(Debug, PartialEq)]
pub struct MqttMessage {
    pub(super) topic: String,
    /// The payload, or its start if it is too long.
    pub(super) payload: Bytes,
    /// The full length of the payload.
    pub(super) length: usize,
    /// The ID to acknowledge, unless the message has QoS 0.
    pub(super) packet_id: Option<u16>,
    pub(super) is_retained: bool,
    properties: Vec<(String, String)>,
}

impl MessageMetadata for MqttMessage {
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>) {
        self.properties.iter().for_each(|(name, value)| visit(name.as_bytes(), Some(value.as_bytes())));
    }

    fn facts(&self) -> BrokerFacts<'_> {
        BrokerFacts { topic: Some((&self.topic, '/')), ..BrokerFacts::default() }
    }
}

pub(super) struct ConnectRequest<'a> {
    pub(super) client_id: &'a str,
    /// The user name and the password.
    pub(super) login: Option<(String, String)>,
    /// `None` requests a clean session that ends with the connection.
    pub(super) session_ttl: Option<Duration>,
    pub(super) keepalive: Duration,
}

/// Encodes and decodes the packets of one connection.
pub struct MqttCodec {
    version: MqttVersion,
    qos: MqttQos,
    /// The size of the largest payload that must be received completely.
    pub(super) limit: usize,
    /// The number of bytes that are left of an oversized message.
    skipping: usize,
}

impl MqttCodec {
    /// Creates a codec that keeps only the start of a message which is much longer than `limit` bytes.
    pub fn new(version: MqttVersion, limit: usize) -> MqttCodec {
        MqttCodec { version, qos: MqttQos::default(), limit, skipping: 0 }
    }

    pub(super) fn with_qos(self, qos: MqttQos) -> MqttCodec {
        MqttCodec { qos, ..self }
    }

    pub(super) fn connect(&self, request: ConnectRequest<'_>) -> Result<BytesMut, String> {
        let ConnectRequest { client_id, login, session_ttl, keepalive } = request;
        if login.as_ref().is_some_and(|(_, password)| password.len() > usize::from(u16::MAX)) {
            return Err(format!("the password is longer than MQTT's limit of {} bytes", u16::MAX));
        }
        let (mut out, keep_alive, is_clean) = (BytesMut::new(), keepalive.as_secs() as u16, session_ttl.is_none());
        match self.version {
            MqttVersion::V311 => {
                let login = login.map(|(user, password)| v4::Login::new(user, password));
                let packet = v4::Connect { keep_alive, clean_session: is_clean, login, ..v4::Connect::new(client_id) };
                packet.write(&mut out).map_err(text)?;
            }
            MqttVersion::V5 => {
                // A maximum packet size would make the broker drop larger messages without reporting it.
                let properties = Some(v5::ConnectProperties {
                    session_expiry_interval: session_ttl.map(|ttl| ttl.as_secs().try_into().unwrap_or(u32::MAX)),
                    receive_maximum: Some(RECEIVE_MAXIMUM),
                    ..v5::ConnectProperties::new()
                });
                let login = login.map(|(user, password)| v5::Login::new(user, password));
                let packet = v5::Connect { keep_alive, client_id: client_id.into(), clean_start: is_clean, properties };
                packet.write(&None, &login, &mut out).map_err(text)?;
            }
        }
        Ok(out)
    }

    pub(super) fn subscribe(&self, pkid: u16, filters: &[String], start: BrokerStart) -> Result<BytesMut, String> {
        let mut out = BytesMut::new();
        let (qos_311, qos_5) = match self.qos {
            MqttQos::AtMostOnce => (mqttbytes::QoS::AtMostOnce, QoS::AtMostOnce),
            MqttQos::AtLeastOnce => (mqttbytes::QoS::AtLeastOnce, QoS::AtLeastOnce),
        };
        match self.version {
            MqttVersion::V311 => {
                let filter = |path: &String| v4::SubscribeFilter::new(path.clone(), qos_311);
                v4::Subscribe { pkid, filters: filters.iter().map(filter).collect() }.write(&mut out).map_err(text)?;
            }
            MqttVersion::V5 => {
                let filter = |path| v5::Filter {
                    retain_forward_rule: match start {
                        BrokerStart::Earliest => v5::RetainForwardRule::OnNewSubscribe,
                        BrokerStart::Latest => v5::RetainForwardRule::Never,
                    },
                    ..v5::Filter::new(path, qos_5)
                };
                let filters = filters.iter().map(filter).collect();
                v5::Subscribe { pkid, filters, properties: None }.write(&mut out).map_err(text)?;
            }
        }
        Ok(out)
    }

    pub(super) fn unsubscribe(&self, pkid: u16, filters: Vec<String>) -> Result<BytesMut, String> {
        let mut out = BytesMut::new();
        match self.version {
            MqttVersion::V311 => v4::Unsubscribe { pkid, topics: filters }.write(&mut out).map_err(text)?,
            MqttVersion::V5 => v5::Unsubscribe { pkid, filters, properties: None }.write(&mut out).map_err(text)?,
        };
        Ok(out)
    }

    /// Removes the next packet from `input`. Returns `None` if more input is needed.
    ///
    /// # Errors
    /// Describes an invalid or unexpected packet. The connection must then be closed.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<MqttPacket>, InvalidBrokerData> {
        let skipped = self.skipping.min(input.len());
        input.advance(skipped);
        self.skipping -= skipped;
        // With a limit of 0, the library reports a packet's length as soon as it has the fixed header.
        let remaining = match mqttbytes::check(input.iter(), 0) {
            Ok(_) => 0,
            Err(mqttbytes::Error::PayloadSizeLimitExceeded(remaining)) => remaining,
            Err(mqttbytes::Error::InsufficientBytes(_)) => return Ok(None),
            Err(error) => return Err(invalid(error)),
        };
        let length_bytes = 1 + input[1..].iter().take_while(|byte| **byte >= 0x80).count();
        let header = mqttbytes::FixedHeader::new(input[0], length_bytes, remaining);
        let header_5 = v5::FixedHeader::new(input[0], length_bytes, remaining);
        let (kind, length) = (header.packet_type().map_err(invalid)?, header.frame_length());
        if kind != PacketType::Publish && length > MAX_HEAD_BYTES {
            return Err(InvalidBrokerData(format!("a {kind:?} packet has {length} bytes")));
        }
        let kept = length.min(self.limit + MAX_HEAD_BYTES);
        if input.len() < kept {
            return Ok(None);
        }
        self.skipping = length - kept;
        let frame = input.split_to(kept).freeze();
        Ok(Some(match (kind, self.version) {
            (PacketType::Publish, MqttVersion::V5) => {
                let it = v5::Publish::read(header_5, frame).map_err(invalid)?;
                let topic = String::from_utf8_lossy(&it.topic).into_owned();
                let properties = it.properties.map(|all| all.user_properties).unwrap_or_default();
                self.message(topic, it.payload, packet_id(it.qos as u8, it.pkid)?, it.retain, properties)
            }
            (PacketType::Publish, MqttVersion::V311) => {
                let it = v4::Publish::read(header, frame).map_err(invalid)?;
                self.message(it.topic, it.payload, packet_id(it.qos as u8, it.pkid)?, it.retain, Vec::new())
            }
            (PacketType::ConnAck, MqttVersion::V5) if remaining > 2 => {
                accepted_5(v5::ConnAck::read(header_5, frame).map_err(invalid)?)
            }
            // A broker that lacks version 5 refuses it in the format of 3.1.1.
            (PacketType::ConnAck, _) => accepted_311(&v4::ConnAck::read(header, frame).map_err(invalid)?),
            (PacketType::SubAck, MqttVersion::V5) => {
                let it = v5::SubAck::read(header_5, frame).map_err(invalid)?;
                MqttPacket::Subscribed(
                    it.pkid,
                    it.return_codes.into_iter().map(|code| subscribed_5(code, self.qos)).collect(),
                )
            }
            (PacketType::SubAck, MqttVersion::V311) => {
                let it = v4::SubAck::read(header, frame).map_err(invalid)?;
                MqttPacket::Subscribed(
                    it.pkid,
                    it.return_codes.into_iter().map(|code| subscribed_311(code, self.qos)).collect(),
                )
            }
            (PacketType::UnsubAck, _) => MqttPacket::Unsubscribed,
            (PacketType::PingResp, _) => MqttPacket::Pong,
            // The library cannot read this packet in its usual form, which has a reason code but no properties.
            (PacketType::Disconnect, _) => {
                let code = frame.get(1 + length_bytes).copied().unwrap_or(0);
                MqttPacket::Disconnected(format!("{:?}", v5::DisconnectReasonCode::try_from(code).map_err(invalid)?))
            }
            (other, _) => return Err(InvalidBrokerData(format!("a subscriber does not expect a {other:?} packet"))),
        }))
    }

    fn message(
        &self,
        topic: String,
        payload: Bytes,
        packet_id: Option<u16>,
        is_retained: bool,
        properties: Vec<(String, String)>,
    ) -> MqttPacket {
        let length = payload.len() + self.skipping;
        MqttPacket::Message(MqttMessage { topic, payload, length, packet_id, is_retained, properties })
    }
}

/// Divides topic filters among packets. Returns the ID and the filters of each packet.
pub(super) fn divide(filters: &[String]) -> impl Iterator<Item = (u16, &[String])> {
    (1..=u16::MAX).zip(filters.chunks(MAX_FILTERS_PER_PACKET))
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

fn invalid(error: impl ToString) -> InvalidBrokerData {
    InvalidBrokerData(error.to_string())
}

fn packet_id(qos: u8, id: u16) -> Result<Option<u16>, InvalidBrokerData> {
    match qos {
        0 => Ok(None),
        1 => Ok(Some(id)),
        _ => Err(InvalidBrokerData(
            "a message has QoS 2, so another program has created this session; set another `client_id`".into(),
        )),
    }
}

fn accepted_5(response: v5::ConnAck) -> MqttPacket {
    use v5::ConnectReturnCode as Outcome;
    let (keepalive, remark) = response.properties.map_or((None, None), |it| (it.server_keep_alive, it.reason_string));
    let keepalive = keepalive.map(|seconds| Duration::from_secs(seconds.into()));
    let why = match response.code {
        Outcome::Success => return MqttPacket::Accepted { is_session_present: response.session_present, keepalive },
        Outcome::BadUserNamePassword | Outcome::NotAuthorized => WRONG_LOGIN.into(),
        Outcome::ClientIdentifierNotValid => WRONG_CLIENT_ID.into(),
        Outcome::UnsupportedProtocolVersion => WRONG_VERSION.into(),
        other => format!("{other:?}"),
    };
    MqttPacket::Refused(why + &remark.map(|remark| format!(" ({remark:.200})")).unwrap_or_default())
}

fn accepted_311(response: &v4::ConnAck) -> MqttPacket {
    use v4::ConnectReturnCode as Outcome;
    let why = match response.code {
        Outcome::Success => {
            return MqttPacket::Accepted { is_session_present: response.session_present, keepalive: None };
        }
        Outcome::BadUserNamePassword | Outcome::NotAuthorized => WRONG_LOGIN,
        Outcome::BadClientId => WRONG_CLIENT_ID,
        Outcome::RefusedProtocolVersion => WRONG_VERSION,
        Outcome::ServiceUnavailable => "the service is unavailable",
    };
    MqttPacket::Refused(why.into())
}

fn subscribed_5(code: v5::SubscribeReasonCode, wanted: MqttQos) -> Result<(), SubscriptionRefusal> {
    match code {
        v5::SubscribeReasonCode::Success(QoS::AtMostOnce) if wanted == MqttQos::AtLeastOnce => {
            Err(SubscriptionRefusal(ONLY_QOS_0.into()))
        }
        v5::SubscribeReasonCode::Success(_) => Ok(()),
        other => Err(SubscriptionRefusal(format!("{other:?}"))),
    }
}

fn subscribed_311(code: v4::SubscribeReasonCode, wanted: MqttQos) -> Result<(), SubscriptionRefusal> {
    match code {
        v4::SubscribeReasonCode::Success(mqttbytes::QoS::AtMostOnce) if wanted == MqttQos::AtLeastOnce => {
            Err(SubscriptionRefusal(ONLY_QOS_0.into()))
        }
        v4::SubscribeReasonCode::Success(_) => Ok(()),
        v4::SubscribeReasonCode::Failure => Err(SubscriptionRefusal("check that the user may subscribe to it".into())),
    }
}

/// Encodes packets that have a fixed size, and the same form in both versions.
fn encode(packets: impl IntoIterator<Item = v4::Packet>) -> BytesMut {
    let mut out = BytesMut::new();
    for packet in packets {
        packet.write(&mut out, usize::MAX).expect("a packet of a fixed size can always be encoded");
    }
    out
}

pub(super) fn acknowledgements(ids: impl Iterator<Item = u16>) -> BytesMut {
    encode(ids.map(|id| v4::Packet::PubAck(v4::PubAck::new(id))))
}

pub(super) fn ping() -> BytesMut {
    encode([v4::Packet::PingReq])
}

pub(super) fn disconnect() -> BytesMut {
    encode([v4::Packet::Disconnect])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_by_the_broker_is_reported_with_its_cause() {
        for (bytes, expected) in [
            (&b"\x20\x02\x00\x01"[..], "set `version`"),
            (b"\x20\x03\x00\x85\x00", "set `client_id`"),
            (b"\x90\x04\x00\x01\x00\x87", "NotAuthorized"),
            (b"\x90\x04\x00\x01\x00\x00", "only QoS 0"),
            (b"\xe0\x01\x8e", "SessionTakenOver"),
        ] {
            let packet = MqttCodec::new(MqttVersion::V5, 100).decode(&mut bytes.into()).unwrap();
            assert!(format!("{packet:?}").contains(expected), "{packet:?}");
        }
    }
}
