//! Gets the password or the token for each login at a Kafka broker.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use tenure_aws::{Environment, Provider, Signer, msk};
use tenure_connector::source::SourceSecrets;
use tenure_document::flow::{
    Reason, Spec,
    reason::Code,
    spec::{KafkaSasl, KafkaSource, SaslMechanism},
};
use tenure_net::oauth2::TokenClient;

use crate::{
    broker::{BrokerOpening, failed},
    opener::token_request,
};

/// What a connection keeps in order to renew its login.
pub(super) struct CredentialSource {
    spec: Arc<Spec>,
    tokens: TokenClient,
    timeout: Duration,
}

pub(super) struct SaslCredential {
    /// The password or the token.
    pub(super) value: String,
    /// The flow's secrets at this moment, including `value`.
    pub(super) secrets: SourceSecrets,
    /// The AWS credentials that signed the token, for `aws-msk-iam`.
    pub(super) signer: Option<Signer>,
}

impl CredentialSource {
    /// Returns `None` if the flow has no login.
    pub(super) fn of(opening: &BrokerOpening) -> Option<CredentialSource> {
        let BrokerOpening { spec, tokens, timeout, .. } = opening;
        let source = || CredentialSource { spec: Arc::clone(spec), tokens: tokens.clone(), timeout: *timeout };
        opening.settings::<KafkaSource>().sasl.is_some().then(source)
    }

    pub(super) fn sasl(&self) -> &KafkaSasl {
        self.spec.source.get::<KafkaSource>().and_then(|it| it.sasl.as_ref()).expect("the flow has a login")
    }

    /// Reads the secrets again, because another program may have replaced a file. `rejected` is a token that the broker
    /// has refused.
    pub(super) async fn current(&self, rejected: Option<&str>) -> Result<SaslCredential, Reason> {
        let (sasl, secrets) = (self.sasl(), SourceSecrets::of(&self.spec).await?);
        let (value, signer) = if let Some(secret) = sasl.password.as_ref().or(sasl.token.as_ref()) {
            (secrets.value(secret)?.to_owned(), None)
        } else if let Some(login) = &sasl.oauth2 {
            let request = token_request(&self.spec, login, &secrets, self.timeout)?;
            let token = self.tokens.token(&request, rejected).await;
            (token.map_err(|reason| secrets.redact_reason(reason))?.to_string(), None)
        } else {
            msk_token(sasl.region.clone()).await.map(|(token, signer)| (token, Some(signer)))?
        };
        if sasl.mechanism == SaslMechanism::OAuthBearer && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(failed(
                "the access token has a space or a special character; give only the token, without `Bearer`",
            ));
        }
        Ok(SaslCredential { secrets: secrets.with_credential("token", &value), value, signer })
    }
}

async fn msk_token(region: Option<String>) -> Result<(String, Signer), Reason> {
    let missing =
        |why: String| Reason::new(Code::SecretMissing, format!("cannot sign the login for aws-msk-iam: {why}"));
    // Both calls may read files.
    let read = move || (Environment::of_this_process().region(region.as_deref()), Provider::shared());
    let (region, provider) = tokio::task::spawn_blocking(read).await.map_err(|error| missing(error.to_string()))?;
    let region = region.map_err(|error| missing(error.to_string()))?;
    let signer = provider.or_region(&region).signer().await.map_err(|error| missing(error.to_string()))?;
    let url = msk::login_url(&region, &signer).map_err(|error| missing(error.to_string()))?;
    Ok((URL_SAFE_NO_PAD.encode(url), signer))
}
