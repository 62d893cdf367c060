//! Sends transfer notifications to the control plane over HTTP.

use std::{sync::Arc, time::Duration};

use axum::http::{HeaderName, HeaderValue, Request, StatusCode, header::AUTHORIZATION};
use futures_util::future::BoxFuture;
use serde_json::Value;
use tenure_config::FixedHeader;
use tenure_control::{
    control_plane::registry::{ControlPlaneRecord, ControlPlaneRegistry, NotificationTarget},
    transfer::notifications::{Notification, SendResult},
};
use tenure_document::{
    base_url::BaseUrl,
    flow::{Reason, reason::Code},
};
use tenure_net::{
    http::HttpClient,
    oauth2::{ClientCredentials, TokenClient, TokenRequest},
};
use tenure_system::secret;
use tracing::info;

use crate::{
    client::{BoundedClient, with_json},
    control_planes::ControlPlanes,
    notification::render,
};

/// Timeout for one attempt, including its token requests. It is shorter than the notifier's own timeout, so that the
/// failure is logged.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(9);

/// Returns a function that makes one attempt to deliver a notification.
///
/// Each set of credentials goes only to the address that came with it: `[dps.outgoing]` to `dps.control-plane`, and a
/// registration's credentials to its endpoint. A callback address from a message gets none. An address that is not in
/// the settings must be public, or allowed by `dps.reach`.
pub fn sender(
    planes: Arc<ControlPlanes>,
) -> impl Fn(Notification) -> BoxFuture<'static, SendResult> + Send + Sync + use<> {
    let sender = Arc::new(NotificationSender {
        for_settings: BoundedClient::for_settings(&planes.config),
        for_messages: BoundedClient::for_messages(&planes.config),
        tokens: TokenClient::new(HttpClient::default()),
        planes,
    });
    move |notification| {
        let sender = Arc::clone(&sender);
        Box::pin(async move { sender.deliver(&notification).await })
    }
}

struct NotificationSender {
    planes: Arc<ControlPlanes>,
    for_settings: BoundedClient,
    for_messages: BoundedClient,
    tokens: TokenClient,
}

/// The address of a control plane, with the client and the credentials for that address.
struct Recipient<'a> {
    base: &'a BaseUrl,
    client: &'a BoundedClient,
    header: Option<(HeaderName, HeaderValue)>,
    login: Option<TokenRequest>,
}

impl NotificationSender {
    async fn deliver(&self, notification: &Notification) -> SendResult {
        let (path, body) = render(&self.planes.config, notification);
        let attempt = tokio::time::timeout(ATTEMPT_TIMEOUT, self.attempt(notification, &path, body.as_ref())).await;
        let (delivery, why) = match attempt.unwrap_or_else(|_| Err(format!("no response within {ATTEMPT_TIMEOUT:?}"))) {
            Ok(status) if status.is_success() => return SendResult::Accepted,
            Ok(status @ StatusCode::INTERNAL_SERVER_ERROR) => (SendResult::Errored, status.to_string()),
            Ok(status) if status.is_server_error() || matches!(status.as_u16(), 408 | 429) => {
                (SendResult::Failed, status.to_string())
            }
            Ok(status) => (SendResult::Refused, status.to_string()),
            Err(why) => (SendResult::Failed, why),
        };
        info!(path, why, "cannot notify the control plane; retrying");
        delivery
    }

    async fn attempt(
        &self,
        notification: &Notification,
        path: &str,
        body: Option<&Value>,
    ) -> Result<StatusCode, String> {
        let (caller, configured) = (notification.control_plane.as_deref(), self.planes.config.control_plane.as_ref());
        let registry = if caller.is_none() && (configured.is_some() || notification.callback.is_some()) {
            ControlPlaneRegistry::default()
        } else {
            self.planes.registry().await.map_err(|problem| problem.detail.clone())?
        };
        let recipient = match registry.destination(caller, configured, notification.callback.as_ref()) {
            Some(NotificationTarget::Registered(record)) => self.registered(record).await?,
            Some(NotificationTarget::Configured(base)) => self.configured(base)?,
            Some(NotificationTarget::Callback(base)) => {
                Recipient { base, client: &self.for_messages, header: None, login: None }
            }
            None => {
                return Err("its address is unknown; set dps.control-plane, or register the control plane".to_owned());
            }
        };
        let status = match &recipient.login {
            Some(login) => self.tokens.authorised(login, |token| recipient.post(path, body, Some(token))).await,
            None => recipient.post(path, body, None).await,
        };
        status.map_err(|reason| reason.detail)
    }

    fn configured<'a>(&'a self, base: &'a BaseUrl) -> Result<Recipient<'a>, String> {
        let (client, outgoing) = (&self.for_settings, self.planes.config.outgoing.as_ref());
        let header = outgoing.and_then(|it| it.header.as_ref()).map(FixedHeader::resolve).transpose();
        let header = header.map_err(|error| error.0)?;
        let mut recipient = Recipient { base, client, header, login: None };
        if let Some(oauth2) = outgoing.and_then(|it| it.oauth2.as_ref()) {
            let secret = secret::resolve(&oauth2.client_secret).map_err(|reason| reason.detail)?;
            let credentials = ClientCredentials::in_body(
                oauth2.token_url.clone(),
                oauth2.client_id.clone(),
                secret,
                oauth2.scope.clone(),
            );
            recipient.login = Some(client.token_request(credentials));
        }
        Ok(recipient)
    }

    async fn registered<'a>(&'a self, record: &'a ControlPlaneRecord) -> Result<Recipient<'a>, String> {
        let Some(oauth2) = &record.oauth2 else {
            if self.planes.config.control_plane.as_ref() == Some(&record.endpoint) {
                return self.configured(&record.endpoint);
            }
            return Ok(Recipient { base: &record.endpoint, client: &self.for_messages, header: None, login: None });
        };
        let secret = self.planes.backend.open_secret(oauth2.client_secret.clone()).await;
        let secret = secret.map_err(|error| error.to_string())?;
        let credentials = ClientCredentials::in_body(oauth2.token_url.clone(), oauth2.client_id.clone(), secret, None);
        let login = Some(self.for_messages.token_request(credentials));
        Ok(Recipient { base: &record.endpoint, client: &self.for_messages, header: None, login })
    }
}

impl Recipient<'_> {
    async fn post(&self, path: &str, body: Option<&Value>, token: Option<Arc<str>>) -> Result<StatusCode, Reason> {
        let mut request = Request::post(format!("{}/{}", self.base, path.trim_start_matches('/')));
        if let Some((name, value)) = &self.header {
            request = request.header(name, value);
        }
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}").into_bytes());
        }
        self.client.status(with_json(request, body).map_err(|why| Reason::new(Code::SourceFailed, why))?).await
    }
}
