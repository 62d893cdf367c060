//! Receives POST requests for flows with an `ingest` source. Any server accepts a request and forwards it to the flow's
//! holder, which checks the request's token or signature. GET requests to the same path are handled in
//! [`mod@crate::serve`].

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    body::{Body, Bytes, HttpBody as _},
    extract::State,
    http::{HeaderMap, HeaderName, Method, StatusCode, header},
};
use tenure_control::store_entry::Desired;
use tenure_document::{
    flow::{
        Document,
        spec::{Ingest, IngestSignature},
    },
    id::FlowId,
};
use tenure_identity::http::NeighbourClients;
use tenure_node::{backend::Backend, read_model::ObservedFlow};
use tenure_sources::ingest::{BodyRejection, IngestRequest, Ingested, Inlets, has_signature};
use tokio::time::{Instant, sleep};

use crate::{
    ApiSettings,
    internal_paths::INLETS_PATH,
    problem::{MAYBE_CHANGED, Problem},
    request,
    request::Path,
    uploads::{MAX_UPLOAD_BYTES, Uploads},
};

/// The header that carries the sender's ingest token in a forwarded request. `Authorization` cannot be used, because it
/// carries the forwarding server's API token.
const INGEST_TOKEN_HEADER: &str = "tenure-ingest-token";
/// Precedes the name of each of the sender's headers in a forwarded request.
const SENDER_HEADER_PREFIX: &str = "tenure-sender-";
/// Maximum size of a body that is read before its ingest token is checked. Before reading a larger body, the server
/// checks the token by sending an empty body to the flow's holder.
const MAX_UNCHECKED_BYTES: u64 = 64 * 1024;
/// Maximum time to wait for a flow to start running, for example because it is new or is moving.
pub(crate) const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum time to wait for the holder to store a body. Shorter than the request timeout of an `http` sink.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// The HTTP status with which the holder reports each outcome to the forwarding server.
const STATUSES: [(Ingested, StatusCode); 4] = [
    (Ingested::Stored, StatusCode::NO_CONTENT),
    (Ingested::NotHere, StatusCode::MISDIRECTED_REQUEST),
    (Ingested::Unauthorised, StatusCode::PROXY_AUTHENTICATION_REQUIRED),
    (Ingested::Busy, StatusCode::TOO_MANY_REQUESTS),
];

/// The state of the `/data/FLOW` route.
pub(crate) struct Endpoint {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) settings: ApiSettings,
    pub(crate) uploads: Uploads,
    /// A signature can be checked only after the body has been read. Signed bodies therefore have a budget of their
    /// own, so that unauthenticated senders cannot use up the budget of the flows that have a token.
    pub(crate) signed_uploads: Uploads,
    /// The clients for other nodes, created on first use.
    pub(crate) neighbours: OnceLock<Option<NeighbourClients>>,
}

pub(crate) fn wrong_method(allowed: &str) -> Problem {
    let detail = "records must be sent with POST to a flow with an ingest source, and read with GET from a flow with a \
        serve sink";
    Problem::wrong_method(allowed, detail)
}

pub(crate) async fn receive_forwarded(
    State((inlets, signed_uploads)): State<(Inlets, Arc<Uploads>)>,
    Path(id): Path<FlowId>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Problem> {
    let token = headers.get(INGEST_TOKEN_HEADER).and_then(|token| token.to_str().ok()).unwrap_or_default();
    let of_sender = headers.iter().filter_map(|(name, value)| {
        Some((name.as_str().strip_prefix(SENDER_HEADER_PREFIX)?.parse::<HeaderName>().ok()?, value.clone()))
    });
    let (token, headers) = (token.to_owned(), of_sender.collect());
    // A request without a token is signed, and nobody has checked its signature yet. It must not use the memory that
    // the rest of the API depends on.
    let body = if token.is_empty() {
        signed_uploads.read_unauthenticated(&id, body).await?
    } else {
        request::body_up_to(body, MAX_UPLOAD_BYTES).await?
    };
    let outcome = inlets.post(&id, IngestRequest { token, headers, body }).await;
    if let Ingested::Refused(error) = outcome {
        return Err(to_problem(error));
    }
    Ok(STATUSES.iter().find(|(it, _)| *it == outcome).map_or(StatusCode::SERVICE_UNAVAILABLE, |(_, status)| *status))
}

fn to_problem(error: BodyRejection) -> Problem {
    match error {
        BodyRejection::TooLarge(why) => Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", why),
        BodyRejection::Unreadable(why) => Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "bad_records", why),
        BodyRejection::UnknownEncoding(why) => Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "compressed", why),
        BodyRejection::Corrupt(why) => Problem::new(StatusCode::BAD_REQUEST, "bad_compression", why),
    }
}

/// Converts the holder's response into an outcome.
async fn of_response(response: reqwest::Response) -> Ingested {
    let error = match response.status() {
        StatusCode::PAYLOAD_TOO_LARGE => BodyRejection::TooLarge,
        StatusCode::UNPROCESSABLE_ENTITY => BodyRejection::Unreadable,
        StatusCode::UNSUPPORTED_MEDIA_TYPE => BodyRejection::UnknownEncoding,
        StatusCode::BAD_REQUEST => BodyRejection::Corrupt,
        status => return STATUSES.into_iter().find(|(_, it)| *it == status).map_or(Ingested::Unknown, |(it, _)| it),
    };
    // A 400 with another code means that the forwarded request was cut off, which is not the sender's fault.
    let problem = response.json::<Problem>().await.ok().filter(|it| it.status != 400 || it.code == "bad_compression");
    problem.map_or(Ingested::Unknown, |problem| Ingested::Refused(error(problem.detail.clone())))
}

/// The parts of a request, besides its token and its body, that a flow depends on.
struct RequestNeeds {
    signature: Option<IngestSignature>,
    /// The headers that the flow's columns store.
    columns: Vec<HeaderName>,
}

impl RequestNeeds {
    fn of(document: &Document) -> Option<RequestNeeds> {
        let signature = document.source.get::<Ingest>()?.signature.clone();
        let columns = document.sink.columns().filter_map(|it| it.column.header()?.parse().ok()).collect();
        Some(RequestNeeds { signature, columns })
    }

    /// Builds the request for the holder, with only the headers that the holder needs.
    fn request(&self, token: &str, sent: &HeaderMap, body: Bytes) -> IngestRequest {
        let token = token.to_owned();
        let is_needed = |name: &HeaderName| {
            [header::CONTENT_ENCODING, header::CONTENT_TYPE].contains(name)
                || self.columns.contains(name)
                || self.signature.as_ref().is_some_and(|it| it.header.eq_ignore_ascii_case(name.as_str()))
        };
        let headers = sent.iter().filter(|(name, _)| is_needed(name));
        IngestRequest { token, headers: headers.map(|(name, value)| (name.clone(), value.clone())).collect(), body }
    }

    fn unauthorised(&self) -> Problem {
        let Some(IngestSignature { header, .. }) = &self.signature else { return wrong_token() };
        let detail = format!("the header {header} is missing, or is not the HMAC-SHA256 of the body");
        Problem::new(StatusCode::UNAUTHORIZED, "bad_signature", detail)
            .hint("sign the body exactly as it is sent, and compare the flow's `secret`, `prefix` and `encoding`")
    }
}

pub(crate) async fn receive(
    State(endpoint): State<Arc<Endpoint>>,
    Path(id): Path<FlowId>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, Problem> {
    let needs = match endpoint.wait_for(&id).await {
        // A sender without a token is not told whether a flow exists.
        Err(problem) if problem.status == 404 => return Err(flow_token(&headers).err().unwrap_or(problem)),
        needs => needs?,
    };
    let token = match &needs.signature {
        Some(signature) if has_signature(signature, &headers) => "",
        Some(_) => return Err(needs.unauthorised()),
        None => flow_token(&headers)?,
    };
    endpoint.holder(&id)?;
    let body = if body.size_hint().upper().is_some_and(|length| length <= MAX_UNCHECKED_BYTES) {
        request::body(body).await?
    } else if needs.signature.is_some() {
        endpoint.signed_uploads.read_unauthenticated(&id, body).await?
    } else {
        deliver(&endpoint, &id, &needs, IngestRequest { token: token.to_owned(), ..IngestRequest::default() }).await?;
        endpoint.uploads.read(&id, body).await?
    };
    deliver(&endpoint, &id, &needs, needs.request(token, &headers, body)).await
}

/// Returns the token in the `Authorization` header, which may be given with or without `Bearer`.
pub fn flow_token(headers: &HeaderMap) -> Result<&str, Problem> {
    let authorization =
        headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).ok_or_else(wrong_token)?;
    let bearer = authorization.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    Ok(bearer.map_or(authorization, |(_, token)| token.trim()))
}

/// Returns the error for a request without the right token for its flow.
pub fn wrong_token() -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, "token_required", "send the flow's token as `Authorization: Bearer TOKEN`")
}

fn not_running() -> Problem {
    Problem::retry_later("no_home", "the flow is not running at the moment")
}

async fn deliver(
    endpoint: &Endpoint,
    id: &FlowId,
    needs: &RequestNeeds,
    request: IngestRequest,
) -> Result<StatusCode, Problem> {
    let until = Instant::now() + HOLDER_TIMEOUT;
    loop {
        let outcome = match endpoint.holder(id)? {
            Some(holder) => tokio::time::timeout(STORE_TIMEOUT, endpoint.forward_to(holder, id, &request))
                .await
                .unwrap_or(Ingested::Unknown),
            None => Ingested::NotHere,
        };
        match outcome {
            Ingested::Stored => return Ok(StatusCode::NO_CONTENT),
            Ingested::NotHere if Instant::now() < until => sleep(POLL_INTERVAL).await,
            Ingested::NotHere => return Err(not_running()),
            Ingested::Unauthorised => return Err(needs.unauthorised()),
            Ingested::Busy => {
                return Err(Problem::retry_later("busy", "too many requests are queued for this flow; retry later"));
            }
            Ingested::Refused(error) => return Err(to_problem(error)),
            Ingested::Unknown => {
                return Err(Problem::retry_later(
                    "outcome_unknown",
                    "the flow was interrupted before it confirmed the records; send them again",
                )
                .changed(MAYBE_CHANGED));
            }
        }
    }
}

pub(crate) enum Holder {
    Here,
    /// The flow runs on another node, whose API has this address.
    At(String),
}

impl Endpoint {
    pub(crate) fn new(backend: Arc<dyn Backend>, settings: &ApiSettings) -> Endpoint {
        let (uploads, signed_uploads) = (Uploads::new(), Uploads::new());
        Endpoint { backend, settings: settings.clone(), uploads, signed_uploads, neighbours: OnceLock::new() }
    }

    /// Waits briefly for an unknown flow to appear. A client may send records to a new flow just before this server
    /// learns that the flow exists.
    async fn wait_for(&self, id: &FlowId) -> Result<RequestNeeds, Problem> {
        let began = Instant::now();
        loop {
            if let Some(needs) = self.needs(id) {
                return Ok(needs);
            }
            match self.holder(id) {
                Err(problem) if began.elapsed() >= HOLDER_TIMEOUT / 5 => return Err(problem),
                // This server is not up to date, so it cannot tell whether the flow exists.
                _ if began.elapsed() >= HOLDER_TIMEOUT => return Err(not_running()),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn needs(&self, id: &FlowId) -> Option<RequestNeeds> {
        RequestNeeds::of(&self.backend.read_model().snapshot().records().flows.get(id)?.value.document)
    }

    fn holder(&self, id: &FlowId) -> Result<Option<Holder>, Problem> {
        let is_current = self.backend.ready().is_ok();
        let snapshot = self.backend.read_model().snapshot();
        let Some(flow) =
            snapshot.flow(self.backend.now(), id).filter(|it| it.record.value.document.source.capabilities().is_pushed)
        else {
            return if is_current {
                Err(Problem::new(
                    StatusCode::NOT_FOUND,
                    "flow_not_found",
                    format!("there is no flow {id} with an ingest source"),
                ))
            } else {
                Ok(None)
            };
        };
        if flow.record.value.desired == Desired::Terminated {
            return Err(Problem::new(
                StatusCode::GONE,
                "flow_ended",
                format!("flow {id} is terminated and accepts no more records"),
            ));
        }
        Ok(self.holder_of(&flow))
    }

    pub(crate) fn holder_of(&self, flow: &ObservedFlow<'_>) -> Option<Holder> {
        let (held, node) = flow.held().zip(flow.holder)?;
        Some(if held.node == *self.backend.me() { Holder::Here } else { Holder::At(node.api.clone()) })
    }

    pub(crate) fn neighbours(&self) -> Option<&NeighbourClients> {
        let make = || NeighbourClients::new(self.backend.me().as_str(), self.settings.identity.clone()).ok();
        self.neighbours.get_or_init(make).as_ref()
    }

    async fn forward_to(&self, holder: Holder, id: &FlowId, request: &IngestRequest) -> Ingested {
        let Holder::At(api) = holder else { return self.settings.inlets.post(id, request.clone()).await };
        let Some(neighbours) = self.neighbours() else { return Ingested::NotHere };
        let path = format!("{INLETS_PATH}{id}");
        for node in neighbours.urls(&api) {
            let Ok(mut call) = neighbours.call(Method::POST, &node, &path, None) else { continue };
            for (name, value) in &request.headers {
                call = call.header(format!("{SENDER_HEADER_PREFIX}{name}"), value);
            }
            match call.header(INGEST_TOKEN_HEADER, request.token.as_bytes()).body(request.body.clone()).send().await {
                Ok(response) => return of_response(response).await,
                Err(error) if error.is_connect() => (),
                Err(_) => return Ingested::Unknown,
            }
        }
        Ingested::NotHere
    }
}
