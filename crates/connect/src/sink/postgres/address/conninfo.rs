//! A connection string, taken apart: both of libpq's forms, as people have them in files and variables.
//!
//! No error shows a piece of the string, except the name of a parameter that cannot be one of a password.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

/// What a URL's own characters have to be within a user's name or a password.
const ESCAPES: &str = "the connection string holds an `@`, `/`, `?` or `#` where it can be a piece of the password; \
    write `@` as %40, `/` as %2F, `?` as %3F, `#` as %23 and `%` as %25";
const UNREADABLE: &str =
    "the connection string cannot be read; write postgres://user@host:5432/database?sslmode=require";

/// What a parameter of libpq's is here.
enum Meaning {
    Used,
    /// Changes nothing for a sink: it names its connections itself, sends UTF-8, notices a silent server by
    /// its own deadlines, and needs the one host that takes writes.
    Idle,
    /// Changes nothing with these values, and cannot be kept with others.
    Harmless(&'static [&'static str]),
    /// Cannot be kept, and why.
    Refused(&'static str),
}

use Meaning::{Harmless, Idle, Refused, Used};

const NOT_READ: &str = "that file is not read here; write what it says into the connection string";
const NOT_CHECKED: &str = "this cannot be checked here";
const NO_OAUTH: &str = "OAuth is not spoken here";

/// libpq's parameters, and our own `aws_iam` and `aws_region`.
static KNOWN: [(&str, Meaning); 54] = [
    ("application_name", Idle),
    ("aws_iam", Used),
    ("aws_region", Used),
    ("channel_binding", Used),
    ("client_encoding", Idle),
    ("connect_timeout", Used),
    ("dbname", Used),
    ("fallback_application_name", Idle),
    ("gssdelegation", Idle),
    ("gssencmode", Harmless(&["disable", "prefer"])),
    ("gsslib", Idle),
    ("host", Used),
    ("hostaddr", Used),
    ("keepalives", Idle),
    ("keepalives_count", Idle),
    ("keepalives_idle", Idle),
    ("keepalives_interval", Idle),
    ("keepalives_retries", Idle),
    ("krbsrvname", Idle),
    ("load_balance_hosts", Idle),
    ("max_protocol_version", Idle),
    ("min_protocol_version", Harmless(&["3.0"])),
    ("oauth_client_id", Refused(NO_OAUTH)),
    ("oauth_client_secret", Refused(NO_OAUTH)),
    ("oauth_issuer", Refused(NO_OAUTH)),
    ("oauth_scope", Refused(NO_OAUTH)),
    ("options", Used),
    ("passfile", Used),
    ("password", Used),
    ("port", Used),
    ("replication", Refused("a sink writes tables")),
    ("require_auth", Refused(NOT_CHECKED)),
    ("requirepeer", Refused(NOT_CHECKED)),
    ("scram_client_key", Refused("give the password")),
    ("scram_server_key", Refused("give the password")),
    ("service", Refused(NOT_READ)),
    ("servicefile", Refused(NOT_READ)),
    ("ssl_max_protocol_version", Harmless(&["TLSv1.3"])),
    ("ssl_min_protocol_version", Used),
    ("sslcert", Used),
    ("sslcertmode", Harmless(&["allow"])),
    ("sslcompression", Idle),
    ("sslcrl", Refused("revocation lists are not read here")),
    ("sslcrldir", Refused("revocation lists are not read here")),
    ("sslkey", Used),
    ("sslkeylogfile", Idle),
    ("sslmode", Used),
    ("sslnegotiation", Used),
    ("sslpassword", Refused("decrypt the key: openssl pkey -in client.key -out plain.key")),
    ("sslrootcert", Used),
    ("sslsni", Used),
    ("target_session_attrs", Used),
    ("tcp_user_timeout", Idle),
    ("user", Used),
];

/// What a connection string gives, by libpq's names. What is empty was not given.
#[derive(Default)]
pub(super) struct Given {
    texts: BTreeMap<&'static str, String>,
    /// Need not be text.
    pub(super) password: Option<Vec<u8>>,
}

impl Given {
    /// Reads either form.
    pub(super) fn read(text: &str) -> Result<Given, String> {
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

    /// One of the values that it can have; none if it was not given.
    pub(super) fn one_of<T: Copy>(&self, name: &str, values: &[(&str, T)]) -> Result<Option<T>, String> {
        let Some(given) = self.get(name) else { return Ok(None) };
        let found = values.iter().find(|(value, _)| *value == given);
        let names = || values.iter().map(|(value, _)| *value).collect::<Vec<_>>();
        found.map(|(_, meaning)| Some(*meaning)).ok_or_else(|| none_of(name, &names()))
    }

    /// The parts of a list such as `host=a,b`.
    pub(super) fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).map(|list| list.split(',').map(str::trim).collect()).unwrap_or_default()
    }

    /// The last of several values counts, as with libpq. `shown`: the name, if it is known to be none of a
    /// password's characters.
    fn put(&mut self, name: &str, value: Vec<u8>, shown: bool) -> Result<(), String> {
        let Some((name, meaning)) = KNOWN.iter().find(|(known, _)| *known == name) else {
            return Err(if shown && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
                format!("the connection string has a parameter that PostgreSQL does not know: {name}")
            } else {
                UNREADABLE.to_owned()
            });
        };
        match meaning {
            _ if value.is_empty() => {}
            Idle => {}
            Harmless(values) if values.iter().any(|harmless| value == harmless.as_bytes()) => {}
            Harmless(values) => return Err(none_of(name, values)),
            Refused(why) => return Err(format!("the connection string has the parameter {name}: {why}")),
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
    format!("{name} can only be {} here", values.join(", "))
}

/// Without what an editor, a shell or an `.env` file has put around it.
fn bare(text: &str) -> &str {
    let trimmed = |text| str::trim_matches(text, |c: char| c.is_whitespace() || c == '\u{feff}');
    let text = trimmed(text);
    let unquoted = |quote| text.strip_prefix(quote)?.strip_suffix(quote).map(trimmed);
    unquoted('"').or_else(|| unquoted('\'')).unwrap_or(text)
}

/// `user:password@host:port,host:port/database?name=value&name=value`
fn of_url(rest: &str) -> Result<Given, String> {
    let mut given = Given::default();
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
    // Commas alone: none was given, and `port` may follow.
    let ports = ports.join(",");
    given.put("port", decoded(if ports.contains(|c| c != ',') { &ports } else { "" }), true)?;
    given.put("dbname", decoded(database), true)?;
    let mut shown = true;
    for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
        // As Java writes it.
        let parameter = if parameter == "ssl=true" { "sslmode=require" } else { parameter };
        let (name, value) = parameter.split_once('=').ok_or(UNREADABLE)?;
        let name = String::from_utf8_lossy(&decoded(name)).into_owned();
        given.put(&name, decoded(value), shown)?;
        shown &= name != "password";
    }
    Ok(given)
}

/// What stands before the `@`, and what follows. A password with an `@` of its own would show its end as
/// the host's name, so there may be one only; and that one must not belong to a path or a parameter.
fn credentials(rest: &str) -> Result<(Option<&str>, &str), String> {
    match rest.split_once('@') {
        None => Ok((None, rest)),
        Some((before, after)) if !after.contains('@') && !may_be_a_place(before) => Ok((Some(before), after)),
        Some(_) => Err(ESCAPES.to_owned()),
    }
}

/// `host/database?user=me` before an `@`, and not `user:pass/word`: what ends at the first of these
/// characters has a port's number, or none.
fn may_be_a_place(before: &str) -> bool {
    let Some(end) = before.find(['/', '?', '#']) else { return false };
    before[..end].split(',').all(|host| host_and_port(host).1.bytes().all(|byte| byte.is_ascii_digit()))
}

fn host_and_port(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|address| address.split_once(']')) {
        Some((address, port)) => (address, port.strip_prefix(':').unwrap_or(port)),
        None => text.split_once(':').unwrap_or((text, "")),
    }
}

/// `%40` is `@`. A `%` that begins no such thing is itself.
fn decoded(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// `host=h password='it\'s'`
fn of_pairs(text: &str) -> Result<Given, String> {
    let pairs = pairs(text).ok_or(UNREADABLE)?;
    let mut given = Given::default();
    // Something else altogether, such as a password alone, is not shown either.
    let mut shown = pairs.iter().any(|(name, _)| KNOWN.iter().any(|(known, _)| known == name));
    for (name, value) in pairs {
        given.put(&name, value.into_bytes(), shown)?;
        // What follows a password without quotes may be the rest of it.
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

/// A value, and what follows it. A backslash takes the next character as it is.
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
