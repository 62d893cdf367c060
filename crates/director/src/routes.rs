//! The HTTP API of a director. A request for a path outside this API is redirected to the service that advertises that
//! path.

mod cors;
mod redirect;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Request, State},
    handler::Handler,
    http::{HeaderMap, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{any, get, post, put},
};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tenure_api::{
    ApiSettings, access,
    director::SYNC_PATH,
    exposition::exposition,
    guard, health,
    listener::{ApiListener, ConnectionInfo},
    open_requests::{OpenRequests, closing},
    problem::Problem,
    request,
    request::{MAX_BULK_BYTES, Path},
    views::{AdView, AdsView, DirectorsView, DowntimeRequest},
};
use tenure_director_rules::{
    Ad, AdRecord, AdRejection, Director, MAX_DOWNTIME_PERIOD, NODE_INSTANCE_PREFIX, NODE_SUFFIX,
};
use tenure_document::{flow::spec::Span, id::ServiceName};
use tenure_identity::access::Access;
use tenure_node::backend::MAX_BODY_BYTES;
use tokio::net::TcpListener;

use crate::{
    clocks::{now, time_of_day},
    live::LiveDirector,
};

const MAX_REASON_BYTES: usize = 1024;

type Live = State<Arc<LiveDirector>>;

/// Serves requests until the listener fails, or until a shutdown has closed the port and all connections.
///
/// # Errors
/// Returns the listener's I/O error.
pub(crate) async fn serve(port: TcpListener, director: Arc<LiveDirector>, settings: ApiSettings) -> io::Result<()> {
    let listener =
        ApiListener::on(port, Duration::ZERO, settings.identity.clone().filter(|_| !settings.loopback_only))?;
    let requests = settings.health.requests.clone();
    let noted = middleware::from_fn_with_state(requests.clone(), note_request);
    let router = Router::new()
        .route("/v1/directors", get(directors))
        .route("/v1/ads", get(ads))
        .route("/v1/ads/{name}", put(advertise))
        .route("/v1/downtimes/{name}", put(downtime))
        .route("/v1/locate/{id}", get(redirect::to_flow).layer(noted.clone()))
        .route(SYNC_PATH, post(sync))
        .route("/v1/{*rest}", any(async || unknown(StatusCode::NOT_FOUND, "path_not_found")))
        .route("/healthz", get(health::alive))
        .route("/readyz", get(ready).layer(Extension(requests.clone())))
        .route("/metrics", get(metrics))
        .method_not_allowed_fallback(async || unknown(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed"))
        .route_layer(middleware::from_fn_with_state(settings.clone(), access::require_token))
        .route_layer(middleware::from_fn_with_state(settings.trusts_loopback(), guard::check_origin))
        .fallback(redirect::to_service.layer(middleware::from_fn(cors::allow_any_origin)).layer(noted))
        .layer(middleware::from_fn(guard::buffer_small_body))
        .with_state(director);
    axum::serve(listener, router.into_make_service_with_connect_info::<ConnectionInfo>())
        .with_graceful_shutdown(requests.closed())
        .await
}

/// Notes a client's request. Services and other directors do not come through a load balancer, so theirs do not count.
async fn note_request(State(requests): State<OpenRequests>, request: Request, next: Next) -> Response {
    let (stays_open, response) = (requests.note_request(), next.run(request).await);
    if stays_open { response } else { closing(response) }
}

fn unknown(status: StatusCode, code: &str) -> Problem {
    Problem::new(status, code, "this is a director, and it does not serve this route").hint(
        "a director serves GET /v1/directors, /v1/ads and /v1/locate/FLOW, and PUT /v1/ads/NAME and \
         /v1/downtimes/NAME",
    )
}

async fn directors(State(live): Live) -> Json<DirectorsView> {
    Json(live.table().directors(now()).collect())
}

async fn ads(State(live): Live) -> Json<AdsView> {
    let table = live.table();
    let down: BTreeSet<_> =
        table.downtimes(now()).into_iter().filter(|it| it.left_ms > 0).map(|it| it.service).collect();
    let mut all: BTreeMap<_, _> = down.iter().map(|name| (name, None)).collect();
    all.extend(table.ads().map(|(name, record)| (name, Some(record))));
    Json(AdsView { ads: all.into_iter().map(|(name, record)| view(&table, name, record)).collect() })
}

fn view(table: &Director, name: &ServiceName, record: Option<&AdRecord>) -> AdView {
    let (ad, (state, detail)) = (record.map(|it| &it.ad), table.withheld(now(), name).map(redirect::why).unzip());
    AdView {
        name: name.to_string(),
        url: ad.map(|ad| ad.url.clone()),
        serves: ad.iter().flat_map(|ad| &ad.serves).map(ToString::to_string).collect(),
        role: ad.filter(|ad| !ad.serves.is_empty()).map(|ad| ad.role),
        require_token: ad.is_some_and(|ad| ad.require_token),
        flows: ad.map_or(0, |ad| ad.flows.len()),
        heard_ms: record.map(|it| now().since(it.last_seen).as_millis() as u64),
        state: state.unwrap_or(if ad.is_some_and(Ad::offers) { "offered" } else { "withdrawn" }).to_owned(),
        detail,
    }
}

async fn advertise(
    State(live): Live,
    caller: Option<Extension<Access>>,
    Path(name): Path<ServiceName>,
    target: redirect::RequestTarget,
    body: Body,
) -> Result<Json<DirectorsView>, Problem> {
    let scope = caller.as_ref().and_then(|caller| caller.advertises());
    // A Tenure node's advertisement lists all of its flows, so it gets the larger size limit of bulk requests. Callers
    // whose API token is restricted to one service get the normal size limit.
    let body = request::body_up_to(body, if scope.is_some() { MAX_BODY_BYTES } else { MAX_BULK_BYTES }).await?;
    let fields: BTreeMap<String, IgnoredAny> = parse_json(&body)?;
    if let Some(unknown_field) = fields.keys().find(|field| !Ad::FIELDS.contains(&field.as_str())) {
        return Err(invalid(format!(
            "unknown field {unknown_field:?} in the advertisement; the valid fields are {}",
            Ad::FIELDS.join(", ")
        )));
    }
    let ad: Ad = parse_json(&body)?;
    ad.check().map_err(|error| invalid(error.to_string()))?;
    if let Some((service, paths)) = scope {
        let beyond = ad.serves.iter().find(|path| !paths.iter().any(|own| path.is_below(own))).map(ToString::to_string);
        let node = ad.instance.starts_with(NODE_INSTANCE_PREFIX).then(|| "a node".to_owned());
        if let Some(wanted) = beyond.or(ad.flows.keys().next().map(|flow| format!("the flow {flow}"))).or(node) {
            return Err(Problem::wrong_token(&service, &wanted));
        }
    }
    let mut table = live.table();
    let loops = target.url().is_below(&ad.url);
    let received = if loops { Err(AdRejection::RedirectLoop) } else { table.receive(now(), name.clone(), ad) };
    received.map_err(|error| match error {
        AdRejection::NameTaken(url) => Problem::new(
            StatusCode::CONFLICT,
            "name_taken",
            format!("the service name {name} is already advertised by another process, at {url}"),
        )
        .hint(
            "choose another name, or keep retrying: the name becomes free when the `ttl` of the \
             other process's last advertisement expires",
        ),
        AdRejection::Older(known) => Problem::new(
            StatusCode::CONFLICT,
            "older_ad",
            format!("this instance has already sent a different advertisement with generation {known}"),
        )
        .hint("increase `generation` with each change, or omit it"),
        AdRejection::RedirectLoop => {
            invalid("url: this is the URL of a director, which would cause a redirect loop".to_owned())
        }
        AdRejection::ReservedName => {
            invalid(format!("names that end in {NODE_SUFFIX} are reserved for nodes; choose another name"))
        }
    })?;
    Ok(Json(table.directors(now()).collect()))
}

async fn downtime(State(live): Live, Path(name): Path<ServiceName>, body: Body) -> Result<Json<AdView>, Problem> {
    let DowntimeRequest { span, reason } = parse_json(&request::body(body).await?)?;
    if span.0 > MAX_DOWNTIME_PERIOD || reason.len() > MAX_REASON_BYTES {
        return Err(invalid(format!(
            "a downtime can last at most {}, and its reason can have at most {MAX_REASON_BYTES} bytes",
            Span(MAX_DOWNTIME_PERIOD)
        )));
    }
    live.table().set_downtime(now(), name.clone(), span.0, reason, time_of_day());
    live.save().await.map_err(|why| {
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "not_saved", why).changed(
            "the downtime is in effect; this director could not save it, but the other directors will \
             replicate and save it",
        )
    })?;
    let table = live.table();
    Ok(Json(view(&table, &name, table.ads().find(|(known, _)| **known == name).map(|(_, record)| record))))
}

async fn sync(State(live): Live, body: Body) -> Result<Response, Problem> {
    let sync_request = parse_json(&request::body(body).await?)?;
    let page = live.table().page(now(), sync_request).ok_or_else(|| {
        Problem::new(
            StatusCode::CONFLICT,
            "url_shared",
            "two directors have the same URL; use --advertise to give each one a different URL",
        )
    })?;
    let page = serde_json::to_vec(&page).unwrap_or_default();
    live.counters.pages.inc();
    live.counters.page_bytes.inc_by(page.len() as u64);
    Ok(([(header::CONTENT_TYPE, "application/json")], page).into_response())
}

/// Reports that the director is ready until it shuts down, even before it knows all services. It learns about services
/// from their advertisements, and a load balancer would not forward those to a director that is not ready.
async fn ready(State(live): Live, Extension(requests): Extension<OpenRequests>) -> Result<Json<Value>, Problem> {
    requests.check_ready()?;
    Ok(Json(json!({ "ready": true, "settled": live.table().is_warm(now()) })))
}

async fn metrics(State(live): Live, headers: HeaderMap) -> Response {
    exposition(&headers, &[&live.counters.registry(&live.table())])
}

/// Parses the body as JSON whatever its content type, because `curl -d` labels JSON as form data.
fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    serde_json::from_str(request::text(body)?.trim_start_matches('\u{feff}'))
        .map_err(|error| invalid(format!("body: {error}")))
}

fn invalid(detail: String) -> Problem {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", detail)
}
