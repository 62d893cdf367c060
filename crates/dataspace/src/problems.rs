//! The error responses that several routes share.

use axum::http::StatusCode;
use tenure_api::problem::Problem;

pub(crate) fn bad_message(detail: String) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, "bad_message", detail)
}

pub(crate) fn no_such_route() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "path_not_found", "this signaling endpoint has no such route").hint(
        "register the endpoint http://HOST:PORT/SECRET/dataflows, or /SECRET/v1/dataflows for the older signalling \
         API, where SECRET is dps.path if that is set",
    )
}

pub(crate) fn unauthenticated(detail: impl Into<String>) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, "bad_credentials", detail)
        .hint("send the credentials that [dps.incoming] or the control plane's registration requires")
}
