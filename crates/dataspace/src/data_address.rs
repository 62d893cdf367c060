//! Reads a data address: an `endpoint` with an optional token, or one of EDC's `HttpData` and `AmazonS3` addresses.

use std::collections::BTreeMap;

use axum::http::HeaderName;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use tenure_config::DpsConfig;
use tenure_control::transfer::address::RemoteAddress;
use tenure_document::{
    flow::spec::{BodyLayout, HttpSink, HttpSource, S3Read, S3Write, Secret, Text},
    percent,
};
use url::{Position, Url};

use crate::{
    message::{EDC_NAMESPACE, Message},
    s3_address::{S3Address, S3Object},
};

/// The properties that define the request to any `HttpData` address. `header:NAME` does too.
pub(crate) const REQUEST_PROPERTIES: [&str; 6] = ["baseUrl", "path", "queryParams", "method", "authKey", "authCode"];
/// The property with which a destination asks for a `Content-Length` even if the source has none.
pub(crate) const NON_CHUNKED: &str = "nonChunkedTransfer";
/// The headers that describe the connection or the framing of the body, and so cannot be chosen by a message.
const CONNECTION_HEADERS: [&str; 6] = ["host", "connection", "upgrade", "content-length", "transfer-encoding", "te"];

/// An address from a control plane's message.
#[derive(Debug)]
pub(crate) struct DataAddress {
    pub(crate) url: String,
    /// The name of the field that the URL came from, for use in errors.
    pub(crate) field: String,
    method: Option<String>,
    /// The request headers, by lower-case name.
    headers: BTreeMap<String, String>,
    /// False if every request to the address needs a `Content-Length`.
    is_chunked: bool,
    /// Present for an `AmazonS3` address. `url` is then that of the object for an asset, and otherwise that of its folder.
    pub(crate) s3: Option<S3Object>,
}

impl DataAddress {
    /// Reads the other participant's address, which may be of any kind, given the address object and its properties.
    pub(crate) fn of(address: &Message, properties: &Message) -> Result<DataAddress, String> {
        let (local, mut options) = (properties.with_local_names(), without_namespace(properties));
        // The other participant has chosen this address, and would receive the secret.
        if let Some(name) = options.members.keys().find(|name| *name == "secretName" || name.starts_with("oauth2:")) {
            return Err(format!(
                "{}{name} is not allowed, because only an asset may name this data plane's secrets; put the \
                 credentials into authKey and authCode",
                properties.place
            ));
        }
        if S3Address::is_one(address.text(&["endpointType"]).ok().flatten(), &local) {
            let S3Address { folder, field, object } = S3Address::read(&local, &["objectName"])?;
            if object.keys.is_none() {
                return Err(format!(
                    "{}accessKeyId and secretAccessKey are missing; a destination needs keys of its own, because this \
                     data plane reads no vault, and never uses its own AWS credentials for a consumer",
                    properties.place
                ));
            }
            return Ok(DataAddress::of_s3(folder, field, object));
        }
        let is_chunked = !options.flag(NON_CHUNKED)?;
        let url = match address.required(&["endpoint"]) {
            Ok(url) => url,
            Err(_) if local.member("baseUrl").is_some() => {
                return Ok(DataAddress { is_chunked, ..DataAddress::of_http_data(properties)? });
            }
            Err(why) => local.text(&["endpoint"])?.ok_or_else(|| format!("{why}, and there is no property baseUrl"))?,
        };
        let field = format!("{}endpoint", address.place);
        // An endpoint may have any other properties, but those of an `HttpData` address change the request.
        options.members.retain(|name, _| changes_request(name));
        let mut read =
            DataAddress { url: url.to_owned(), field, method: None, headers: BTreeMap::new(), is_chunked, s3: None };
        if !options.members.is_empty() {
            options.members.insert("baseUrl".to_owned(), url.into());
            read = DataAddress { field: read.field, is_chunked, ..DataAddress::of_http_data(&options)? };
        }
        let authorization = match (local.text(&["authorization"])?, local.text(&["authType"])?) {
            (Some(token), Some(kind)) if !token.contains(' ') => {
                Some(format!("{} {token}", if kind.eq_ignore_ascii_case("bearer") { "Bearer" } else { kind }))
            }
            (value, _) => value.map(str::to_owned),
        };
        read.headers.extend(authorization.map(|value| ("authorization".to_owned(), value)));
        Ok(read)
    }

    /// Reads the properties of an `HttpData` address that define its request, and ignores the others.
    pub(crate) fn of_http_data(properties: &Message) -> Result<DataAddress, String> {
        let (place, properties) = (properties.place, without_namespace(properties));
        let field = format!("{place}baseUrl");
        let not_a_url = || format!("{field} must be a URL that starts with https:// or http://");
        let mut url = Url::parse(properties.required(&["baseUrl"])?).map_err(|_| not_a_url())?;
        let given = |name| properties.given(name);
        if let Some(path) = given("path")? {
            let segments = path.strip_prefix('/').unwrap_or(path).split('/');
            if segments.clone().any(|segment| segment == "..") {
                return Err(format!("{place}path must not contain the segment `..`"));
            }
            url.path_segments_mut().map_err(|()| not_a_url())?.pop_if_empty().extend(segments);
        }
        if let Some(query) = given("queryParams")? {
            url.set_query(Some(query));
        }
        url.set_fragment(None);

        let mut headers = Vec::new();
        for (property, name) in properties.members.keys().filter_map(|it| Some((it, it.strip_prefix("header:")?))) {
            headers.push((header_name(place, name)?, properties.text(&[property.as_str()])?.unwrap_or_default()));
        }
        match (given("authKey")?, given("authCode")?) {
            (Some(name), Some(value)) => headers.push((auth_header(place, name)?, value)),
            (None, None) => (),
            _ => return Err(format!("{place}authKey and authCode must be set together")),
        }
        let headers = headers.into_iter().map(|(name, value)| (name, value.to_owned())).collect();
        let method = given("method")?;
        Ok(DataAddress {
            url: url.into(),
            field,
            method: method.map(str::to_ascii_uppercase),
            headers,
            is_chunked: true,
            s3: None,
        })
    }

    pub(crate) fn of_s3(url: String, field: String, object: S3Object) -> DataAddress {
        DataAddress { url, field, method: None, headers: BTreeMap::new(), is_chunked: true, s3: Some(object) }
    }

    /// Returns the value of the `Authorization` header.
    pub(crate) fn authorization(&self) -> Option<&str> {
        self.headers.get("authorization").map(String::as_str)
    }

    /// Builds the sink and the source for this address. Any part of it except the host may contain credentials, so
    /// those parts are marked as secrets and will be sealed.
    pub(crate) fn connectors(self, config: &DpsConfig) -> Result<RemoteAddress, String> {
        let DataAddress { url, field, method, headers, is_chunked, s3 } = self;
        let parsed = Url::parse(&url).map_err(|error| format!("{field} is not a valid URL: {error}"))?;
        let secret = |text: String| Text::Secret(Secret::Value(text));
        let headers: BTreeMap<_, _> = headers.into_iter().map(|(name, value)| (name, secret(value))).collect();
        let (tls_ca, reach) = (config.tls_ca.clone(), Some(config.reach.clone()));
        let proxy = config.proxy.as_ref().map(|proxy| Text::Secret(proxy.secret.clone()));
        let mut source = HttpSource {
            url: format!("{}://{}", parsed.scheme(), &parsed[Position::BeforeHost..Position::AfterPort]),
            path: Some(secret(parsed[Position::BeforePath..Position::AfterQuery].to_owned())),
            method: method.clone(),
            headers: headers.clone(),
            tls_ca: tls_ca.clone(),
            reach: reach.clone(),
            proxy: proxy.clone(),
            s3: s3.as_ref().map(|it| Box::new(S3Read { region: it.region.clone(), keys: it.keys.clone() })),
            ..HttpSource::default()
        };
        if !parsed.username().is_empty() {
            let pair = percent::decoded(&format!("{}:{}", parsed.username(), parsed.password().unwrap_or_default()));
            let basic = secret(format!("Basic {}", BASE64_STANDARD.encode(pair)));
            source.headers.entry("authorization".to_owned()).or_insert(basic);
        }
        let s3 = s3.and_then(|S3Object { name, region, keys }| {
            Some(Box::new(S3Write { name: name.unwrap_or_default(), region, keys: keys? }))
        });
        let sink = HttpSink {
            url: secret(url),
            method,
            body: BodyLayout::Lines,
            chunked: is_chunked,
            headers,
            tls_ca,
            reach,
            proxy,
            s3,
        };
        Ok(RemoteAddress { sink, source, renewable: None })
    }
}

/// Returns the properties that have a value, without EDC's namespace in their names.
pub(crate) fn without_namespace(properties: &Message) -> Message {
    let plain = |name: &str| name.strip_prefix(EDC_NAMESPACE).or(name.strip_prefix("edc:")).unwrap_or(name).to_owned();
    let members = properties.members.iter().filter(|(_, value)| !value.is_null());
    Message { members: members.map(|(name, it)| (plain(name), it.clone())).collect(), place: properties.place }
}

/// Whether a property of an `HttpData` address adds something to the request for a URL.
fn changes_request(name: &str) -> bool {
    name.starts_with("header:") || name != "baseUrl" && REQUEST_PROPERTIES.contains(&name)
}

/// Validates the value of `authKey`. An invalid name is not quoted, because it may be a misplaced credential.
pub(crate) fn auth_header(place: &str, name: &str) -> Result<String, String> {
    HeaderName::try_from(name).map_err(|_| format!("{place}authKey is not a valid header name"))?;
    header_name(place, name)
}

fn header_name(place: &str, name: &str) -> Result<String, String> {
    match HeaderName::try_from(name) {
        Ok(valid) if !CONNECTION_HEADERS.contains(&valid.as_str()) => Ok(valid.to_string()),
        Ok(_) => Err(format!("{place}the header {name:?} is set by the connection itself and cannot be overridden")),
        Err(_) => Err(format!("{place}{name:?} is not a valid header name")),
    }
}

impl Message {
    pub(crate) fn data_address(&self) -> Result<Option<DataAddress>, String> {
        let Some(address) = self.object("dataAddress", "dataAddress.")? else { return Ok(None) };
        DataAddress::of(&address, &address.endpoint_properties("dataAddress.endpointProperties: ")?).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(mut properties: Value, base: &str) -> Result<DataAddress, String> {
        properties[format!("{EDC_NAMESPACE}baseUrl")] = base.into();
        DataAddress::of_http_data(&Message::parse(properties.to_string().as_bytes())?)
    }

    #[test]
    fn the_path_and_the_query_are_added_to_the_base_url() {
        for (base, properties, url) in [
            ("https://h/a?k=1", json!({}), "https://h/a?k=1"),
            ("https://h/a/", json!({ "path": "/b/c" }), "https://h/a/b/c"),
            (
                "https://h/a?k=1",
                json!({ "edc:path": "b c?#%", "proxyPath": "False" }),
                "https://h/a/b%20c%3F%23%25?k=1",
            ),
            ("https://h", json!({ "path": "@evil", "queryParams": "x=1&y=ä" }), "https://h/@evil?x=1&y=%C3%A4"),
        ] {
            assert_eq!(read(properties, base).unwrap().url, url);
        }
    }

    #[test]
    fn the_http_method_and_headers_are_parsed_from_a_data_address() {
        let properties = json!({ "authKey": "X-Key", "authCode": "k", "header:Accept": "text/csv", "method": "put" });
        let address = read(properties, "https://h").unwrap();
        assert_eq!(json!([address.method, address.headers]), json!(["PUT", { "accept": "text/csv", "x-key": "k" }]));
    }

    #[test]
    fn each_request_property_of_an_endpoint_address_is_either_applied_or_rejected() {
        let read = |properties: Value| {
            let address = Message::parse(br#"{"endpoint": "https://h/in"}"#).unwrap();
            DataAddress::of(&address, &Message::parse(properties.to_string().as_bytes()).unwrap())
        };
        let it =
            read(json!({ "authKey": "X-Key", "authCode": "k", "method": "PUT", "path": "a", "other": 1 })).unwrap();
        assert_eq!(json!([it.url, it.method, it.headers]), json!(["https://h/in/a", "PUT", { "x-key": "k" }]));
    }

    #[test]
    fn the_other_participants_address_cannot_name_a_secret_but_may_have_unknown_properties() {
        for address in [json!({ "endpoint": "https://h" }), json!({})] {
            let read = |name: &str| {
                let properties = json!({ "baseUrl": "https://h", "authKey": "X-Key", "authCode": "k", name: "true" });
                let [address, properties] = [&address, &properties].map(|it| Message::parse(it.to_string().as_bytes()));
                DataAddress::of(&address?, &properties?)
            };
            for name in ["secretName", "edc:secretName", "oauth2:clientSecretKey", "oauth2:privateKeyName"] {
                assert!(read(name).unwrap_err().contains("only an asset may name"), "{name}");
            }
            for name in ["https://example.com/ns/secretName", "tx:other", "custom", "proxyPath"] {
                assert!(read(name).unwrap().is_chunked, "{name}");
            }
            assert!(!read(NON_CHUNKED).unwrap().is_chunked);
        }
    }

    #[test]
    fn an_invalid_property_is_rejected_with_a_specific_error() {
        for (properties, words) in [
            (json!({ "authKey": "X-Key" }), "authCode"),
            (json!({ "header:Host": "other" }), "Host"),
            (json!({ "header:a b": "c" }), "not a valid header name"),
            (json!({ "header:A": "b\r\nC: d" }), "control characters"),
            (json!({ "path": "a/../../b" }), ".."),
        ] {
            let why = read(properties, "https://h").unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }
}
