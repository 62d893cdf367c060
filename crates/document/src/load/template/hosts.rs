//! Finds the servers that a template lets a row choose, and whether they get the operator's credentials.

use std::collections::BTreeSet;

use super::{
    flow::{FlowTemplate, Shape},
    place::{self, FieldKind},
    slot::{self, Slot},
};
use crate::{
    catalog::TemplatePiece,
    credentials::is_credential_name,
    flow::{
        Document,
        spec::{ConnectionKind, CredentialUse, HostField, RowHost, Tcp, database_hosts, placeholders, server_part},
    },
    load::tree::Value,
};

/// Stands for a row's value in a connection string. No value contains a control character.
const ROW_MARK: char = '\0';
/// Minimum length of text in a secret that is taken for a key.
const MIN_KEY_BYTES: usize = 8;
/// The options of a connection string that log in, by a part of their name.
const LOGIN_OPTIONS: [&str; 6] = ["password", "sslcert", "ssl-cert", "keyfile", "iam", "authmechanism"];

/// What one template does with a row's hosts.
#[derive(Debug, Default)]
pub(super) struct HostUses {
    from_rows: BTreeSet<HostField>,
    with_credentials: BTreeSet<ConnectionKind>,
    /// Whether the row fills in the `tls` of a `tcp` source.
    chooses_tls: bool,
}

impl HostUses {
    pub(super) fn of(template: &FlowTemplate) -> HostUses {
        let mut uses = HostUses::default();
        for (name, part) in template.entries(template.child(0, "params")) {
            uses.from_rows.extend(template.has_slot(*part).then(|| HostField::Param(name.as_str().into())));
        }
        for part in &template.parts {
            match &part.shape {
                Shape::Slot(slot) if slot.place == FieldKind::Connection => uses.add_connection_string(slot),
                Shape::Slot(_) if place::is_server(&part.path) => {
                    let is_registry = part.path.ends_with(".registry.url");
                    uses.from_rows.insert(if is_registry { HostField::Registry } else { HostField::Source });
                }
                Shape::Slot(_) => uses.chooses_tls |= part.path == "source.tcp.tls",
                Shape::Fixed(_) | Shape::List(_) | Shape::Map(_) => (),
            }
        }
        let has = |path: &[&str]| {
            let part = path.iter().try_fold(0, |part, key| template.child(part, key));
            part.is_some_and(|part| template.has_credentials(part, &mut BTreeSet::new()))
        };
        // A login passes its ticket on to the other servers, and can choose those servers.
        let kinds = [
            (ConnectionKind::Source, has(&["source"])),
            (ConnectionKind::Login, has(&["source"]) || has(&["backfill", "http"])),
            (ConnectionKind::Backfill, has(&["source", "login"]) || has(&["backfill", "http"])),
            (ConnectionKind::Registry, has(&["source", "kafka", "registry"])),
        ];
        uses.with_credentials.extend(kinds.into_iter().filter_map(|(kind, has)| has.then_some(kind)));
        uses
    }

    /// Returns the hosts that the row of this document has chosen. The document's secrets must not be sealed yet.
    pub(super) fn in_document(&self, document: &Document) -> Box<[RowHost]> {
        let mut found = BTreeSet::new();
        for named in if self.from_rows.is_empty() { Vec::new() } else { document.named_hosts() } {
            // A row can choose the login that uses the node's AWS credentials.
            let is_signed = match named.kind {
                ConnectionKind::Source => document.source.settings().is_some_and(|it| it.uses_aws_credentials()),
                ConnectionKind::Backfill => {
                    document.backfill.iter().any(|it| it.http.s3.as_ref().is_some_and(|s3| s3.keys.is_none()))
                }
                ConnectionKind::Login | ConnectionKind::Registry | ConnectionKind::Sink => false,
            };
            let drops_tls =
                named.drops_tls || self.chooses_tls && document.source.get::<Tcp>().is_some_and(|it| !it.tls);
            let credentials = (is_signed || self.with_credentials.contains(&named.kind)).then_some(if drops_tls {
                CredentialUse::WithoutTls
            } else {
                CredentialUse::Usual
            });
            let fields = named.fields.into_iter().filter(|field| self.from_rows.contains(field));
            found.extend(fields.map(|field| RowHost {
                field,
                host: named.host.clone(),
                credentials,
                approved: None,
                is_assumed: false,
            }));
        }
        found.into_iter().collect()
    }

    fn add_connection_string(&mut self, slot: &Slot) {
        let marked = |piece: &TemplatePiece| match piece {
            TemplatePiece::Text(text) => text.clone(),
            TemplatePiece::Column { default, .. } => format!("{ROW_MARK}{}", default.as_deref().unwrap_or_default()),
        };
        let url: String = slot.pieces.iter().map(marked).collect();
        let (place, options) = url.split_once('?').unwrap_or((&url, ""));
        let is_whole = slot.pieces.len() == 1;
        let has_port = options.split('&').any(|option| option.starts_with("port=") && option.contains(ROW_MARK));
        if place.starts_with(ROW_MARK) || has_port || database_hosts(&url).iter().any(|it| it.name().contains(ROW_MARK))
        {
            self.from_rows.insert(HostField::Sink);
        }
        let login = place.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@')).map_or("", |(login, _)| login);
        let has_password = login.split_once(':').is_some_and(|(_, password)| password.contains(|c| c != ROW_MARK));
        let logs_in = |(name, value): (&str, &str)| {
            value.contains(|c| c != ROW_MARK) && LOGIN_OPTIONS.iter().any(|it| name.to_ascii_lowercase().contains(it))
        };
        if !is_whole && (has_password || options.split('&').filter_map(|it| it.split_once('=')).any(logs_in)) {
            self.with_credentials.insert(ConnectionKind::Sink);
        }
    }
}

impl FlowTemplate {
    fn entries(&self, part: Option<usize>) -> &[(String, usize)] {
        if let Some(Shape::Map(entries)) = part.map(|part| &self.parts[part].shape) { entries } else { &[] }
    }

    fn child(&self, part: usize, key: &str) -> Option<usize> {
        self.entries(Some(part)).iter().find(|(name, _)| name == key).map(|(_, part)| *part)
    }

    fn has_slot(&self, part: usize) -> bool {
        match &self.parts[part].shape {
            Shape::Slot(_) => true,
            Shape::Fixed(_) => false,
            Shape::List(items) => items.iter().any(|item| self.has_slot(*item)),
            Shape::Map(entries) => entries.iter().any(|(_, part)| self.has_slot(*part)),
        }
    }

    /// True if the value, or a parameter that it uses, has a credential that does not come from the row. `seen` has the
    /// parameters that were examined already.
    fn has_credentials(&self, part: usize, seen: &mut BTreeSet<usize>) -> bool {
        match &self.parts[part].shape {
            Shape::Fixed(Value::Text(text)) => {
                let login = server_part(text).split_once("://").and_then(|(_, server)| server.rsplit_once('@'));
                let password = login.map(|(login, _)| login.rsplit(':').next().unwrap_or_default());
                if password.is_some_and(|it| placeholders(it).next().is_none()) {
                    return true;
                }
                let mut params = placeholders(text).filter_map(|name| self.child(self.child(0, "params")?, name));
                params.any(|param| seen.insert(param) && self.has_credentials(param, seen))
            }
            Shape::Fixed(_) => false,
            Shape::Slot(slot) => {
                let is_secret = slot.is_secret || slot::columns(&slot.pieces).any(is_credential_name);
                (is_secret || slot.place == FieldKind::Secret) && has_own_part(slot)
            }
            Shape::List(items) => items.iter().any(|item| self.has_credentials(*item, seen)),
            Shape::Map(entries) => entries.iter().any(|(key, part)| match (key.as_str(), &self.parts[*part].shape) {
                // These credentials go to other servers.
                ("proxy" | "registry", _) => false,
                // The token for a row's refresh token belongs to that row's customer.
                ("oauth2", _) if let Some(token) = self.child(*part, "refresh_token") => {
                    self.has_credentials(token, seen)
                }
                ("env" | "file" | "value" | "sealed", Shape::Fixed(_)) if entries.len() == 1 => true,
                ("tls_cert", _) => true,
                _ => self.has_credentials(*part, seen),
            }),
        }
    }
}

/// True if a secret has a default, or text that is too long for a prefix such as `Bearer`.
fn has_own_part(slot: &Slot) -> bool {
    let is_long = |word: &str| word.len() >= MIN_KEY_BYTES;
    slot.pieces.iter().any(|piece| match piece {
        TemplatePiece::Column { default, .. } => default.as_deref().is_some_and(|it| !matches!(it, "" | "null")),
        TemplatePiece::Text(text) => !text.contains('/') && text.split([' ', ':', '=']).any(is_long),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json, value::to_raw_value};

    use crate::load::Template;

    /// Returns the row's hosts, with a `!` after each one that gets the operator's credentials, and a
    /// second one if the row has dropped TLS.
    fn hosts(parts: Value) -> String {
        let mut flow = json!({ "id": "${id}", "codec": { "lines": {} }, "sink": { "stdout": {} },
                               "source": { "tcp": { "address": "fixed:1" } } });
        flow.as_object_mut().unwrap().extend(parts.as_object().unwrap().clone());
        let catalog = json!({ "catalog": "c", "from": { "file": { "path": "f" } }, "flow": flow });
        let template = Template::new(&serde_json::from_value(catalog).unwrap()).unwrap();
        let row = json!({ "id": "a", "host": "Row.example", "url": "https://u:p@row.example/x", "key": "0123456789",
                          "db": "postgres://u:p@one,two:6432/d", "login": "aws_msk_iam" });
        let document = template.fill(1, &to_raw_value(&row).unwrap()).next().unwrap().unwrap();
        let shown = document
            .row_hosts
            .iter()
            .map(|it| format!("{}{}", it.host, "!".repeat(it.credentials.map_or(0, |it| it as usize + 1))));
        Vec::from_iter(shown).join(" ")
    }

    #[test]
    fn only_a_server_that_depends_on_the_row_is_a_host_of_the_row() {
        let http = |url: &str| json!({ "params": { "p": "${host}" }, "source": { "http": { "url": url } } });
        assert_eq!(hosts(json!({})), "");
        assert_eq!(hosts(http("http://10.0.0.1/{p}?q={p}")), "");
        assert_eq!(hosts(http("http://me:{p}@10.0.0.1/")), "");
        assert_eq!(hosts(http("http://{p}:81/")), "row.example:81");
        assert_eq!(hosts(http("http://me:pw@{p}:81/")), "row.example:81!");
        assert_eq!(hosts(http("https://{p}.vendor.example/")), "row.example.vendor.example:443");
        assert_eq!(
            hosts(json!({ "params": { "u": "${url}" }, "source": { "http": { "url": "{u}/y" } } })),
            "row.example:443"
        );
        assert_eq!(hosts(json!({ "source": { "tcp": { "address": "${host}:9001" } } })), "row.example:9001");
        let nats = json!({ "source": { "nats": { "url": ["nats://${host}", "nats://b"], "stream": "s" } } });
        assert_eq!(hosts(nats), "b:4222 row.example:4222");
    }

    #[test]
    fn a_host_gets_credentials_unless_all_that_it_is_sent_come_from_the_row() {
        let oauth2 = |more: Value| {
            let mut login = json!({ "url": "https://id.example", "client_id": "c", "client_secret": { "env": "S" } });
            login.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            json!({ "oauth2": login })
        };
        for (key, expected) in [
            (json!("${key}"), ""),
            (json!({ "value": "${key}" }), ""),
            (json!({ "value": "${other|0123456789}" }), "!"),
            (json!({ "value": "Bearer ${key}" }), ""),
            (json!({ "value": "${id}:0123456789" }), "!"),
            (json!("${api_key|0123456789}"), "!"),
            (json!({ "env": "KEY" }), "!"),
            (json!({ "file": "/key" }), "!"),
            (json!({ "value": "0123456789" }), "!"),
            (json!({ "hmac": { "key": { "env": "KEY" }, "message": "m", "encoding": "hex" } }), "!"),
            (oauth2(json!({})), "!"),
            (oauth2(json!({ "refresh_token": { "value": "${key}" } })), ""),
        ] {
            let source = json!({ "tcp": { "address": "${host}:1", "hello": "AUTH {k}", "proxy": { "env": "PROXY" } } });
            assert_eq!(
                hosts(json!({ "params": { "k": key }, "source": source })),
                format!("row.example:1{expected}"),
                "{key}"
            );
        }
        let plain = json!({ "http": { "url": "{u}", "headers": { "k": { "env": "KEY" } } } });
        assert_eq!(hosts(json!({ "params": { "u": "http://${host}/" }, "source": plain })), "row.example:80!!");
        for (authorization, expected) in [("Bearer 0123456789", "row.example:443!"), ("", "row.example:443")] {
            let http = json!({ "http": { "url": "https://{h}/", "headers": { "Authorization": authorization } } });
            assert_eq!(hosts(json!({ "params": { "h": "${host}" }, "source": http })), expected);
        }
        let certificate = json!({ "tcp": { "address": "${host}:1", "tls": true, "tls_cert": "/node.pem" } });
        assert_eq!(hosts(json!({ "source": certificate })), "row.example:1!");
        let login = json!([{ "request": { "url": "https://vendor.example", "headers": { "k": { "env": "KEY" } }, "save": { "t": "/t" } } }]);
        let ticket = json!({ "login": login, "tcp": { "address": "${host}:1", "hello": "{t}" } });
        assert_eq!(hosts(json!({ "source": ticket })), "row.example:1!");
        let kafka = json!({ "kafka": { "brokers": "${host}", "topic": "t", "tls": true, "sasl": { "mechanism": "${login}" } } });
        assert_eq!(hosts(json!({ "source": kafka })), "row.example:9092!");
    }

    #[test]
    fn a_connection_string_has_hosts_of_the_row_only_if_the_row_chooses_the_server() {
        for (url, expected) in [
            ("${db}", "one:5432 two:6432"),
            ("postgres://me:pw@fixed/${id}", ""),
            ("postgres://me:${key}@${host}/d?sslrootcert=/ca.pem", "row.example:5432"),
            ("postgres://me:pw@${host}/d?port=6432", "row.example:6432!"),
            ("postgres://me@${host}/d?sslcert=/node.pem", "row.example:5432!"),
            ("postgres://me:pw@fixed/d?host=${host}", "fixed:5432! row.example:5432!"),
        ] {
            let sink = json!({ "postgres": { "url": { "value": url }, "table": "t", "columns": { "raw": "" } } });
            assert_eq!(hosts(json!({ "sink": sink })), expected, "{url}");
        }
    }
}
