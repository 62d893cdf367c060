//! Logs in to a Kafka broker with SASL.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateRequest, SaslHandshakeRequest},
};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig, Session};
use tenure_connector::source::SourceSecrets;
use tenure_document::flow::{Reason, reason::Code, spec::SaslMechanism};

use super::{
    connection::KafkaConnection,
    credentials::{CredentialSource, SaslCredential},
};
use crate::broker::failed;

/// How often a broker may have the password hashed. The minimum is that of RFC 7677, and Kafka's own maximum is 16,384.
const SCRAM_ITERATIONS: RangeInclusive<u32> = 4096..=1_000_000;
const CHECK_PASSWORD: &str = "check the user, password and mechanism in `sasl`";

/// Logs in, for the first time or again. Returns the lifetime of the session in milliseconds, or 0 if it is unlimited.
pub(super) async fn log_in(connection: &mut KafkaConnection, source: &CredentialSource) -> Result<i64, Reason> {
    let (sasl, SaslCredential { value, secrets, signer }) = (source.sasl(), source.current(None).await?);
    let (name, remedy) = match sasl.mechanism {
        SaslMechanism::Plain => ("PLAIN", CHECK_PASSWORD),
        SaslMechanism::ScramSha256 => ("SCRAM-SHA-256", CHECK_PASSWORD),
        SaslMechanism::ScramSha512 => ("SCRAM-SHA-512", CHECK_PASSWORD),
        SaslMechanism::OAuthBearer => {
            ("OAUTHBEARER", "check the mechanism in `sasl`, and the token's expiry, audience and scope")
        }
        SaslMechanism::AwsMskIam => (
            "OAUTHBEARER",
            "check `region`, that `brokers` has the ports for IAM, and that the node's AWS credentials are valid and \
             allow kafka-cluster:Connect",
        ),
    };
    let mut login = Login { connection, secrets, remedy, session_millis: 0 };
    let request = SaslHandshakeRequest::default().with_mechanism(name.into());
    let response = login.connection.call_without_login(1..=1, &request).await?;
    if response.error_code != 0 {
        let offered = Vec::from_iter(response.mechanisms.iter().map(|it| it.as_str()));
        return Err(login.refused(format!("it does not offer {name}, but only {offered:?}")));
    }
    let user = sasl.user.as_deref().unwrap_or_default();
    let outcome = match sasl.mechanism {
        SaslMechanism::Plain => login.send(format!("\0{user}\0{value}").into()).await.map(drop),
        SaslMechanism::ScramSha256 | SaslMechanism::ScramSha512 => login.scram(name, user, &value).await,
        SaslMechanism::OAuthBearer | SaslMechanism::AwsMskIam => login.bearer(&value, &sasl.extensions).await,
    };
    if outcome.as_ref().is_err_and(|reason| reason.code == Code::SourceFailed) {
        if let Some(signer) = signer {
            signer.rejected();
        } else if sasl.oauth2.is_some() {
            let _for_the_next_attempt = source.current(Some(&value)).await;
        }
    }
    outcome.map(|()| login.session_millis)
}

struct Login<'a> {
    connection: &'a mut KafkaConnection,
    secrets: SourceSecrets,
    remedy: &'static str,
    session_millis: i64,
}

impl Login<'_> {
    /// Sends the message of RFC 7628. Any response with content describes an error.
    async fn bearer(&mut self, token: &str, extensions: &BTreeMap<String, String>) -> Result<(), Reason> {
        let extensions = String::from_iter(extensions.iter().map(|(name, value)| format!("{name}={value}\x01")));
        match self.send(format!("n,,\x01auth=Bearer {token}\x01{extensions}\x01").into()).await? {
            error if error.is_empty() => Ok(()),
            error => Err(self.refused(String::from_utf8_lossy(&error))),
        }
    }

    async fn scram(&mut self, mechanism: &str, user: &str, password: &str) -> Result<(), Reason> {
        let mut session = start_scram(mechanism, user, password).map_err(|why| self.refused(why))?;
        let first = step(&mut session, None).map_err(|why| self.refused(why))?;
        let challenge = self.send(first).await?;
        check_iterations(&challenge).map_err(|why| self.refused(why))?;
        let hashing = tokio::task::spawn_blocking(move || (step(&mut session, Some(&challenge)), session));
        let (proof, mut session) = hashing.await.map_err(|error| self.refused(error))?;
        let signature = self.send(proof.map_err(|why| self.refused(why))?).await?;
        step(&mut session, Some(&signature)).map(drop).map_err(|why| self.refused(why))
    }

    async fn send(&mut self, message: Vec<u8>) -> Result<Bytes, Reason> {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
        let response = self.connection.call_without_login(0..=1, &request).await?;
        self.session_millis = response.session_lifetime_ms;
        match (ResponseError::try_from_code(response.error_code), response.error_message) {
            (None, _) => Ok(response.auth_bytes),
            (Some(_), Some(message)) => Err(self.refused(message)),
            (Some(error), None) => Err(self.refused(format!("{error:?}"))),
        }
    }

    fn refused(&self, why: impl ToString) -> Reason {
        let (address, why) = (self.connection.address(), self.secrets.redact(why.to_string()));
        failed(format!("the login at {address} failed: {why:.300}; {}", self.remedy))
    }
}

fn start_scram(mechanism: &str, user: &str, password: &str) -> Result<Session, String> {
    let config = SASLConfig::with_credentials(None, user.into(), password.into()).map_err(|it| it.to_string())?;
    let mechanism = Mechname::parse(mechanism.as_bytes()).map_err(|it| it.to_string())?;
    SASLClient::new(config).start_suggested(&[mechanism]).map_err(|it| it.to_string())
}

/// Returns the client's next message.
fn step(session: &mut Session, received: Option<&[u8]>) -> Result<Vec<u8>, String> {
    let mut message = Vec::new();
    session.step(received, &mut message).map(|_| message).map_err(|error| error.to_string())
}

/// The library accepts any number, so a faulty broker could occupy a thread for hours.
fn check_iterations(challenge: &[u8]) -> Result<(), String> {
    let text = String::from_utf8_lossy(challenge);
    let mut counts = text.split(',').filter_map(|part| part.strip_prefix("i="));
    match counts.find(|count| !count.parse().is_ok_and(|count| SCRAM_ITERATIONS.contains(&count))) {
        Some(count) => Err(format!(
            "it asks for {count:.20} SCRAM iterations, but {} to {} are allowed",
            SCRAM_ITERATIONS.start(),
            SCRAM_ITERATIONS.end()
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_cannot_choose_a_weak_or_an_endless_hash() {
        for (count, is_allowed) in [("4096", true), ("16384", true), ("1", false), ("4000000000", false), ("", false)] {
            assert_eq!(
                check_iterations(format!("r=i=1,s=c2FsdA==,i={count}").as_bytes()).is_ok(),
                is_allowed,
                "{count}"
            );
        }
    }
}
