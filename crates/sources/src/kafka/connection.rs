//! Connects to one Kafka broker, and sends it one request at a time.

use std::{future::poll_fn, ops::RangeInclusive, time::Duration};

use bytes::{Buf, Bytes};
use kafka_protocol::{
    messages::{ApiKey, ApiVersionsRequest, RequestHeader, api_versions_response::ApiVersion},
    protocol::{Encodable, StrBytes},
};
use tenure_document::flow::{Reason, reason::Code, spec::KafkaSource};
use tenure_net::reach::Reach;
use tokio::time::{Instant, sleep_until, timeout};

use super::{MAX_BATCH_FACTOR, credentials::CredentialSource, login::log_in, requests::Request, responses};
use crate::{
    broker::{BrokerOpening, failed},
    broker_rules::sasl::{MIN_RENEWAL_INTERVAL, renewal_delay},
    broker_socket::BrokerSocket,
};

/// How long a broker may send nothing while a response is outstanding.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of the length that precedes each request and response.
const LENGTH_BYTES: usize = 4;

pub(super) struct KafkaConnection {
    socket: BrokerSocket,
    client_id: StrBytes,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
    max_response_bytes: usize,
    renewal: Option<Box<LoginRenewal>>,
}

/// The next login of a connection whose session expires.
struct LoginRenewal {
    source: CredentialSource,
    due_at: Instant,
    allowed_at: Instant,
}

impl KafkaConnection {
    pub(super) async fn open(opening: &BrokerOpening, address: &str, reach: &Reach) -> Result<KafkaConnection, Reason> {
        let source: &KafkaSource = opening.settings();
        let mut socket = BrokerSocket::connect(address, reach).await?;
        if source.tls {
            socket = socket.encrypt(opening, [&source.tls_ca, &source.tls_cert, &source.tls_key]).await?;
        }
        let mut connection = KafkaConnection {
            socket,
            client_id: format!("tenure-{}", opening.spec.id).into(),
            versions: Vec::new(),
            correlation_id: 0,
            max_response_bytes: opening.max_message_bytes() * MAX_BATCH_FACTOR,
            renewal: None,
        };
        let need = if source.tls { "a client certificate (`tls_cert`)" } else { "`tls`" };
        let response = connection.exchange(0, &ApiVersionsRequest::default()).await;
        connection.versions = response.map_err(|it| may_need(need, it))?.api_keys;
        if let Some(source) = CredentialSource::of(opening) {
            connection.log_in(source).await?;
        }
        Ok(connection)
    }

    async fn log_in(&mut self, source: CredentialSource) -> Result<(), Reason> {
        let started = Instant::now();
        let delay = renewal_delay(Box::pin(log_in(self, &source)).await?);
        let allowed_at = Instant::now() + MIN_RENEWAL_INTERVAL;
        self.renewal = delay.map(|delay| Box::new(LoginRenewal { source, due_at: started + delay, allowed_at }));
        Ok(())
    }

    pub(super) fn peer(&self) -> std::net::SocketAddr {
        self.socket.peer
    }

    pub(super) fn address(&self) -> &str {
        &self.socket.address
    }

    pub(super) fn invalid(&self, error: impl ToString) -> Reason {
        failed(format!("{} sent an invalid Kafka response: {:.300}", self.address(), error.to_string()))
    }

    /// Returns the highest of `versions` that the broker supports for the request `R`.
    pub(super) fn version<R: Request>(&self, versions: RangeInclusive<i16>) -> Option<i16> {
        let supported = self.versions.iter().find(|range| range.api_key == R::KEY as i16)?;
        versions.rev().find(|version| (supported.min_version..=supported.max_version).contains(version))
    }

    /// Sends a request in the highest of `versions` that the broker supports. Renews the login first if that is due.
    pub(super) async fn call<R: Request>(
        &mut self,
        versions: RangeInclusive<i16>,
        request: &R,
    ) -> Result<R::Response, Reason> {
        if let Some(renewal) = self.renewal.take_if(|renewal| Instant::now() >= renewal.due_at) {
            sleep_until(renewal.allowed_at).await;
            self.log_in(renewal.source).await?;
        }
        self.call_without_login(versions, request).await
    }

    pub(super) async fn call_without_login<R: Request>(
        &mut self,
        versions: RangeInclusive<i16>,
        request: &R,
    ) -> Result<R::Response, Reason> {
        let version = self.version::<R>(versions).ok_or_else(|| {
            failed(format!(
                "{} supports no usable version of the {:?} request; Tenure needs Kafka 1.0 or later",
                self.address(),
                R::KEY
            ))
        })?;
        self.exchange(version, request).await
    }

    async fn exchange<R: Request>(&mut self, version: i16, request: &R) -> Result<R::Response, Reason> {
        self.correlation_id = self.correlation_id.checked_add(1).unwrap_or(0);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY as i16)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation_id)
            .with_client_id(Some(self.client_id.clone()));
        let mut bytes = Vec::new();
        let encoded = header.encode(&mut bytes, R::header_version(version));
        encoded
            .and_then(|()| request.encode(&mut bytes, version))
            .map_err(|error| failed(format!("cannot encode a Kafka request: {error}")))?;
        self.socket.send(&(bytes.len() as u32).to_be_bytes());
        self.socket.send(&bytes);
        let response = self.receive(R::KEY == ApiKey::Fetch).await?;
        responses::decode(response, version, self.correlation_id).map_err(|problem| self.invalid(problem))
    }

    async fn receive(&mut self, has_batches: bool) -> Result<Bytes, Reason> {
        self.fill(LENGTH_BYTES).await?;
        let length = self.socket.input.get_u32() as usize;
        if length > self.max_response_bytes {
            let remedy =
                if has_batches { "; if the topic has such large batches, raise the codec's `max_line`" } else { "" };
            return Err(
                self.invalid(format!("it has {length} bytes, and the limit is {}{remedy}", self.max_response_bytes))
            );
        }
        self.socket.input.reserve(length.saturating_sub(self.socket.input.len()));
        self.fill(length).await?;
        if self.socket.input.len() > length {
            return Err(self.invalid("it does not belong to the request"));
        }
        Ok(std::mem::take(&mut self.socket.input).freeze())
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
}

/// Adds a hint to the error of a broker that closes the connection instead of naming what it requires.
pub(super) fn may_need(setting: &str, reason: Reason) -> Reason {
    Reason::new(reason.code, format!("{}; check whether the broker requires {setting}", reason.detail))
}
