//! Recognises the names of columns, parameters, headers and fields that hold credentials.

/// Words that name a credential.
const WORDS: [&str; 14] = [
    "appid",
    "auth",
    "authentication",
    "authorization",
    "basic",
    "bearer",
    "cookie",
    "hmac",
    "jwt",
    "key",
    "pass",
    "pw",
    "sessionid",
    "sig",
];
/// Words that name a credential even at the end of a longer word, as in `accesstoken`.
const ENDINGS: [&str; 18] = [
    "accesskey",
    "apikey",
    "appkey",
    "authkey",
    "credential",
    "credentials",
    "licensekey",
    "passcode",
    "passkey",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "pwd",
    "secret",
    "secretkey",
    "signature",
    "token",
];
/// Words before a key or a token that is no credential, as in `partition_key`.
const OTHER_KINDS: [&str; 10] =
    ["continuation", "foreign", "idempotency", "next", "page", "partition", "primary", "public", "routing", "sort"];
/// Last words of a name that only describes a credential, as in `token_url`.
const DESCRIPTIONS: [&str; 14] = [
    "address", "endpoint", "host", "id", "method", "name", "port", "scheme", "symbol", "type", "uri", "url", "user",
    "version",
];

/// True for a name such as `api_key`, `X-Auth-Token` or `/login/clientSecret`.
pub(crate) fn is_credential_name(name: &str) -> bool {
    let words = words(name);
    let names_one = |word: &str| WORDS.contains(&word) || ENDINGS.iter().any(|ending| word.ends_with(ending));
    let is_other_kind = |at: usize| at > 0 && OTHER_KINDS.contains(&words[at - 1].as_str());
    words.last().is_some_and(|last| !DESCRIPTIONS.contains(&last.as_str()))
        && words.iter().enumerate().any(|(at, word)| names_one(word) && !is_other_kind(at))
}

/// Splits a name into words in lower case, at anything but a letter and before a capital that follows a small letter.
fn words(name: &str) -> Vec<String> {
    let parts = name.as_bytes().chunk_by(|one, next| {
        one.is_ascii_alphabetic()
            && (next.is_ascii_lowercase() || next.is_ascii_uppercase() && one.is_ascii_uppercase())
    });
    let words = parts.filter(|part| part[0].is_ascii_alphabetic());
    words.map(|word| String::from_utf8_lossy(word).to_ascii_lowercase()).collect()
}
