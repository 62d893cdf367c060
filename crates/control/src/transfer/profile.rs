//! Transfer profiles, which are templates for the flows that run data transfers. The operator configures either the
//! source or the sink in a profile. The control plane's message supplies the other one, and the values for the
//! profile's placeholders.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Deserialize;
use tenure_document::{
    flow::{
        Document,
        spec::{
            BytesCodec, CLOCK_PLACEHOLDERS, Codec, HttpSink, HttpSource, Ingest, Param, Placement, Secret, Serve, Sink,
            Source, Span, Supervision, Text, placeholders,
        },
    },
    id::FlowId,
};

use super::InvalidTransfer;

/// The label that names the other participant.
pub const COUNTERPARTY_LABEL: &str = "counterparty";
/// The labels that every transfer's flow gets.
const LABELS: [&str; 3] = ["dataset", "agreement", COUNTERPARTY_LABEL];
/// The properties of an asset that hold credentials. Their values are sealed.
const CREDENTIALS: [&str; 2] = ["authCode", "authorization"];
const MAX_VALUE_BYTES: usize = 1024;
/// Timeout for the response headers of an asset that a built-in profile copies. The server may first have to generate
/// the asset, and the profile has no setting to raise the timeout.
pub const ASSET_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The source URL of a pull consumer until the provider's address arrives. The flow does not run with this URL.
pub(super) const NO_ADDRESS: &str = "https://address-not-received.invalid";
/// The header in which a pull consumer sends the position to resume from.
pub(super) const POSITION_HEADER: &str = "last-event-id";

/// The configuration for one kind of transfer.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// The flow to run as a provider: a flow document without `id` and `sink`.
    pub send: Option<ProfileFlow>,
    /// The flow to run as a consumer: a flow document without `id` and `source`.
    pub receive: Option<ProfileFlow>,
    /// When the control plane is told that a transfer is prepared or started.
    #[serde(default)]
    pub answer: AnswerWhen,
    /// For a built-in profile, the properties of the asset's address if the control plane's message has none.
    pub asset: Option<serde_json::Map<String, serde_json::Value>>,
}

/// When the control plane is told that a transfer is prepared or started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
pub enum AnswerWhen {
    /// In the response, as soon as the transfer is stored.
    #[default]
    #[serde(rename = "when-stored")]
    Stored,
    /// In a notification, once the transfer's flow runs.
    #[serde(rename = "when-running")]
    Running,
}

/// Which participant opens the connection that carries a transfer's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferDirection {
    /// The provider connects to the consumer.
    Push,
    /// The consumer connects to the provider.
    Pull,
}

impl TransferDirection {
    /// Returns the direction that a profile's name ends in, in any letter case.
    pub fn of(profile: &str) -> Option<TransferDirection> {
        let name = profile.to_ascii_lowercase();
        let all = [("push", TransferDirection::Push), ("pull", TransferDirection::Pull)];
        all.into_iter().find_map(|(end, direction)| name.ends_with(end).then_some(direction))
    }
}

/// A partial flow document that lacks either its source or its sink.
#[derive(Clone, PartialEq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProfileFlow {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Parameters set by the operator. A control plane's message cannot override them.
    #[serde(default)]
    params: BTreeMap<String, Param>,
    source: Option<Source>,
    pull: Option<PullOptions>,
    codec: Codec,
    sink: Option<Sink>,
    #[serde(default)]
    placement: Placement,
    #[serde(default)]
    supervision: Supervision,
}

/// How the consumer of a pull transfer reads from the provider. Most fields are those of an `http` source.
#[derive(Clone, PartialEq, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PullOptions {
    /// The URL to read from if the control plane sends no address.
    url: Option<String>,
    finite: bool,
    events: bool,
    every: Option<Span>,
    response_timeout: Option<Span>,
    /// Whether an address without a refresh token is rejected.
    require_renewal: bool,
}

impl PullOptions {
    fn source(self) -> Source {
        let PullOptions { url, finite, events, every, response_timeout, require_renewal: _ } = self;
        let url = url.unwrap_or_else(|| NO_ADDRESS.to_owned());
        let http = HttpSource { url, events, every, response_timeout, ..HttpSource::default() };
        Source::from(http).with_finite(finite)
    }
}

/// The side of a transfer's flow that connects to the other party: a sink when sending, or a source when receiving.
#[derive(Debug)]
pub enum OpenEnd {
    /// A push provider sends data with this sink.
    PushTo(HttpSink),
    /// A push consumer accepts POST requests that carry this token.
    Ingest(Secret),
    /// A pull provider answers GET requests that carry this token.
    Serve(Secret),
    /// A pull consumer reads from an address that it receives later.
    Pull,
}

impl Profile {
    /// Returns the profile of a provider that passes on the bytes from `source` unchanged. `params` are the values
    /// of the source's placeholders.
    pub fn copying(source: HttpSource, params: BTreeMap<String, Param>, direction: TransferDirection) -> Profile {
        let finite = direction == TransferDirection::Push;
        let source = HttpSource { response_timeout: Some(Span(ASSET_RESPONSE_TIMEOUT)), ..source };
        let send = ProfileFlow {
            labels: BTreeMap::new(),
            params,
            source: Some(Source::from(source).with_finite(finite)),
            pull: None,
            codec: Codec::Bytes(BytesCodec::default()),
            sink: None,
            placement: Placement::default(),
            supervision: Supervision::default(),
        };
        Profile { send: Some(send), receive: None, answer: AnswerWhen::default(), asset: None }
    }

    /// Whether the consumer of a pull transfer rejects an address without a refresh token.
    pub fn requires_renewal(&self) -> bool {
        self.receive.as_ref().and_then(|flow| flow.pull.as_ref()).is_some_and(|pull| pull.require_renewal)
    }

    /// Builds the flow document of a transfer. `value` looks up a named value in the transfer's message.
    ///
    /// # Errors
    /// Returns a description of the problem with the message or the profile.
    pub fn flow(
        &self,
        id: FlowId,
        end: OpenEnd,
        value: impl Fn(&str) -> Option<String>,
    ) -> Result<Document, InvalidTransfer> {
        let (sends, pulls) = (matches!(end, OpenEnd::PushTo(_) | OpenEnd::Serve(_)), matches!(end, OpenEnd::Pull));
        let (half, side) = if sends { (&self.send, "send") } else { (&self.receive, "receive") };
        let ProfileFlow { labels, params, source, pull, codec, sink, placement, supervision } =
            half.clone().ok_or_else(|| InvalidTransfer(format!("the transfer profile has no `{side}` section")))?;
        if pull.is_some() && !pulls {
            return Err(InvalidTransfer(
                "`pull` is allowed only in the `receive` section of a pull profile".to_owned(),
            ));
        }
        let (source, sink) = match (end, source, sink) {
            (OpenEnd::PushTo(sink), Some(source), None) if !source.capabilities().is_pushed => {
                (source, Sink::Http(sink))
            }
            (OpenEnd::Serve(token), Some(source), None) if !source.capabilities().is_pushed => {
                (source, Sink::Serve(Serve { token }))
            }
            (OpenEnd::Ingest(_) | OpenEnd::Pull, _, Some(Sink::Serve(_))) => {
                return Err(InvalidTransfer(
                    "`receive` cannot have the sink `serve`, because that sink stores nothing".to_owned(),
                ));
            }
            (OpenEnd::Ingest(token), None, Some(sink)) => (Ingest { token: Some(token), signature: None }.into(), sink),
            (OpenEnd::Pull, None, Some(sink)) => (pull.unwrap_or_default().source(), sink),
            _ => {
                return Err(InvalidTransfer(
                    "the transfer profile is invalid: `send` must have a source other than ingest and no sink, \
                     and `receive` must have a sink and no source"
                        .to_owned(),
                ));
            }
        };
        let mut flow = Document {
            id,
            labels,
            params,
            source,
            codec,
            sink,
            placement,
            supervision,
            continuity: None,
            backfill: None,
            row_hosts: Box::default(),
        };
        if pulls && flow.codec.position().is_some_and(|position| position.session().is_some()) {
            return Err(InvalidTransfer(
                "the consumer of a pull transfer cannot use `position.session`, because it sends only the \
                        position to the provider; use a push transfer for this feed"
                    .to_owned(),
            ));
        }
        let needs_header = pulls && flow.codec.position().is_some() && !flow.resumes_by_event_id();
        if let Some(http) = flow.source.get_mut::<HttpSource>().filter(|_| needs_header) {
            http.headers.insert(POSITION_HEADER.to_owned(), Text::Plain("{position}".to_owned()));
        }
        let open = open_names(&flow);
        if let Some(name) = flow.source.server_placeholders().find(|name| open.contains(*name)) {
            return Err(InvalidTransfer(format!(
                "the placeholder {{{name}}} in the source URL would let a transfer request choose the server \
                 that the source connects to; use the placeholder only in the URL's path or query"
            )));
        }
        for name in open {
            let text = external_value(&name, value(&name))?;
            let is_secret = CREDENTIALS.iter().any(|it| it.eq_ignore_ascii_case(&name));
            let text = if is_secret { Text::Secret(Secret::Value(text)) } else { Text::Literal { text } };
            flow.params.insert(name, Param::from(text));
        }
        for name in LABELS {
            flow.labels.insert(name.to_owned(), external_value(name, value(name))?);
        }
        validated(flow)
    }
}

/// Returns the document of a transfer's flow, or all of its problems in one message.
pub(super) fn validated(flow: Document) -> Result<Document, InvalidTransfer> {
    let checked = flow.check().map_err(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "));
    Ok(checked.map_err(InvalidTransfer)?.into_document())
}

/// Returns the names of the parameters that the flow uses in placeholders or columns but does not define.
fn open_names(flow: &Document) -> BTreeSet<String> {
    let columns = flow.sink.columns().filter_map(|it| it.column.param());
    let is_open = |name: &&str| {
        !matches!(*name, "position" | "session")
            && !CLOCK_PLACEHOLDERS.contains(name)
            && !flow.params.contains_key(*name)
            && flow.source.saved_names().all(|saved| saved != *name)
    };
    flow.templates().flat_map(placeholders).chain(columns).filter(is_open).map(str::to_owned).collect()
}

/// Validates a value that an external caller supplied for a placeholder. The value is sent to the upstream, where a
/// line break could inject a second command and `..` could change a URL's path.
fn external_value(name: &str, value: Option<String>) -> Result<String, InvalidTransfer> {
    let value = value.ok_or_else(|| {
        InvalidTransfer(format!(
            "the transfer profile requires {name:?}, but the asset's metadata or data address has no string or number \
             with that name"
        ))
    })?;
    if value.contains(char::is_control) || value == ".." || value.len() > MAX_VALUE_BYTES {
        return Err(InvalidTransfer(format!(
            "the value of {name:?} is invalid: it must not contain a control character, be `..`, or be \
             longer than {MAX_VALUE_BYTES} bytes"
        )));
    }
    Ok(value)
}
