//! Streams cluster events as server-sent events.

use std::{collections::VecDeque, convert::Infallible, time::Duration};

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode},
    response::{
        IntoResponse,
        sse::{Event as Frame, KeepAlive, Sse},
    },
};
use futures_util::stream;
use serde::Deserialize;
use tenure_document::{flow::spec::Span, moment::Moment};
use tenure_node::{
    backend::labels::LabelSelector,
    calendar::{Calendar, utc},
    events::{Event, EventHorizon, MAX_EVENTS},
};
use tokio::sync::watch;
use utoipa::IntoParams;

use crate::{
    app::Shared,
    problem::{Problem, ProblemView},
    request::Params,
    views::{EVENTS_AFTER_HEADER, EventView, ReasonView},
};

/// Maximum time between lines on the stream, so that a dead connection is detected.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct EventQuery {
    /// Start with the events after this event ID, if the server still has them. IDs have the form `NODE:NUMBER`; for
    /// example, `n1:0` replays all events that server n1 has kept.
    after: Option<String>,
    /// Start with the events of this recent period, such as `30m` or `12h`. Ignored if an event ID is given.
    since: Option<String>,
    /// With `false`, end the stream after the past events instead of waiting for new ones.
    follow: Option<bool>,
    /// Return only events about this flow.
    flow: Option<String>,
    /// Return only events about this node.
    node: Option<String>,
    /// Return only events about flows that have all of these labels, written as `key=value` and separated by commas.
    /// Write a comma inside a label as `\,`.
    label: Option<String>,
}

/// Streams events as they happen (`text/event-stream`). The stream starts with the next event, after the event given in
/// `after` or `Last-Event-ID`, or at the time given in `since`. Each server has its own events and event IDs, and keeps
/// its latest events in memory. If the server cannot send all requested events, it sends an event of the kind
/// `events.lost` in their place. The response header `Tenure-Events-After` gives the ID after which the stream starts.
#[utoipa::path(get, path = "/v1/events", tag = "cluster", operation_id = "follow_events", params(EventQuery),
    responses((status = 200, body = EventView, content_type = "text/event-stream"), (status = 400, body = ProblemView)))]
pub(crate) async fn events(
    State(app): State<Shared>,
    Params(query): Params<EventQuery>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Problem> {
    let bad = |why: String| Problem::new(StatusCode::BAD_REQUEST, "bad_query", why);
    let since =
        query.since.as_deref().map(str::parse::<Span>).transpose().map_err(|why| bad(format!("since: {why}")))?;
    let labels = query.label.as_deref().map(str::parse::<LabelSelector>).transpose();
    let labels = labels.map_err(|error| bad(error.0))?.unwrap_or_default();
    let requested = query.after.clone().or_else(|| Some(headers.get("last-event-id")?.to_str().ok()?.to_owned()));
    let reader = Reader::new(app, query, labels, requested.as_deref(), since);
    let start = [(EVENTS_AFTER_HEADER, reader.id(reader.after))];
    let frames = stream::unfold(reader, |mut reader| async move {
        let event = reader.next().await?;
        Some((Ok::<_, Infallible>(frame(&event)), reader))
    });
    Ok((start, Sse::new(frames).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL))))
}

struct Reader {
    app: Shared,
    latest: watch::Receiver<u64>,
    /// The number of the last event that was sent or filtered out.
    after: u64,
    /// The number of the event with which the stream ends.
    last: u64,
    /// An `events.lost` event to send before the events in `ready`.
    loss: Option<EventView>,
    ready: VecDeque<Event>,
    query: EventQuery,
    labels: LabelSelector,
}

impl Reader {
    fn new(
        app: Shared,
        query: EventQuery,
        labels: LabelSelector,
        requested: Option<&str>,
        since: Option<Span>,
    ) -> Reader {
        let (events, me, now) = (app.backend.read_model().events(), app.backend.me(), app.backend.now());
        let latest = events.latest();
        let newest = *latest.borrow();
        let number = requested.map(|id| id.strip_prefix(&format!("{me}:"))?.parse::<u64>().ok());
        let after = match (number, since) {
            // The number 0 requests whatever the server has kept, so nothing counts as lost.
            (Some(Some(0)), _) => events.horizon().number,
            // A number that is higher than the newest one must date from before this server restarted.
            (Some(Some(number)), _) => {
                if number <= newest {
                    number
                } else {
                    0
                }
            }
            (None, Some(Span(period))) => events.number_before(now, period),
            (Some(None), _) | (None, None) => newest,
        };
        let foreign = (number == Some(None)).then(|| {
            format!("events may have been missed: the event ID to resume from was not issued by {me}, which serves this stream")
        });
        let last = if query.follow == Some(false) { newest } else { u64::MAX };
        let mut reader = Reader { app, latest, after, last, loss: None, ready: VecDeque::new(), query, labels };
        reader.loss = foreign.map(|detail| reader.lost(now, detail));
        reader
    }

    async fn next(&mut self) -> Option<EventView> {
        loop {
            if let Some(loss) = self.loss.take() {
                return Some(loss);
            }
            while let Some(event) = self.ready.pop_front() {
                self.after = event.number;
                if self.matches(&event) {
                    return Some(self.view(event));
                }
            }
            if self.after >= self.last {
                return None;
            }
            let events = self.app.backend.read_model().events();
            // Read the horizon last, so that it covers any event that is dropped in between.
            let (mut ready, horizon) = (events.after(self.after), events.horizon());
            if self.after < horizon.number {
                self.after = horizon.number;
                ready.retain(|event| event.number > horizon.number);
                self.loss = Some(self.lost_before(horizon));
            } else if ready.is_empty() {
                self.latest.changed().await.ok()?;
            }
            self.ready = ready.into();
        }
    }

    fn lost_before(&self, horizon: EventHorizon) -> EventView {
        let (me, time) = (self.app.backend.me(), utc(self.unix_ms(horizon.at)));
        let why = match horizon.has_overflowed {
            true => format!("{me} keeps only its latest {MAX_EVENTS} events"),
            false => format!("{me} started at that time, and keeps events only in memory"),
        };
        self.lost(horizon.at, format!("events before {time} are no longer kept: {why}"))
    }

    fn lost(&self, at: Moment, detail: String) -> EventView {
        let (id, kind) = (self.id(self.after), "events.lost".to_owned());
        EventView { id, kind, detail, at: self.unix_ms(at), ..EventView::default() }
    }

    fn id(&self, number: u64) -> String {
        format!("{}:{number}", self.app.backend.me())
    }

    fn unix_ms(&self, at: Moment) -> u64 {
        Calendar::new(self.app.backend.now()).unix_ms(at)
    }

    fn matches(&self, event: &Event) -> bool {
        let fits = |requested: &Option<String>, has: Option<&str>| requested.as_deref().is_none_or(|a| has == Some(a));
        fits(&self.query.flow, event.flow.as_ref().map(|f| f.as_str()))
            && fits(&self.query.node, event.node.as_ref().map(|n| n.as_str()))
            && self.labels.matches(event.labels())
    }

    fn view(&self, event: Event) -> EventView {
        let labels = event.labels().clone();
        EventView {
            id: self.id(event.number),
            kind: event.kind.to_owned(),
            revision: event.revision.map(|r| r.0),
            flow: event.flow.map(|f| f.to_string()),
            node: event.node.map(|n| n.to_string()),
            detail: event.detail,
            at: self.unix_ms(event.at),
            state: event.state.map(|state| state.to_string()),
            condition: event.condition.map(|condition| condition.as_str().to_owned()),
            reason: event.reason.as_ref().map(ReasonView::from),
            labels,
            why: event.assigned.as_ref().map(|(_, why)| why.into()),
        }
    }
}

fn frame(event: &EventView) -> Frame {
    let data = serde_json::to_string(event).unwrap_or_default();
    Frame::default().id(&event.id).event(&event.kind).data(data)
}
