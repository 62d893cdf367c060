//! Handles `PUT /controlplanes` and `DELETE /controlplanes/ID`.

use axum::{
    Json,
    extract::Request,
    http::{Method, StatusCode},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};
use tenure_api::{problem::Problem, request};
use tenure_control::control_plane::registry::{
    ControlPlaneOAuth2, ControlPlaneRecord, MAX_CONTROL_PLANES, RegistryChange, RegistryDenial, Requester, TokenKeys,
    check_id,
};
use tenure_document::{base_url::BaseUrl, flow::spec::Secret};
use tracing::info;

use crate::{
    jwt::KeySet,
    plane::DataPlane,
    problems::{bad_message, unauthenticated},
};

/// Maximum size of a registration. The largest number of registrations of this size fits in one store entry.
const MAX_REGISTRATION_BYTES: usize = 16 * 1024;
const CLIENT_CREDENTIALS: &str = "oauth2_client_credentials";

pub(crate) async fn put(plane: &DataPlane, requester: Requester, request: Request) -> Result<Response, Problem> {
    require_method(request.method(), Method::PUT)?;
    let body = request::body_up_to(request.into_body(), MAX_REGISTRATION_BYTES).await.map_err(|problem| {
        let detail = format!("a registration may have at most {} KiB", MAX_REGISTRATION_BYTES / 1024);
        if problem.status == 413 { Problem::new(StatusCode::PAYLOAD_TOO_LARGE, &problem.code, detail) } else { problem }
    })?;
    let record = parse(&body).map_err(bad_message)?;
    plane.wait_for_cluster_state().await?;
    check_addresses(plane, &record).await.map_err(bad_message)?;
    let (id, endpoint) = (record.id.clone(), record.endpoint.clone());
    let change = RegistryChange::Put(Box::new(record));
    plane.control_planes.change(&requester, &change).await?.map_err(|denial| denied(denial, &id))?;
    info!(control_plane = id, %endpoint, "registered a control plane");
    Ok(Json(json!({ "controlplaneId": id, "endpoint": endpoint })).into_response())
}

pub(crate) async fn delete(
    plane: &DataPlane,
    requester: Requester,
    method: Method,
    id: String,
) -> Result<Response, Problem> {
    require_method(&method, Method::DELETE)?;
    check_id(&id).map_err(|why| bad_message(format!("the ID of a control plane {why}")))?;
    let change = RegistryChange::Delete(id.clone());
    plane.control_planes.change(&requester, &change).await?.map_err(|denial| denied(denial, &id))?;
    info!(control_plane = id, "deleted the registration of a control plane");
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn require_method(method: &Method, wanted: Method) -> Result<(), Problem> {
    if *method == wanted {
        return Ok(());
    }
    let detail = "use PUT /controlplanes to register a control plane, and DELETE /controlplanes/ID to remove one";
    Err(Problem::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", detail))
}

fn parse(body: &[u8]) -> Result<ControlPlaneRecord, String> {
    let message: Value = serde_json::from_slice(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body))
        .map_err(|error| format!("the body is not JSON: {error}"))?;
    let id = text(&message, "controlplaneId")?;
    check_id(&id).map_err(|why| format!("controlplaneId {why}"))?;
    let endpoint = BaseUrl::new(&text(&message, "endpoint")?).map_err(|why| format!("endpoint: {why}"))?;
    let oauth2 = member(&message, "authorization").map(parse_authorization).transpose();
    Ok(ControlPlaneRecord { id, endpoint, oauth2: oauth2.map_err(|why| format!("authorization.{why}"))? })
}

fn parse_authorization(object: &Value) -> Result<ControlPlaneOAuth2, String> {
    if text(object, "type")? != CLIENT_CREDENTIALS {
        return Err(format!("type must be {CLIENT_CREDENTIALS}; no other type is supported"));
    }
    let keys = match (member(object, "jwks"), member(object, "jwksUri")) {
        (Some(keys), None) => TokenKeys::Inline(KeySet::parse(keys).map_err(|why| format!("jwks: {why}"))?.to_json()),
        (None, Some(_)) => TokenKeys::Url(text(object, "jwksUri")?),
        (None, None) => return Err("jwks or jwksUri is required, because signatures are always verified".to_owned()),
        (Some(_), Some(_)) => return Err("jwks cannot be combined with jwksUri; remove one of them".to_owned()),
    };
    Ok(ControlPlaneOAuth2 {
        token_url: text(object, "tokenEndpoint")?,
        client_id: text(object, "clientId")?,
        client_secret: Secret::Value(text(object, "clientSecret")?),
        keys,
        issuer: member(object, "issuer").map(|_| text(object, "issuer")).transpose()?,
    })
}

fn member<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object.get(name).filter(|value| !value.is_null())
}

fn text(object: &Value, name: &str) -> Result<String, String> {
    let text = member(object, name).ok_or_else(|| format!("{name} is missing"))?.as_str();
    let text = text.filter(|text| !text.is_empty() && !text.contains(char::is_control));
    text.map(str::to_owned).ok_or_else(|| format!("{name} must be a non-empty string without control characters"))
}

async fn check_addresses(plane: &DataPlane, record: &ControlPlaneRecord) -> Result<(), String> {
    let builder = plane.builder();
    builder.check_address("endpoint", record.endpoint.as_str()).await?;
    let Some(oauth2) = &record.oauth2 else { return Ok(()) };
    builder.check_address("authorization.tokenEndpoint", &oauth2.token_url).await?;
    match &oauth2.keys {
        TokenKeys::Url(url) => builder.check_address("authorization.jwksUri", url).await,
        TokenKeys::Inline(_) => Ok(()),
    }
}

fn denied(denial: RegistryDenial, id: &str) -> Problem {
    match denial {
        RegistryDenial::Unauthenticated => unauthenticated(
            "this change requires the control plane's own token or the header in dps.incoming.header, because a \
             control plane has registered with credentials",
        ),
        RegistryDenial::NotOwn => Problem::new(
            StatusCode::FORBIDDEN,
            "other_control_plane",
            format!("the token's `sub` claim is not {id:?}; a control plane can change only its own registration"),
        ),
        RegistryDenial::Unknown => Problem::new(
            StatusCode::NOT_FOUND,
            "control_plane_not_found",
            format!("no control plane is registered as {id:?}"),
        ),
        RegistryDenial::Full => Problem::new(
            StatusCode::CONFLICT,
            "too_many_control_planes",
            format!("{MAX_CONTROL_PLANES} control planes are registered, which is the maximum"),
        )
        .hint("remove one with DELETE /controlplanes/ID"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_registration_is_rejected_with_a_specific_error() {
        let good = json!({ "controlplaneId": "a", "endpoint": "https://a.example", "authorization": {
            "type": CLIENT_CREDENTIALS, "tokenEndpoint": "https://t.example", "clientId": "c", "clientSecret": "s",
            "jwksUri": "https://k.example", "jwks": null,
        }});
        assert!(parse(good.to_string().as_bytes()).unwrap().oauth2.is_some());
        let shared_key = json!({ "type": CLIENT_CREDENTIALS, "jwks": { "keys": [{ "kty": "oct", "k": "c2VjcmV0" }] } });
        for (at, value, expected) in [
            ("/authorization/jwksUri", Value::Null, "authorization.jwks or jwksUri is required"),
            ("/authorization/jwks", json!({}), "remove one of them"),
            ("/authorization", shared_key, "no public signature key"),
            ("/authorization/type", json!("none"), "authorization.type must be"),
            ("/authorization/clientSecret", json!({ "env": "HOME" }), "authorization.clientSecret must be"),
            ("/controlplaneId", json!("a".repeat(257)), "controlplaneId must have"),
            ("/endpoint", json!("https://a.example/?x"), "endpoint: "),
            ("", json!([]), "controlplaneId is missing"),
        ] {
            let mut message = good.clone();
            *message.pointer_mut(at).unwrap() = value;
            let why = parse(message.to_string().as_bytes()).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
    }
}
