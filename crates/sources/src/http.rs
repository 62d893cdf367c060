//! The `http` source, which reads the feed from the response to a request.

mod body;
pub(crate) mod error_body;
mod pages;
pub(crate) mod request_body;
mod sniff;
mod unread_pages;

use std::time::Duration;

use bytes::Bytes;
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode, Uri,
    header::{
        ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, ETAG,
        HeaderName, HeaderValue, IF_NONE_MATCH, LOCATION, RANGE, RETRY_AFTER, TRANSFER_ENCODING,
    },
};
use tenure_aws::{Credentials, object_read::ObjectReader};
use tenure_codec::compression::Decompressor;
use tenure_connector::source::{End, Source, SourceSecrets};
use tenure_document::flow::{
    Reason,
    guarantees::stops_on_lease_loss,
    reason::Code,
    spec::{BinaryFormat, Codec, Compression, Document, HttpSource, NextPage, RecordForm, S3Read, Text},
};
use tenure_net::{
    download::Download,
    error_response::HttpErrorResponse,
    http::{
        HttpBody, HttpClient, IDLE_TIMEOUT, Repeatable, RequestBody, Route, Timeouts, UnsupportedEncoding, basic_auth,
        charset, content_coding, content_compression, header_map, method,
    },
    proxy::Proxy,
    reach::Reach,
    redirect::{self, MAX_REDIRECTS},
    tls::Files,
    transcript::ShownBody,
    upstreams::ConnectionAttempt,
};

use self::{
    body::{BodyEnd, Framing, ResponseBody},
    pages::LinkedPage,
    unread_pages::BodyCheck,
};
use crate::{events::Events, placeholders::PlaceholderValues, request};

const EVENT_STREAM: &str = "text/event-stream";
const LAST_EVENT_ID: &str = "last-event-id";
/// The statuses with which APIs refuse a link or a cursor that has expired.
const EXPIRED_PAGE_STATUSES: [u16; 4] = [400, 404, 410, 422];

/// A request with all placeholders filled in.
pub(crate) struct Get<'d> {
    document: &'d Document,
    http: &'d HttpSource,
    uri: Uri,
    /// The URL of the first page.
    first: Uri,
    /// Whether this request replaces one for a page that the server has refused.
    pub(crate) has_started_over: bool,
    /// The server's address as `host:port`.
    pub(crate) address: String,
    /// Headers that are sent to any server, including the target of a redirect.
    public: HeaderMap,
    /// Headers that are sent only to the server in the flow's own URL.
    private: HeaderMap,
    /// The request body, which is sent only to the server in the flow's own URL.
    body: Option<Bytes>,
    proxy: Option<Proxy>,
    reach: Reach,
    names: &'d PlaceholderValues,
    secrets: &'d SourceSecrets,
    last_id: &'d str,
    /// The `ETag` of the previous response to the same request.
    etag: Option<&'d str>,
}

impl<'d> Get<'d> {
    pub(crate) fn new(
        document: &'d Document,
        http: &'d HttpSource,
        names: &'d PlaceholderValues,
        secrets: &'d SourceSecrets,
        etag: Option<&'d str>,
    ) -> Result<Get<'d>, Reason> {
        let unusable =
            |why: &dyn std::fmt::Display| Reason::new(Code::SourceFailed, format!("invalid source URL: {why}"));
        let uri = request::uri(document, &http.url, |name| names.value(name)).map_err(|error| unusable(&error))?;
        let address = request::address(&uri).ok_or_else(|| unusable(&"it has no host"))?;
        let first = match &http.path {
            Some(path) => request::with_path(&uri, &secrets.resolve(path)?).map_err(|error| unusable(&error))?,
            None => uri,
        };
        let uri = if http.next.is_some() { pages::page_uri(&first, names)? } else { first.clone() };
        let last_id = if document.resumes_by_event_id() { &names.position } else { "" };
        let accept = if http.events { EVENT_STREAM } else { "*/*" };
        let public = [
            (ACCEPT, accept),
            (ACCEPT_ENCODING, if requests_compression(document, http) { "gzip" } else { "identity" }),
            // Send `max-age=0` with an ETag, because some servers never respond with 304 to `no-cache`. Both values
            // make a cache revalidate with the server.
            (CACHE_CONTROL, if etag.is_some() { "max-age=0" } else { "no-cache" }),
            (IF_NONE_MATCH, etag.unwrap_or_default()),
            (HeaderName::from_static(LAST_EVENT_ID), last_id),
        ];
        let public = header_map(public.into_iter().filter(|(_, value)| !value.is_empty()))?;
        let mut written = request::headers(&http.headers, names, secrets)?;
        // A client that has not seen an event yet sends no `Last-Event-ID`, and some servers refuse an empty one.
        written.retain(|(name, value)| !(value.is_empty() && name.eq_ignore_ascii_case(LAST_EVENT_ID)));
        let body = http.body.as_ref().zip(http.body_type());
        let derived = basic_auth(&uri).map(|user| (AUTHORIZATION.to_string(), user));
        let content_type = body.map(|(_, content_type)| (CONTENT_TYPE.to_string(), content_type.to_owned()));
        let private = header_map(derived.into_iter().chain(content_type).chain(written))?;
        let body = body.map(|(template, kind)| request_body::filled(template, kind, |name| names.message_value(name)));
        let body = body.transpose()?.map(Bytes::from);
        let proxy = secrets.proxy(document)?;
        let reach = names.reach(document, &http.url, &uri)?;
        Ok(Get {
            document,
            http,
            uri,
            first,
            has_started_over: false,
            address,
            public,
            private,
            body,
            proxy,
            reach,
            names,
            secrets,
            last_id,
            etag,
        })
    }

    /// Sends the request, and checks the status and headers of the response. Returns `None` if the flow must request its
    /// first page instead.
    pub(crate) async fn open(
        &self,
        client: &HttpClient,
        call: ConnectionAttempt,
        timeout: Duration,
    ) -> Result<Option<Box<dyn Source>>, Reason> {
        let (is_polled, is_finite) = (self.http.every.is_some(), self.document.source.finite);
        let is_absent = |status| pages::is_absent(status, self.http, self.names);
        let starts_over = |status| self.http.rescan && self.may_have_expired(status) && !is_absent(status);
        let is_accepted = |status| match status {
            StatusCode::OK | StatusCode::NO_CONTENT => true,
            StatusCode::NOT_MODIFIED => !is_finite,
            _ => starts_over(status) || is_absent(status),
        };
        let (head, body) = self.send(client, &call, timeout, is_accepted).await?.into_parts();
        if starts_over(head.status) {
            return Ok(None);
        }
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let is_chunked = header(TRANSFER_ENCODING).is_some_and(|it| it.to_ascii_lowercase().ends_with("chunked"));
        let meaning = match (is_finite, body.length().is_some() || is_chunked) {
            (false, _) => BodyEnd::Response,
            // A linked page must be valid JSON, which shows that it is complete.
            (true, _) if self.http.next.is_some() && head.status == StatusCode::OK => BodyEnd::Response,
            (true, true) if self.http.has_pages() && head.status == StatusCode::OK => BodyEnd::Response,
            (true, true) => BodyEnd::Feed,
            (true, false) => BodyEnd::Unproven,
        };
        let compression = if head.status == StatusCode::OK { self.compression(&head.headers)? } else { None };
        let decompressor = compression.map(|format| Box::new(Decompressor::for_feed(format, &self.document.codec)));
        let items = self.document.codec.each().and_then(|it| it.steps().next()).map(|step| step.pointer);
        let (is_absent, max_bytes) = (is_absent(head.status), self.document.codec.max_message() as usize);
        let framing = match head.status {
            status if status == StatusCode::OK || is_absent => match (self.http.next.as_deref(), items) {
                (Some(next), Some(items)) => {
                    let uris = [&self.first, &self.uri, head.extensions.get::<Uri>().unwrap_or(&self.uri)];
                    let page = LinkedPage::new((self.http, next), items, &head.headers, uris, self.names, self.secrets);
                    let mut page = page.map_err(|why| self.failed(&why))?;
                    page.is_absent = is_absent;
                    Framing::Page { gathered: Vec::new(), max_bytes, page }
                }
                (None, Some(items)) if is_absent => Framing::Message { gathered: pages::empty_page(items), max_bytes },
                _ if is_absent => Framing::Lines,
                _ => self.framing(&head.headers, meaning)?,
            },
            StatusCode::NO_CONTENT if self.http.events && !is_polled && !is_finite => {
                return Err(Reason {
                    code: Code::SourceEnded,
                    ..self.failed("responded with 204, which tells the client not to reconnect")
                });
            }
            _ => Framing::Lines,
        };
        // Treat the last line as complete only if the body has a `Content-Length`, or is a polled or finite response
        // with a `Transfer-Encoding`. A clean end of stream is not enough, because a proxy may end a stream cleanly in
        // the middle of a line.
        let is_complete =
            header(CONTENT_LENGTH).is_some() || (is_polled || is_finite) && header(TRANSFER_ENCODING).is_some();
        let (end, place) =
            (if is_complete { End::Record } else { End::Closed }, request::place(self.document, &self.http.url));
        let is_unchanged = head.status == StatusCode::NOT_MODIFIED;
        let etag = if is_unchanged { self.etag } else { header(ETAG) };
        // The last page can gain a `Link` header while its body stays the same.
        let is_tagged = is_polled && !self.http.events && !self.http.next.as_deref().is_some_and(NextPage::is_header);
        let etag = etag.filter(|_| is_tagged).map(Box::from);
        // An event stream is always UTF-8.
        let charset = header(CONTENT_TYPE).and_then(charset).filter(|_| !self.http.events);
        let transcoder = charset.filter(|it| !it.is_ascii_compatible() && !self.document.codec.reads_raw_bytes());
        let transcoder = transcoder.map(|it| Box::new(it.new_decoder()));
        let charset = charset.filter(|it| it.is_ascii_compatible());
        let unread_page = unread_pages::unfollowed(self.document, self.http, &self.uri, &head.headers);
        let needs_check = unread_page.is_none() && !matches!(framing, Framing::Lines | Framing::Events(_));
        let check = needs_check.then(|| BodyCheck::of(self.document, self.http, &self.uri, &head.headers)).flatten();
        let is_decided = !is_unchanged && check.is_none() && !matches!(framing, Framing::Page { .. });
        let problem = (unread_page.is_some() || is_decided).then(|| (Code::NextPageUnread, unread_page.map(Box::from)));
        Ok(Some(Box::new(ResponseBody {
            check,
            has_started_over: self.has_started_over,
            body,
            decompressor,
            framing,
            end,
            meaning,
            problem,
            place,
            call,
            login: self.names.login.clone(),
            has_ended: false,
            is_unchanged,
            etag,
            charset,
            transcoder,
            checks_byte_order_mark: !self.http.events && !self.document.codec.reads_raw_bytes(),
        })))
    }

    /// True if `status` can mean that the link or the cursor in this request has expired.
    fn may_have_expired(&self, status: StatusCode) -> bool {
        self.http.has_pages() && !self.names.position.is_empty() && EXPIRED_PAGE_STATUSES.contains(&status.as_u16())
    }

    /// Sends the request, and returns a successful response without interpreting its body.
    pub(crate) async fn download(
        &self,
        client: &HttpClient,
        call: ConnectionAttempt,
        timeout: Duration,
    ) -> Result<Download, Reason> {
        // The body of a 202 describes pending work, and that of a 206 is only a part of the data.
        let wants_part = self.private.contains_key(RANGE);
        let has_data = |status: StatusCode| match status {
            StatusCode::ACCEPTED => false,
            StatusCode::PARTIAL_CONTENT => wants_part,
            _ => status.is_success(),
        };
        let response = self.send(client, &call, timeout, has_data).await?;
        Ok(Download::new(self.document, response, call))
    }

    /// Sends the request, and turns a response whose status is not accepted into an error.
    async fn send(
        &self,
        client: &HttpClient,
        call: &ConnectionAttempt,
        timeout: Duration,
        is_accepted: impl FnOnce(StatusCode) -> bool,
    ) -> Result<Response<HttpBody>, Reason> {
        let response = self.http.response_timeout.map_or(timeout, |span| span.0);
        let reply = self.follow(client, Timeouts { connect: timeout, response }).await;
        if reply.as_ref().is_err_and(|reason| reason.code == Code::SourceClosed) {
            call.was_closed();
        }
        let reply = reply?;
        if is_accepted(reply.status()) {
            call.was_accepted();
            return Ok(reply);
        }
        let (head, body) = reply.into_parts();
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        // Error pages and redirects often repeat the path, in spellings that redaction would not recognise.
        let may_quote = !matches!(self.http.path, Some(Text::Secret(_)));
        let rejection = HttpErrorResponse {
            status: head.status.as_u16(),
            phrase: head.status.canonical_reason().unwrap_or_default(),
            retry_after: header(RETRY_AFTER),
            location: header(LOCATION).filter(|_| may_quote),
        };
        rejection.apply_backoff(call, &self.document.id);
        let may_quote = may_quote && self.document.codec.redaction().is_none();
        let quote = if may_quote { error_body::start(&head.headers, body).await } else { Vec::new() };
        // The response may be the proxy's own.
        let route = self.proxy.as_ref().map(|proxy| format!(" (through {proxy})")).unwrap_or_default();
        let hint = match self.may_have_expired(head.status) {
            true => "; if the stored link or cursor has expired, set `rescan: true`",
            false => "",
        };
        let reason = self.failed(&format!("responded with {}{route}{hint}", rejection.describe(quote)));
        Err(reason.with_status(rejection.status))
    }

    /// Follows redirects and returns the final response, with its URL as an extension. After a redirect to another
    /// server, the flow's headers and client certificate are no longer sent.
    async fn follow(&self, client: &HttpClient, timeouts: Timeouts) -> Result<Response<HttpBody>, Reason> {
        let HttpSource { tls_ca, tls_cert, tls_key, .. } = self.http;
        let own = client.pool(Route {
            reach: self.reach.clone(),
            files: Files { ca: tls_ca.clone(), certificate: tls_cert.clone(), key: tls_key.clone() },
            proxy: self.proxy.clone(),
            is_bulk: matches!(self.document.codec, Codec::Bytes(_)),
        });
        let mut pool = own.clone();
        let (mut uri, mut is_own) = (self.uri.clone(), true);
        let mut body = self.body.as_ref();
        let mut method = method(self.http.method.as_deref(), if body.is_some() { Method::POST } else { Method::GET });
        for _ in 0..=MAX_REDIRECTS {
            let mut request = self.request(&method, &uri, body, is_own);
            if let Some(s3) = self.http.s3.as_deref().filter(|_| is_own) {
                request.headers_mut().extend(Box::pin(self.s3_signature(s3, &uri)).await?);
            }
            let mut reply = pool.send(request, Some(timeouts)).await?;
            let Some(next) = redirect::target(&uri, &reply) else {
                reply.extensions_mut().insert(uri);
                return Ok(reply);
            };
            if redirect::is_downgrade(&uri, &next) {
                return Err(self.failed("redirects from https to http, which is not allowed"));
            }
            is_own &= redirect::is_same_server(&uri, &next);
            if !is_own && self.document.source.has_position_in_a_header() {
                return Err(self.failed(
                    "redirects to another server, but the header with the position is sent only to the \
                     server in the flow's URL; set the URL to the other server instead",
                ));
            }
            if !is_own {
                pool = client.pool(redirect::route_to_other_server(own.route(), reply.body().server));
            }
            match (reply.status().as_u16(), &method) {
                (301 | 302, &Method::POST) if body.is_some() && self.http.has_position_in_body() => {
                    return Err(self.failed(
                        "redirects to a GET request, which would omit the body with the position; set the URL to the \
                         target of the redirect instead",
                    ));
                }
                _ if redirect::changes_to_get(reply.status(), &method) => (method, body) = (Method::GET, None),
                _ if body.is_some() && !is_own => {
                    return Err(self.failed(
                        "redirects to another server, but the body is sent only to the server in the flow's URL; set \
                         the URL to the other server instead",
                    ));
                }
                _ => (),
            }
            uri = next;
        }
        Err(self.failed(&format!("redirects more than {MAX_REDIRECTS} times")))
    }

    async fn s3_signature(&self, s3: &S3Read, uri: &Uri) -> Result<HeaderMap, Reason> {
        let keys = s3.keys.as_ref().map(|keys| keys.resolve(|key| self.secrets.value(key).map(str::to_owned)));
        let keys = keys.transpose()?.map(|(id, secret, token)| Credentials::from_keys(id, secret, token));
        let headers = ObjectReader { region: s3.region.clone(), keys }.headers(&uri.to_string()).await;
        header_map(headers.map_err(|error| Reason::new(Code::SecretMissing, error.to_string()))?.into_iter())
    }

    /// Builds the first request, or one that follows a redirect. `is_own` is true for the server in the flow's URL.
    fn request(&self, method: &Method, uri: &Uri, body: Option<&Bytes>, is_own: bool) -> Request<RequestBody> {
        let mut headers = self.public.clone();
        if method != Method::GET {
            // For any other method, a matching tag would make the request fail with 412.
            headers.remove(IF_NONE_MATCH);
        }
        if is_own {
            headers.extend(self.private.clone());
        }
        if method != Method::GET || body.is_some() {
            headers.insert(CONTENT_LENGTH, HeaderValue::from(body.map_or(0, Bytes::len)));
        } else if self.body.is_some() {
            headers.remove(CONTENT_TYPE);
        }
        if !keeps_connection(self.document, self.http) {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let mut request = Request::new(body.cloned().unwrap_or_default().into());
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) = (method.clone(), uri.clone(), headers);
        // A flow repeats its request after any failure, whatever the method.
        request.extensions_mut().insert(Repeatable);
        if let Some(body) = body {
            request.extensions_mut().insert(ShownBody(body.clone()));
        }
        request
    }

    /// Returns the format in which a response body is compressed. The header takes precedence over the setting, because
    /// servers often declare a compressed file's own format as its encoding.
    fn compression(&self, headers: &HeaderMap) -> Result<Option<Compression>, Reason> {
        let declared = content_compression(headers).map_err(|UnsupportedEncoding(encoding)| {
            self.failed(&format!("responded with the encoding {encoding}; only gzip, deflate and zstd are supported"))
        })?;
        Ok(declared.or(self.http.compression))
    }

    /// Chooses how to split the body into records. Fails if the content type does not suit the flow.
    fn framing(&self, headers: &HeaderMap, meaning: BodyEnd) -> Result<Framing, Reason> {
        let header = |name| Some(headers.get(name)?.to_str().ok()?.split(';').next()?.trim().to_ascii_lowercase());
        let (codec, kind) =
            (&self.document.codec, header(CONTENT_TYPE).unwrap_or_else(|| "no content type".to_owned()));
        let max_bytes = codec.max_message() as usize;
        let wants_json = codec.capabilities().input == RecordForm::Json && !codec.converts_messages();
        let is_page = self.http.every.is_some() || self.http.has_pages();
        let ends = is_page || meaning == BodyEnd::Feed || headers.contains_key(CONTENT_LENGTH);
        // The content type of a compressed file names the compression, and not the format of the data.
        let is_json_file =
            self.http.compression.is_some() && content_coding(headers).is_none() && codec.each().is_some();
        let is_json = is_json_file || kind.ends_with("/json") || kind.ends_with("+json");
        let framing = match (self.http.events, kind == EVENT_STREAM) {
            (true, true) => {
                let rises = codec.position().is_some_and(|it| it.increases());
                let inherited = (!(rises && self.document.resumes_by_event_id())).then_some(self.last_id);
                let mut events = Events::new(max_bytes, inherited);
                events.resumes_by_id = self.document.resumes_by_event_id();
                Framing::Events(events)
            }
            (true, false) => {
                return Err(self.failed(&format!("responded with {kind}, but `events` requires {EVENT_STREAM}")));
            }
            (false, true) if wants_json => {
                return Err(self.failed("responded with an event stream; set `events: true` in the source"));
            }
            (false, _) if wants_json && ends && is_json && codec.framing().is_none() => {
                Framing::Message { gathered: Vec::new(), max_bytes }
            }
            (false, _) if wants_json && ends && codec.each().is_some() && codec.framing().is_none() => {
                Framing::MaybeMessage { gathered: Vec::new(), max_bytes }
            }
            (false, _) => Framing::Lines,
        };
        // Many servers label their data as HTML, and the other codecs may read a page on purpose.
        let is_html = matches!(kind.as_str(), "text/html" | "application/xhtml+xml");
        let is_markup = codec.binary_format() == Some(&BinaryFormat::Xml);
        if is_html && !is_markup && matches!(codec, Codec::Ndjson(_) | Codec::Csv(_)) {
            return Ok(Framing::MaybeHtml { start: Vec::new(), wants_json, of_data: Box::new(framing) });
        }
        Ok(framing)
    }

    fn failed(&self, what: &str) -> Reason {
        Reason::new(Code::SourceFailed, format!("{} {what}", request::place(self.document, &self.http.url)))
    }
}

/// Whether to keep the connection for the next poll or page. An idle connection outlives its flow, so a strict flow
/// keeps none: its upstream must not see a connection from the previous holder.
fn keeps_connection(document: &Document, http: &HttpSource) -> bool {
    let is_needed_soon = http.has_pages() || http.every.is_some_and(|every| every.0 < IDLE_TIMEOUT);
    is_needed_soon && !stops_on_lease_loss(document)
}

/// Whether to ask for a compressed response. That is done only if the response is known to end, because a server that
/// compresses a stream may hold records back. A polled URL may be such a stream.
fn requests_compression(document: &Document, http: &HttpSource) -> bool {
    let is_parsed = document.codec.capabilities().records != RecordForm::Bytes;
    (http.has_pages() || document.source.finite) && is_parsed && !http.events && http.compression.is_none()
}
