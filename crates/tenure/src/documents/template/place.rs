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
            ["params", _, "value"] => Ok(Place::Secret),
            ["sink", _, "url", "value"] => Ok(Place::Connection),
            ["labels" | "codec" | "placement" | "supervision", ..]
            | ["params", _, "text"]
            | ["source", "readers"]
            | ["source", _, "address" | "tls"]
            | ["source", _, "keepalive", "every"]
            | ["source", _, "hello", _, "expect", ..]
            | ["source", _, "answers", _, "to", ..]
            | ["sink", _, "table" | "on_conflict" | "empty_as_null"]
            | ["sink", _, "columns", _]
            | ["sink", _, "columns", _, "at"] => Ok(Place::Plain),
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
        Some("freshness" | "reconnect" | "every") => "1s",
        Some("readers") => "many",
        Some("on_lease_loss") => "stop",
        Some("on_conflict") => "skip",
        Some("order") => "increasing",
        _ => "1",
    }
}

/// A connection string can name files and sockets of the node. One that a row has a part in names a host, and only the
/// options that stand in the template (`is_whole`: all of it is the row's).
pub(super) fn check_connection(url: &str, is_whole: bool) -> Result<(), &'static str> {
    let rest = url.strip_prefix("postgres://").or_else(|| url.strip_prefix("postgresql://"));
    let rest = rest.ok_or("with a column in it, it has to start with postgres://")?;
    let (place, options) = rest.split_once('?').unwrap_or((rest, ""));
    let hosts = place.rsplit('@').next().and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let is_host = |host: &str| host.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[') && !host.contains('%');
    let has_one_reading = place.split_once('/').is_none_or(|(_, database)| !database.contains('@'));
    if !hosts.split(',').all(is_host) || !has_one_reading {
        return Err("it has to name a host");
    }
    let mode = options.strip_prefix("sslmode=");
    let is_mode = mode.is_some_and(|mode| mode.bytes().all(|b| b.is_ascii_lowercase() || b == b'-'));
    if is_whole && !options.is_empty() && !is_mode {
        return Err("a row's connection string may have no option but sslmode");
    }
    Ok(())
}
