//! Fetches schemas from a Schema Registry, before the messages that need them are converted.
//!
//! Only the registry's own statement that a schema does not exist lets a message be rejected. Any other failure is an
//! error of the source, so the flow reads the message again later.

use std::{collections::HashMap, sync::Arc, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use hyper::{
    Request, StatusCode,
    header::{ACCEPT, AUTHORIZATION},
};
use parking_lot::Mutex;
use serde::Deserialize;
use tenure_codec::conversion::{Converter, SchemaFormat};
use tenure_connector::source::SourceSecrets;
use tenure_document::{
    flow::{
        Reason, Spec,
        reason::Code,
        spec::{HostField, KafkaSource},
    },
    percent,
};
use tenure_net::{
    http::{ConnectionPool, HttpClient, Repeatable, RequestBody, Route, Timeouts, header_map},
    reach::{ApprovedNetworks, Reach},
    tls::Files,
};
use tokio::time::{Instant, sleep, timeout};

/// The registry's error code for an ID that it does not have.
const SCHEMA_NOT_FOUND: u32 = 40_403;
/// A replica of the registry may not have a new schema yet, so an unknown ID is requested this many times.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long messages with an unknown ID are rejected without another request.
const UNKNOWN_SCHEMA_TTL: Duration = Duration::from_secs(60);
/// Maximum size of a response, in bytes.
const MAX_SCHEMA_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of schemas that one schema may refer to, directly or indirectly.
const MAX_REFERENCES: usize = 64;

pub(crate) struct SchemaLoader {
    converter: Arc<dyn Converter>,
    pool: ConnectionPool,
    url: String,
    authorization: Option<String>,
    timeout: Duration,
    /// When each unknown ID was last requested.
    unknown: Mutex<HashMap<u32, Instant>>,
}

#[derive(Deserialize)]
struct RegisteredSchema {
    schema: String,
    /// Registries leave this out for Avro.
    #[serde(default, rename = "schemaType")]
    format: Option<SchemaFormat>,
    #[serde(default)]
    references: Option<Vec<SchemaReference>>,
}

#[derive(Deserialize)]
struct SchemaReference {
    subject: String,
    version: i64,
}

#[derive(Deserialize)]
struct RegistryError {
    error_code: u32,
}

impl SchemaLoader {
    /// Returns `None` if the flow has no registry.
    pub(crate) fn of(
        spec: &Spec,
        converter: Option<&Arc<dyn Converter>>,
        secrets: &SourceSecrets,
        (http, networks): (&HttpClient, &ApprovedNetworks),
        timeout: Duration,
    ) -> Result<Option<Arc<SchemaLoader>>, Reason> {
        let registry = spec.source.get::<KafkaSource>().and_then(|kafka| kafka.registry.as_deref());
        let Some((registry, converter)) = registry.zip(converter.cloned()) else { return Ok(None) };
        let password = registry.password.as_ref().map(|password| secrets.value(password)).transpose()?;
        let login = registry.user.as_ref().zip(password).map(|(user, password)| format!("{user}:{password}"));
        let [ca, certificate, key] = [&registry.tls_ca, &registry.tls_cert, &registry.tls_key].map(Clone::clone);
        Ok(Some(Arc::new(SchemaLoader {
            converter,
            pool: http.pool(Route {
                files: Files { ca, certificate, key },
                ..Route::direct(Reach::of_flow(spec, &[HostField::Registry], networks), None)
            }),
            url: registry.url.trim().trim_end_matches('/').to_owned(),
            authorization: login.map(|login| format!("Basic {}", BASE64_STANDARD.encode(login))),
            timeout,
            unknown: Mutex::default(),
        })))
    }

    /// Returns the ID of the schema that must be loaded before a message or a key is converted, if there is one.
    pub(crate) fn needed_by(&self, message: &[u8]) -> Option<u32> {
        let id = self.converter.missing_schema(message)?;
        let mut unknown = self.unknown.lock();
        unknown.retain(|_, requested| requested.elapsed() < UNKNOWN_SCHEMA_TTL);
        (!unknown.contains_key(&id)).then_some(id)
    }

    /// Converts a key whose schema is no longer [needed](Self::needed_by).
    #[cfg(feature = "kafka")]
    pub(crate) fn convert_key(&self, key: &[u8]) -> Result<String, tenure_codec::conversion::ConversionError> {
        self.converter.convert_key(key)
    }

    /// Adds a schema to the converter, unless the registry does not have it.
    pub(crate) async fn load(self: Arc<Self>, id: u32) -> Result<(), Reason> {
        let failed = |Reason { code, detail, .. }| {
            let action = "the flow waits for the registry, and rejects nothing";
            Reason::new(code, format!("cannot get schema {id} from the registry at {}: {detail}; {action}", self.url))
        };
        // A series of messages that only look as if they had a header must not slow the flow down.
        let attempts = if self.unknown.lock().len() < MAX_ATTEMPTS { MAX_ATTEMPTS } else { 1 };
        for attempt in 0..attempts {
            if attempt > 0 {
                sleep(RETRY_DELAY).await;
            }
            if let Some(root) = self.get(&format!("schemas/ids/{id}")).await.map_err(failed)? {
                let format = root.format.unwrap_or(SchemaFormat::Avro);
                // The other formats are not decoded with the registry's schema.
                let direct = root.references.filter(|_| format == SchemaFormat::Avro).unwrap_or_default();
                let references = self.references(direct).await.map_err(failed)?;
                self.converter.add_schema(id, format, &root.schema, &references);
                return Ok(());
            }
        }
        self.unknown.lock().insert(id, Instant::now());
        Ok(())
    }

    /// Returns the referenced schemas, each after those that it refers to.
    async fn references(&self, direct: Vec<SchemaReference>) -> Result<Vec<String>, Reason> {
        let (mut paths, mut ordered) = (Vec::new(), Vec::new());
        // Each entry is a schema, and those of its references that have not been visited. The first one is the root.
        let mut open = vec![(None, direct.into_iter())];
        while let Some((_, remaining)) = open.last_mut() {
            let Some(SchemaReference { subject, version }) = remaining.next() else {
                ordered.extend(open.pop().and_then(|(schema, _)| schema));
                continue;
            };
            // A version that was deleted softly still serves the schemas that refer to it.
            let path = format!("subjects/{}/versions/{version}?deleted=true", percent::component(&subject));
            if paths.contains(&path) {
                continue;
            }
            if paths.len() == MAX_REFERENCES {
                return Err(invalid(format!("it refers to more than {MAX_REFERENCES} schemas")));
            }
            let found =
                self.get(&path).await?.ok_or_else(|| invalid(format!("it refers to the missing {path:.200}")))?;
            open.push((Some(found.schema), found.references.unwrap_or_default().into_iter()));
            paths.push(path);
        }
        Ok(ordered)
    }

    /// Returns `None` if the registry says that the schema does not exist.
    async fn get(&self, path: &str) -> Result<Option<RegisteredSchema>, Reason> {
        let request = Request::get(format!("{}/{path}", self.url)).extension(Repeatable).body(RequestBody::default());
        let mut request = request.map_err(|error| invalid(error.to_string()))?;
        let accept = (ACCEPT, "application/vnd.schemaregistry.v1+json, application/json");
        let authorization = self.authorization.as_deref().map(|value| (AUTHORIZATION, value));
        *request.headers_mut() = header_map([accept].into_iter().chain(authorization))?;
        let exchange = async {
            let timeouts = Timeouts { connect: self.timeout, response: self.timeout };
            let (head, mut body) = self.pool.send(request, Some(timeouts)).await?.into_parts();
            let mut bytes = Vec::new();
            while let Some(more) = body.next().await.map_err(|error| invalid(error.to_string()))? {
                bytes.extend(more);
                if bytes.len() > MAX_SCHEMA_BYTES {
                    return Err(invalid(format!("the response has more than {MAX_SCHEMA_BYTES} bytes")));
                }
            }
            Ok((head.status, bytes))
        };
        let late = |_| Reason::new(Code::SourceUnreachable, format!("no response within {:?}", self.timeout));
        let (status, body) = timeout(self.timeout, exchange).await.map_err(late)??;
        let code = || serde_json::from_slice::<RegistryError>(&body).ok().map(|error| error.error_code);
        match status {
            StatusCode::OK => {
                serde_json::from_slice(&body).map(Some).map_err(|_| invalid("the response is not a schema".into()))
            }
            StatusCode::NOT_FOUND if code() == Some(SCHEMA_NOT_FOUND) => Ok(None),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Err(invalid(format!("it responded with {status}; check `user` and `password` in `registry`")))
            }
            _ => Err(invalid(format!("it responded with {status}"))),
        }
    }
}

fn invalid(detail: String) -> Reason {
    Reason::new(Code::SourceFailed, detail)
}
