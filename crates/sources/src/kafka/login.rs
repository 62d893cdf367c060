//! Logs in to a Kafka broker with SASL.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{SaslAuthenticateRequest, SaslHandshakeRequest},
};
use rsasl::prelude::{Mechname, SASLClient, SASLConfig, Session};
use tenure_core::flow::{
    Reason,
    spec::{KafkaSasl, SaslMechanism},
};

use super::connection::KafkaConnection;
use crate::broker::failed;

/// How often a broker may have the password hashed. The minimum is that of RFC 7677, and Kafka's own maximum is 16,384.
const SCRAM_ITERATIONS: RangeInclusive<u32> = 4096..=1_000_000;

pub(super) async fn log_in(connection: &mut KafkaConnection, sasl: &KafkaSasl, password: &str) -> Result<(), Reason> {
    let name = match sasl.mechanism {
        SaslMechanism::Plain => "PLAIN",
        SaslMechanism::ScramSha256 => "SCRAM-SHA-256",
        SaslMechanism::ScramSha512 => "SCRAM-SHA-512",
    };
    let mut login = Login { connection };
    let request = SaslHandshakeRequest::default().with_mechanism(name.into());
    let response = login.connection.call(1..=1, &request).await?;
    if response.error_code != 0 {
        let offered = Vec::from_iter(response.mechanisms.iter().map(|it| it.as_str()));
        return Err(login.refused(format!("it does not offer {name}, but only {offered:?}")));
    }
    match sasl.mechanism {
        SaslMechanism::Plain => login.send(format!("\0{}\0{password}", sasl.user).into()).await.map(drop),
        SaslMechanism::ScramSha256 | SaslMechanism::ScramSha512 => login.scram(name, &sasl.user, password).await,
    }
}

struct Login<'a> {
    connection: &'a mut KafkaConnection,
}

impl Login<'_> {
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
        let response = self.connection.call(0..=1, &request).await?;
        match (ResponseError::try_from_code(response.error_code), response.error_message) {
            (None, _) => Ok(response.auth_bytes),
            (Some(_), Some(message)) => Err(self.refused(message)),
            (Some(error), None) => Err(self.refused(format!("{error:?}"))),
        }
    }

    fn refused(&self, why: impl ToString) -> Reason {
        let (address, why) = (self.connection.address(), why.to_string());
        failed(format!("the login at {address} failed: {why:.300}; check the user, password and mechanism in `sasl`"))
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
