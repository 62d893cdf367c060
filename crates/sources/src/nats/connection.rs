//! Logs in to a NATS server, and exchanges requests and messages with it.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use tenure_document::flow::{
    Reason,
    spec::{BrokerAddress, NatsSource},
};
use watermelon_nkeys::KeyPair;
use watermelon_proto::{
    Connect, MessageBase, NonStandardConnect, Subject,
    error::ServerError,
    headers::HeaderMap,
    proto::{ClientOp, FramedEncoder},
};

use super::frames::{NatsDecoder, NatsFrame, NatsMessage};
use crate::{
    broker::{BrokerOpening, failed, first_server, random_name},
    broker_socket::BrokerSocket,
};

/// The subscription that receives the responses of the JetStream API.
pub(super) const RESPONSES: u64 = 1;
/// The subscription that receives the consumer's messages.
pub(super) const DELIVERIES: u64 = 2;
const DEFAULT_INBOX_PREFIX: &str = "_INBOX";

/// The server's reaction to a request.
pub(super) enum NatsResponse {
    Message(NatsMessage),
    /// The user may not publish to the request's subject. The connection stays usable.
    Denied(Reason),
}

impl NatsResponse {
    pub(super) fn into_message(self) -> Result<NatsMessage, Reason> {
        match self {
            NatsResponse::Message(message) => Ok(message),
            NatsResponse::Denied(reason) => Err(reason),
        }
    }
}

pub(super) struct NatsConnection {
    pub(super) socket: BrokerSocket,
    pub(super) decoder: NatsDecoder,
    /// The prefix of the subjects of both subscriptions.
    inbox: String,
    /// Whether the server accepts a consumer's name and filter in the subject of the request that creates it.
    pub(super) has_named_consumers: bool,
}

impl NatsConnection {
    /// Logs in to the first of the flow's servers that accepts the login.
    pub(super) async fn open(opening: &BrokerOpening) -> Result<NatsConnection, Reason> {
        let servers = opening.settings::<NatsSource>().servers().map_err(|error| failed(error.0))?;
        first_server(servers.into_iter().map(|server| NatsConnection::open_at(opening, server))).await
    }

    async fn open_at(opening: &BrokerOpening, server: BrokerAddress) -> Result<NatsConnection, Reason> {
        let source: &NatsSource = opening.settings();
        let (address, decoder) = (&server.address, NatsDecoder::new(opening.max_message_bytes()));
        let inbox = format!("{}.{}", source.inbox_prefix.as_deref().unwrap_or(DEFAULT_INBOX_PREFIX), random_name()?);
        let socket = BrokerSocket::connect(address, &opening.reach).await?;
        let mut connection = NatsConnection { socket, decoder, inbox, has_named_consumers: false };
        let greeting = poll_fn(|cx| connection.poll_frame(cx)).await.inspect_err(|_| opening.call.was_closed())?;
        let NatsFrame::Info(greeting) = greeting else {
            return Err(failed(format!("{address} is not a NATS server, because it did not start with INFO")));
        };
        if server.is_tls && !greeting.tls_required && !greeting.tls_available {
            return Err(failed(format!("{address} does not offer TLS; to connect without it, use a nats:// URL")));
        }
        connection.has_named_consumers = greeting.has_named_consumers();
        let is_tls = server.is_tls || greeting.tls_required;
        if is_tls {
            let files = [&source.tls_ca, &source.tls_cert, &source.tls_key];
            connection.socket = connection.socket.encrypt(opening, files).await?;
        }
        connection.send(&ClientOp::Connect { connect: Box::new(login(opening, &greeting.nonce, is_tls)?) });
        connection.send(&ClientOp::Ping);
        while poll_fn(|cx| connection.poll_frame(cx)).await? != NatsFrame::Pong {}
        for id in [RESPONSES, DELIVERIES] {
            connection.send(&ClientOp::Subscribe { id: id.into(), subject: connection.inbox(id)?, queue_group: None });
        }
        Ok(connection)
    }

    fn inbox(&self, subscription: u64) -> Result<Subject, Reason> {
        subject(format!("{}.{subscription}", self.inbox))
    }

    fn send(&mut self, operation: &ClientOp) {
        self.socket.send(&FramedEncoder::new().encode(operation));
    }

    /// Encodes a request to the JetStream API, whose responses go to `subscription`.
    pub(super) fn encode_request(&self, api: &str, body: String, subscription: u64) -> Result<BytesMut, Reason> {
        let message = MessageBase {
            subject: subject(format!("$JS.API.{api}"))?,
            reply_subject: Some(self.inbox(subscription)?),
            headers: HeaderMap::new(),
            payload: body.into(),
        };
        Ok(FramedEncoder::new().encode(&ClientOp::Publish { message }))
    }

    /// Queues a request. See [`NatsConnection::encode_request`].
    pub(super) fn request(&mut self, api: &str, body: String, subscription: u64) -> Result<(), Reason> {
        self.encode_request(api, body, subscription).map(|bytes| self.socket.send(&bytes))
    }

    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<NatsMessage, Reason>> {
        Poll::Ready(ready!(self.poll_response(cx))?.into_message())
    }

    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<NatsResponse, Reason>> {
        loop {
            match ready!(self.poll_frame(cx))? {
                NatsFrame::Message(message) => return Poll::Ready(Ok(NatsResponse::Message(message))),
                NatsFrame::Error(kind, text) => {
                    return Poll::Ready(Ok(NatsResponse::Denied(self.explain(&kind, &text))));
                }
                NatsFrame::Info(_) | NatsFrame::Ping | NatsFrame::Pong | NatsFrame::Confirmation => (),
            }
        }
    }

    /// Returns the next frame other than a ping. The only error that it returns as a frame is the denial of a request.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<NatsFrame, Reason>> {
        loop {
            let (decoded, address) = (self.decoder.decode(&mut self.socket.input), &self.socket.address);
            match decoded.map_err(|error| failed(format!("{address} sent data that is not valid NATS: {error}")))? {
                Some(NatsFrame::Ping) => self.send(&ClientOp::Pong),
                Some(NatsFrame::Error(kind, text)) if kind != ServerError::PublishPermissionViolation => {
                    return Poll::Ready(Err(self.explain(&kind, &text)));
                }
                Some(frame) => return Poll::Ready(Ok(frame)),
                None => ready!(self.socket.poll_fill(cx))?,
            }
        }
    }

    /// Turns a server's error into a reason that names the remedy.
    fn explain(&self, kind: &ServerError, text: &str) -> Reason {
        let hint = match kind {
            ServerError::PublishPermissionViolation => {
                "; allow the user to publish to that subject, or check the flow's `stream` and `subject`"
            }
            ServerError::SubscribePermissionViolation => {
                "; set `inbox_prefix` to a prefix of the subjects that the user may subscribe to"
            }
            _ if is_login_error(text) => "; check the flow's `token`, `user` and `password`, or `credentials`",
            _ => "",
        };
        failed(format!("{} reported the error {text}{hint}", self.socket.address))
    }
}

fn subject(text: String) -> Result<Subject, Reason> {
    Subject::try_from(text).map_err(|error| failed(format!("cannot build the subject of a request: {error}")))
}

fn login(opening: &BrokerOpening, nonce: &str, is_tls: bool) -> Result<Connect, Reason> {
    let source: &NatsSource = opening.settings();
    let signed = opening.secret(source.credentials.as_ref())?.map(|credentials| sign(&credentials, nonce));
    let (jwt, signature) = signed.transpose()?.unzip();
    Ok(Connect {
        verbose: false,
        pedantic: false,
        require_tls: is_tls,
        auth_token: opening.secret(source.token.as_ref())?,
        username: source.user.clone(),
        password: opening.secret(source.password.as_ref())?,
        client_name: Some(format!("tenure-{}", opening.spec.id)),
        client_lang: "rust",
        client_version: env!("CARGO_PKG_VERSION"),
        protocol: 1,
        echo: true,
        signature,
        jwt,
        supports_no_responders: true,
        supports_headers: true,
        nkey: None,
        non_standard: NonStandardConnect::default(),
    })
}

/// Returns the JWT in a credentials file, and the signature of the server's `nonce` with the file's seed.
fn sign(credentials: &str, nonce: &str) -> Result<(String, String), Reason> {
    let missing = |what| failed(format!("`credentials` contains no {what}; give the user's .creds file"));
    let jwt = credentials.split_whitespace().find(|word| word.starts_with("eyJ")).ok_or_else(|| missing("JWT"))?;
    let mut seeds = credentials.split_whitespace().filter(|word| word.starts_with("SU"));
    let key = seeds.find_map(|seed| KeyPair::from_encoded_seed(seed).ok()).ok_or_else(|| missing("valid seed"))?;
    Ok((jwt.to_owned(), key.sign(nonce.as_bytes()).to_string()))
}

/// Whether the server rejected the credentials. A NATS error has no code.
fn is_login_error(error: &str) -> bool {
    ["Authorization", "Authentication"].iter().any(|word| error.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_errors_are_distinguished_from_other_errors() {
        let errors = ["'Authorization Violation'", "'User Authentication Expired'", "'Stale Connection'"];
        assert_eq!(errors.map(is_login_error), [true, true, false]);
    }
}
