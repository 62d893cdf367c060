//! The OpenAPI document, generated from the handlers and view types. It embeds the JSON Schemas of flow and catalog
//! documents.

use std::sync::OnceLock;

use axum::{
    http::header,
    response::{IntoResponse, Response},
};
use serde_json::{Map, Value, json};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    app::Shared, backup, bulk, catalogs, cluster, flows, gaps, health, holds, lifecycle, locate, nodes, rejected,
    rejected_flows, revocations, rollouts, seek, stream, tail,
};

/// Returns the complete OpenAPI document.
pub fn document() -> Value {
    let (_, api) = documented().split_for_parts();
    let mut document = serde_json::to_value(&api).unwrap_or_default();
    document["info"] = json!({
        "title": "Tenure",
        "version": env!("CARGO_PKG_VERSION"),
        "license": { "name": "Apache-2.0" },
        "description": "Tenure keeps every feed running on exactly one node of a cluster. Errors are returned as \
            application/problem+json with a stable code.",
    });
    for call in document["paths"].as_object_mut().into_iter().flat_map(Map::values_mut).filter_map(Value::as_object_mut)
    {
        let changing = call.iter_mut().filter(|(method, _)| matches!(method.as_str(), "put" | "post" | "delete"));
        changing.for_each(|(_, operation)| add_idempotency_key(operation));
    }
    if let Some(schemas) = document["components"]["schemas"].as_object_mut() {
        embed(schemas, "Flow", flow_schema());
        embed(schemas, "Catalog", catalog_schema());
        schemas
            .insert("Flows".to_owned(), json!({ "type": "array", "items": { "$ref": "#/components/schemas/Flow" } }));
    }
    document
}

/// Adds the `Idempotency-Key` header parameter to an operation that makes changes.
fn add_idempotency_key(operation: &mut Value) {
    let key = json!({
        "name": "Idempotency-Key",
        "in": "header",
        "required": false,
        "description": "Makes a retry safe: if the same request is sent again to the same server with the same key, the \
            server replays its first response.",
        "schema": { "type": "string", "minLength": 1, "maxLength": crate::idempotency::MAX_KEY_BYTES },
    });
    match operation["parameters"].as_array_mut() {
        Some(parameters) => parameters.push(key),
        None => operation["parameters"] = json!([key]),
    }
}

/// Returns the JSON Schema of a flow document.
pub fn flow_schema() -> Value {
    serde_json::to_value(schemars::schema_for!(tenure_document::flow::Document)).unwrap_or_default()
}

/// Returns the JSON Schema of a catalog document.
pub fn catalog_schema() -> Value {
    serde_json::to_value(schemars::schema_for!(tenure_document::catalog::CatalogDocument)).unwrap_or_default()
}

/// Serves `/openapi.json`.
pub(crate) async fn serve() -> Response {
    static TEXT: OnceLock<String> = OnceLock::new();
    let text = TEXT.get_or_init(|| document().to_string());
    ([(header::CONTENT_TYPE, "application/json")], text.as_str()).into_response()
}

/// Adds `schema` to the OpenAPI schemas under the name `kind`, and each of its `$defs` as `kind.NAME`.
fn embed(schemas: &mut Map<String, Value>, kind: &str, mut schema: Value) {
    rewrite_refs(&mut schema, kind);
    let parts = schema.as_object_mut().and_then(|object| {
        object.remove("$schema");
        object.remove("$defs")
    });
    for (name, part) in parts.as_ref().and_then(Value::as_object).cloned().unwrap_or_default() {
        schemas.insert(format!("{kind}.{name}"), part);
    }
    schemas.insert(kind.to_owned(), schema);
}

fn rewrite_refs(value: &mut Value, kind: &str) {
    match value {
        Value::Object(map) => {
            if let Some(Value::String(target)) = map.get_mut("$ref") {
                *target = target.replace("#/$defs/", &format!("#/components/schemas/{kind}."));
            }
            map.values_mut().for_each(|inner| rewrite_refs(inner, kind));
        }
        Value::Array(items) => items.iter_mut().for_each(|inner| rewrite_refs(inner, kind)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => (),
    }
}

/// Returns the routes that the OpenAPI document describes.
pub(crate) fn documented() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(flows::list, bulk::apply))
        .routes(routes!(flows::read, flows::put, lifecycle::delete))
        .routes(routes!(lifecycle::suspend))
        .routes(routes!(lifecycle::resume))
        .routes(routes!(lifecycle::terminate))
        .routes(routes!(lifecycle::restart))
        .routes(routes!(lifecycle::move_to))
        .routes(routes!(flows::history))
        .routes(routes!(tail::tail))
        .routes(routes!(gaps::gaps))
        .routes(routes!(gaps::availability))
        .routes(routes!(crate::usage::usage))
        .routes(routes!(crate::acknowledge::acknowledge))
        .routes(routes!(rejected::list))
        .routes(routes!(rejected_flows::list))
        .routes(routes!(rejected::progress, rejected::replay))
        .routes(routes!(crate::backfill::backfill))
        .routes(routes!(seek::seek))
        .routes(routes!(holds::list, holds::place, holds::release))
        .routes(routes!(catalogs::list))
        .routes(routes!(catalogs::show, catalogs::put, catalogs::delete))
        .routes(routes!(catalogs::read))
        .routes(routes!(catalogs::approve))
        .routes(routes!(catalogs::prune))
        .routes(routes!(crate::trials::try_row))
        .routes(routes!(rollouts::pause))
        .routes(routes!(rollouts::resume))
        .routes(routes!(rollouts::roll_back))
        .routes(routes!(rollouts::history))
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::read))
        .routes(routes!(nodes::drain))
        .routes(routes!(nodes::cordon))
        .routes(routes!(nodes::uncordon))
        .routes(routes!(cluster::read))
        .routes(routes!(cluster::remove))
        .routes(routes!(cluster::rekey))
        .routes(routes!(backup::export))
        .routes(routes!(backup::import))
        .routes(routes!(backup::acknowledge))
        .routes(routes!(backup::discard))
        .routes(routes!(revocations::list))
        .routes(routes!(revocations::revoke, revocations::reinstate))
        .routes(routes!(cluster::plan))
        .routes(routes!(locate::locate))
        .routes(routes!(stream::events))
        .routes(routes!(health::alive))
        .routes(routes!(health::ready))
}
