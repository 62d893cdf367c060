//! Parses a connection string in either of libpq's formats (URL or key/value pairs), as it is typically found in files
//! and environment variables.
//!
//! Errors never quote the string, because it may contain a password. They show a parameter name only when the name is
//! certainly not part of a password.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

/// The error message for a URL whose user name or password may contain a delimiter that is not percent-encoded.
const ESCAPES: &str = "the connection string contains an `@`, `/`, `?` or `#` that may be part of the password; \
    write `@` as %40, `/` as %2F, `?` as %3F, `#` as %23 and `%` as %25";
const UNREADABLE: &str =
    "cannot parse the connection string; expected the form postgres://user@host:5432/database?sslmode=require";

/// How a libpq parameter is handled.
enum Handling {
    Used,
    /// The parameter is accepted but ignored, because the sink controls this behaviour. The sink sets its own
    /// application name, always sends UTF-8, uses its own timeouts to detect an unresponsive server, and connects to
    /// whichever host accepts writes.
    Ignored,
    /// The parameter is ignored if it has one of these values. Other values are not supported.
    IgnoredIf(&'static [&'static str]),
    /// Not supported. Contains the explanation for the user.
    Unsupported(&'static str),
}

use Handling::{Ignored, IgnoredIf, Unsupported, Used};

const NO_SERVICE_FILE: &str = "service files are not supported; put their settings in the connection string";
const NOT_CHECKED: &str = "Tenure does not support the check that this parameter enables";
const NO_OAUTH: &str = "OAuth is not supported";

/// libpq's parameters, and our own `aws_iam` and `aws_region`.
static KNOWN: [(&str, Handling); 54] = [
    ("application_name", Ignored),
    ("aws_iam", Used),
    ("aws_region", Used),
    ("channel_binding", Used),
    ("client_encoding", Ignored),
    ("connect_timeout", Used),
    ("dbname", Used),
    ("fallback_application_name", Ignored),
    ("gssdelegation", Ignored),
    ("gssencmode", IgnoredIf(&["disable", "prefer"])),
    ("gsslib", Ignored),
    ("host", Used),
    ("hostaddr", Used),
    ("keepalives", Ignored),
    ("keepalives_count", Ignored),
    ("keepalives_idle", Ignored),
    ("keepalives_interval", Ignored),
    ("keepalives_retries", Ignored),
    ("krbsrvname", Ignored),
    ("load_balance_hosts", Ignored),
    ("max_protocol_version", Ignored),
    ("min_protocol_version", IgnoredIf(&["3.0"])),
    ("oauth_client_id", Unsupported(NO_OAUTH)),
    ("oauth_client_secret", Unsupported(NO_OAUTH)),
    ("oauth_issuer", Unsupported(NO_OAUTH)),
    ("oauth_scope", Unsupported(NO_OAUTH)),
    ("options", Used),
    ("passfile", Used),
    ("password", Used),
    ("port", Used),
    ("replication", Unsupported("a sink writes to tables and cannot use a replication connection")),
    ("require_auth", Unsupported(NOT_CHECKED)),
    ("requirepeer", Unsupported(NOT_CHECKED)),
    ("scram_client_key", Unsupported("SCRAM keys are not supported; use a password")),
    ("scram_server_key", Unsupported("SCRAM keys are not supported; use a password")),
    ("service", Unsupported(NO_SERVICE_FILE)),
    ("servicefile", Unsupported(NO_SERVICE_FILE)),
    ("ssl_max_protocol_version", IgnoredIf(&["TLSv1.3"])),
    ("ssl_min_protocol_version", Used),
    ("sslcert", Used),
    ("sslcertmode", IgnoredIf(&["allow"])),
    ("sslcompression", Ignored),
    ("sslcrl", Unsupported("certificate revocation lists are not supported")),
    ("sslcrldir", Unsupported("certificate revocation lists are not supported")),
    ("sslkey", Used),
    ("sslkeylogfile", Ignored),
    ("sslmode", Used),
    ("sslnegotiation", Used),
    (
        "sslpassword",
        Unsupported(
            "encrypted keys are not supported; decrypt the key with: openssl pkey -in client.key -out plain.key",
        ),
    ),
    ("sslrootcert", Used),
    ("sslsni", Used),
    ("target_session_attrs", Used),
    ("tcp_user_timeout", Ignored),
    ("user", Used),
];

/// The parameters of a connection string, under libpq's names. An empty value counts as not set.
#[derive(Default)]
pub(super) struct ConnectionParameters {
    texts: BTreeMap<&'static str, String>,
    /// The password, which need not be valid UTF-8.
    pub(super) password: Option<Vec<u8>>,
}

impl ConnectionParameters {
    /// Parses a connection string in URL or key/value format.
    pub(super) fn read(text: &str) -> Result<ConnectionParameters, String> {
        let text = bare(text);
        match text.split_once("://") {
            Some((scheme, rest)) if ["postgres", "postgresql"].iter().any(|s| scheme.eq_ignore_ascii_case(s)) => {
                of_url(rest)
            }
            _ => of_pairs(text),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.texts.get(name).map(String::as_str)
    }

    /// Looks up the value of the parameter `name` in `values`. Returns `None` if the parameter is not set, and an error
    /// if its value is not listed.
    pub(super) fn one_of<T: Copy>(&self, name: &str, values: &[(&str, T)]) -> Result<Option<T>, String> {
        let Some(given) = self.get(name) else { return Ok(None) };
        let found = values.iter().find(|(value, _)| *value == given);
        let names = || values.iter().map(|(value, _)| *value).collect::<Vec<_>>();
        found.map(|(_, meaning)| Some(*meaning)).ok_or_else(|| none_of(name, &names()))
    }

    /// Splits a comma-separated parameter such as `host=a,b` into its items.
    pub(super) fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).map(|list| list.split(',').map(str::trim).collect()).unwrap_or_default()
    }

    /// Sets a parameter. If it is repeated, the last value wins, as in libpq. `shown` is true if the name cannot be
    /// part of a password, and so may appear in an error.
    fn put(&mut self, name: &str, value: Vec<u8>, shown: bool) -> Result<(), String> {
        let Some((name, handling)) = KNOWN.iter().find(|(known, _)| *known == name) else {
            return Err(if shown && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
                format!("unknown parameter in the connection string: {name}")
            } else {
                UNREADABLE.to_owned()
            });
        };
        match handling {
            _ if value.is_empty() => {}
            Ignored => {}
            IgnoredIf(values) if values.iter().any(|harmless| value == harmless.as_bytes()) => {}
            IgnoredIf(values) => return Err(none_of(name, values)),
            Unsupported(why) => return Err(format!("cannot use the connection string parameter {name}: {why}")),
            Used if *name == "password" => self.password = Some(value),
            Used => {
                let value = String::from_utf8(value).map_err(|_| format!("{name} is not UTF-8"))?;
                self.texts.insert(name, value);
            }
        }
        Ok(())
    }
}

fn none_of(name: &str, values: &[&str]) -> String {
    format!("{name} must be one of: {}", values.join(", "))
}

/// Strips the whitespace, byte order mark and quotes that an editor, a shell or an `.env` file may have added.
fn bare(text: &str) -> &str {
    let trimmed = |text| str::trim_matches(text, |c: char| c.is_whitespace() || c == '\u{feff}');
    let text = trimmed(text);
    let unquoted = |quote| text.strip_prefix(quote)?.strip_suffix(quote).map(trimmed);
    unquoted('"').or_else(|| unquoted('\'')).unwrap_or(text)
}

/// Parses the part of a URL after the scheme: `user:password@host:port,host:port/database?name=value&name=value`.
fn of_url(rest: &str) -> Result<ConnectionParameters, String> {
    let mut given = ConnectionParameters::default();
    let (credentials, rest) = credentials(rest)?;
    if let Some(credentials) = credentials {
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        given.put("user", decoded(user), true)?;
        given.put("password", decoded(password), true)?;
    }
    let (place, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let (hosts, database) = place.split_once('/').unwrap_or((place, ""));
    let (hosts, ports): (Vec<&str>, Vec<&str>) = hosts.split(',').map(host_and_port).unzip();
    given.put("host", decoded(&hosts.join(",")), true)?;
    // If no host has a port, the joined list contains only commas. In that case, leave `port` unset, because the query
    // string may set it.
    let ports = ports.join(",");
    given.put("port", decoded(if ports.contains(|c| c != ',') { &ports } else { "" }), true)?;
    given.put("dbname", decoded(database), true)?;
    let mut shown = true;
    for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
        // JDBC URLs write `ssl=true` where libpq uses `sslmode=require`.
        let parameter = if parameter == "ssl=true" { "sslmode=require" } else { parameter };
        let (name, value) = parameter.split_once('=').ok_or(UNREADABLE)?;
        let name = String::from_utf8_lossy(&decoded(name)).into_owned();
        given.put(&name, decoded(value), shown)?;
        shown &= name != "password";
    }
    Ok(given)
}

/// Splits a URL at the `@` into the credentials and the rest. Fails if there is more than one `@`, because part of the
/// password could then be taken for the host name and appear in messages. Also fails if the `@` could belong to the
/// path or to a parameter.
fn credentials(rest: &str) -> Result<(Option<&str>, &str), String> {
    match rest.split_once('@') {
        None => Ok((None, rest)),
        Some((before, after)) if !after.contains('@') && !may_be_an_address(before) => Ok((Some(before), after)),
        Some(_) => Err(ESCAPES.to_owned()),
    }
}

/// Returns true if the text before an `@` could be an address (`host/database?user=me`) rather than credentials
/// (`user:pass/word`). To count as an address, the text must contain `/`, `?` or `#`. The part before that character
/// must be a list of hosts with optional numeric ports.
fn may_be_an_address(before: &str) -> bool {
    let Some(end) = before.find(['/', '?', '#']) else { return false };
    before[..end].split(',').all(|host| host_and_port(host).1.bytes().all(|byte| byte.is_ascii_digit()))
}

fn host_and_port(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|address| address.split_once(']')) {
        Some((address, port)) => (address, port.strip_prefix(':').unwrap_or(port)),
        None => text.split_once(':').unwrap_or((text, "")),
    }
}

/// Percent-decodes `text`, so that `%40` becomes `@`. A `%` that does not start an escape is kept.
fn decoded(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// Parses the key/value format, such as `host=h password='it\'s'`.
fn of_pairs(text: &str) -> Result<ConnectionParameters, String> {
    let pairs = pairs(text).ok_or(UNREADABLE)?;
    let mut given = ConnectionParameters::default();
    // If the text contains no known parameter, it may not be a connection string at all. It could be a password, so
    // errors must not quote it.
    let mut shown = pairs.iter().any(|(name, _)| KNOWN.iter().any(|(known, _)| known == name));
    for (name, value) in pairs {
        given.put(&name, value.into_bytes(), shown)?;
        // An unquoted password that contains a space is parsed as several parameters. So do not show any later
        // parameter name in an error.
        shown &= name != "password";
    }
    Ok(given)
}

fn pairs(text: &str) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=')?;
        let (value, after) = value(after.trim_start())?;
        pairs.push((name.trim_end().to_owned(), value));
        rest = after.trim_start();
    }
    Some(pairs)
}

/// Parses one value, and returns it with the remaining text. A backslash escapes the next character.
fn value(text: &str) -> Option<(String, &str)> {
    let inner = text.strip_prefix('\'');
    let (quoted, text) = (inner.is_some(), inner.unwrap_or(text));
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => value.extend(characters.next().map(|(_, next)| next)),
            '\'' if quoted => return Some((value, &text[at + 1..])),
            space if space.is_whitespace() && !quoted => return Some((value, &text[at..])),
            other => value.push(other),
        }
    }
    (!quoted).then_some((value, ""))
}
