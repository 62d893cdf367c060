//! The event stream of a token with labels. Event IDs count the events of all customers, so they are encrypted.

use axum::{
    body::{Body, Bytes},
    extract::Request,
    http::HeaderValue,
    response::Response,
};
use futures_util::TryStreamExt as _;
use reqwest::Url;

use super::views;
use crate::{
    app::{App, Shared},
    views::{EVENTS_AFTER_HEADER, EventView},
};

const LAST_ID_HEADER: &str = "last-event-id";
/// An ID that no server has issued, so that the stream starts with `events.lost`.
const UNKNOWN_ID: &str = "unknown";

/// Decrypts the ID after which the request resumes. Only this process can do that.
pub(super) fn open_id(app: &App, request: &mut Request) -> Option<()> {
    let mut url = Url::parse("http://localhost").ok()?;
    url.set_query(request.uri().query());
    let mut pairs = Vec::from_iter(url.query_pairs().into_owned());
    let header = request.headers_mut().remove(LAST_ID_HEADER).and_then(|id| Some(id.to_str().ok()?.to_owned()));
    let parameter = pairs.extract_if(.., |(name, _)| name == "after").last().map(|(_, id)| id);
    pairs.extend(parameter.or(header).map(|id| ("after".to_owned(), opened(app, &id).unwrap_or(UNKNOWN_ID.into()))));
    url.query_pairs_mut().clear().extend_pairs(pairs);
    *request.uri_mut() = format!("{}?{}", request.uri().path(), url.query()?).parse().ok()?;
    Some(())
}

fn opened(app: &App, id: &str) -> Option<String> {
    let clear = String::from_utf8(app.event_keys.open_bytes(id)?).ok()?;
    Some(clear.split_once(' ')?.1.to_owned())
}

pub(super) fn rebuilt(app: Shared, mut response: Response) -> Response {
    // Without the time, two equal IDs would show that no other customer has had an event in between.
    let (keys, now) = (app.event_keys.clone(), app.backend.now().0);
    let seal = move |id: &str| keys.seal_bytes(format!("{now:020} {id}").as_bytes());
    let start = response.headers_mut().remove(EVENTS_AFTER_HEADER);
    let start = start.and_then(|id| HeaderValue::try_from(seal(id.to_str().ok()?)).ok());
    start.into_iter().for_each(|id| drop(response.headers_mut().insert(EVENTS_AFTER_HEADER, id)));
    response.map(|body| Body::from_stream(body.into_data_stream().map_ok(move |it| frame(&it, &seal))))
}

fn frame(frame: &[u8], seal: &impl Fn(&str) -> String) -> Bytes {
    let event = |event: EventView| EventView { id: seal(&event.id), ..views::event(event) };
    let line = |line: &str| match line.split_once(':') {
        Some(("data", data)) => {
            let narrowed = serde_json::from_str(data).map(event).and_then(|it| serde_json::to_string(&it));
            format!("data: {}\n", narrowed.unwrap_or_default())
        }
        Some(("id", id)) => format!("id: {}\n", seal(id.trim())),
        _ => line.to_owned(),
    };
    String::from_utf8_lossy(frame).split_inclusive('\n').map(line).collect::<String>().into()
}
