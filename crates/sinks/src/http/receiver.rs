//! Posts batches to a URL and interprets the responses.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::{HeaderMap, Method, Request, Uri, body::Body, header::RETRY_AFTER, http::response::Parts};
use tenure_connector::{
    push::{NotAccepted, Receiver},
    world::World,
};
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{BodyLayout, Codec, HttpSink, RecordForm, S3Write, Secret, Text},
};
use tenure_flow_rules::grant::Validity;
use tenure_net::{
    error_response::HttpErrorResponse,
    http::{Destination, HttpClient, Route, basic_auth, header_map, method, take_destination},
    proxy::Proxy,
    reach::Reach,
};
use tenure_system::secret;

use super::connection::{Connection, SendProgress};

pub(crate) struct HttpReceiver {
    sink: HttpSink,
    content_type: &'static str,
    client: HttpClient,
    route: Route,
    world: Arc<dyn World>,
    /// The connection that is kept open between batches. It is closed if a request is cancelled.
    idle: tokio::sync::Mutex<Option<(Uri, Connection<Full<Bytes>>)>>,
}

/// The URL and the headers, with the current values of their secrets.
pub(super) struct Target {
    uri: Uri,
    headers: HeaderMap,
}

/// Returns the value of a setting. May block, because it reads secret files.
fn value(text: &Text) -> Result<String, Reason> {
    match text {
        Text::Plain(text) | Text::Literal { text } => Ok(text.clone()),
        Text::Secret(place) => secret::resolve(place),
    }
}

impl Target {
    #[cfg(feature = "s3")]
    pub(super) fn url(&self) -> String {
        self.uri.to_string()
    }

    /// Resolves the URL and the headers. May block, because it reads secret files.
    fn of(sink: &HttpSink, content_type: &str) -> Result<Target, Reason> {
        let uri = value(&sink.url)?
            .parse()
            .map_err(|error| Reason::new(Code::SinkRefuses, format!("invalid sink URL: {error}")))?;
        let mut headers = vec![("content-type", content_type.to_owned())];
        headers.extend(basic_auth(&uri).map(|user| ("authorization", user)));
        for (name, text) in &sink.headers {
            headers.push((name, value(text)?));
        }
        let headers = header_map(headers.into_iter()).map_err(|reason| Reason { code: Code::SinkRefuses, ..reason })?;
        Ok(Target { uri, headers })
    }
}

impl HttpReceiver {
    /// Creates the receiver. May block, because it reads secret files.
    pub(crate) fn new(
        sink: &HttpSink,
        codec: &Codec,
        client: HttpClient,
        world: Arc<dyn World>,
    ) -> Result<HttpReceiver, Reason> {
        let content_type = match codec.capabilities().records {
            _ if sink.body != BodyLayout::Lines => "application/json",
            RecordForm::Json => "application/x-ndjson",
            RecordForm::Text => "text/plain; charset=utf-8",
            RecordForm::Bytes => "application/octet-stream",
        };
        // Resolve the secrets now, so that a flow with a missing secret does not start reading.
        Target::of(sink, content_type)?;
        let proxy = sink.proxy.as_ref().map(|url| Proxy::parse(&value(url)?, true, Code::SinkRefuses)).transpose()?;
        Ok(HttpReceiver {
            sink: sink.clone(),
            content_type,
            client,
            route: Route {
                is_bulk: true,
                proxy,
                ..Route::direct(Reach::of(sink.reach.as_deref()), sink.tls_ca.clone())
            },
            world,
            idle: None.into(),
        })
    }

    /// Returns the object in S3 that the sink writes. Unlike those in the flow's document, its keys are not sealed.
    pub(super) fn object(&self) -> Option<&S3Write> {
        self.sink.s3.as_deref()
    }

    /// Resolves the URL and the headers for one request. Secret files are read each time, because an access token may
    /// be rotated many times while the flow runs.
    pub(super) async fn target(&self) -> Result<Target, Reason> {
        let is_file = |text: &Text| matches!(text, Text::Secret(Secret::File(_)));
        if !self.sink.headers.values().chain([&self.sink.url]).any(is_file) {
            return Target::of(&self.sink, self.content_type);
        }
        let (sink, content_type) = (self.sink.clone(), self.content_type);
        let read = tokio::task::spawn_blocking(move || Target::of(&sink, content_type)).await;
        read.unwrap_or_else(|error| {
            Err(Reason::new(Code::SecretMissing, format!("cannot read the sink's secrets: {error}")))
        })
    }

    /// Returns the names of the headers that the flow document sets.
    pub(super) fn own_headers(&self) -> impl Iterator<Item = &str> {
        self.sink.headers.keys().map(String::as_str)
    }

    /// Returns a request without a body, and the server to send it to.
    pub(super) fn request(&self, target: &Target) -> Result<(Request<Bytes>, Destination), Reason> {
        let mut request = Request::new(Bytes::new());
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) =
            (method(self.sink.method.as_deref(), Method::POST), target.uri.clone(), target.headers.clone());
        let server = take_destination(&mut request)?;
        Ok((request, server))
    }

    pub(super) async fn connect<B>(
        &self,
        server: &Destination,
        until: &Validity,
        progress: Option<Arc<SendProgress>>,
    ) -> Result<Connection<B>, Reason>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        Connection::open(&self.client, &self.route, server, Arc::clone(&self.world), until.clone(), progress).await
    }

    async fn exchange(&self, target: &Target, key: &str, body: Bytes, until: &Validity) -> Result<Parts, Reason> {
        let (mut request, server) = self.request(target)?;
        request.headers_mut().extend(header_map([("idempotency-key", key)].into_iter())?);
        let mut idle = self.idle.lock().await;
        let mut connection = match idle.take().filter(|(uri, _)| *uri == target.uri).and_then(|(_, it)| it.if_open()) {
            Some(connection) => connection,
            None => self.connect(&server, until, None).await?,
        };
        let head = connection.send(request.map(|_| Full::new(body))).await;
        let head = head.map_err(|error| Reason::new(Code::SinkUnreachable, format!("{}: {error}", server.address)))?;
        // An error response may arrive before the whole request has been sent, so the connection is reused only after a
        // success.
        *idle = head.status.is_success().then(|| (target.uri.clone(), connection));
        Ok(head)
    }
}

impl Receiver for HttpReceiver {
    fn post<'a>(&'a self, key: &'a str, body: Bytes, until: &'a Validity) -> BoxFuture<'a, Result<(), NotAccepted>> {
        Box::pin(async move {
            let target = self.target().await?;
            let head = self
                .exchange(&target, key, body, until)
                .await
                .map_err(|reason| Reason { code: Code::SinkUnreachable, ..reason })?;
            judge(&target, &head)
        })
    }
}

/// Checks that a response accepts the request. Error messages include only the URL's host and the response's status,
/// because other parts of the URL or the response may contain credentials.
pub(super) fn judge(target: &Target, head: &Parts) -> Result<(), NotAccepted> {
    let (code, remedy) = match head.status.as_u16() {
        200..300 => return Ok(()),
        408 | 425 | 429 | 500.. => (Code::SinkUnreachable, ""),
        300..400 => (Code::SinkRefuses, "; redirects are not followed"),
        _ => (Code::SinkRefuses, ""),
    };
    let retry_after = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let wait = HttpErrorResponse { status: head.status.as_u16(), phrase: "", retry_after, location: None }.wait();
    let detail =
        format!("the receiver at {} responded with {}{remedy}", target.uri.host().unwrap_or_default(), head.status);
    Err(NotAccepted {
        reason: Reason::new(code, detail).with_status(head.status.as_u16()),
        wait: wait.unwrap_or_default(),
    })
}
