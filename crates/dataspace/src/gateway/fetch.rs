//! Turns a consumer's request into the request to the asset's server, and sends it.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header, request::Parts},
    response::Response,
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{
    Request,
    body::{Body, Frame, Incoming, SizeHint},
};
use tenure_api::problem::{MAYBE_CHANGED, Problem};
use tenure_control::transfer::{forwarding::SentMethod, gateway::Gateway, profile::ASSET_RESPONSE_TIMEOUT};
use tenure_document::flow::{Reason, reason::Code};
use tenure_net::{
    http::{HttpBody, RequestBody, Timeouts, header_map},
    redirect::{self, MAX_REDIRECTS},
};

use super::{
    PullGateway, denied,
    pass::Pass,
    response::{self, source_failed},
    served::{AssetSource, ServedTransfer},
    target::TargetError,
};

/// Timeout for connecting to an asset's server, and for requesting an access token for it.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUTS: Timeouts = Timeouts { connect: CONNECT_TIMEOUT, response: ASSET_RESPONSE_TIMEOUT };
/// Maximum size of a request body that is kept in memory, so that it can be sent again after a redirect or with a new
/// access token. A larger body is streamed.
const MAX_REPEATABLE_BYTES: u64 = 64 * 1024;
/// The consumer's headers that describe its body.
const BODY_HEADERS: [HeaderName; 2] = [header::CONTENT_TYPE, header::CONTENT_ENCODING];
/// The consumer's further headers that reach the server of a transparent asset. Others could pass for the provider's.
const TRANSPARENT_HEADERS: [HeaderName; 8] = [
    header::ACCEPT,
    header::ACCEPT_LANGUAGE,
    header::RANGE,
    header::IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_UNMODIFIED_SINCE,
];

/// The request to an asset's server.
struct Call {
    method: Method,
    uri: Uri,
    /// The consumer's headers that are forwarded.
    headers: HeaderMap,
    body: CallBody,
    /// Whether the consumer has chosen any part of the request.
    is_chosen: bool,
}

enum CallBody {
    Complete(Bytes),
    /// The body is `None` once it has been sent.
    Streamed(Option<Upload>),
}

impl PullGateway {
    pub(super) async fn fetch(
        &self,
        transfer: &ServedTransfer,
        mut pass: Pass,
        request: Request<Incoming>,
    ) -> Result<Response, Problem> {
        let source = transfer.source.as_ref().map_err(|reason| source_failed(transfer, reason.clone()))?;
        let (head, body) = request.into_parts();
        let mut call = Call::of(&head, self.below(head.uri.path()).unwrap_or_default(), &transfer.options, source)?;
        let mut has_broken = None;
        if !body.is_end_stream() {
            let flag = has_broken.insert(Arc::new(AtomicBool::new(false)));
            let upload = Upload { body, pass: pass.another(), has_broken: Arc::clone(flag) };
            Box::pin(call.add_body(&head, upload, &transfer.options)).await?;
        }
        let (is_chosen, is_safe) = (call.is_chosen, call.method.is_safe());
        let outcome = match pass.run(self.send(source, call)).await {
            Ok(Ok(reply)) => response::pass_on(transfer, source, is_chosen, reply, pass),
            Ok(Err(_)) if has_broken.is_some_and(|flag| flag.load(Relaxed)) => Err(broken_body()),
            Ok(Err(reason)) => Err(source_failed(transfer, reason)),
            Err(denial) => Err(denied(denial)),
        };
        outcome.map_err(|problem| if is_safe { problem } else { problem.changed(MAYBE_CHANGED) })
    }

    /// Sends a request, renews a rejected access token once, and follows the redirects that are allowed.
    async fn send(&self, source: &AssetSource, mut call: Call) -> Result<Response<HttpBody>, Reason> {
        let mut token = match &source.login {
            Some(login) => Some(Box::pin(self.logins.token(login, None)).await?),
            None => None,
        };
        let (mut other_pool, mut redirects, mut may_renew) = (None, 0, true);
        loop {
            let mut request = call.request(source, other_pool.is_none(), token.as_deref())?;
            if let Some(s3) = source.s3.as_ref().filter(|_| other_pool.is_none()) {
                let signature = Box::pin(s3.headers(&call.uri.to_string())).await;
                let signature = signature.map_err(|error| Reason::new(Code::SecretMissing, error.to_string()))?;
                request.headers_mut().extend(header_map(signature.into_iter())?);
            }
            let reply = other_pool.as_ref().unwrap_or(&source.pool).send(request, Some(TIMEOUTS)).await?;
            let is_repeatable = matches!(call.body, CallBody::Complete(_));
            if let Some(login) = &source.login
                && reply.status() == StatusCode::UNAUTHORIZED
                && other_pool.is_none()
                && std::mem::take(&mut may_renew)
            {
                let renewed = Some(Box::pin(self.logins.token(login, token.as_deref())).await?);
                if std::mem::replace(&mut token, renewed) != token && is_repeatable {
                    continue;
                }
            }
            let Some(next) = redirect::target(&call.uri, &reply) else { return Ok(reply) };
            // A consumer must not use the server's redirects to reach what is outside the asset.
            let is_allowed =
                if call.is_chosen { source.base.contains(&next) } else { !redirect::is_downgrade(&call.uri, &next) };
            let becomes_get = redirect::changes_to_get(reply.status(), &call.method);
            if !is_allowed || !(is_repeatable || becomes_get) || redirects == MAX_REDIRECTS {
                return Ok(reply);
            }
            if other_pool.is_some() || !redirect::is_same_server(&call.uri, &next) {
                let route = redirect::route_to_other_server(source.pool.route(), reply.body().server);
                other_pool = Some(self.http.pool(route));
            }
            if becomes_get {
                (call.method, call.body) = (Method::GET, CallBody::Complete(Bytes::new()));
                BODY_HEADERS.iter().for_each(|name| drop(call.headers.remove(name)));
            }
            (call.uri, redirects) = (next, redirects + 1);
        }
    }
}

impl Call {
    /// Returns the request without its body. As in EDC, a path or a query that the asset does not allow is ignored.
    fn of(head: &Parts, path: &str, options: &Gateway, source: &AssetSource) -> Result<Call, Problem> {
        let path = if options.forwarded.path { path.trim_start_matches('/') } else { "" };
        let query = head.uri.query().filter(|_| options.forwarded.query).unwrap_or_default();
        let uri = source.base.join(path, query).map_err(|error| match error {
            TargetError::UnsafePath => Problem::new(StatusCode::BAD_REQUEST, "bad_path", error.to_string()),
            TargetError::FixedParameter(_) => Problem::new(StatusCode::BAD_REQUEST, "bad_query", error.to_string()),
            TargetError::TooLong => Problem::new(StatusCode::URI_TOO_LONG, "bad_path", error.to_string()),
        })?;
        let method = match SentMethod::choose(head.method.as_str(), source.method.as_str(), options.forwarded.method) {
            Some(SentMethod::Consumers) => head.method.clone(),
            Some(SentMethod::Assets) => source.method.clone(),
            None => {
                let detail = format!("this asset does not accept the method {}", head.method);
                let allowed = SentMethod::allowed(source.method.as_str(), options.forwarded.method);
                return Err(Problem::wrong_method(allowed.join(", "), detail));
            }
        };
        let mut headers = HeaderMap::new();
        if options.is_transparent {
            copy(&TRANSPARENT_HEADERS, &head.headers, &mut headers);
        }
        let is_chosen = !path.is_empty() || !query.is_empty() || method != source.method;
        Ok(Call { method, uri, headers, body: CallBody::Complete(Bytes::new()), is_chosen })
    }

    async fn add_body(&mut self, head: &Parts, mut upload: Upload, options: &Gateway) -> Result<(), Problem> {
        // A server that does not read the body of a GET would take it for another request, on a shared connection.
        if self.method.is_safe() {
            return Ok(());
        }
        if !options.forwarded.body {
            // A body that is dropped would look delivered. A chunked body can be empty, and that of a GET means nothing.
            if head.method.is_safe() || upload.frame().await.is_none() {
                return Ok(());
            }
            return Err(Problem::new(
                StatusCode::BAD_REQUEST,
                "body_not_allowed",
                "this asset accepts no request body",
            ));
        }
        copy(&BODY_HEADERS, &head.headers, &mut self.headers);
        if self.method == Method::DELETE {
            // Few servers expect a body here either.
            self.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        self.is_chosen = true;
        self.body = match upload.size_hint().exact() {
            Some(..=MAX_REPEATABLE_BYTES) => {
                CallBody::Complete(upload.collect().await.map_err(|_| broken_body())?.to_bytes())
            }
            _ => CallBody::Streamed(Some(upload)),
        };
        Ok(())
    }

    /// Builds the next request. `is_own` is true for the asset's own server.
    fn request(
        &mut self,
        source: &AssetSource,
        is_own: bool,
        token: Option<&str>,
    ) -> Result<Request<RequestBody>, Reason> {
        let mut headers = HeaderMap::with_capacity(source.public.len() + source.private.len() + self.headers.len() + 4);
        let private = is_own.then_some(&source.private).into_iter().flatten();
        for (name, value) in source.public.iter().chain(&self.headers).chain(private) {
            headers.insert(name, value.clone());
        }
        if let Some(token) = token.filter(|_| is_own) {
            let invalid = |_| Reason::new(Code::SourceFailed, "the OAuth2 token is not valid in a header");
            headers.insert(
                header::AUTHORIZATION,
                HeaderValue::try_from(format!("Bearer {token}").into_bytes()).map_err(invalid)?,
            );
        }
        let body = match &mut self.body {
            CallBody::Complete(bytes) => RequestBody::from(bytes.clone()),
            CallBody::Streamed(upload) => upload.take().map(RequestBody::streamed).unwrap_or_default(),
        };
        match body.size_hint().exact() {
            Some(0) if self.method.is_safe() => None,
            Some(length) => headers.insert(header::CONTENT_LENGTH, length.into()),
            None => headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
        };
        let mut request = Request::new(body);
        (*request.method_mut(), *request.uri_mut()) = (self.method.clone(), self.uri.clone());
        *request.headers_mut() = headers;
        Ok(request)
    }
}

/// Copies the named headers. Several values of one header become one list.
fn copy(names: &[HeaderName], from: &HeaderMap, to: &mut HeaderMap) {
    for name in names.iter().filter(|name| from.contains_key(*name)) {
        let values: Vec<_> = from.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        to.extend(HeaderValue::from_bytes(&values.join(&b", "[..])).ok().map(|value| (name.clone(), value)));
    }
}

fn broken_body() -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, "bad_body", "the request body was cut off")
}

/// The body of a consumer's request. An error makes the request to the asset's server end without the rest of its body.
struct Upload {
    body: Incoming,
    pass: Pass,
    /// Set if the body has failed, which is not the fault of the asset's server.
    has_broken: Arc<AtomicBool>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Upload { body, pass, has_broken } = self.get_mut();
        Poll::Ready(match ready!(pass.poll(cx, |cx| Pin::new(body).poll_frame(cx))) {
            // Trailers are dropped, like the consumer's other headers.
            Ok(Some(Ok(frame))) => frame.is_data().then_some(Ok(frame)),
            Ok(None) => None,
            Ok(Some(Err(_))) | Err(_) => {
                has_broken.store(true, Relaxed);
                Some(Err(io::Error::other("the consumer's request was cut off")))
            }
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
