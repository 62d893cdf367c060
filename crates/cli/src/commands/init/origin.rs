//! Turns the arguments of `tenure init` into a source, with its credentials moved to secret parameters.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use tenure_document::flow::{
    Document, Spec,
    spec::{Compression, placeholders},
};

use super::Init;
use crate::commands::credentials;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Tcp { tls: bool },
    WebSocket,
    Http,
}

#[derive(Clone)]
pub(super) struct Origin {
    pub(super) protocol: Protocol,
    /// `host:port` for TCP, and otherwise the URL with placeholders for its credentials.
    pub(super) address: String,
    pub(super) hello: Vec<String>,
    /// The request headers, with placeholders for their credentials.
    pub(super) headers: BTreeMap<String, String>,
    pub(super) tls_ca: Option<String>,
    /// The value of each placeholder.
    pub(super) secrets: BTreeMap<String, String>,
}

/// Request headers whose values are printed. The value of any other header may be a credential.
const PUBLIC_HEADERS: [&str; 4] = ["accept", "accept-language", "origin", "user-agent"];

impl Origin {
    /// Validates the arguments. An error never quotes the URL, because a malformed URL may hide a credential anywhere.
    pub(super) fn of(init: &Init) -> Result<Origin, String> {
        let (scheme, rest) = init.url.trim().split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let protocol = match scheme.as_str() {
            "tcp" | "tls" => Protocol::Tcp { tls: scheme == "tls" },
            "ws" | "wss" => Protocol::WebSocket,
            "http" | "https" => Protocol::Http,
            _ => return Err("the URL must start with tcp://, tls://, ws://, wss://, http:// or https://".to_owned()),
        };
        let url = format!("{scheme}://{rest}");
        let parsed = url::Url::parse(&url).map_err(|error| {
            format!("the URL is invalid: {error}; percent-encode characters such as / ? and # in a password")
        })?;
        let (mut address, found) = credentials::extract(&url);
        let mut secrets: BTreeMap<String, String> = found.into_iter().map(|it| (it.name, it.value)).collect();

        if let Protocol::Tcp { .. } = protocol {
            address = rest.trim_end_matches('/').to_owned();
            if parsed.port().is_none() || address.contains(['@', '/', '?', '#']) {
                return Err(format!("the URL must have the form {scheme}://HOST:PORT; to log in, use --hello"));
            }
            if !init.header.is_empty() {
                return Err("--header requires an HTTP or WebSocket URL".to_owned());
            }
        }
        if protocol == Protocol::Http && !init.hello.is_empty() {
            return Err("--hello requires a TCP or WebSocket URL".to_owned());
        }

        let mut headers = BTreeMap::new();
        for header in &init.header {
            let (name, value) = header.split_once(':').ok_or("--header must have the form 'NAME: VALUE'")?;
            let (name, mut value) = (name.trim(), value.trim().to_owned());
            let lower = name.to_ascii_lowercase();
            if !PUBLIC_HEADERS.contains(&lower.as_str()) && !value.starts_with("{position") {
                let param = format!("header_{}", lower.replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
                let placeholder = format!("{{{param}}}");
                secrets.insert(param, std::mem::replace(&mut value, placeholder));
            }
            headers.insert(name.to_owned(), value);
        }
        Ok(Origin { protocol, address, hello: init.hello.clone(), headers, tls_ca: init.tls_ca.clone(), secrets })
    }

    /// Returns the key that selects the source in a flow document.
    pub(super) fn kind(&self) -> &'static str {
        match self.protocol {
            Protocol::Tcp { .. } => "tcp",
            Protocol::WebSocket => "websocket",
            Protocol::Http => "http",
        }
    }

    /// Whether the URL, a header or a `--hello` message contains `{position}`.
    pub(super) fn has_position_placeholder(&self) -> bool {
        let mut templates = self.hello.iter().chain([&self.address]).chain(self.headers.values());
        templates.any(|text| placeholders(text).any(|name| name == "position"))
    }

    /// Returns the last part of the URL's path that can be a flow ID, without a file extension.
    pub(super) fn suggested_id(&self) -> String {
        let path = self.address.split('?').next().unwrap_or_default().split('/').skip(3);
        let names = path.map(|part| part.split('.').next().unwrap_or_default().to_ascii_lowercase());
        let is_id = |name: &String| {
            name.len() <= 63
                && name.starts_with(|c: char| c.is_ascii_lowercase())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
        };
        names.filter(is_id).last().unwrap_or_else(|| "feed".to_owned())
    }

    /// Returns a flow that reads this source. It is only opened, so its sink has no effect. Its codec has `each`, which
    /// allows large messages.
    pub(super) fn sampling_flow(
        &self,
        is_event_stream: bool,
        compression: Option<Compression>,
        is_xml: bool,
    ) -> Result<Spec, String> {
        let steps: Vec<Value> = self.hello.iter().map(|text| json!({ "send": text })).collect();
        let (address, headers, tls_ca) = (&self.address, &self.headers, &self.tls_ca);
        let mut source = match self.protocol {
            Protocol::Tcp { tls } => json!({ "address": address, "tls": tls, "tls_ca": tls_ca }),
            Protocol::WebSocket => json!({ "url": address, "headers": headers, "tls_ca": tls_ca }),
            Protocol::Http => {
                json!({ "url": address, "headers": headers, "tls_ca": tls_ca, "events": is_event_stream })
            }
        };
        source["compression"] = json!(compression);
        if !steps.is_empty() {
            source["hello"] = steps.into();
        }
        let params: Map<String, Value> =
            self.secrets.iter().map(|(name, value)| (name.clone(), json!({ "value": value }))).collect();
        let document = json!({
            "id": "sample", "params": params, "source": { self.kind(): source },
            "codec": { "ndjson": { "each": "", "decode": is_xml.then_some("xml") } }, "sink": { "stdout": {} },
        });
        let document: Document = serde_json::from_value(document).map_err(|error| error.to_string())?;
        document.check().map_err(|problems| problems[0].to_string())
    }
}

/// Returns the environment variable from which the document reads the parameter `name`.
pub(super) fn variable(name: &str) -> String {
    format!("FEED_{}", name.to_ascii_uppercase())
}
