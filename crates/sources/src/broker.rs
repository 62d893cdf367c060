//! What the sources for message brokers share.

#![cfg_attr(
    not(all(feature = "kafka", feature = "mqtt", feature = "nats")),
    allow(dead_code, reason = "only the sources of those features use these items")
)]

use std::{sync::Arc, time::Duration};

use tenure_codec::compression::max_message_bytes;
use tenure_connector::source::{MessageSource, Source, SourceSecrets};
use tenure_document::flow::{
    Reason, Spec,
    reason::Code,
    spec::{Secret, SourceSettings},
};
use tenure_net::{
    attempts::first_success, oauth2::TokenClient, reach::Reach, tls::Trust, upstreams::ConnectionAttempt,
};

use crate::registry::SchemaLoader;

/// How long one of a cluster's servers may take before the next one is tried as well.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);

/// An open source of a broker's messages.
pub(crate) trait BrokerSource: MessageSource + Source {}

impl<S: MessageSource> BrokerSource for S {}

/// The inputs of one attempt to connect to a broker.
pub(crate) struct BrokerOpening {
    pub(crate) spec: Arc<Spec>,
    /// The stored position, which is never empty.
    pub(crate) position: Option<Box<str>>,
    pub(crate) secrets: SourceSecrets,
    pub(crate) schemas: Option<Arc<SchemaLoader>>,
    /// The addresses for the servers that the document names.
    pub(crate) reach: Reach,
    pub(crate) trust: Trust,
    pub(crate) tokens: TokenClient,
    pub(crate) call: ConnectionAttempt,
    pub(crate) timeout: Duration,
    /// See [`Sources::for_preview`](crate::opener::Sources::for_preview).
    pub(crate) is_preview: bool,
}

impl BrokerOpening {
    /// Returns the source's settings.
    pub(crate) fn settings<T: SourceSettings>(&self) -> &T {
        self.spec.source.get().expect("each kind of broker is opened by its own module")
    }

    /// Returns the value of an optional secret.
    pub(crate) fn secret(&self, secret: Option<&Secret>) -> Result<Option<String>, Reason> {
        secret.map(|secret| self.secrets.value(secret).map(str::to_owned)).transpose()
    }

    /// Returns the size above which a message is rejected.
    pub(crate) fn max_message_bytes(&self) -> usize {
        max_message_bytes(&self.spec.codec) as usize
    }
}

pub(crate) fn failed(detail: impl Into<String>) -> Reason {
    Reason::new(Code::SourceFailed, detail)
}

/// Returns the result of the first of a cluster's servers whose attempt succeeds.
pub(crate) async fn first_server<T>(
    attempts: impl Iterator<Item = impl Future<Output = Result<T, Reason>>>,
) -> Result<T, Reason> {
    first_success(attempts, NEXT_SERVER_DELAY).await.map_err(|errors| {
        // A rejected login is a more useful error than an unreachable server.
        let clearest = errors.into_iter().min_by_key(|error| error.code == Code::SourceUnreachable);
        clearest.unwrap_or_else(|| failed("the flow names no server"))
    })
}

/// Returns 16 random hexadecimal digits, for a name that no other client of the broker uses.
pub(crate) fn random_name() -> Result<String, Reason> {
    let number = getrandom::u64().map_err(|error| failed(format!("cannot get random bytes on this node: {error}")))?;
    Ok(format!("{number:016x}"))
}
