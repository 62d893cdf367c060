//! The name of a server, and how far inside the operator's network it is.

use core::net::IpAddr;
use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::parse_error::ParseError;

/// Maximum length of a host's name, as in the DNS.
const MAX_NAME_BYTES: usize = 255;

/// A host name or an IP address, with a port. As a pattern, its name may start with `*.`, and it may have no port.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Host {
    /// In lower case, and without brackets.
    name: Box<str>,
    port: Option<u16>,
}

/// The kinds of address. An approval of one kind includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Zone {
    /// An address on the internet.
    Public,
    /// An address in a private network.
    Private,
    /// An address of the node itself.
    Loopback,
    /// A link-local address, or another address at which a cloud serves a machine's metadata and credentials.
    LinkLocal,
}

/// What a lookup of a host has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostLocation {
    /// The kind of its addresses.
    pub zone: Zone,
    /// Whether it has an address that is public, or that the node's `--reach` includes.
    pub is_allowed: bool,
    /// Whether the node itself listens on a port with this number.
    pub is_own_port: bool,
}

impl Host {
    /// Reads `host:port` or `host`. Any text is accepted, because a row may contain any.
    pub fn new(address: &str) -> Host {
        let with_port = address.rsplit_once(':').filter(|(name, _)| !name.contains(':') || name.ends_with(']'));
        match with_port.and_then(|(name, port)| Some((name, port.parse().ok()?))) {
            Some((name, port)) => Host::at(name, port),
            None => Host { port: None, ..Host::at(address, 0) },
        }
    }

    /// Creates a host from its name or IP address, and its port.
    pub fn at(name: &str, port: u16) -> Host {
        let name = name.trim_matches(['[', ']']);
        Host { name: name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_ascii_lowercase().into(), port: Some(port) }
    }

    /// Returns the server of an HTTP or WebSocket URL.
    pub fn of_url(url: &str) -> Host {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("", url));
        let server = rest.split(['/', '?', '#']).next().and_then(|it| it.rsplit('@').next()).unwrap_or_default();
        let is_encrypted = ["https", "wss"].iter().any(|it| scheme.eq_ignore_ascii_case(it));
        Host::new(server).or_port(if is_encrypted { 443 } else { 80 })
    }

    /// Adds `port`, unless the host has one.
    #[must_use]
    pub fn or_port(self, port: u16) -> Host {
        Host { port: self.port.or(Some(port)), ..self }
    }

    /// Returns the name, or the IP address without brackets.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the port, which only a pattern can lack.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    /// Returns the IP address, if the host is written as one.
    pub fn ip(&self) -> Option<IpAddr> {
        self.name.parse().ok()
    }

    /// True if a part of the name is a placeholder whose value only the flow's node knows.
    pub fn is_incomplete(&self) -> bool {
        self.name.contains('{')
    }

    /// True if this pattern stands for all hosts in a domain.
    pub fn is_domain(&self) -> bool {
        self.name.starts_with("*.")
    }

    /// True if the name has only characters that are safe in a suggested command.
    pub fn is_well_formed(&self) -> bool {
        is_name(&self.name)
    }

    /// True if this pattern includes `host`.
    pub fn includes(&self, host: &Host) -> bool {
        let is_in_domain = self.is_domain() && host.is_well_formed() && host.name.ends_with(&self.name[1..]);
        (self.name == host.name || is_in_domain) && self.port.is_none_or(|port| host.port == Some(port))
    }
}

fn is_name(name: &str) -> bool {
    let is_plain = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._{}".contains(&b));
    is_plain || name.parse::<IpAddr>().is_ok()
}

/// Reads a pattern that an operator has written.
impl FromStr for Host {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Host, ParseError> {
        let host = if text.contains("://") { Host::of_url(text) } else { Host::new(text.trim()) };
        if is_name(host.name.strip_prefix("*.").filter(|domain| domain.contains('.')).unwrap_or(&host.name)) {
            return Ok(host);
        }
        Err(ParseError(format!(
            "{text:?} is not a host such as feed.example.com:9001, 10.0.0.5 or *.example.com; to allow a network, start \
             the nodes with --reach"
        )))
    }
}

impl From<String> for Host {
    fn from(address: String) -> Host {
        Host::new(&address)
    }
}

impl From<Host> for String {
    fn from(host: Host) -> String {
        host.to_string()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') { write!(f, "[{}]", self.name) } else { f.write_str(&self.name) }?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Zone::Public => "public",
            Zone::Private => "private",
            Zone::Loopback => "loopback",
            Zone::LinkLocal => "link-local or metadata",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_of_a_url_is_the_one_that_a_client_connects_to() {
        for (url, host) in [
            ("WSS://Feed.Example/a?b", "feed.example:443"),
            ("http://[::1]:81/", "[::1]:81"),
            ("http://good.example:1@other.example", "other.example:80"),
            ("http://other.example#@good.example", "other.example:80"),
            ("http://other.example?@good.example", "other.example:80"),
        ] {
            assert_eq!(Host::of_url(url).to_string(), host, "{url}");
        }
    }

    #[test]
    fn a_pattern_includes_only_the_hosts_of_its_domain_and_port() {
        for (pattern, host, expected) in [
            ("*.vendor.example", "a.b.Vendor.example:443", true),
            ("*.vendor.example", "vendor.example:443", false),
            ("*.vendor.example", "myvendor.example:443", false),
            ("*.vendor.example", "other.example/.vendor.example:443", false),
            (" Feed.example ", "feed.example:9001", true),
            ("feed.example:9001", "feed.example:9002", false),
            ("https://feed.example/v1", "feed.example:443", true),
            ("::1", "[::1]:1", true),
        ] {
            assert_eq!(pattern.parse::<Host>().unwrap().includes(&Host::new(host)), expected, "{pattern} {host}");
        }
        for invalid in ["", "*", "*.com", "10.0.0.0/8", "a b", "$(id)", "host:port"] {
            assert!(invalid.parse::<Host>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_stored_host_is_read_back_unchanged() {
        for address in ["h:1", "[::1]:2", "::1", "a:b:3", "[a]b]:4", ":5", "h:99999", ""] {
            let host = Host::new(address).or_port(1);
            assert_eq!(Host::new(&host.to_string()), host, "{address}");
        }
    }
}
