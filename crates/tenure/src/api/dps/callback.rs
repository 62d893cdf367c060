//! Sends transfer notifications to the control plane over HTTP.

use axum::http::{Request, header::CONTENT_TYPE};
use futures_util::future::BoxFuture;
use tenure_connect::{http::HttpClient, percent, reach::Reach};
use tenure_core::transfer::{
    TransferState,
    notifications::{Delivery, Notification},
};
use tracing::info;

use super::message::status;
use crate::config::DpsConfig;

/// Returns a function that makes one attempt to deliver a notification. A callback address that came from a message
/// must be public or allowed by `dps.reach`. An address that the operator configured is not restricted.
pub fn sender(config: &DpsConfig) -> impl Fn(Notification) -> BoxFuture<'static, Delivery> + Send + use<> {
    let (configured, tls_ca) = (config.control_plane.clone(), config.tls_ca.clone());
    let client = HttpClient::new(if configured.is_some() { Reach::Anywhere } else { Reach::public_and(&config.reach) });
    move |Notification { transfer, message, callback }| {
        let (client, base, tls_ca) = (client.clone(), configured.clone().or(callback), tls_ca.clone());
        Box::pin(async move {
            let post = async {
                let base = base.ok_or("dps.control-plane is not set on this server")?;
                let request =
                    Request::post(format!("{base}/transfers/{}/dataflow/completed", percent::component(&transfer)));
                let body = status(&message, &transfer, TransferState::Completed).to_string().into();
                let request =
                    request.header(CONTENT_TYPE, "application/json").body(body).map_err(|error| error.to_string())?;
                client.send(request, tls_ca.as_deref()).await.map(|response| response.status())
            };
            let (delivery, why) = match post.await {
                Ok(status) if status.is_success() => return Delivery::Accepted,
                Ok(status) if status.is_server_error() || matches!(status.as_u16(), 408 | 429) => {
                    (Delivery::Failed, status.to_string())
                }
                Ok(status) => (Delivery::Refused, status.to_string()),
                Err(why) => (Delivery::Failed, why),
            };
            info!(
                transfer,
                why,
                "cannot notify the control plane that a transfer is complete; retrying (retries stop after \
                 one minute of rejections)"
            );
            delivery
        })
    }
}
