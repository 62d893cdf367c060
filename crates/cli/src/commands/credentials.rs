//! Recognises credentials that are written in a URL, so that `tenure try` and `tenure init` do not print them.

use tenure_document::percent;

/// Parts of the names of query parameters and headers that hold credentials.
const SENSITIVE_WORDS: [&str; 12] =
    ["token", "key", "secret", "pass", "pwd", "auth", "sig", "credential", "cookie", "session", "jwt", "appid"];
/// Minimum number of letters and digits in a value that is assumed to be a generated key.
const MIN_KEY_CHARS: usize = 16;

/// A credential that was taken out of a URL.
#[derive(PartialEq, Debug)]
pub(super) struct UrlCredential {
    /// The name of the placeholder that replaces the credential.
    pub(super) name: String,
    /// The value, without percent-encoding.
    pub(super) value: String,
    /// True if only the look of the value suggests that it is a credential.
    pub(super) is_guess: bool,
}

pub(super) fn is_sensitive(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SENSITIVE_WORDS.iter().any(|word| name.contains(word))
}

/// Whether `value` looks like a generated key: long, and with a word that mixes letters and digits.
pub(super) fn looks_like_key(value: &str) -> bool {
    let is_mixed = |word: &str| {
        word.len() >= 8
            && word.contains(|c: char| c.is_ascii_digit())
            && word.contains(|c: char| c.is_ascii_alphabetic())
    };
    value.bytes().filter(u8::is_ascii_alphanumeric).count() >= MIN_KEY_CHARS
        && value.split(|c: char| !c.is_ascii_alphanumeric()).any(is_mixed)
}

/// Replaces the credentials in a URL with placeholders, and removes its fragment. Existing placeholders are kept.
pub(super) fn extract(url: &str) -> (String, Vec<UrlCredential>) {
    let mut found: Vec<UrlCredential> = Vec::new();
    let mut replace = |name: &str, value: &str, is_guess: bool| {
        if value.is_empty() || value.starts_with('{') && value.ends_with('}') {
            return value.to_owned();
        }
        let base = name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let is_taken = matches!(&*base, "" | "position" | "session") || found.iter().any(|it| it.name == base);
        let name = if is_taken { format!("{base}_{}", found.len() + 1) } else { base };
        found.push(UrlCredential { name: name.clone(), value: percent::decoded(value), is_guess });
        format!("{{{name}}}")
    };

    let url = url.split('#').next().unwrap_or_default();
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
    let (authority, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (path, query) = rest.split_once('?').map_or((rest, None), |(path, query)| (path, Some(query)));
    let mut template = scheme.to_owned();
    match authority.rsplit_once('@') {
        None => template += authority,
        Some((login, host)) => match login.split_once(':') {
            Some((user, password)) => {
                // Without a password, the user name is the key.
                let user = replace("user", user, !password.is_empty());
                template += &format!("{user}:{}@{host}", replace("password", password, false));
            }
            None => template += &format!("{}@{host}", replace("user", login, false)),
        },
    }
    for segment in path.split('/').skip(1) {
        let segment = if looks_like_key(segment) { replace("path_key", segment, true) } else { segment.to_owned() };
        template += &format!("/{segment}");
    }
    for (at, pair) in query.into_iter().flat_map(|query| query.split('&')).enumerate() {
        template.push(if at == 0 { '?' } else { '&' });
        template += &match pair.split_once('=') {
            Some((name, value)) if !looks_like_key(name) && (is_sensitive(name) || looks_like_key(value)) => {
                format!("{name}={}", replace(name, value, !is_sensitive(name)))
            }
            _ if looks_like_key(pair.split('=').next().unwrap_or_default()) => replace("query_key", pair, true),
            _ => pair.to_owned(),
        };
    }
    (template, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_a_url_are_replaced_with_placeholders() {
        for (url, template, values) in [
            ("wss://h:1/a/?symbol=BTC-USD&n=1", "wss://h:1/a/?symbol=BTC-USD&n=1", &[][..]),
            ("http://me:p%40ss@h/x#t=1", "http://{user}:{password}@h/x", &["me", "p@ss"]),
            ("http://h?Api-Key=k&session=s", "http://h?Api-Key={api_key}&session={session_2}", &["k", "s"]),
            ("http://h/v3/9f8e7d6c5b4a39281706/x", "http://h/v3/{path_key}/x", &["9f8e7d6c5b4a39281706"]),
            ("http://h/?k=9f8e7d6c5b4a39281706", "http://h/?k={k}", &["9f8e7d6c5b4a39281706"]),
            ("http://h/?9f8e7d6c5b4a39281706", "http://h/?{query_key}", &["9f8e7d6c5b4a39281706"]),
            ("http://h/?page_token={position|0}", "http://h/?page_token={position|0}", &[]),
        ] {
            let (found, credentials) = extract(url);
            assert_eq!(found, template);
            assert_eq!(credentials.iter().map(|it| it.value.as_str()).collect::<Vec<_>>(), values);
        }
    }
}
