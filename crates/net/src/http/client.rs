//! Sends a request on an idle or a new connection, and repeats it if the server had closed the idle one.

use std::{
    future::{pending, poll_fn},
    io,
    sync::{Arc, Weak},
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::{Body, Incoming},
    client::conn::TrySendError,
    header::CONNECTION,
};
use tenure_document::flow::{Reason, reason::Code};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::sleep,
};

use super::{
    body::HttpBody,
    connection::Connection,
    destination::{Destination, take_destination},
    idle::{IDLE_TIMEOUT, IdleConnections, PooledConnection},
    request_body::{BoxError, RequestBody, UploadProgress},
    route::Route,
};
use crate::{tls::Trust, transcript};

/// Maximum idle time of a connection for a request that cannot be repeated. Servers wait longer than this before they
/// close an idle connection, so the request does not cross with the close.
const UNREPEATABLE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// An HTTP client. Its clones share their TLS configurations and their idle connections.
#[derive(Clone, Default)]
pub struct HttpClient {
    trust: Trust,
    idle: Arc<IdleConnections>,
}

/// The connections of an [`HttpClient`] that have the same [`Route`].
#[derive(Clone)]
pub struct ConnectionPool {
    client: HttpClient,
    route: Arc<Route>,
}

/// Timeouts for the steps of a request.
#[derive(Clone, Copy)]
pub struct Timeouts {
    /// Timeout for connecting. The TLS handshake has a separate timeout of the same length.
    pub connect: Duration,
    /// Maximum time until the response headers have arrived. It starts when the connection is ready, or at the end of
    /// a streamed request body. A server that stops reading such a body times out after one to two times as long.
    pub response: Duration,
}

/// A request extension which declares that the server may receive the request twice, although its method is not
/// idempotent.
#[derive(Clone, Copy)]
pub struct Repeatable;

type Outcome = Result<Response<Incoming>, Box<TrySendError<Request<RequestBody>>>>;

impl HttpClient {
    /// Returns the pool for a route. The pools for equal routes share their connections.
    pub fn pool(&self, route: Route) -> ConnectionPool {
        ConnectionPool { client: self.clone(), route: Arc::new(route) }
    }

    /// Returns the client's TLS configurations, so that other protocols can share them.
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Opens a connection that belongs to the caller instead of a pool. `wrap` may configure or wrap the socket before
    /// anything is sent to the server. The caller sets the timeout.
    pub async fn connect<B, S>(
        &self,
        route: &Route,
        to: &Destination,
        wrap: impl FnOnce(TcpStream) -> io::Result<S>,
    ) -> Result<Connection<B>, Reason>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        route.connect(&self.trust, to, Duration::MAX, wrap).await
    }
}

impl ConnectionPool {
    /// Returns the settings of this pool's connections.
    pub fn route(&self) -> &Route {
        &self.route
    }

    /// Sends a request to its absolute URL. A request with `Connection: close` gets a connection of its own.
    ///
    /// If a reused connection fails before the response headers, the request is sent once more on a new connection,
    /// provided that this is safe: none of the request was sent, or its body is not streamed and it is idempotent or
    /// [`Repeatable`].
    ///
    /// # Errors
    /// Fails if no response headers were received. The message names the host, but no other part of the URL.
    pub async fn send(
        &self,
        mut request: Request<RequestBody>,
        timeouts: Option<Timeouts>,
    ) -> Result<Response<HttpBody>, Reason> {
        let to = take_destination(&mut request)?;
        self.route.forwarder(&to).map_or(Ok(()), |proxy| proxy.prepare_request(&mut request))?;
        let idle = (!asks_to_close(request.headers())).then_some(&self.client.idle);
        let max_idle = if repeatable_body(&request).is_some() { IDLE_TIMEOUT } else { UNREPEATABLE_IDLE_TIMEOUT };
        if let Some(mut reused) = idle.and_then(|idle| idle.take(&self.route, &to, max_idle)) {
            let copy = copy_if_repeatable(&request);
            let mut outcome = self.exchange(&mut reused, &to, request, timeouts).await?;
            let again = match &mut outcome {
                // Some servers send 408 when they close an idle connection.
                Ok(response) => copy.filter(|_| response.status() == StatusCode::REQUEST_TIMEOUT),
                Err(error) => error.take_message().or(copy),
            };
            let Some(again) = again else { return self.finish(outcome, reused, &to) };
            request = again;
        }
        // The future is boxed because it is large, and most requests do not need it.
        let limit = timeouts.map_or(Duration::MAX, |timeouts| timeouts.connect);
        let connection = Box::pin(self.route.connect(&self.client.trust, &to, limit, Ok)).await?;
        let mut opened = PooledConnection::new(connection, Arc::clone(&self.route), to.clone(), idle);
        let outcome = self.exchange(&mut opened, &to, request, timeouts).await?;
        self.finish(outcome, opened, &to)
    }

    /// Sends the request once. Fails only if the response timeout expires.
    async fn exchange(
        &self,
        pooled: &mut PooledConnection,
        to: &Destination,
        request: Request<RequestBody>,
        timeouts: Option<Timeouts>,
    ) -> Result<Outcome, Reason> {
        transcript::report_request(&request);
        let unsent = request.body().unsent();
        tokio::select! {
            biased;
            outcome = pooled.connection.send(request) => Ok(outcome.inspect(transcript::report_response)),
            limit = response_timeout(unsent, timeouts) => {
                let fix = "for a long poll or a slow stream, raise `source.http.response_timeout`";
                let why = format!("connected, but no response within {limit:?}; {fix}");
                Err(Reason { is_timeout: true, ..self.route.failed(Code::SourceUnreachable, to, &why) })
            }
        }
    }

    fn finish(
        &self,
        outcome: Outcome,
        pooled: Box<PooledConnection>,
        to: &Destination,
    ) -> Result<Response<HttpBody>, Reason> {
        let response = outcome.map_err(|error| {
            let error = error.into_error();
            self.route.failed(if error.is_parse() { Code::SourceFailed } else { Code::SourceClosed }, to, &error)
        })?;
        match self.route.forwarder(to) {
            Some(proxy) if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED => Err(proxy.login_refused()),
            _ => Ok(response.map(|body| HttpBody::new(body, pooled))),
        }
    }
}

/// Completes when the response is overdue, and returns the timeout. It must be polled after the connection, in the same
/// task, because nothing wakes it at the end of the body.
async fn response_timeout(unsent: Weak<UploadProgress>, timeouts: Option<Timeouts>) -> Duration {
    let Some(Timeouts { response, .. }) = timeouts else { return pending().await };
    let taken = || unsent.upgrade().map(|progress| progress.taken());
    while let Some(before) = taken() {
        tokio::select! {
            biased;
            () = poll_fn(|_| if unsent.strong_count() == 0 { Poll::Ready(()) } else { Poll::Pending }) => (),
            () = sleep(response) => if before.is_some() && taken() == Some(before) {
                return response;
            },
        }
    }
    sleep(response).await;
    response
}

fn asks_to_close(headers: &HeaderMap) -> bool {
    let mut options = headers.get_all(CONNECTION).iter().flat_map(|value| value.as_bytes().split(|it| *it == b','));
    options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"))
}

/// Returns the body of a request that the server may receive twice.
fn repeatable_body(request: &Request<RequestBody>) -> Option<&Bytes> {
    let is_harmless = request.method().is_idempotent() || request.extensions().get::<Repeatable>().is_some();
    request.body().bytes().filter(|_| is_harmless)
}

fn copy_if_repeatable(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let mut copy = Request::new(repeatable_body(request)?.clone().into());
    (*copy.method_mut(), *copy.uri_mut()) = (request.method().clone(), request.uri().clone());
    (*copy.headers_mut(), *copy.extensions_mut()) = (request.headers().clone(), request.extensions().clone());
    Some(copy)
}
