//! Sends the requests of a source's `login` and `hello`, and takes the saved values from their responses.

mod cookies;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{
    HeaderMap, Method, Request, Uri,
    header::{ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, LOCATION, RETRY_AFTER},
};
use tenure_connector::source::SourceSecrets;
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{Document, LoginRequest, ResponsePart, SourceKind},
};
use tenure_net::{
    error_response::HttpErrorResponse,
    http::{HttpBody, HttpClient, RequestBody, Route, Timeouts, basic_auth, header_map, method},
    redirect::{self, MAX_REDIRECTS, Referrer},
    tls::Files,
    transcript::{self, Transmission, report},
    upstreams::ConnectionAttempt,
};
use tokio::time::timeout;

use self::cookies::Cookies;
use crate::{
    http::{error_body, request_body},
    placeholders::PlaceholderValues,
    request,
    saved::{SavedValue, describe_missing, text_at},
};

/// Maximum size of a response body from which values are saved, in bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// One request of a login, with the flow's current values.
pub(crate) struct LoginCall<'a> {
    pub(crate) document: &'a Document,
    pub(crate) request: &'a LoginRequest,
    pub(crate) values: &'a PlaceholderValues,
    pub(crate) secrets: &'a SourceSecrets,
}

impl LoginCall<'_> {
    /// Sends the request, and returns the values to save. `call` is the flow's turn to connect.
    pub(crate) async fn send(
        &self,
        client: &HttpClient,
        call: Option<ConnectionAttempt>,
        limit: Duration,
    ) -> Result<Vec<SavedValue>, Reason> {
        let LoginCall { document, request, values, secrets } = self;
        let invalid = |why: &str| self.failed(&format!("is not a valid URL: {why}"));
        let uri = request::uri(document, &request.url, |name| values.value(name)).map_err(|why| invalid(&why))?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        let call = call.filter(|_| is_http).ok_or_else(|| invalid("it must start with http:// or https://"))?;
        let reach = values.reach(document, &request.url, &uri)?;
        let route =
            Route { reach: reach.clone(), files: tls_files(document), proxy: secrets.proxy(document)?, is_bulk: false };
        let (mut outgoing, pool) = (self.build(&uri)?, client.pool(route));
        let (mut cookies, mut redirects) = (Cookies::default(), 0..MAX_REDIRECTS);
        let (head, body, is_in_headers) = loop {
            // The transcript masks the saved values only once it knows them, so it gets no headers.
            report(Transmission::Request(&format!("{} {}", outgoing.method(), self.place())));
            let (sent_to, sent_method) = (outgoing.uri().clone(), outgoing.method().clone());
            let sending = pool.send(outgoing, Some(Timeouts { connect: limit, response: limit }));
            let failed =
                |reason: Reason| Reason::new(reason.code, format!("the login request failed: {}", reason.detail));
            let response = transcript::unreported(sending).await.map_err(failed)?;
            report(Transmission::Response(&format!("{:?} {}", response.version(), response.status())));
            cookies.update(response.headers(), &sent_to);
            // A login form commonly sets its cookie in a redirect, or on the page to which that redirect leads.
            let is_known = |part: &ResponsePart| from_headers(response.headers(), &cookies, part).is_some();
            let is_in_headers = !request.save.is_empty() && request.save.values().all(is_known);
            let lacks_cookie =
                request.save.values().any(|it| matches!(it, ResponsePart::Cookie { .. }) && !is_known(it));
            let is_get = sent_method == Method::GET || redirect::changes_to_get(response.status(), &sent_method);
            let is_safe = |next: &Uri| redirect::is_same_server(&uri, next) && !redirect::is_downgrade(&sent_to, next);
            match redirect::target(&sent_to, &response).filter(is_safe) {
                Some(next) if lacks_cookie && is_get && redirects.next().is_some() => {
                    outgoing = Request::new(RequestBody::default());
                    outgoing.headers_mut().extend(cookies.header_for(&next).map(|header| (COOKIE, header)));
                    *outgoing.uri_mut() = next;
                }
                _ => {
                    let (head, body) = response.into_parts();
                    break (head, body, is_in_headers);
                }
            }
        };
        if !(head.status.is_success() || head.status.is_redirection() && is_in_headers) {
            let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
            let rejection = HttpErrorResponse {
                status: head.status.as_u16(),
                phrase: head.status.canonical_reason().unwrap_or_default(),
                retry_after: header(RETRY_AFTER),
                location: header(LOCATION),
            };
            rejection.apply_backoff(&call, &document.id);
            let description = rejection.describe(error_body::start(&head.headers, body).await);
            return Err(self.failed(&format!("responded with {description}")));
        }
        call.was_accepted();
        let referrer = Arc::new(Referrer { uri, server: body.server, reach });
        let text = match request.save.values().any(|part| matches!(part, ResponsePart::Pointer(_))) {
            true => timeout(limit, self.read(body))
                .await
                .map_err(|_| self.failed("did not finish its response in time"))??,
            false => String::new(),
        };
        let save = |(name, part): (&String, &ResponsePart)| {
            self.save(name, part, from_headers(&head.headers, &cookies, part), &text, &referrer)
        };
        request.save.iter().map(save).collect()
    }

    fn build(&self, uri: &Uri) -> Result<Request<RequestBody>, Reason> {
        let LoginCall { request, values, secrets, .. } = self;
        let body = request.body.as_ref().zip(request.body_type());
        let filled =
            body.map(|(template, kind)| request_body::filled(template, kind, |name| values.message_value(name)));
        let filled = Bytes::from(filled.transpose()?.unwrap_or_default());
        let method = method(request.method.as_deref(), if body.is_some() { Method::POST } else { Method::GET });
        let defaults = [
            (ACCEPT, Some("*/*".to_owned())),
            (CONNECTION, Some("close".to_owned())),
            (AUTHORIZATION, basic_auth(uri)),
            (CONTENT_TYPE, body.map(|(_, kind)| kind.to_owned())),
            (CONTENT_LENGTH, (method != Method::GET || body.is_some()).then(|| filled.len().to_string())),
        ];
        let mut headers = header_map(defaults.into_iter().filter_map(|(name, value)| Some((name, value?))))?;
        headers.extend(header_map(request::headers(&request.headers, values, secrets)?.into_iter())?);
        let mut outgoing = Request::new(filled.into());
        (*outgoing.method_mut(), *outgoing.uri_mut(), *outgoing.headers_mut()) = (method, uri.clone(), headers);
        Ok(outgoing)
    }

    async fn read(&self, mut body: HttpBody) -> Result<String, Reason> {
        let mut bytes = Vec::new();
        while let Some(more) = body.next().await.map_err(|why| self.failed(&format!("failed: {why}")))? {
            bytes.extend(more);
            if bytes.len() > MAX_RESPONSE_BYTES {
                return Err(self.failed(&format!("responded with more than {MAX_RESPONSE_BYTES} bytes")));
            }
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn save(
        &self,
        name: &str,
        part: &ResponsePart,
        in_headers: Option<String>,
        body: &str,
        referrer: &Arc<Referrer>,
    ) -> Result<SavedValue, Reason> {
        let text = if let ResponsePart::Pointer(at) = part { text_at(body, at) } else { in_headers };
        SavedValue::new(name, text, Some(referrer), || {
            let what = match part {
                ResponsePart::Pointer(at) => {
                    let parts = self.request.save.values();
                    describe_missing(
                        body,
                        at,
                        parts.filter_map(|it| if let ResponsePart::Pointer(at) = it { Some(&**at) } else { None }),
                    )
                }
                ResponsePart::Header { header } => format!("has no header {header}"),
                ResponsePart::Cookie { cookie } => format!("sets no cookie {cookie}"),
            };
            format!("the response of {} {what}", self.place())
        })
    }

    fn place(&self) -> String {
        request::place(self.document, &self.request.url)
    }

    fn failed(&self, what: &str) -> Reason {
        Reason::new(Code::SourceFailed, format!("the login request to {} {what}", self.place()))
    }
}

fn from_headers(headers: &HeaderMap, cookies: &Cookies, part: &ResponsePart) -> Option<String> {
    let text = match part {
        ResponsePart::Pointer(_) => return None,
        ResponsePart::Header { header } => headers.get(header.as_str())?.to_str().ok()?,
        ResponsePart::Cookie { cookie } => cookies.value(cookie)?,
    };
    Some(text.trim().to_owned())
}

fn tls_files(document: &Document) -> Files {
    let [ca, certificate, key] = match document.source.given().next() {
        Some(SourceKind::Tcp(tcp)) => [&tcp.tls_ca, &tcp.tls_cert, &tcp.tls_key],
        Some(SourceKind::WebSocket(ws)) => [&ws.tls_ca, &ws.tls_cert, &ws.tls_key],
        Some(SourceKind::Http(http)) => [&http.tls_ca, &http.tls_cert, &http.tls_key],
        _ => return Files::default(),
    };
    Files { ca: ca.clone(), certificate: certificate.clone(), key: key.clone() }
}
