//! The one way out for HTTP: resolve, judge the address, dial that address, TLS, one request. No redirect is followed and
//! no proxy is asked, since either would lead to an address that nobody has judged.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response, Uri,
    body::Incoming,
    client::conn::http1,
    header::{HOST, HeaderValue, USER_AGENT},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
};

use crate::{
    reach::Reach,
    source::{
        dial::dial_where,
        tls::{Files, Trust},
    },
};

/// Calls web services. How long that may take is the caller's to say.
#[derive(Clone)]
pub struct HttpClient {
    reach: Reach,
    trust: Trust,
}

/// The body of an answer, as it comes. Dropping it closes the connection.
pub struct HttpBody {
    body: Incoming,
    _connection: JoinSet<hyper::Result<()>>,
}

impl HttpClient {
    /// A client that calls nobody outside of `reach`.
    pub fn new(reach: Reach) -> HttpClient {
        HttpClient { reach, trust: Trust::default() }
    }

    /// Sends a request to its absolute URL. `tls_ca` is a PEM file with authorities to trust beside the system's.
    ///
    /// # Errors
    /// No answer has begun; why, naming the host and nothing else of the URL.
    pub async fn send(&self, mut request: Request<Bytes>, tls_ca: Option<&str>) -> Result<Response<HttpBody>, String> {
        let uri = request.uri().clone();
        let (host, is_encrypted) = match (uri.host(), uri.scheme_str()) {
            (Some(host), Some(scheme @ ("http" | "https"))) => (host, scheme == "https"),
            _ => return Err("the URL must start with http:// or https://, and name a host".to_owned()),
        };
        let address = format!("{host}:{}", uri.port_u16().unwrap_or(if is_encrypted { 443 } else { 80 }));
        let named = HeaderValue::from_str(if uri.port().is_some() { &address } else { host });
        request.headers_mut().insert(HOST, named.map_err(|error| error.to_string())?);
        let agent = HeaderValue::from_static(concat!("tenure/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();

        let stream = dial_where(&address, |ip| self.reach.allows(ip, is_encrypted)).await;
        let stream = stream.map_err(|reason| reason.detail)?;
        let answer = if is_encrypted {
            let files = Files { ca: tls_ca.map(str::to_owned), ..Files::default() };
            let stream = self.trust.encrypt(files, &address, stream, || ()).await;
            exchange(stream.map_err(|reason| reason.detail)?, request).await
        } else {
            exchange(stream, request).await
        };
        answer.map_err(|error| format!("{address}: {error}"))
    }
}

async fn exchange<S>(stream: S, request: Request<Bytes>) -> hyper::Result<Response<HttpBody>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
    let mut connection = JoinSet::new();
    connection.spawn(driver);
    let answer = sender.send_request(request.map(Full::new)).await?;
    Ok(answer.map(|body| HttpBody { body, _connection: connection }))
}

impl HttpBody {
    /// The next bytes; none at the end.
    ///
    /// # Errors
    /// The connection ended before the body did.
    pub async fn next(&mut self) -> Result<Option<Bytes>, String> {
        while let Some(frame) = self.body.frame().await {
            if let Ok(bytes) = frame.map_err(|error| format!("the answer broke off: {error}"))?.into_data() {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}
