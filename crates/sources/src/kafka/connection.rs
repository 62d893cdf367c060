//! Logs in to one Kafka broker, and sends it one request at a time.

use std::{future::poll_fn, ops::RangeInclusive, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use krafka::__private::{
    protocol::{
        ApiKey, ApiVersionRange, ApiVersionsResponse, RequestHeader, ResponseHeader, SaslAuthenticateRequest,
        SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse, VersionedDecode, VersionedEncode,
    },
    scram::{ScramClient, ScramMechanism},
};
use tenure_core::flow::{
    Reason,
    reason::Code,
    spec::{KafkaSasl, KafkaSource, SaslMechanism},
};
use tokio::time::timeout;

use super::MAX_BATCH_FACTOR;
use crate::{
    broker::{BrokerOpening, failed},
    broker_socket::BrokerSocket,
};

/// How long a broker may send nothing while a response is outstanding.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of the length that precedes each request and response.
const LENGTH_BYTES: usize = 4;

pub(super) struct KafkaConnection {
    socket: BrokerSocket,
    client_id: String,
    versions: Vec<ApiVersionRange>,
    correlation_id: i32,
    max_response_bytes: usize,
}

impl KafkaConnection {
    pub(super) async fn open(opening: &BrokerOpening, address: &str) -> Result<KafkaConnection, Reason> {
        let source: &KafkaSource = opening.settings();
        let mut socket = BrokerSocket::connect(address).await?;
        if source.tls {
            socket = socket.encrypt(opening, [&source.tls_ca, &source.tls_cert, &source.tls_key]).await?;
        }
        let mut connection = KafkaConnection {
            socket,
            client_id: format!("tenure-{}", opening.spec.id),
            versions: Vec::new(),
            correlation_id: 0,
            max_response_bytes: opening.max_message_bytes() * MAX_BATCH_FACTOR,
        };
        let need = if source.tls { "a client certificate (`tls_cert`)" } else { "`tls`" };
        let mut response = connection.exchange(ApiKey::ApiVersions, 0, &[]).await.map_err(|it| may_need(need, it))?;
        connection.versions =
            ApiVersionsResponse::decode_v0(&mut response).map_err(|it| connection.invalid(it))?.api_keys;
        if let Some(sasl) = &source.sasl {
            connection.log_in(sasl, opening.secrets.value(&sasl.password)?).await?;
        }
        Ok(connection)
    }

    pub(super) fn address(&self) -> &str {
        &self.socket.address
    }

    pub(super) fn invalid(&self, error: impl ToString) -> Reason {
        failed(format!("{} sent an invalid Kafka response: {:.300}", self.address(), error.to_string()))
    }

    /// Returns the highest of `versions` that the broker supports.
    pub(super) fn version(&self, api: ApiKey, versions: RangeInclusive<i16>) -> Option<i16> {
        let supported = self.versions.iter().find(|range| range.api_key == api)?;
        versions.rev().find(|version| (supported.min_version..=supported.max_version).contains(version))
    }

    /// Sends a request in the highest of `versions` that the broker supports.
    pub(super) async fn call<R: VersionedDecode>(
        &mut self,
        api: ApiKey,
        versions: RangeInclusive<i16>,
        request: &impl VersionedEncode,
    ) -> Result<R, Reason> {
        let version = self.version(api, versions).ok_or_else(|| {
            failed(format!(
                "{} supports no usable version of the {api:?} request; Tenure needs Kafka 1.0 or later",
                self.address()
            ))
        })?;
        let mut body = BytesMut::new();
        request.encode_versioned(version, &mut body).map_err(unencodable)?;
        R::decode_versioned(version, &mut self.exchange(api, version, &body).await?)
            .map_err(|error| self.invalid(error))
    }

    async fn exchange(&mut self, api: ApiKey, version: i16, body: &[u8]) -> Result<Bytes, Reason> {
        self.correlation_id = self.correlation_id.checked_add(1).unwrap_or(0);
        let mut head = Vec::new();
        RequestHeader::new(api, version, self.correlation_id)
            .with_client_id(&self.client_id)
            .encode(&mut head)
            .map_err(unencodable)?;
        self.socket.send(&[&((head.len() + body.len()) as u32).to_be_bytes(), &head[..], body].concat());

        self.fill(LENGTH_BYTES).await?;
        let length = self.socket.input.get_u32() as usize;
        if length > self.max_response_bytes {
            let remedy = if api == ApiKey::Fetch {
                "; if the topic has such large batches, raise the codec's `max_line`"
            } else {
                ""
            };
            return Err(
                self.invalid(format!("it has {length} bytes, and the limit is {}{remedy}", self.max_response_bytes))
            );
        }
        self.socket.input.reserve(length.saturating_sub(self.socket.input.len()));
        self.fill(length).await?;
        let mut response = std::mem::take(&mut self.socket.input).freeze();
        let is_alone = response.len() == length;
        match ResponseHeader::decode(&mut response, api, version) {
            Ok(header) if is_alone && header.correlation_id == self.correlation_id => Ok(response),
            _ => Err(self.invalid("it does not belong to the request")),
        }
    }

    async fn fill(&mut self, bytes: usize) -> Result<(), Reason> {
        while self.socket.input.len() < bytes {
            let read = timeout(SILENCE_TIMEOUT, poll_fn(|cx| self.socket.poll_fill(cx))).await;
            read.map_err(|_| {
                Reason::new(Code::SourceUnreachable, format!("{} has stopped responding", self.address()))
            })??;
        }
        Ok(())
    }

    async fn log_in(&mut self, sasl: &KafkaSasl, password: &str) -> Result<(), Reason> {
        let scram = match sasl.mechanism {
            SaslMechanism::Plain => None,
            SaslMechanism::ScramSha256 => Some(ScramMechanism::Sha256),
            SaslMechanism::ScramSha512 => Some(ScramMechanism::Sha512),
        };
        let name = scram.map_or("PLAIN", |scram| scram.mechanism_name());
        let response: SaslHandshakeResponse =
            self.call(ApiKey::SaslHandshake, 1..=1, &SaslHandshakeRequest::new(name)).await?;
        if !response.error_code.is_ok() {
            return Err(self.refused(format!("it does not offer {name}, but only {:?}", response.enabled_mechanisms)));
        }
        let Some(scram) = scram else {
            return self.authenticate(format!("\0{}\0{password}", sasl.user).into()).await.map(drop);
        };
        let mut client = ScramClient::new(&sasl.user, password, scram);
        let challenge = self.authenticate(client.client_first_message()).await?;
        let proof = client.process_server_first(&challenge).await.map_err(|error| self.refused(error))?;
        client.verify_server_final(&self.authenticate(proof).await?).map_err(|error| self.refused(error))
    }

    async fn authenticate(&mut self, message: Vec<u8>) -> Result<Vec<u8>, Reason> {
        let response: SaslAuthenticateResponse =
            self.call(ApiKey::SaslAuthenticate, 0..=1, &SaslAuthenticateRequest::new(message)).await?;
        if response.error_code.is_ok() {
            return Ok(response.auth_bytes);
        }
        Err(self.refused(response.error_message.unwrap_or_else(|| format!("{:?}", response.error_code))))
    }

    fn refused(&self, why: impl ToString) -> Reason {
        let (address, why) = (self.address(), why.to_string());
        failed(format!("the login at {address} failed: {why:.300}; check the user, password and mechanism in `sasl`"))
    }
}

/// Adds a hint to the error of a broker that closes the connection instead of naming what it requires.
pub(super) fn may_need(setting: &str, reason: Reason) -> Reason {
    Reason::new(reason.code, format!("{}; check whether the broker requires {setting}", reason.detail))
}

fn unencodable(error: krafka::KrafkaError) -> Reason {
    failed(format!("cannot encode a Kafka request: {error}"))
}
