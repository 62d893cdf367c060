//! Turns the response of an asset's server into the response to the consumer.
//!
//! Unless the asset is transparent, the consumer learns only the status of an error, because the rest can describe the
//! provider's internals. A body ends cleanly only if it is complete.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tenure_api::{problem::Problem, request::without_hop_by_hop, serve};
use tenure_control::transfer::forwarding::{Blame, ResponseHandling};
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::{download::STALLED_BODY_TIMEOUT, http::HttpBody};
use tokio::time::Instant;

use super::{
    pass::Pass,
    served::{AssetSource, Meter, ServedTransfer},
};

/// The headers that describe a body, which the consumer of any asset gets.
const BODY_HEADERS: [HeaderName; 4] =
    [header::CONTENT_TYPE, header::CONTENT_LENGTH, header::CONTENT_ENCODING, header::CONTENT_RANGE];
/// The headers that can repeat the request's URL.
const URL_HEADERS: [HeaderName; 3] = [header::LINK, header::LOCATION, header::CONTENT_LOCATION];
/// The headers that even the consumer of a transparent asset does not get. A cookie belongs to the provider's session,
/// and the others would be taken to describe the gateway.
const WITHHELD_HEADERS: [&str; 4] = ["set-cookie", "alt-svc", "keep-alive", "strict-transport-security"];

/// Records a failure of the asset's server for the flow's status, and returns the error for the consumer.
pub(super) fn source_failed(transfer: &ServedTransfer, reason: Reason) -> Problem {
    let problem = match reason.code {
        Code::Paced => Problem::retry_later("busy", "this server has too many connections"),
        _ if reason.is_timeout => {
            Problem::new(StatusCode::GATEWAY_TIMEOUT, "source_failed", "the asset's server did not respond in time")
        }
        _ => serve::source_failed(),
    };
    transfer.meter.failed(reason);
    problem
}

/// Returns the response for the consumer. `is_chosen` is true if the consumer has chosen any part of the request.
pub(super) fn pass_on(
    transfer: &ServedTransfer,
    source: &AssetSource,
    is_chosen: bool,
    reply: Response<HttpBody>,
    pass: Pass,
) -> Result<Response, Problem> {
    let ((mut head, body), is_transparent) = (reply.into_parts(), transfer.options.is_transparent);
    let status = head.status;
    let ResponseHandling { blame, is_passed_on } = ResponseHandling::of(status.as_u16(), is_chosen, is_transparent);
    match blame {
        Blame::Nobody => transfer.meter.succeeded(),
        Blame::Provider => {
            let note = if status.is_redirection() { ", a redirect that the gateway may not follow" } else { "" };
            let detail = format!("{} responded with {status}{note}", source.place);
            let problem = source_failed(transfer, Reason::new(Code::SourceFailed, detail));
            if !is_passed_on {
                return Err(problem);
            }
        }
        Blame::Consumer if is_passed_on => (),
        Blame::Consumer => {
            let problem = Problem::new(status, "source_refused", format!("the asset's server responded with {status}"));
            let mut response = problem.changed("the asset's server has refused the request").into_response();
            response.headers_mut().extend(head.headers.remove(header::RETRY_AFTER).map(|it| (header::RETRY_AFTER, it)));
            return Ok(response);
        }
    }

    if head.headers.contains_key(header::TRANSFER_ENCODING) {
        head.headers.remove(header::CONTENT_LENGTH);
    }
    let mut headers = if is_transparent { end_to_end(&head.headers) } else { of_body(status, &head.headers) };
    for (_, value) in headers.iter_mut().filter(|(name, _)| URL_HEADERS.contains(name)) {
        source.base.hide_query(value);
        source.base.relocate(value, &transfer.public_url);
    }
    headers.extend(serve::DATA_HEADERS);
    let (meter, place) = (Arc::clone(&transfer.meter), source.place.clone());
    let mut response = Response::new(Body::new(Download { body, pass, meter, place, stalled_since: None }));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Ok(response)
}

fn of_body(status: StatusCode, all: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(BODY_HEADERS.len() + serve::DATA_HEADERS.len());
    for (name, value) in all.iter().filter(|(name, _)| BODY_HEADERS.contains(name)) {
        headers.append(name, value.clone());
    }
    if status != StatusCode::NO_CONTENT {
        headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static("application/octet-stream"));
    }
    headers
}

fn end_to_end(all: &HeaderMap) -> HeaderMap {
    let mut headers = without_hop_by_hop(all);
    let named = all.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    for name in named.flat_map(|names| names.split(',')).map(str::trim).chain(WITHHELD_HEADERS) {
        headers.remove(name);
    }
    headers
}

/// The body of a response to a consumer. An error makes the server close the connection without ending the body.
struct Download {
    body: HttpBody,
    pass: Pass,
    meter: Arc<Meter>,
    place: String,
    stalled_since: Option<Instant>,
}

impl Download {
    fn failed(&self, code: Code, why: &str) -> io::Error {
        self.meter.failed(Reason::new(code, format!("{}: {why}", self.place)));
        io::Error::other("the asset's response is incomplete")
    }
}

impl hyper::body::Body for Download {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let polled = this.pass.poll(cx, |cx| this.body.poll_next(cx));
        // A body of unknown length may be an endless stream, which can be idle for any time.
        if polled.is_pending()
            && this.body.length().is_some()
            && this.stalled_since.get_or_insert_with(Instant::now).elapsed() >= STALLED_BODY_TIMEOUT
        {
            let why = format!("the response has stalled for {} s", STALLED_BODY_TIMEOUT.as_secs());
            return Poll::Ready(Some(Err(this.failed(Code::Quiet, &why))));
        }
        let next = ready!(polled).map_err(|_| io::Error::other("the transfer has stopped on this server"))?;
        let Some(chunk) = next.map_err(|why| this.failed(Code::SourceClosed, &why.to_string()))? else {
            return Poll::Ready(None);
        };
        this.stalled_since = None;
        this.meter.copied(chunk.len());
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
