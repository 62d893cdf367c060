//! The dashboard, served to browsers at `/` of every node. Other clients get JSON there. The files are served as they
//! are, with no build step and no external resources.

use axum::{
    Json, Router,
    extract::Path,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use serde_json::json;

use crate::problem::Problem;

/// The content security policy. It allows only the dashboard's own files to run, and stops scripts from turning text
/// into markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
const PAGE: &str = include_str!("dashboard/index.html");

/// Expands to a slice of `(name, contents)` pairs for the given dashboard files.
macro_rules! files {
    ($($name:literal)+) => { &[$(($name, include_str!(concat!("dashboard/", $name)))),+] };
}

const FILES: &[(&str, &str)] = files! {
    "dashboard.css" "main.js" "actions.js" "address.js" "cluster.js" "dom.js" "events.js" "headline.js" "list.js" "map.js"
    "catalogs.js" "panel.js" "problems.js" "search.js" "format.js" "rate.js" "tail.js"
    "availability.js" "gaps.js" "query.js" "rejected.js" "seek.js" "diff.js" "history.js" "rollback.js" "rollout.js"
    "usage.js"
};

/// Returns the routes for `/` and the dashboard's files.
pub(crate) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route("/", get(index)).route("/dashboard/{name}", get(file))
}

/// Serves the dashboard to clients that explicitly accept HTML, as browsers do, and a JSON index to all others.
async fn index(headers: HeaderMap) -> Response {
    let accepts = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    if accepts.flat_map(|value| value.split(',')).any(|kind| kind.trim().to_ascii_lowercase().starts_with("text/html"))
    {
        return file_response("text/html; charset=utf-8", PAGE);
    }
    let links = ["/v1/flows", "/v1/nodes", "/v1/cluster", "/v1/plan", "/v1/events", "/metrics", "/openapi.json"];
    let vary = [(header::VARY, "accept")];
    (vary, Json(json!({ "name": "tenure", "version": env!("CARGO_PKG_VERSION"), "links": links }))).into_response()
}

async fn file(Path(name): Path<String>) -> Response {
    match FILES.iter().find(|(known, _)| *known == name) {
        Some((name, text)) if name.ends_with(".css") => file_response("text/css; charset=utf-8", text),
        Some((_, text)) => file_response("text/javascript; charset=utf-8", text),
        None => Problem::new(StatusCode::NOT_FOUND, "path_not_found", format!("the dashboard has no file {name:?}"))
            .into_response(),
    }
}

fn file_response(kind: &'static str, text: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        // Make browsers revalidate the files, because a new release serves different contents under the same names.
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "accept"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    (headers, text).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_dashboard_embeds_exactly_the_files_that_it_references() {
        let known: BTreeSet<&str> = FILES.iter().map(|(name, _)| *name).collect();
        let quoted = |text: &'static str, mark: &str| -> Vec<&str> {
            text.split(mark).skip(1).filter_map(|rest| rest.split('"').next()).collect()
        };
        let mut referenced: BTreeSet<&str> = quoted(PAGE, "\"dashboard/").into_iter().collect();
        FILES.iter().for_each(|(_, text)| referenced.extend(quoted(text, "from \"./")));
        assert_eq!(referenced, known);
    }

    #[test]
    fn the_dashboard_listens_for_every_kind_of_event() {
        let kinds = |text: &'static str| -> BTreeSet<&str> {
            let quoted = text.split('"').skip(1).step_by(2);
            let is_kind = |word: &&str| {
                let is_name = |rest: &str| rest.chars().all(|c| c.is_lowercase() || c == '_');
                let about = word.split_once('.').map(|(about, rest)| (about, is_name(rest)));
                matches!(about, Some(("flow" | "node" | "coordinator" | "catalog", true))) && !word.ends_with('.')
            };
            quoted.filter(is_kind).collect()
        };
        let script = FILES.iter().find(|(name, _)| *name == "events.js").map(|(_, text)| *text).unwrap();
        assert_eq!(kinds(script), kinds(include_str!("../../node/src/events.rs")));
    }

    #[test]
    fn no_dashboard_script_interprets_text_as_html_or_code() {
        for (name, text) in FILES {
            for way in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "srcdoc"] {
                assert!(!text.contains(way), "{name} uses {way}");
            }
        }
    }
}
