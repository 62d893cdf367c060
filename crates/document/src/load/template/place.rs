//! Decides which fields of a flow document may be filled from a catalog row. This is an allowlist, to which each
//! connector contributes its own `row_fields`. Rows cannot set a field that is not listed.

use crate::flow::spec::{Codec, Column, ConnectorInfo, LoginParam, RowField, Sink, Source};

/// The kind of field that a row's value is substituted into.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FieldKind {
    /// The flow's ID.
    Id,
    /// A flow parameter. It is written as `{ text: ... }`, so that its value is fully percent-encoded when used in a
    /// URL. If the value comes from a secret column, it is written as the secret `{ value: ... }` instead.
    Param,
    /// An item of a parameter that is a list. If the row's value is an array, its elements become items.
    Item,
    /// The text of a secret that is written inline as `{ value: ... }`.
    Secret,
    /// The text of a connection string that is written inline as a secret, `{ value: ... }`.
    Connection,
    /// Ordinary text, or a number if the field requires one.
    Plain,
}

impl FieldKind {
    /// Returns the kind of the field at `path`, or the reason why that field may not be filled from a catalog row.
    pub(super) fn of(path: &[&str]) -> Result<FieldKind, &'static str> {
        match (path, row_field(path)) {
            (["id"], _) => Ok(FieldKind::Id),
            (["params", _], _) => Ok(FieldKind::Param),
            (["params", _, index], _) if index.parse::<usize>().is_ok() => Ok(FieldKind::Item),
            (_, Some(RowField::Plain(_) | RowField::Server(_))) => Ok(FieldKind::Plain),
            (_, Some(RowField::Secret)) => Ok(FieldKind::Secret),
            (_, Some(RowField::Connection)) => Ok(FieldKind::Connection),
            (_, Some(RowField::ThroughParam)) => {
                Err("a column cannot be used directly in text that is sent upstream; write `params: { name: \
                 \"${column}\" }` and use {name} here, so that the value is escaped")
            }
            (_, None) => Err(
                "a column is not allowed here, because a row must not choose the node's files, variables, commands or \
                 SQL",
            ),
        }
    }
}

fn row_field(path: &[&str]) -> Option<RowField> {
    let of = |all: &[&ConnectorInfo], key: &str, rest| all.iter().find(|info| info.key == key)?.row_field(rest);
    match path {
        ["params", _, "value"] => Some(RowField::Secret),
        ["supervision", "freshness" | "reconnect"] | ["supervision", "lag", "max"] => Some(RowField::SPAN),
        ["supervision", "lag", "at"] => Some(RowField::Plain("/ts")),
        ["supervision", "on_lease_loss"] => Some(RowField::Plain("stop")),
        ["labels" | "placement" | "supervision", ..] | ["params", _, "text"] => Some(RowField::TEXT),
        // The longest window is valid with every sink.
        ["continuity", "window"] => Some(RowField::Plain("2h")),
        ["continuity", "mode"] => Some(RowField::Plain("standby")),
        ["continuity", "renew_every"] => Some(RowField::Plain("1h")),
        ["continuity", "renew_on", "at"] => Some(RowField::Plain("/type")),
        ["continuity", "renew_on", "is", ..] => Some(RowField::TEXT),
        ["backfill", "margin"] => Some(RowField::SPAN),
        ["backfill", "http", ..] => row_field(&[&["source"], &path[1..]].concat()),
        ["backfill", "codec", ..] => row_field(&path[1..]),
        ["backfill", "columns", _, rest @ ..] => Column::row_field(rest),
        ["params", _, "time", "offset"] => Some(RowField::SPAN),
        ["params", _, "time", "time_zone"] => Some(RowField::Plain("UTC")),
        ["params", _, rest @ ..] => LoginParam::row_field(rest),
        ["source", "readers"] => Some(RowField::Plain("many")),
        ["source", "login", _, "request", "url" | "body" | "headers", ..] => Some(RowField::ThroughParam),
        ["source", _, "hello", _, "expect", "save", ..] => None,
        // A pattern determines how much processor time a message takes.
        ["source", .., "match"] | ["codec", "ndjson", "prefix"] => None,
        ["source", key, rest @ ..] => of(Source::ALL, key, rest),
        ["codec", key, rest @ ..] => of(Codec::ALL, key, rest),
        ["sink", _, "tables" | "collections", _, "where", ..] => Some(RowField::TEXT),
        ["sink", key, "tables" | "collections", _, rest @ ..] => row_field(&[&["sink", key], rest].concat()),
        ["sink", _, "columns" | "fields", _, rest @ ..] => Column::row_field(rest),
        ["sink", key, rest @ ..] => of(Sink::ALL, key, rest),
        _ => None,
    }
}

/// Returns a valid sample value for the field at `path`, used to validate a template before there are any rows.
pub(super) fn sample(path: &[&str]) -> &'static str {
    if let Some(RowField::Plain(sample) | RowField::Server(sample)) = row_field(path) { sample } else { "1" }
}

/// True if the field at this path, whose keys are joined with dots, is the address of a server.
pub(super) fn is_server(path: &str) -> bool {
    matches!(row_field(&Vec::from_iter(path.split('.'))), Some(RowField::Server(_)))
}

/// Checks a connection string that contains values from a catalog row. The string must name a host, so that it cannot
/// point to a local socket on the node.
///
/// `is_whole` means that the row supplies the entire string. In that case only harmless connection options are allowed,
/// because some options can refer to the node's files. Otherwise the options come from the template, and are trusted.
pub(super) fn check_connection(url: &str, is_whole: bool) -> Result<(), &'static str> {
    let (allowed, error, rest): (&[&str], _, _) = match url.split_once("://") {
        Some(("postgres" | "postgresql", rest)) => {
            (&["sslmode"], "a connection string from a row may have no option other than sslmode", rest)
        }
        Some(("mysql" | "mariadb", rest)) => {
            (&["ssl-mode"], "a connection string from a row may have no option other than ssl-mode", rest)
        }
        Some(("mongodb" | "mongodb+srv", rest)) if !rest.contains(char::is_whitespace) => (
            &[
                "appName",
                "authSource",
                "directConnection",
                "readPreference",
                "replicaSet",
                "retryWrites",
                "ssl",
                "tls",
                "w",
            ],
            "a connection string from a row may have no options other than appName, authSource, \
             directConnection, readPreference, replicaSet, retryWrites, tls and w",
            rest,
        ),
        _ => {
            return Err(
                "a connection string that contains a column must start with postgres://, mysql:// or mongodb://",
            );
        }
    };
    let (place, options) = rest.split_once('?').unwrap_or((rest, ""));
    let hosts = place.rsplit('@').next().and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let is_host = |host: &str| {
        host.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
            && !host.contains('%')
            && !host.ends_with(".sock")
    };
    let has_one_reading = place.split_once('/').is_none_or(|(_, database)| !database.contains('@'));
    if !hosts.split(',').all(is_host) || !has_one_reading {
        return Err("the connection string must name a host");
    }
    let is_word = |value: &str| value.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    let is_allowed =
        |option: &str| option.split_once('=').is_some_and(|(name, value)| allowed.contains(&name) && is_word(value));
    if is_whole && !options.is_empty() && !options.split('&').all(is_allowed) {
        return Err(error);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mysql_connection_string_from_a_row_may_not_refer_to_a_file() {
        assert_eq!(check_connection("mysql://me:pw@a,b:3307/db?ssl-mode=VERIFY_IDENTITY", true), Ok(()));
        assert!(check_connection("mysql://me:pw@h/db?ssl-cert=node", true).is_err());
    }

    #[test]
    fn a_mongodb_url_from_a_row_may_not_use_local_files_sockets_or_certificates() {
        assert_eq!(check_connection("mongodb+srv://me:pw@h.example/db?retryWrites=true&w=majority", true), Ok(()));
        for rest in
            ["h/db?tlsCAFile=ca", "h/db?w=1&authMechanism=MONGODB-X509", "%2Fa.sock/db", "a.sock/db", "h/db host=x"]
        {
            assert!(check_connection(&format!("mongodb://{rest}"), true).is_err(), "{rest}");
        }
    }
}
