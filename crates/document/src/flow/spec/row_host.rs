//! The servers that a flow connects to, and which of them a catalog's row has chosen.

use serde::{Deserialize, Serialize};

use super::{
    DatabaseAddress, Document, HttpSource, KafkaSource, MessageValue, MqttSource, NatsSource, Param, Secret, Text,
    fill, leading, placeholders, server_part,
};
use crate::{
    host::{Host, Zone},
    percent,
};

/// A server that a catalog's row has chosen. It may be private only as far as the operator has approved.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct RowHost {
    /// Where the row's value is used.
    pub field: HostField,
    /// The server.
    pub host: Host,
    /// How the server would receive credentials that do not come from the row, if it would.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<CredentialUse>,
    /// The kind of address that the host had when the operator approved it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub approved: Option<Zone>,
    /// Whether `approved` is only assumed, because the host of an existing flow was not found. It is looked up again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_assumed: bool,
}

/// How a row's host gets the operator's credentials. An approval of one use includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CredentialUse {
    /// With TLS, unless the template itself has none.
    Usual,
    /// The row has chosen a connection without TLS.
    WithoutTls,
}

/// A part of a flow document that names servers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostField {
    /// The addresses of a source that has no URL with placeholders.
    Source,
    /// The parameter with this name, in the server's part of any URL.
    Param(Box<str>),
    /// The URL of the Schema Registry.
    Registry,
    /// The sink's connection string.
    Sink,
}

/// What a flow connects to a server for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ConnectionKind {
    Source,
    Login,
    Backfill,
    Registry,
    Sink,
}

/// A server of a flow, and the fields that determine it.
pub(crate) struct NamedHost {
    pub(crate) kind: ConnectionKind,
    pub(crate) fields: Vec<HostField>,
    pub(crate) host: Host,
    /// Whether a value that may come from the row has selected a connection without TLS.
    pub(crate) drops_tls: bool,
}

impl HostField {
    /// Returns the parameters that determine the server of a URL.
    pub fn of_url(url: &str) -> Vec<HostField> {
        // Only a value at the start of a URL can move the `@` that ends its login.
        let server = server_part(url);
        let server = server.rsplit_once('@').filter(|_| leading(url).is_none()).map_or(server, |(_, host)| host);
        placeholders(server).map(|name| HostField::Param(name.into())).collect()
    }
}

impl Document {
    /// Returns the servers that a row could choose, as far as they are known without the node's secrets.
    pub(crate) fn named_hosts(&self) -> Vec<NamedHost> {
        let requests = self.source.url().map(|url| (ConnectionKind::Source, url)).into_iter();
        let requests = requests
            .chain(self.source.side_requests().map(|request| (ConnectionKind::Login, &*request.url)))
            .chain(self.backfill.iter().map(|backfill| (ConnectionKind::Backfill, &*backfill.http.url)));
        let of_request = |(kind, template)| {
            let url = self.filled(template);
            let drops_tls = leading(template).is_some() && lacks_tls(&url);
            NamedHost { kind, fields: HostField::of_url(template), host: Host::of_url(&url), drops_tls }
        };
        let mut all = Vec::from_iter(requests.map(of_request));
        let mut add = |kind, field, host, drops_tls| all.push(NamedHost { kind, fields: vec![field], host, drops_tls });
        let is_plain = self.source.get::<MqttSource>().is_some_and(|it| it.server().is_ok_and(|it| !it.is_tls))
            || self.source.get::<NatsSource>().is_some_and(|it| it.servers().is_ok_and(|all| !all[0].is_tls));
        for address in self.source.settings().into_iter().flat_map(|source| source.addresses()) {
            add(ConnectionKind::Source, HostField::Source, Host::new(&address), is_plain);
        }
        if let Some(registry) = self.source.get::<KafkaSource>().and_then(|kafka| kafka.registry.as_ref()) {
            add(ConnectionKind::Registry, HostField::Registry, Host::of_url(&registry.url), lacks_tls(&registry.url));
        }
        if let Some(DatabaseAddress::Secret(Secret::Value(url))) = self.sink.database().as_ref().map(|it| it.address())
        {
            database_hosts(url).into_iter().for_each(|host| add(ConnectionKind::Sink, HostField::Sink, host, false));
        }
        all
    }

    /// True if `host` is one of the flow's servers.
    pub fn names_host(&self, host: &Host) -> bool {
        self.named_hosts().iter().any(|named| named.host == *host)
    }

    /// True if the option `reach` restricts every connection that `field` concerns.
    pub fn lists_networks_for(&self, field: &HostField) -> bool {
        matches!(field, HostField::Param(_))
            && self.source.get::<HttpSource>().is_some_and(|http| http.reach.is_some())
            && self.backfill.as_ref().is_none_or(|backfill| backfill.http.reach.is_some())
    }

    /// True if the documents differ at most in what is known about their hosts.
    pub fn is_written_like(&self, other: &Document) -> bool {
        *self == Document { row_hosts: self.row_hosts.clone(), ..other.clone() }
    }

    /// True if the flow may connect to further addresses after this change, which a running pipeline would not learn. A
    /// flow is not interrupted merely to narrow its addresses.
    pub(super) fn changes_approval(&self, new: &Document) -> bool {
        self.row_hosts.iter().zip(&new.row_hosts).any(|(old, new)| old.approved < new.approved)
    }

    /// True if `new` is the first version with hosts from a row, and a client that outlives its connections needs them.
    pub fn limits_clients_first_in(&self, new: &Document) -> bool {
        let is_lasting = |it: &RowHost| it.field == HostField::Sink || new.source.get::<KafkaSource>().is_some();
        self.row_hosts.is_empty() && new.row_hosts.iter().any(is_lasting)
    }

    /// Fills in a URL as a source does: only a placeholder at its start can add URL syntax.
    fn filled(&self, url: &str) -> String {
        let value = |name: &str| match self.params.get(name)? {
            Param::Text(Text::Secret(Secret::Value(text))) => Some(text.clone()),
            Param::List(items) => Some(MessageValue::list(items).text().to_owned()),
            param => param.plain().map(str::to_owned),
        };
        let encoded = |name: &str| match self.params.get(name)? {
            Param::Text(Text::Plain(text)) => Some(text.clone()),
            _ => value(name).map(|text| percent::component(&text)),
        };
        let (start, rest) =
            leading(url).and_then(|(name, rest)| Some((value(name)?, rest))).unwrap_or((String::new(), url));
        format!("{}{}", start.split('#').next().unwrap_or_default(), fill(rest, encoded))
    }
}

fn lacks_tls(url: &str) -> bool {
    url.trim()
        .split_once("://")
        .is_some_and(|(scheme, _)| ["http", "ws"].iter().any(|it| scheme.eq_ignore_ascii_case(it)))
}

/// Returns the servers in a database's URL, including those in its options.
pub fn database_hosts(url: &str) -> Vec<Host> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (place, options) = rest.split_once('?').unwrap_or((rest, ""));
    let hosts = place.split('/').next().and_then(|server| server.rsplit('@').next());
    let in_options = options.split('&').filter_map(|it| it.strip_prefix("host=").or(it.strip_prefix("hostaddr=")));
    let port = match scheme {
        "mysql" | "mariadb" => 3306,
        "mongodb" | "mongodb+srv" => 27017,
        _ => 5432,
    };
    let ports = options.split('&').find_map(|it| it.strip_prefix("port="));
    let ports = Vec::from_iter(ports.into_iter().flat_map(|list| list.split(',')).flat_map(str::parse::<u16>));
    let all =
        hosts.into_iter().chain(in_options).flat_map(|list| list.split(',').zip(0..)).filter(|it| !it.0.is_empty());
    let with_port = |(host, index): (&str, usize)| match ports.get(index).or(ports.first()) {
        Some(port) => Host::at(Host::new(host).name(), *port),
        None => Host::new(host).or_port(port),
    };
    all.map(with_port).collect()
}
