//! The `http` source, which reads the feed from the response to a GET request.

mod body;

use std::time::Duration;

use bytes::Bytes;
use hyper::{
    HeaderMap, Request, Response, StatusCode, Uri,
    header::{
        ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderName,
        IF_NONE_MATCH, LOCATION, RETRY_AFTER, TRANSFER_ENCODING,
    },
};
use tenure_core::flow::{
    Reason,
    reason::Code,
    spec::{Codec, Document, HttpSource, PositionOrder},
};
use url::Url;

use self::body::{Framing, ResponseBody};
use super::{
    End, Source,
    conversation::PlaceholderValues,
    error_response::{ERROR_BODY_TIMEOUT, HttpErrorResponse, MAX_ERROR_BODY_BYTES},
    events::Events,
    request,
    secrets::SourceSecrets,
    tls::{Files, Trust},
    upstreams::ConnectionAttempt,
};
use crate::{
    http::{HttpBody, HttpClient, Timeouts, basic_auth, charset, content_coding, header_map},
    reach::Reach,
};

const MAX_REDIRECTS: usize = 5;
const EVENT_STREAM: &str = "text/event-stream";

/// A GET request with all placeholders filled in.
pub(super) struct Get<'d> {
    document: &'d Document,
    http: &'d HttpSource,
    uri: Uri,
    /// The server's address as `host:port`.
    pub(super) address: String,
    /// Headers that are sent to any server, including the target of a redirect.
    public: HeaderMap,
    /// Headers that are sent only to the server in the flow's own URL.
    private: HeaderMap,
    last_id: &'d str,
    /// The `ETag` of the previous response to the same request.
    etag: Option<&'d str>,
}

impl<'d> Get<'d> {
    pub(super) fn new(
        document: &'d Document,
        http: &'d HttpSource,
        names: &'d PlaceholderValues,
        secrets: &SourceSecrets,
        etag: Option<&'d str>,
    ) -> Result<Get<'d>, Reason> {
        let unusable =
            |why: &dyn std::fmt::Display| Reason::new(Code::SourceFailed, format!("invalid source URL: {why}"));
        let uri = request::uri(document, &http.url, |name| names.value(name)).map_err(|error| unusable(&error))?;
        let address = request::address(&uri).ok_or_else(|| unusable(&"it has no host"))?;
        let last_id = if document.resumes_by_event_id() { &names.position } else { "" };
        let accept = if http.events { EVENT_STREAM } else { "*/*" };
        let public = [
            (ACCEPT, accept),
            (ACCEPT_ENCODING, "identity"),
            // Send `max-age=0` with an ETag, because some servers never respond with 304 to `no-cache`. Both values
            // make a cache revalidate with the server.
            (CACHE_CONTROL, if etag.is_some() { "max-age=0" } else { "no-cache" }),
            (IF_NONE_MATCH, etag.unwrap_or_default()),
            (HeaderName::from_static("last-event-id"), last_id),
        ];
        let public = header_map(public.into_iter().filter(|(_, value)| !value.is_empty()))?;
        let written = request::headers(&http.headers, names, secrets)?;
        let private =
            header_map(basic_auth(&uri).map(|user| (AUTHORIZATION.to_string(), user)).into_iter().chain(written))?;
        Ok(Get { document, http, uri, address, public, private, last_id, etag })
    }

    /// Sends the request, and checks the status and headers of the response.
    pub(super) async fn open(
        &self,
        trust: Trust,
        call: ConnectionAttempt,
        timeout: Duration,
    ) -> Result<Box<dyn Source>, Reason> {
        let response = self.http.response_timeout.map_or(timeout, |span| span.0);
        let reply = self.follow(trust, Timeouts { connect: timeout, response }).await;
        if reply.as_ref().is_err_and(|reason| reason.code == Code::SourceClosed) {
            call.was_closed();
        }
        let (head, mut body) = reply?.into_parts();
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let is_polled = self.http.every.is_some();
        let framing = match head.status {
            StatusCode::OK => self.framing(&head.headers)?,
            StatusCode::NO_CONTENT if self.http.events && !is_polled => {
                return Err(Reason {
                    code: Code::SourceEnded,
                    ..self.failed("responded with 204, which tells the client not to reconnect")
                });
            }
            StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => Framing::Lines,
            status => {
                let (status, phrase) = (status.as_u16(), status.canonical_reason().unwrap_or_default());
                let rejection =
                    HttpErrorResponse { status, phrase, retry_after: header(RETRY_AFTER), location: header(LOCATION) };
                rejection.apply_backoff(&call, &self.document.id);
                return Err(self.failed(&format!(
                    "responded with {}",
                    rejection.describe(body.read_prefix(MAX_ERROR_BODY_BYTES, ERROR_BODY_TIMEOUT).await)
                )));
            }
        };
        // Treat the last line as complete only if the body has a `Content-Length`, or is a polled response with a
        // `Transfer-Encoding`. A clean end of stream is not enough, because a proxy may end a stream cleanly in the
        // middle of a line.
        let is_complete = header(CONTENT_LENGTH).is_some() || is_polled && header(TRANSFER_ENCODING).is_some();
        let (end, place) = (if is_complete { End::Record } else { End::Closed }, request::shown(&self.http.url));
        let is_unchanged = head.status == StatusCode::NOT_MODIFIED;
        let etag = if is_unchanged { self.etag } else { header(ETAG) };
        let etag = etag.filter(|_| is_polled && !self.http.events).map(Box::from);
        // An event stream is always UTF-8.
        let charset = header(CONTENT_TYPE).and_then(charset).filter(|_| !self.http.events);
        let transcoder = charset.filter(|it| !it.is_ascii_compatible()).map(|it| Box::new(it.new_decoder()));
        let charset = charset.filter(|_| transcoder.is_none());
        Ok(Box::new(ResponseBody {
            body,
            framing,
            end,
            place,
            call,
            has_ended: false,
            is_unchanged,
            etag,
            charset,
            transcoder,
        }))
    }

    /// Follows redirects and returns the final response. After a redirect to another server, the flow's headers and
    /// client certificate are no longer sent.
    async fn follow(&self, trust: Trust, timeouts: Timeouts) -> Result<Response<HttpBody>, Reason> {
        let mut client = HttpClient { reach: Reach::Anywhere, trust };
        let (mut uri, mut is_own) = (self.uri.clone(), true);
        for _ in 0..=MAX_REDIRECTS {
            let (mut request, mut files) =
                (Request::new(Bytes::new()), Files { ca: self.http.tls_ca.clone(), ..Files::default() });
            (*request.uri_mut(), *request.headers_mut()) = (uri.clone(), self.public.clone());
            if is_own {
                request.headers_mut().extend(self.private.clone());
                (files.certificate, files.key) = (self.http.tls_cert.clone(), self.http.tls_key.clone());
            }
            let reply = client.send_with(request, files, Some(timeouts)).await?;
            let Some(next) = redirect(&uri, &reply) else { return Ok(reply) };
            if request::is_secure(&uri) && !request::is_secure(&next) {
                return Err(self.failed("redirects from https to http, which is not allowed"));
            }
            is_own &= is_same_server(&uri, &next);
            if !is_own && self.document.source.has_position_in_a_header() {
                return Err(self.failed(
                    "redirects to another server, but the header with the position is sent only to the \
                     server in the flow's URL; set the URL to the other server instead",
                ));
            }
            if !is_own {
                client.reach = Reach::redirected_by(reply.body().server);
            }
            uri = next;
        }
        Err(self.failed(&format!("redirects more than {MAX_REDIRECTS} times")))
    }

    /// Chooses how to split the body into records. Fails if the content type or encoding does not suit the flow.
    fn framing(&self, headers: &HeaderMap) -> Result<Framing, Reason> {
        let header = |name| Some(headers.get(name)?.to_str().ok()?.split(';').next()?.trim().to_ascii_lowercase());
        if let Some(encoding) = content_coding(headers) {
            return Err(self.failed(&format!(
                "responded with the encoding {encoding}, which is not supported; fetch it with an `exec` \
                 source instead"
            )));
        }
        let (codec, kind) =
            (&self.document.codec, header(CONTENT_TYPE).unwrap_or_else(|| "no content type".to_owned()));
        let (max_bytes, wants_json) = (codec.max_message() as usize, matches!(codec, Codec::Ndjson(_)));
        let ends = self.http.every.is_some() || headers.contains_key(CONTENT_LENGTH);
        match (self.http.events, kind == EVENT_STREAM) {
            (true, true) => {
                let rises = codec.position().is_some_and(|it| it.order() == PositionOrder::Increasing);
                let inherited = Some(self.last_id).filter(|_| !(rises && self.document.resumes_by_event_id()));
                let mut events = Events::new(max_bytes, inherited);
                events.resumes_by_id = self.document.resumes_by_event_id();
                Ok(Framing::Events(events))
            }
            (true, false) => Err(self.failed(&format!("responded with {kind}, but `events` requires {EVENT_STREAM}"))),
            (false, true) if wants_json => {
                Err(self.failed("responded with an event stream; set `events: true` in the source"))
            }
            (false, _) if wants_json && ends && (kind.ends_with("/json") || kind.ends_with("+json")) => {
                Ok(Framing::Message { gathered: Vec::new(), max_bytes })
            }
            (false, _) => Ok(Framing::Lines),
        }
    }

    fn failed(&self, what: &str) -> Reason {
        Reason::new(Code::SourceFailed, format!("{} {what}", request::shown(&self.http.url)))
    }
}

fn redirect(from: &Uri, reply: &Response<HttpBody>) -> Option<Uri> {
    let location =
        reply.headers().get(LOCATION).filter(|_| matches!(reply.status().as_u16(), 301..=303 | 307 | 308))?;
    Url::parse(&from.to_string()).ok()?.join(&String::from_utf8_lossy(location.as_bytes())).ok()?.as_str().parse().ok()
}

/// Whether both URLs have the same host and port. The default ports of http and https count as the same.
fn is_same_server(from: &Uri, to: &Uri) -> bool {
    let address = |uri| request::address(uri).unwrap_or_default().to_ascii_lowercase();
    address(from) == address(to) || from.port().is_none() && to.port().is_none() && from.host() == to.host()
}
