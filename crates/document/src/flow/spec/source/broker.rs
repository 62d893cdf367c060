//! The settings that the sources for message brokers share.

#[cfg(test)]
mod tests;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    flow::spec::{Document, PositionStore, ProblemList, check::is_host_port},
    parse_error::ParseError,
};

/// Maximum length of a name that is sent to a broker, such as a topic or a user name, in bytes.
const MAX_NAME_BYTES: usize = 1024;

/// Maximum number of servers that a flow names for one cluster.
pub(super) const MAX_SERVERS: usize = 16;

/// Where a flow starts to read if it has no stored position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum BrokerStart {
    /// Start with the oldest message that the broker has.
    #[default]
    Earliest,
    /// Read only the messages that are published after the flow's first start.
    Latest,
}

/// What a flow does if the broker has deleted messages that the flow has not read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnGap {
    /// Record the gap, report the reason `gap`, and continue with the oldest message that the flow has not read.
    #[default]
    Continue,
    /// Stop with the reason `position_lost`, and wait for an operator.
    Stop,
}

/// One string, or a list of strings.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string, or a list of strings")]
#[schemars(inline)]
pub enum TextList {
    /// One item, or several items separated by commas.
    Text(String),
    /// A list of items.
    List(Vec<String>),
}

impl TextList {
    /// Returns the items. An item of a list is never split, so it may contain commas.
    pub fn items(&self) -> Vec<&str> {
        match self {
            TextList::Text(text) => text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect(),
            TextList::List(items) => items.iter().map(String::as_str).collect(),
        }
    }
}

/// The server that a broker's URL names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerAddress {
    /// The server's `host:port`.
    pub address: String,
    /// Whether the URL's scheme requires TLS.
    pub is_tls: bool,
}

/// A scheme of a broker's URL, whether it requires TLS, and its default port.
pub(super) type UrlScheme = (&'static str, bool, u16);

impl BrokerAddress {
    /// Parses a URL that has one of `schemes`. The error names the first two schemes. It never quotes the URL, which
    /// may contain a password.
    pub(super) fn parse(url: &str, schemes: &[UrlScheme]) -> Result<BrokerAddress, ParseError> {
        let invalid =
            || ParseError(format!("must be {}://host:port, or {}://host:port for TLS", schemes[0].0, schemes[1].0));
        let (scheme, server) = url.trim().split_once("://").ok_or_else(invalid)?;
        let &(_, is_tls, port) = schemes.iter().find(|it| it.0.eq_ignore_ascii_case(scheme)).ok_or_else(invalid)?;
        if server.contains('@') {
            return Err(ParseError(
                "cannot contain a login; use `user` and `password`, so that the password stays secret".into(),
            ));
        }
        let address = with_port(server.trim_end_matches('/'), port).ok_or_else(invalid)?;
        Ok(BrokerAddress { address, is_tls })
    }
}

/// Returns `host:port` for a server that is written with or without a port, or `None` if it is neither.
pub(super) fn with_port(server: &str, default: u16) -> Option<String> {
    let has_port = server.contains(':') && !server.ends_with(']');
    let address = if has_port { server.to_owned() } else { format!("{server}:{default}") };
    let is_plain = !address.contains(|c: char| c.is_control() || ",?#@".contains(c));
    (is_plain && is_host_port(&address)).then_some(address)
}

/// Checks the length and the characters of a name that is sent to a broker.
pub(super) fn check_name(path: &str, name: &str, problems: &mut ProblemList) {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control) {
        problems.add(path, format!("must have 1 to {MAX_NAME_BYTES} bytes, and no control characters"));
    }
}

/// Returns the notes of `tenure explain` for a broker that keeps a log of messages.
pub(super) fn log_notes(document: &Document, start: BrokerStart, on_gap: OnGap) -> Vec<String> {
    let first = match start {
        BrokerStart::Earliest => "the oldest message that the broker has",
        BrokerStart::Latest => "the next message that is published",
    };
    if document.sink.capabilities().position == PositionStore::Nowhere {
        return vec![format!("`start`: this sink stores no position, so every connection starts with {first}")];
    }
    let action = match on_gap {
        OnGap::Continue => "records the gap, reports `gap`, and continues with the oldest remaining message",
        OnGap::Stop => "stops with `position_lost`",
    };
    vec![
        format!("`start`: without a stored position, the flow starts with {first}"),
        format!("`on_gap`: if the broker's retention deletes messages before they are read, the flow {action}"),
    ]
}
