//! A receiver behind a URL, and what its answers mean.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::{HeaderMap, Method, Request, Uri, header::RETRY_AFTER};
use tenure_core::{
    flow::{
        Reason,
        reason::Code,
        spec::{Codec, HttpSink, Text},
    },
    grant::Validity,
};

use super::{NotAccepted, Receiver, connection::Connection};
use crate::{
    http::{HttpClient, basic, header_map},
    reach::Reach,
    secret,
    source::{
        refusal::Refusal,
        tls::{Files, Trust},
    },
    world::World,
};

pub(in crate::sink) struct HttpReceiver {
    uri: Uri,
    headers: HeaderMap,
    client: HttpClient,
    files: Files,
    world: Arc<dyn World>,
    /// Kept between two batches; a try that is given up takes it along.
    idle: tokio::sync::Mutex<Option<Connection>>,
}

impl HttpReceiver {
    /// Reads the files of secrets.
    pub(in crate::sink) fn new(
        sink: &HttpSink,
        codec: &Codec,
        trust: Trust,
        world: Arc<dyn World>,
    ) -> Result<HttpReceiver, Reason> {
        let value = |text: &Text| match text {
            Text::Plain(text) | Text::Literal { text } => Ok(text.clone()),
            Text::Secret(place) => secret::resolve(place),
        };
        let uri = value(&sink.url)?
            .parse()
            .map_err(|error| Reason::new(Code::SinkRefuses, format!("the sink's url: {error}")))?;
        let kind = if matches!(codec, Codec::Lines(_)) { "text/plain; charset=utf-8" } else { "application/x-ndjson" };
        let mut headers = vec![("content-type", kind.to_owned())];
        headers.extend(basic(&uri).map(|user| ("authorization", user)));
        for (name, text) in &sink.headers {
            headers.push((name, value(text)?));
        }
        Ok(HttpReceiver {
            uri,
            headers: header_map(headers.into_iter()).map_err(|reason| Reason { code: Code::SinkRefuses, ..reason })?,
            client: HttpClient { reach: sink.reach.as_deref().map_or(Reach::Anywhere, Reach::public_and), trust },
            files: Files { ca: sink.tls_ca.clone(), ..Files::default() },
            world,
            idle: None.into(),
        })
    }

    async fn exchange(&self, key: &str, body: Bytes, until: &Validity) -> Result<hyper::http::response::Parts, Reason> {
        let mut request = Request::new(body);
        (*request.method_mut(), *request.uri_mut(), *request.headers_mut()) =
            (Method::POST, self.uri.clone(), self.headers.clone());
        request.headers_mut().extend(header_map([("idempotency-key", key)].into_iter())?);
        let (server, mut idle) = (crate::http::addressed(&mut request)?, self.idle.lock().await);
        let mut connection = match idle.take().and_then(Connection::if_open) {
            Some(connection) => connection,
            None => {
                Connection::open(&self.client, &server, self.files.clone(), Arc::clone(&self.world), until.clone())
                    .await?
            }
        };
        let head = connection.send(request).await;
        let head = head.map_err(|error| Reason::new(Code::SinkUnreachable, format!("{}: {error}", server.address)))?;
        // A refusal may come before all of the request has left.
        *idle = head.status.is_success().then_some(connection);
        Ok(head)
    }
}

impl Receiver for HttpReceiver {
    /// Of the URL only the host is ever shown, and of an answer its status: the rest may hold a token.
    fn post<'a>(&'a self, key: &'a str, body: Bytes, until: &'a Validity) -> BoxFuture<'a, Result<(), NotAccepted>> {
        Box::pin(async move {
            let head = self
                .exchange(key, body, until)
                .await
                .map_err(|reason| Reason { code: Code::SinkUnreachable, ..reason })?;
            let (code, remedy) = match head.status.as_u16() {
                200..300 => return Ok(()),
                408 | 425 | 429 | 500.. => (Code::SinkUnreachable, ""),
                300..400 => (Code::SinkRefuses, "; redirects are not followed"),
                _ => (Code::SinkRefuses, ""),
            };
            let retry_after = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
            let wait = Refusal { status: head.status.as_u16(), phrase: "", retry_after, location: None }.wait();
            let detail =
                format!("the receiver at {} answers {}{remedy}", self.uri.host().unwrap_or_default(), head.status);
            Err(NotAccepted { reason: Reason::new(code, detail), wait: wait.unwrap_or_default() })
        })
    }
}
