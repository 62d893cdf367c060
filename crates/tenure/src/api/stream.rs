//! Streams cluster events as server-sent events.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use axum::{
    extract::State,
    http::HeaderMap,
    response::sse::{Event as Frame, KeepAlive, Sse},
};
use futures_util::{Stream, stream};
use serde::Deserialize;
use tokio::sync::watch;
use utoipa::IntoParams;

use super::{
    Shared,
    request::Params,
    views::{EventView, ReasonView},
};
use crate::{calendar::Calendar, events::Event};

/// Maximum time between lines on the stream, so that a dead connection is detected.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventQuery {
    /// Start with the events after this event ID, if the server still has them. IDs have the form `NODE:NUMBER`; for
    /// example, `n1:0` replays all events that server n1 has kept.
    after: Option<String>,
    /// Return only events about this flow.
    flow: Option<String>,
    /// Return only events about this node.
    node: Option<String>,
}

/// Streams events as they happen (`text/event-stream`). The stream starts with the next event, or after the event given
/// in `after` or `Last-Event-ID`. Each server has its own events and event IDs.
#[utoipa::path(get, path = "/v1/events", tag = "cluster", operation_id = "follow_events", params(EventQuery),
    responses((status = 200, body = EventView, content_type = "text/event-stream")))]
pub(super) async fn events(
    State(app): State<Shared>,
    Params(query): Params<EventQuery>,
    headers: HeaderMap,
) -> Sse<impl Stream<Item = Result<Frame, Infallible>>> {
    let latest = app.backend.read_model().events().latest();
    let requested = query.after.clone().or_else(|| Some(headers.get("last-event-id")?.to_str().ok()?.to_owned()));
    // Ignore an event ID from another server. Also ignore one that is higher than the newest ID, because it must date
    // from before this server restarted.
    let newest = *latest.borrow();
    let mine = format!("{}:", app.backend.me());
    let after =
        requested.and_then(|id| id.strip_prefix(&mine)?.parse().ok()).filter(|n| *n <= newest).unwrap_or(newest);
    let reader = Reader { app, latest, after, ready: VecDeque::new(), query };
    let frames = stream::unfold(reader, |mut reader| async move {
        let event = reader.next().await?;
        Some((Ok(frame(&event)), reader))
    });
    Sse::new(frames).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL))
}

struct Reader {
    app: Shared,
    latest: watch::Receiver<u64>,
    after: u64,
    ready: VecDeque<Event>,
    query: EventQuery,
}

impl Reader {
    async fn next(&mut self) -> Option<EventView> {
        loop {
            while let Some(event) = self.ready.pop_front() {
                self.after = event.number;
                if self.matches(&event) {
                    return Some(self.view(event));
                }
            }
            self.ready = self.app.backend.read_model().events().after(self.after).into();
            if self.ready.is_empty() {
                self.latest.changed().await.ok()?;
            }
        }
    }

    fn matches(&self, event: &Event) -> bool {
        let fits = |requested: &Option<String>, has: Option<&str>| requested.as_deref().is_none_or(|a| has == Some(a));
        fits(&self.query.flow, event.flow.as_ref().map(|f| f.as_str()))
            && fits(&self.query.node, event.node.as_ref().map(|n| n.as_str()))
    }

    fn view(&self, event: Event) -> EventView {
        EventView {
            id: format!("{}:{}", self.app.backend.me(), event.number),
            kind: event.kind.to_owned(),
            revision: event.revision.map(|r| r.0),
            flow: event.flow.map(|f| f.to_string()),
            node: event.node.map(|n| n.to_string()),
            detail: event.detail,
            at: Calendar::new(self.app.backend.now()).unix_ms(event.at),
            condition: event.condition.map(|condition| condition.as_str().to_owned()),
            reason: event.reason.as_ref().map(ReasonView::from),
            why: event.assigned.as_ref().map(|(_, why)| why.into()),
        }
    }
}

fn frame(event: &EventView) -> Frame {
    let data = serde_json::to_string(event).unwrap_or_default();
    Frame::default().id(&event.id).event(&event.kind).data(data)
}
