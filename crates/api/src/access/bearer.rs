//! A verified API token, which can expire or be revoked while its request is being served.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    http::StatusCode,
};
use futures_util::{StreamExt as _, stream};
use tenure_control::store_entry::revocations::Revocations;
use tenure_identity::{
    Identity,
    access::{Access, InvalidToken, day},
};
use tokio::time::sleep;

use crate::{problem::Problem, store_view::StoreView};

/// How often the token of an open stream is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An API token that was signed with the cluster secret, and had not expired when its request arrived.
#[derive(Clone)]
pub(super) struct Bearer {
    pub(super) access: Access,
    token: String,
    identity: Arc<Identity>,
    store_view: Option<StoreView>,
}

impl Bearer {
    pub(super) fn verify(
        token: String,
        identity: &Arc<Identity>,
        store_view: Option<StoreView>,
    ) -> Result<Bearer, Problem> {
        Ok(Bearer { access: access_of(&token, identity)?, token, identity: Arc::clone(identity), store_view })
    }

    /// Fails if the token is revoked. If the store does not respond, the revocations that this node has last seen decide,
    /// unless the request `needs_store`.
    pub(super) async fn check(&self, needs_store: bool) -> Result<(), Problem> {
        let Some((view, created_ms)) = self.revocable() else { return Ok(()) };
        let revocations = if needs_store { view.revocations().await } else { view.last_known_revocations().await };
        self.check_among(revocations, created_ms)
    }

    /// Makes a request's body fail once the token has ended, so that a request which is kept open cannot outlive it.
    pub(super) fn guard(&self, body: Body) -> Body {
        if self.revocable().is_none() || body.is_end_stream() {
            return body;
        }
        Body::from_stream(stream::try_unfold((self.clone(), body.into_data_stream()), async |(bearer, mut body)| {
            let piece = body.next().await.transpose()?;
            if !bearer.is_valid(false).await {
                return Err(axum::Error::new("the API token has expired or been revoked"));
            }
            Ok(piece.map(|piece| (piece, (bearer, body))))
        }))
    }

    async fn is_valid(&self, needs_store: bool) -> bool {
        access_of(&self.token, &self.identity).is_ok() && self.check(needs_store).await.is_ok()
    }

    /// Ends `stream` once a new request with this token would be rejected.
    pub(super) fn limit(self, stream: Body, needs_store: bool) -> Body {
        if self.revocable().is_none() {
            return stream;
        }
        Body::from_stream(stream.into_data_stream().take_until(async move {
            while self.is_valid(needs_store).await {
                sleep(RECHECK_INTERVAL).await;
            }
        }))
    }

    fn revocable(&self) -> Option<(&StoreView, i64)> {
        self.store_view.as_ref().zip(self.access.origin.revocable_since())
    }

    fn check_among(&self, revocations: Option<Arc<Revocations>>, created_ms: i64) -> Result<(), Problem> {
        match revocations {
            Some(all) if all.covers(&self.access.name, created_ms) => {
                Err(unauthorized(&format!("the API token {} has been revoked", self.access.name)))
            }
            Some(_) => Ok(()),
            None => Err(Problem::retry_later(
                "token_unconfirmed",
                "this node cannot read the cluster's store, so it cannot check whether the API token has been revoked",
            )
            .hint("running flows continue; retry, or run `tenure cluster status` on a node, where it needs no token")),
        }
    }
}

fn access_of(token: &str, identity: &Identity) -> Result<Access, Problem> {
    Access::check(token, &identity.now().secrets, &day(0)).map_err(|invalid| match invalid {
        InvalidToken::Malformed => unauthorized("the API token is malformed"),
        InvalidToken::Foreign => unauthorized("the API token was not signed with this cluster's secret"),
        InvalidToken::Expired(day) => unauthorized(&format!("the API token has expired; it was valid until {day}")),
    })
}

/// Returns the error for a request that has no valid API token.
pub(super) fn unauthorized(detail: &str) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, "token_required", detail).hint(
        "create an API token with `tenure token NAME` on a node, then send it as `Authorization: Bearer TOKEN`, set \
         TENURE_TOKEN, or enter it as the password in a browser",
    )
}
