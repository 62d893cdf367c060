//! Hides a flow's secrets in the text that `tenure try` and `tenure init` print. A known secret is replaced by its name
//! in braces, and any other credential by `***`.

use parking_lot::{Mutex, MutexGuard};
use tenure_connector::source::SourceSecrets;
use tenure_document::flow::{
    Document, Reason, Spec,
    spec::{HIDDEN, HttpSource, Param, Secret, Text, leading, placeholders},
};

use super::credentials::{self, is_sensitive, looks_like_key};

/// Response headers whose names suggest a credential, but whose values explain an error.
const EXPLANATORY_HEADERS: [&str; 2] = ["www-authenticate", "access-control-allow-credentials"];

#[derive(Default)]
pub(super) struct Masks {
    secrets: Mutex<SourceSecrets>,
    /// Whether the source's URL or path is a secret, so that no request target may be shown.
    hides_targets: bool,
}

impl Masks {
    /// Reads the secrets of the flow's source. Credentials that are written in its URL, headers or body count as secrets too.
    pub(super) async fn of(spec: &Spec) -> Result<Masks, Reason> {
        let url = spec.source.url().unwrap_or_default();
        let mut document = spec.document().clone();
        let body = spec.source.get::<HttpSource>().and_then(|http| http.body.as_deref());
        RequestTexts { url, headers: spec.source.headers().collect(), body }.add_secrets("", &mut document);
        for (at, request) in spec.source.side_requests().enumerate() {
            let texts = RequestTexts {
                url: &request.url,
                headers: request.headers.iter().collect(),
                body: request.body.as_deref(),
            };
            texts.add_secrets(&format!("request{}.", at + 1), &mut document);
        }
        let start = leading(url).and_then(|(name, _)| spec.params.get(name)?.text());
        let path = spec.source.get::<HttpSource>().and_then(|http| http.path.as_ref());
        let hides_targets = start.into_iter().chain(path).any(|text| matches!(text, Text::Secret(_)));
        Ok(Masks { secrets: Mutex::new(SourceSecrets::of(&document.into_fence_spec()).await?), hides_targets })
    }

    /// Masks the access token or signature of the parameter `name` from now on.
    pub(super) fn learn(&self, name: &str, value: &str) {
        let mut secrets = self.secrets();
        *secrets = secrets.with_credential(name, value);
    }

    fn secrets(&self) -> MutexGuard<'_, SourceSecrets> {
        self.secrets.lock()
    }

    /// Masks text from the upstream.
    pub(super) fn text(&self, text: &str) -> String {
        self.secrets().redact(text.to_owned())
    }

    /// Masks text that Tenure sent. Very short secrets, which [`Masks::text`] leaves alone because they match ordinary
    /// data, are replaced too where they are not part of a longer word.
    pub(super) fn sent(&self, text: &str) -> String {
        let mut text = self.text(text);
        for (name, value) in self.secrets().values().filter(|(_, value)| !value.is_empty()) {
            let (mut masked, mut done) = (String::new(), 0);
            for (at, _) in text.match_indices(value) {
                let (before, after) = (&text[..at], &text[at + value.len()..]);
                let is_placeholder = before.ends_with('{') && after.starts_with('}');
                if !(before.ends_with(char::is_alphanumeric)
                    || after.starts_with(char::is_alphanumeric)
                    || is_placeholder)
                {
                    masked += &format!("{}{{{name}}}", &text[done..at]);
                    done = at + value.len();
                }
            }
            text = masked + &text[done..];
        }
        text
    }

    /// Masks a request line and its headers.
    pub(super) fn request(&self, head: &str) -> String {
        let mut lines = head.trim_end().lines();
        let mut words: Vec<String> = lines.next().unwrap_or_default().split(' ').map(str::to_owned).collect();
        words.iter_mut().skip(1).take(1).for_each(|target| *target = self.target(target));
        let headers = lines.map(|line| match line.split_once(": ") {
            Some((name, value)) if is_sensitive(name) && !name.eq_ignore_ascii_case("sec-websocket-key") => {
                let scheme = ["Basic ", "Bearer "].into_iter().find(|it| value.starts_with(it)).unwrap_or_default();
                let masked = self.sent(&value[scheme.len()..]);
                let is_one_secret = self.secrets().values().any(|(name, _)| masked == format!("{{{name}}}"));
                format!("{name}: {scheme}{}", if is_one_secret { masked.as_str() } else { HIDDEN })
            }
            Some((name, value)) => format!("{name}: {}", self.sent(value)),
            None => self.sent(line),
        });
        std::iter::once(words.join(" ")).chain(headers).collect::<Vec<_>>().join("\n")
    }

    /// Masks a status line and its headers.
    pub(super) fn response(&self, head: &str) -> String {
        let lines = head.trim_end().lines().map(|line| {
            let Some((name, value)) = line.split_once(':') else { return self.text(line) };
            let value = match name.to_ascii_lowercase().as_str() {
                "location" | "content-location" | "link" => self.target(value.trim()),
                name if is_sensitive(name) && !EXPLANATORY_HEADERS.contains(&name) => HIDDEN.to_owned(),
                _ => value.trim().to_owned(),
            };
            self.text(&format!("{name}: {value}"))
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Masks a request target, or the URL of a redirect, which may have credentials that the flow does not know.
    fn target(&self, target: &str) -> String {
        if self.hides_targets {
            return HIDDEN.to_owned();
        }
        let mut target = self.sent(target);
        if let Some((scheme, rest)) = target.split_once("://")
            && let Some(at) = rest.split(['/', '?']).next().and_then(|authority| authority.rfind('@'))
        {
            target = format!("{scheme}://{HIDDEN}{}", &rest[at..]);
        }
        let Some((path, query)) = target.split_once('?') else { return target };
        let pairs = query.split('&').map(|pair| match pair.split_once('=') {
            Some((name, value)) if is_sensitive(name) && !(value.starts_with('{') && value.ends_with('}')) => {
                format!("{name}={HIDDEN}")
            }
            _ => pair.to_owned(),
        });
        format!("{path}?{}", pairs.collect::<Vec<_>>().join("&"))
    }
}

/// The parts of one request, as the document has them.
struct RequestTexts<'s> {
    url: &'s str,
    headers: Vec<(&'s String, &'s Text)>,
    body: Option<&'s str>,
}

impl RequestTexts<'_> {
    /// Adds the credentials in these texts to the document's secret parameters. New names start with `prefix`.
    fn add_secrets(&self, prefix: &str, document: &mut Document) {
        let params = &mut document.params;
        let secret = |value: &str| Param::from(Text::Secret(Secret::Value(value.to_owned())));
        for found in credentials::extract(self.url).1.into_iter().filter(|it| !it.is_guess || looks_like_key(&it.value))
        {
            params.insert(format!("{prefix}url.{}", found.name), secret(&found.value));
        }
        let in_body = self.body_fields().map(|field| ("body.", field));
        for (part, (name, value)) in self.plain_headers().map(|header| ("", header)).chain(in_body) {
            if is_sensitive(name) && placeholders(value).next().is_none() {
                params.insert(format!("{prefix}{part}{name}"), secret(value));
            }
        }
        for name in self.credential_params() {
            if let Some(value) = params.get(name).and_then(Param::plain).map(secret) {
                params.insert(name.to_owned(), value);
            }
        }
    }

    /// Returns the names of the placeholders in the URL's password, and in query parameters, headers and fields of the
    /// body that have sensitive names.
    fn credential_params(&self) -> impl Iterator<Item = &str> {
        let (before_query, query) = self.url.split_once('?').unwrap_or((self.url, ""));
        let login = before_query.split('/').nth(2).and_then(|authority| authority.rsplit_once('@'));
        let password = login.and_then(|(login, _)| login.rsplit(':').next());
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let fields = pairs.chain(self.plain_headers()).chain(self.body_fields());
        fields.filter(|(name, _)| is_sensitive(name)).map(|(_, value)| value).chain(password).flat_map(placeholders)
    }

    fn plain_headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.iter().filter_map(|(name, text)| Some((name.as_str(), text.plain()?)))
    }

    /// Returns the names and values in the body: the string fields of JSON, or the fields of a form.
    fn body_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let body = self.body.unwrap_or_default();
        let parts = || body.split('"');
        let triples = parts().zip(parts().skip(1)).zip(parts().skip(2));
        let in_json = triples.filter(|((_, between), _)| between.trim() == ":").map(|((name, _), value)| (name, value));
        in_json.chain(body.split('&').filter(|pair| !pair.contains('"')).filter_map(|pair| pair.split_once('=')))
    }
}

/// Cuts text after `max_chars` characters. Mask the text first, because a secret that was cut may not be recognised.
pub(super) fn shortened(text: &str, max_chars: usize) -> String {
    text.char_indices().nth(max_chars).map_or_else(|| text.to_owned(), |(end, _)| format!("{}...", &text[..end]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_api_key_is_masked_if_the_upstream_echoes_it() {
        const KEY: &str = "9f8e7d6c5b4a39281706";
        for source in [
            json!({ "url": format!("http://h/v3/{KEY}/x") }),
            json!({ "url": format!("http://{KEY}:@h/") }),
            json!({ "url": "http://h/?api_key={k}&topic={topic}" }),
            json!({ "url": "http://me:{k}@h/" }),
            json!({ "url": "http://h/", "headers": { "Authorization": "Bearer {k}" } }),
            json!({ "url": "http://h/", "method": "POST", "body": r#"{"q": "{topic}", "login": {"token": "{k}"}}"# }),
            json!({ "url": "http://h/", "method": "POST", "body": format!("topic={{topic}}&api_key={KEY}") }),
        ] {
            let params = json!({ "k": KEY, "topic": "ordinary-topic" });
            let in_login = json!({ "login": [{ "request": source }], "tcp": { "address": "h:1" } });
            for source in [json!({ "http": source }), in_login] {
                let flow = json!({ "id": "f", "params": params, "source": source, "codec": { "lines": {} },
                                   "sink": { "stdout": {} } });
                let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
                let text = Masks::of(&spec).await.unwrap().text(&format!("{KEY} ordinary-topic"));
                assert!(!text.contains(KEY) && text.ends_with(" ordinary-topic"), "{source}: {text}");
            }
        }
    }
}
