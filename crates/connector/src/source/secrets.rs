//! Resolves the secrets that a source uses, and redacts them from the upstream's messages.

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use encoding_rs::Encoding;
use tenure_codec::{
    conversion::Converter,
    record::{Position, tap::Redactor},
};
use tenure_document::{
    flow::{
        Document, Reason, Spec,
        reason::Code,
        spec::{HttpSource, REDACTION_KEY, REFRESH_URL_PARAM, Secret, Text},
    },
    percent,
};
use tenure_net::proxy::Proxy;
use tenure_net::socket::FeedSocket;
use tenure_system::secret;

use super::{Chunk, Ending, HeldReplies, MessageSource, Source, SourceReport};

/// Minimum length at which a prefix of a secret is redacted, in bytes.
const MIN_SECRET_PREFIX_BYTES: usize = 8;

/// Where the start of a secret is redacted too. That matters because long texts are truncated before they are redacted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prefixes {
    Anywhere,
    AtEnd,
    Nowhere,
}

/// The values of a source's secrets at the time it was opened.
#[derive(Clone, Default)]
pub struct SourceSecrets(Arc<[Known]>);

#[derive(Clone)]
struct Known {
    /// The name of the parameter or header that holds the secret.
    name: String,
    /// Where the value comes from, unless it is an access token or a signature.
    place: Option<Secret>,
    value: String,
}

impl SourceSecrets {
    /// Resolves the secrets of a flow on this node. Files are read on a blocking thread, because that may be slow.
    ///
    /// # Errors
    /// Fails if a secret is not set or cannot be read.
    pub async fn of(spec: &Spec) -> Result<SourceSecrets, Reason> {
        let places = spec.source_secrets();
        let has_files = places.iter().any(|(_, place)| matches!(place, Secret::File(_)));
        let read = || {
            let known = |(name, place)| Ok(Known { value: secret::resolve(&place)?, name, place: Some(place) });
            places.into_iter().map(known).collect::<Result<_, _>>().map(SourceSecrets)
        };
        if !has_files {
            return read();
        }
        let gone = |error| Err(Reason::new(Code::SecretMissing, format!("cannot read the flow's secrets: {error}")));
        tokio::task::spawn_blocking(read).await.unwrap_or_else(gone)
    }

    /// Returns the secrets whose values are in the unsealed `spec` itself, and which every node therefore knows.
    pub fn written_in(spec: &Spec) -> SourceSecrets {
        let written = spec.source_secrets().into_iter().filter(|(_, place)| matches!(place, Secret::Value(_)));
        let known = |(name, place)| Some(Known { value: secret::resolve(&place).ok()?, name, place: Some(place) });
        SourceSecrets(written.filter_map(known).collect())
    }

    /// Returns the value of `text`, resolving it if it is a secret.
    pub fn resolve(&self, text: &Text) -> Result<String, Reason> {
        match text {
            Text::Plain(text) | Text::Literal { text } => Ok(text.clone()),
            Text::Secret(place) => self.value(place).map(str::to_owned),
        }
    }

    /// Returns the value of one of the source's secrets. Fails if the source's `visit_secrets` does not list the secret,
    /// because such a secret is not sealed, redacted or checked against `[flow-access]`.
    pub fn value(&self, place: &Secret) -> Result<&str, Reason> {
        let known = self.0.iter().find(|known| known.place.as_ref() == Some(place));
        known.map(|known| known.value.as_str()).ok_or_else(|| {
            let detail = format!("the source does not declare its secret {}; this is a bug in Tenure", place.origin());
            Reason::new(Code::SourceFailed, detail)
        })
    }

    /// Returns these secrets together with the access token or signature of the parameter `name`.
    #[must_use]
    pub fn with_credential(&self, name: &str, value: &str) -> SourceSecrets {
        let is_new = self.0.iter().all(|known| known.value != value);
        let added = is_new.then(|| Known { name: name.to_owned(), place: None, value: value.to_owned() });
        SourceSecrets(self.0.iter().cloned().chain(added).collect())
    }

    /// Returns the value of the codec's `redact.key`.
    pub fn redaction_key(&self) -> Option<&str> {
        // A parameter could have the same name, but the codec's secret comes after those of the parameters.
        self.0.iter().rfind(|known| known.name == REDACTION_KEY && known.place.is_some()).map(|known| &*known.value)
    }

    /// Resolves only the codec's `redact.key`.
    ///
    /// # Errors
    /// Fails if the secret is not set or cannot be read.
    pub fn of_codec(spec: &Spec) -> Result<SourceSecrets, Reason> {
        let known = |place: &Secret| {
            Ok(Known { name: REDACTION_KEY.to_owned(), value: secret::resolve(place)?, place: Some(place.clone()) })
        };
        spec.codec.redaction_key().into_iter().map(known).collect::<Result<_, _>>().map(SourceSecrets)
    }

    /// Iterates over the name and the value of each secret.
    pub fn values(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|known| (known.name.as_str(), known.value.as_str()))
    }

    /// Redacts secrets from a flow's error reason. An upstream may echo a secret in its error message, and any API user
    /// can read the reason.
    pub fn redact_reason(&self, reason: Reason) -> Reason {
        reason.map_detail(|detail| self.redact(detail))
    }

    /// Redacts secrets from a text in a rejected record, which is mostly real data. The host and path of a secret URL are
    /// therefore left intact. So is the start of a secret, except at the end of a text that `is_cut`.
    pub fn redact_record(&self, text: &str, is_cut: bool) -> String {
        self.without(text.to_owned(), credentials, if is_cut { Prefixes::AtEnd } else { Prefixes::Nowhere })
    }

    /// Returns the proxy that the flow's source names, if any.
    pub fn proxy(&self, document: &Document) -> Result<Option<Proxy>, Reason> {
        let Some(setting) = document.source.proxy() else { return Ok(None) };
        let has_reach = document.source.get::<HttpSource>().is_some_and(|http| http.reach.is_some());
        Proxy::parse(&self.resolve(setting)?, has_reach, Code::SourceFailed).map(Some)
    }

    /// Returns a function that applies [`SourceSecrets::redact`].
    pub fn redactor(&self) -> Redactor {
        let secrets = self.clone();
        Arc::new(move |text| secrets.redact(text))
    }

    /// Replaces each secret in `text` with its name in braces.
    pub fn redact(&self, text: String) -> String {
        self.without(text, |value| [value, ""], Prefixes::Anywhere)
    }

    /// Replaces each secret in `text`. `pieces` selects the sensitive parts of a secret, such as a URL's credentials
    /// and query. Each part is split at separators such as `/` and `&`, and the resulting strings are replaced too.
    fn without(&self, mut text: String, pieces: fn(&str) -> [&str; 2], prefixes: Prefixes) -> String {
        // Skip very short values. They are not real secrets, and would match inside ordinary words.
        for Known { name, value, .. } in self.0.iter().filter(|known| known.value.len() >= 4) {
            let by = format!("{{{name}}}");
            // An upstream may echo only part of a secret, such as one segment of a URL or the `KEY` in `Bearer KEY`.
            // The hosts of a proxy and of a refresh endpoint are left intact, so that errors can name them.
            let pieces = if name == "proxy" || name == REFRESH_URL_PARAM { credentials(value) } else { pieces(value) };
            // The first and the last line of a key in PEM are not secret, and may occur in records.
            let pem_body = value.strip_prefix("-----BEGIN ").and_then(|rest| rest.split("-----").nth(1));
            let pieces = pem_body.map_or(pieces, |body| [body.trim(), ""]);
            let parts = pieces.into_iter().flat_map(|piece| piece.split([' ', '/', '?', '&', '=', ':', '@']));
            let parts = parts.filter(|part| part.len() >= MIN_SECRET_PREFIX_BYTES);
            for encoded in [percent::component(value), xml_escaped(value)].iter().filter(|it| *it != value) {
                text = text.replace(encoded.as_str(), &by);
            }
            text = without_prefixes(&text, value, Prefixes::Nowhere, &by);
            for part in parts {
                text = without_prefixes(&text, part, prefixes, &by);
            }
            text = without_base64(&text, value, &by);
        }
        text
    }

    /// Wraps a source so that secrets are also redacted from its errors.
    pub fn guard(self, source: Box<dyn Source>) -> Box<dyn Source> {
        if self.0.is_empty() { source } else { Box::new(Guarded { source, secrets: self, converter: None }) }
    }
}

/// Wraps a source so that it supplies `converter`, if there is one. The result must not be wrapped again.
pub fn with_converter(source: Box<dyn Source>, converter: Option<Arc<dyn Converter>>) -> Box<dyn Source> {
    if converter.is_none() {
        return source;
    }
    Box::new(Guarded { secrets: source.secrets().unwrap_or_default(), source, converter })
}

/// Escapes `text` for use in XML.
pub fn xml_escaped(text: &str) -> String {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&quot;"), ('\'', "&apos;")];
    entities.into_iter().fold(text.to_owned(), |text, (character, entity)| text.replace(character, entity))
}

/// Returns the sensitive parts of a secret. For a URL, these are the credentials and the query string. For any other
/// secret, the entire value is sensitive.
fn credentials(secret: &str) -> [&str; 2] {
    let Some((_, rest)) = secret.split_once("://") else { return [secret, ""] };
    [rest.split_once('@').map_or("", |(login, _)| login), rest.split_once('?').map_or("", |(_, query)| query)]
}

/// Replaces the secret and its `prefixes`, whether they are written literally or with JSON escapes.
fn without_prefixes(mut text: &str, secret: &str, prefixes: Prefixes, by: &str) -> String {
    let Some(first) = secret.chars().next() else { return text.to_owned() };
    let mut clean = String::with_capacity(text.len());
    while let Some(at) = text.find([first, '\\']) {
        let (before, rest) = text.split_at(at);
        let (matched, length) = common_prefix(rest, secret, json_char).max(common_prefix(rest, secret, literal_char));
        let may_be_prefix = prefixes == Prefixes::Anywhere || prefixes == Prefixes::AtEnd && length == rest.len();
        let is_secret = matched == secret.len() || may_be_prefix && matched >= MIN_SECRET_PREFIX_BYTES;
        let (kept, after) = rest.split_at(if is_secret { length } else { rest.ceil_char_boundary(1) });
        clean.extend([before, if is_secret { by } else { kept }]);
        text = after;
    }
    clean + text
}

/// Returns the length in bytes of the common prefix, in `secret` and in `text`. `read` decodes a character of `text`.
fn common_prefix(text: &str, secret: &str, read: fn(&str) -> Option<(char, usize)>) -> (usize, usize) {
    let (mut in_secret, mut in_text) = (0, 0);
    for wanted in secret.chars() {
        let Some((_, length)) = read(&text[in_text..]).filter(|(found, _)| *found == wanted) else { break };
        in_secret += wanted.len_utf8();
        in_text += length;
    }
    (in_secret, in_text)
}

/// Returns the first character of `text` and its length in bytes.
fn literal_char(text: &str) -> Option<(char, usize)> {
    text.chars().next().map(|first| (first, first.len_utf8()))
}

/// Like [`literal_char`], but decodes a JSON escape.
fn json_char(text: &str) -> Option<(char, usize)> {
    let Some(escape) = text.strip_prefix('\\') else { return literal_char(text) };
    let short = match escape.chars().next()? {
        'b' => '\u{8}',
        'f' => '\u{c}',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        same @ ('"' | '\\' | '/') => same,
        _ => {
            // A character has one `\uXXXX`, or two if it is a surrogate pair.
            let unit = |at: usize| u16::from_str_radix(text.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
            let decoded = char::decode_utf16([0, 6].into_iter().map_while(unit)).next()?.ok()?;
            return Some((decoded, 6 * decoded.len_utf16()));
        }
    };
    Some((short, 2))
}

/// Replaces Base64 text that contains the encoded secret or the start of it. A basic authorization header is one
/// example.
fn without_base64(text: &str, secret: &str, by: &str) -> String {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(DecodePaddingMode::RequireNone),
    );
    // Search only for the last long segment of the secret. Earlier segments, such as a URL's scheme or the word
    // `Bearer`, are not sensitive.
    let key =
        secret.rsplit([' ', '/', '=']).find(|part| part.len() >= MIN_SECRET_PREFIX_BYTES).unwrap_or(secret).as_bytes();
    let key = &key[..key.len().min(MIN_SECRET_PREFIX_BYTES)];
    let holds_secret = |run: &str| {
        // Base64 is decoded in groups of four characters. Try all four starting offsets, because unrelated letters may
        // precede the encoded text.
        (0..4).filter_map(|skipped| run.get(skipped..)).any(|run| {
            let decoded = LENIENT.decode(&run[..run.len() - usize::from(run.len() % 4 == 1)]);
            decoded.is_ok_and(|decoded| memchr::memmem::find(&decoded, key).is_some())
        })
    };
    let is_other = |c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/';
    let mut clean = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_other) {
        let run = piece.trim_end_matches(is_other);
        let is_secret = run.len() * 3 >= key.len() * 4 && holds_secret(run);
        clean.extend([if is_secret { by } else { run }, &piece[run.len()..]]);
    }
    clean
}

/// Wraps a source and redacts secrets from its errors.
struct Guarded {
    source: Box<dyn Source>,
    secrets: SourceSecrets,
    converter: Option<Arc<dyn Converter>>,
}

impl Source for Guarded {
    fn poll_next(&mut self, cx: &mut Context<'_>, take: &mut dyn FnMut(Chunk<'_>)) -> Poll<Result<(), Reason>> {
        self.source.poll_next(cx, take).map_err(|reason| self.secrets.redact_reason(reason))
    }

    fn poll_with_answered(
        &mut self,
        cx: &mut Context<'_>,
        take: &mut dyn FnMut(Chunk<'_>),
        answered: &mut dyn FnMut(&[u8]),
    ) -> Poll<Result<(), Reason>> {
        self.source.poll_with_answered(cx, take, answered).map_err(|reason| self.secrets.redact_reason(reason))
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.source.poll_close(cx)
    }

    fn messages(&mut self) -> Option<&mut dyn MessageSource> {
        self.source.messages()
    }

    fn held_replies(&mut self) -> Option<&mut dyn HeldReplies> {
        self.source.held_replies()
    }

    fn position_committed(&mut self, position: Option<&Position>) {
        self.source.position_committed(position);
    }

    fn take_report(&mut self) -> SourceReport {
        let mut report = self.source.take_report();
        if let Some((_, Some(detail))) = &mut report.problem {
            *detail = self.secrets.redact(detail.to_string()).into();
        }
        report
    }

    fn ending(&self) -> Ending {
        self.source.ending()
    }

    fn charset(&self) -> Option<&'static Encoding> {
        self.source.charset()
    }

    fn converter(&self) -> Option<Arc<dyn Converter>> {
        self.converter.clone()
    }

    fn secrets(&self) -> Option<SourceSecrets> {
        Some(self.secrets.clone())
    }

    fn needs_polling(&self) -> bool {
        self.source.needs_polling()
    }

    fn socket(&mut self) -> Option<&mut FeedSocket> {
        self.source.socket()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_that_the_source_does_not_declare_is_an_error() {
        let reason = SourceSecrets::default().resolve(&Text::Secret(Secret::Env("KEY".to_owned()))).unwrap_err();
        assert!(reason.detail.contains("does not declare its secret KEY"), "{reason}");
    }

    #[test]
    fn a_fragment_of_a_secret_is_also_redacted() {
        let value = "wss://h/v1?token=0123456789abcdef";
        let secrets = SourceSecrets::default().with_credential("url", value);
        let redacted = secrets.redact("no /v1?token=0123456789abcdef, no 0123456789a..".to_owned());
        assert_eq!(redacted, "no /v1?token={url}, no {url}..");
    }

    #[test]
    fn only_the_body_of_a_private_key_is_secret() {
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0IGtleQ\n-----END PRIVATE KEY-----";
        let redacted =
            SourceSecrets::default().with_credential("key", key).redact("-----BEGIN X c2VjcmV0IGtleQ".into());
        assert_eq!(redacted, "-----BEGIN X {key}");
    }

    #[test]
    fn an_error_names_a_host_that_also_has_the_refresh_endpoint() {
        let secrets =
            SourceSecrets::default().with_credential(REFRESH_URL_PARAM, "https://data.example/t?k=0123456789");
        let redacted = secrets.redact("https://data.example responded with 0123456789".to_owned());
        assert_eq!(redacted, "https://data.example responded with {dps.refresh_endpoint}");
    }

    #[test]
    fn a_secret_is_redacted_with_any_json_escapes() {
        for (value, echo) in [
            ("sk/live+ab12", r"sk\/live\u002Bab12"),
            ("pässwörd", r"p\u00e4ssw\u00F6rd"),
            ("🔑key", r"\ud83d\uDD11key"),
            ("a\"b\n\\", r#"a\"b\n\\"#),
            (r"a\nb", r"a\nb"),
            ("Bearer 01234567+9abcdef", r"01234567\u002b9ab"),
        ] {
            let secrets = SourceSecrets::default().with_credential("key", value);
            assert_eq!(secrets.redact(format!(r"\ud83d \/ {echo} \u00")), r"\ud83d \/ {key} \u00", "{value}");
        }
    }

    #[test]
    fn a_password_is_redacted_from_basic_auth_headers() {
        let value = "hunter2-secret";
        let secrets = SourceSecrets::default().with_credential("pw", value);
        for user in ["a", "ab", "abc"] {
            let header = base64::prelude::BASE64_STANDARD.encode(format!("{user}:hunter2-secret"));
            let redacted = secrets.redact(format!("401 (bad header: Basic {header})"));
            assert_eq!(redacted.replace('=', ""), "401 (bad header: Basic {pw})");
        }
    }
}
