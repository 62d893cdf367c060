//! Extracts who makes a request, and why, for the history of flows and catalogs.

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
};
use serde::Deserialize;
use tenure_control::store_entry::history::MAX_NOTE_CHARS;
use tenure_identity::access::Access;
use tenure_node::backend::Caller;
use utoipa::IntoParams;

use crate::{problem::Problem, request::Params};

/// The query of a request whose other options are in its body. Without this type, an option in the query string would be
/// silently ignored.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct NoteQuery {
    /// Why the request is made, in up to 200 characters. The history keeps it with the name of the API token.
    #[expect(dead_code, reason = "`By` reads the note, and this field makes the query accept it")]
    note: Option<String>,
}

/// Extracts the name of the request's API token, and its parameter `note`. Other parameters are left to the route.
pub(crate) struct By(pub(crate) Caller);

impl<S: Sync> FromRequestParts<S> for By {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<By, Problem> {
        #[derive(Deserialize)]
        struct Note {
            note: Option<String>,
        }
        let Params(Note { note }) = Params::from_request_parts(parts, state).await?;
        let note = note.as_deref().map(str::trim).filter(|note| !note.is_empty());
        if let Some(length) = note.map(|note| note.chars().count()).filter(|length| *length > MAX_NOTE_CHARS) {
            let detail = format!("the note has {length} characters; shorten it to {MAX_NOTE_CHARS}");
            return Err(Problem::new(StatusCode::BAD_REQUEST, "bad_query", detail));
        }
        let token = parts.extensions.get::<Access>().map(|access| access.name.clone());
        Ok(By(Caller { token, note: note.map(str::to_owned) }))
    }
}
