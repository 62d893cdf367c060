//! Transfer profiles, which are templates for the flows that run data transfers. The operator configures either the
//! source or the sink in a profile. The control plane's message supplies the other one, and the values for the
//! profile's placeholders.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::{
    flow::{
        Document,
        spec::{Codec, Hello, HttpSink, Ingest, Placement, Secret, Sink, Source, Supervision, Text, placeholders},
    },
    id::FlowId,
};

/// The labels that every transfer's flow gets.
const LABELS: [&str; 3] = ["dataset", "agreement", "counterparty"];
const MAX_VALUE_BYTES: usize = 1024;
/// The ID of the only standard transfer profile that requires https.
const HTTPS_ONLY: &str = "https://w3id.org/dspace-sig/profile/http-push";

/// The configuration for one kind of transfer.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// The flow to run as a provider: a flow document without `id` and `sink`.
    pub send: Option<ProfileFlow>,
    /// The flow to run as a consumer: a flow document without `id` and `source`.
    pub receive: Option<ProfileFlow>,
}

/// A partial flow document that lacks either its source or its sink.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProfileFlow {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Parameters set by the operator. A control plane's message cannot override them.
    #[serde(default)]
    params: BTreeMap<String, Text>,
    source: Option<Source>,
    codec: Codec,
    sink: Option<Sink>,
    #[serde(default)]
    placement: Placement,
    #[serde(default)]
    supervision: Supervision,
}

/// The side of a transfer's flow that connects to the other party: a sink when sending, or a source when receiving.
#[derive(Debug)]
pub enum OpenEnd {
    /// A provider's sink, which sends data to the consumer.
    To(HttpSink),
    /// The source of a flow that receives data. It accepts POST requests that carry this token.
    From(Secret),
}

/// The destination to which a transfer's data is sent, as given in the control plane's message.
#[derive(Clone, Debug)]
pub struct PushAddress {
    /// The sink that sends to this address.
    pub sink: HttpSink,
    /// Whether the URL uses https. Some transfer profiles require https, but the URL is encrypted before the profile is
    /// known. The scheme is therefore recorded here for that later check.
    pub is_https: bool,
}

impl PushAddress {
    /// Returns the sink for a transfer that uses the named profile.
    ///
    /// # Errors
    /// Fails if the profile requires https and the address does not use it.
    pub fn sink_in(self, profile: &str) -> Result<HttpSink, String> {
        if profile == HTTPS_ONLY && !self.is_https {
            return Err("dataAddress.endpoint must be https for this transfer profile".to_owned());
        }
        Ok(self.sink)
    }
}

impl Profile {
    /// Builds the flow document of a transfer. `value` looks up a named value in the transfer's message.
    ///
    /// # Errors
    /// Returns a description of the problem with the message or the profile.
    pub fn flow(&self, id: FlowId, end: OpenEnd, value: impl Fn(&str) -> Option<String>) -> Result<Document, String> {
        let (half, side) =
            if matches!(end, OpenEnd::To(_)) { (&self.send, "send") } else { (&self.receive, "receive") };
        let ProfileFlow { labels, params, source, codec, sink, placement, supervision } =
            half.clone().ok_or_else(|| format!("the transfer profile has no `{side}` section"))?;
        let (source, sink) = match (end, source, sink) {
            (OpenEnd::To(sink), Some(source), None) if source.ingest.is_none() => (source, Sink::Http(sink)),
            (OpenEnd::From(token), None, Some(sink)) => {
                (Source { ingest: Some(Ingest { token }), ..Source::default() }, sink)
            }
            _ => {
                return Err(
                    "the transfer profile is invalid: `send` must have a source other than ingest and no sink, \
                     and `receive` must have a sink and no source"
                        .to_owned(),
                );
            }
        };
        let mut flow = Document { id, labels, params, source, codec, sink, placement, supervision };
        let open = open_names(&flow);
        if let Some(name) =
            flow.source.url().and_then(|url| placeholders(server_of(url)).find(|name| open.contains(*name)))
        {
            return Err(format!(
                "the placeholder {{{name}}} in the source URL would let a transfer request choose the server \
                 that the source connects to; use the placeholder only in the URL's path or query"
            ));
        }
        for name in open {
            flow.params.insert(name.clone(), Text::Literal { text: external_value(&name, value(&name))? });
        }
        for name in LABELS {
            flow.labels.insert(name.to_owned(), external_value(name, value(name))?);
        }
        let checked = flow.check().map_err(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))?;
        Ok(checked.into_document())
    }
}

/// Returns the names of the parameters that the flow uses in placeholders or columns but does not define.
fn open_names(flow: &Document) -> BTreeSet<String> {
    let talk = flow.source.control_messages();
    let sent = talk
        .keepalive
        .map(|it| &it.send)
        .into_iter()
        .chain(talk.answers.iter().map(|it| &it.send))
        .filter_map(Option::as_deref);
    let requested = flow.source.headers().filter_map(|(_, text)| text.plain()).chain(flow.source.url());
    let texts = talk.hello.into_iter().flat_map(Hello::texts).chain(sent).chain(requested);
    let columns =
        flow.sink.table().into_iter().flat_map(|table| table.columns.values()).filter_map(|column| column.param());
    let is_open = |name: &&str| !matches!(*name, "position" | "session") && !flow.params.contains_key(*name);
    texts.flat_map(placeholders).chain(columns).filter(is_open).map(str::to_owned).collect()
}

/// Returns the part of a URL before its path.
fn server_of(url: &str) -> &str {
    let host = url.find("://").map_or(0, |at| at + 3);
    &url[..url[host..].find(['/', '?']).map_or(url.len(), |at| host + at)]
}

/// Validates a value that an external caller supplied for a placeholder. The value is sent to the upstream, where a
/// line break could inject a second command and `..` could change a URL's path.
fn external_value(name: &str, value: Option<String>) -> Result<String, String> {
    let value = value.ok_or_else(|| {
        format!(
            "the transfer profile requires {name:?}, but the request's metadata has no string or number with that name"
        )
    })?;
    if value.contains(char::is_control) || value == ".." || value.len() > MAX_VALUE_BYTES {
        return Err(format!(
            "the value of {name:?} is invalid: it must not contain a control character, be `..`, or be \
             longer than {MAX_VALUE_BYTES} bytes"
        ));
    }
    Ok(value)
}
