//! What a row may choose at each place of a flow document. A place that is not named here takes nothing, so a new field
//! of flows is closed to rows until somebody decides otherwise.

/// What a row's value becomes at a place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// The flow's name.
    Id,
    /// A parameter: `{ text: }`, which is encoded whole in a URL, or `{ value: }` if it has a secret column.
    Param,
    /// The text of a `{ value: }`.
    Secret,
    /// The same, where it is a connection string.
    Connection,
    /// Text, or the number that the key wants.
    Plain,
}

impl Place {
    /// The place that these keys lead to, or why it takes no column.
    pub(super) fn of(path: &[&str]) -> Result<Place, &'static str> {
        match path {
            ["id"] => Ok(Place::Id),
            ["params", _] => Ok(Place::Param),
            ["params", _, "value"] | ["source", "ingest", "token", "value"] => Ok(Place::Secret),
            ["sink", _, "url", "value"] => Ok(Place::Connection),
            ["labels" | "codec" | "placement" | "supervision", ..]
            | ["params", _, "text"]
            | ["source", "readers"]
            | ["source", _, "address" | "tls" | "events" | "every" | "response_timeout"]
            | ["source", _, "keepalive", "every"]
            | ["source", _, "hello", _, "expect", ..]
            | ["source", _, "answers", _, "to", ..]
            | ["sink", _, "table" | "collection" | "on_conflict" | "empty_as_null"]
            | ["sink", _, "columns" | "fields", _]
            | ["sink", _, "columns" | "fields", _, "at" | "date_order"] => Ok(Place::Plain),
            ["source", _, "hello" | "keepalive" | "answers" | "url" | "headers", ..] => Err(
                "what is sent takes no column itself; write `params: { name: \"${column}\" }`, and {name} here, where \
                 it is escaped",
            ),
            _ => Err("takes no column: a row must not choose the node's files, variables, commands or SQL"),
        }
    }
}

/// A value that the key at that path takes, with which a template is tried before there are rows.
pub(super) fn sample(path: &[&str]) -> &'static str {
    match path.last().copied() {
        Some("freshness" | "reconnect" | "every" | "response_timeout") => "1s",
        Some("readers") => "many",
        Some("on_lease_loss") => "stop",
        Some("on_conflict") => "skip",
        Some("date_order") => "dmy",
        Some("order") => "increasing",
        _ => "1",
    }
}

/// A connection string can name files and sockets of the node. One that a row has a part in names a host, and only the
/// options that stand in the template (`is_whole`: all of it is the row's).
pub(super) fn check_connection(url: &str, is_whole: bool) -> Result<(), &'static str> {
    let (allowed, refusal, rest): (&[&str], _, _) = match url.split_once("://") {
        Some(("postgres" | "postgresql", rest)) => {
            (&["sslmode"], "a row's connection string may have no option but sslmode", rest)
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
            "a row's connection string may have no options but appName, authSource, directConnection, \
             readPreference, replicaSet, retryWrites, tls and w",
            rest,
        ),
        _ => return Err("with a column in it, it has to start with postgres:// or mongodb://"),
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
        return Err("it has to name a host");
    }
    let is_word = |value: &str| value.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    let is_allowed =
        |option: &str| option.split_once('=').is_some_and(|(name, value)| allowed.contains(&name) && is_word(value));
    if is_whole && !options.is_empty() && !options.split('&').all(is_allowed) {
        return Err(refusal);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rows_mongodb_names_no_file_socket_or_identity_of_the_node() {
        assert_eq!(check_connection("mongodb+srv://me:pw@h.example/db?retryWrites=true&w=majority", true), Ok(()));
        for rest in
            ["h/db?tlsCAFile=ca", "h/db?w=1&authMechanism=MONGODB-X509", "%2Fa.sock/db", "a.sock/db", "h/db host=x"]
        {
            assert!(check_connection(&format!("mongodb://{rest}"), true).is_err(), "{rest}");
        }
    }
}
