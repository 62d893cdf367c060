//! Computes the values of a flow's placeholders for one connection or request.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD},
};
use hyper::Uri;
use ring::hmac;
use tenure_codec::{
    decoder::{split_session_position, time_of},
    record::Position,
};
use tenure_connector::source::SourceSecrets;
use tenure_document::flow::{
    Reason,
    reason::Code,
    spec::{
        BinaryEncoding, CLOCK_PLACEHOLDERS, Document, HmacLogin, LoginParam, MessageKind, MessageValue, Secret, Text,
        TimeOrigin, fill, fill_message, placeholders, server_part,
    },
};
use tenure_net::{
    reach::{ApprovedNetworks, Reach},
    transcript::{Transmission, report},
};

use crate::{
    reach,
    saved::{KeptLogin, SavedValue},
};

/// The values for the placeholders in a flow's message templates.
#[derive(Default)]
pub(crate) struct PlaceholderValues {
    pub(crate) position: String,
    /// The upstream's session ID that `position` belongs to. Set only if the flow uses `position.session`.
    pub(crate) session: Option<String>,
    pub(crate) params: BTreeMap<String, String>,
    /// The names of the parameters whose values may come from a catalog row. These values are untrusted. They are
    /// escaped whenever their placeholder is inside double quotes or inside JSON.
    pub(crate) opaque: Vec<String>,
    /// The parameters that are lists. `params` has their joined items.
    pub(crate) lists: BTreeMap<String, MessageValue>,
    /// The values that steps have saved. If several have the same name, the last one applies.
    pub(crate) saved: Vec<SavedValue>,
    /// The login that `saved` comes from, if the flow keeps it for later requests.
    pub(crate) login: Option<Arc<KeptLogin>>,
    /// The private networks that these values may lead to.
    pub(crate) networks: ApprovedNetworks,
}

impl PlaceholderValues {
    /// Replaces the position, and the session if the flow has one.
    pub(crate) fn set_position(&mut self, position: Option<&Position>) {
        let text = position.map_or("", |position| &*position.0);
        if self.session.is_some() {
            let [session, number] = split_session_position(text).unwrap_or_default();
            (self.session, self.position) = (Some(session), number);
        } else {
            text.clone_into(&mut self.position);
        }
    }

    pub(crate) fn message_value(&self, name: &str) -> Option<MessageValue> {
        let text = self.value(name)?;
        Some(if name == "position" || !self.params.contains_key(name) {
            MessageValue::Upstream(text)
        } else if let Some(list) = self.lists.get(name) {
            list.clone()
        } else if self.opaque.iter().any(|opaque| opaque == name) {
            MessageValue::Opaque(text)
        } else {
            MessageValue::Plain(text)
        })
    }

    /// Fills in a `hello` step or a keepalive, and appends `ending` if it is missing.
    pub(crate) fn step(&self, template: &str, ending: &str) -> Result<String, Reason> {
        let text = fill_message(template, MessageKind::Step, !ending.is_empty(), |name| self.message_value(name))?;
        Ok(ended(text, ending))
    }

    pub(crate) fn value(&self, name: &str) -> Option<String> {
        let known = || self.params.get(name).or_else(|| self.session.as_ref().filter(|_| name == "session")).cloned();
        let saved = || self.saved_value(name).map(|saved| saved.text.clone());
        if name == "position" { Some(self.position.clone()) } else { known().or_else(saved) }
    }

    fn saved_value(&self, name: &str) -> Option<&SavedValue> {
        self.saved.iter().rfind(|saved| saved.name == name)
    }

    /// Returns the addresses that a request to `uri` may reach. They depend on whether a row or a saved value has chosen
    /// the server in the URL's `template`.
    pub(crate) fn reach(&self, document: &Document, template: &str, uri: &Uri) -> Result<Reach, Reason> {
        let mut reach = reach::of(document, Some(template), &self.networks);
        for saved in placeholders(server_part(template)).filter_map(|name| self.saved_value(name)) {
            let allowed = saved.referrer.as_ref().and_then(|referrer| referrer.reach_of(uri)).ok_or_else(|| {
                let detail = format!(
                    "{{{}}} came over TLS, but leads to a server without TLS, which is not allowed",
                    saved.name
                );
                Reason::new(Code::SourceFailed, detail)
            })?;
            reach = reach.and(allowed);
        }
        Ok(reach)
    }

    /// Returns `secrets` together with the access tokens, signatures and saved values, and reports those to the
    /// transcript.
    pub(crate) fn with_credentials(&self, secrets: &SourceSecrets, document: &Document) -> SourceSecrets {
        let logins = document.logins().filter_map(|(name, _)| Some((name, self.params.get(name)?)));
        let saved = self.saved.iter().map(|saved| (&*saved.name, &saved.text));
        logins.chain(saved).fold(secrets.clone(), |secrets, (name, value)| {
            report(Transmission::Credential { name, value });
            secrets.with_credential(name, value)
        })
    }
}

/// Appends `ending` to a message if it is missing.
pub(crate) fn ended(mut text: String, ending: &str) -> String {
    if !text.ends_with(ending) {
        text.push_str(ending);
    }
    text
}

/// Returns the values that do not depend on the time: the position, and the parameters other than logins.
pub(crate) fn fixed_values(
    document: &Document,
    secrets: &SourceSecrets,
    position: Option<&Position>,
) -> Result<PlaceholderValues, Reason> {
    let (mut params, mut opaque, mut lists) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
    for (name, param) in &document.params {
        if let Some(text) = param.text() {
            params.insert(name.clone(), secrets.resolve(text)?);
        }
        if let Some(list) = param.items().map(MessageValue::list) {
            params.insert(name.clone(), list.text().to_owned());
            lists.insert(name.clone(), list);
        }
        if matches!(param.text(), None | Some(Text::Literal { .. } | Text::Secret(Secret::Value(_)))) {
            opaque.push(name.clone());
        }
    }
    let session = document.codec.position().is_some_and(|it| it.session().is_some()).then(String::new);
    let mut values = PlaceholderValues { session, params, opaque, lists, ..PlaceholderValues::default() };
    values.set_position(position);
    Ok(values)
}

/// Adds `{now}`, `{now_ms}`, the `time` parameters and the signatures of the `hmac` parameters, all for the same instant.
pub(crate) fn add_time_and_signatures(
    values: &mut PlaceholderValues,
    document: &Document,
    secrets: &SourceSecrets,
    now: SystemTime,
) -> Result<(), Reason> {
    let millis = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    for (name, value) in CLOCK_PLACEHOLDERS.into_iter().zip([millis / 1000, millis]) {
        values.params.entry(name.to_owned()).or_insert_with(|| value.to_string());
    }
    for (name, time) in document.params.iter().filter_map(|(name, param)| Some((name, param.time()?))) {
        let start = match time.from {
            TimeOrigin::Position if !values.position.is_empty() => time_of(&values.position),
            TimeOrigin::Now | TimeOrigin::Position => Some(millis as i64),
            TimeOrigin::GapPosition | TimeOrigin::GapEnd => continue,
        };
        let text = start.and_then(|start| time.formatted(start)).ok_or_else(|| {
            let why = "the position is not a time; correct the codec's `position`, or run `tenure flow seek`";
            Reason::new(Code::SourceFailed, format!("cannot compute params.{name}: {why}"))
        })?;
        values.params.insert(name.clone(), text);
    }
    add_signatures(values, document, secrets)
}

/// Adds or updates the signatures of the `hmac` parameters.
pub(crate) fn add_signatures(
    values: &mut PlaceholderValues,
    document: &Document,
    secrets: &SourceSecrets,
) -> Result<(), Reason> {
    for (name, login) in document.logins() {
        let LoginParam::Hmac(login) = login else { continue };
        let message = fill(&login.message, |name| values.value(name));
        let signature = sign(login, secrets.value(&login.key)?, &message).ok_or_else(|| {
            let why = "is not in the encoding that `key_encoding` names; fix the key, or remove `key_encoding`";
            Reason::new(Code::SourceFailed, format!("params.{name}.hmac.key {why}"))
        })?;
        values.params.insert(name.to_owned(), signature);
    }
    Ok(())
}

/// Returns the encoded HMAC-SHA256 of `message`, or `None` if the key cannot be decoded.
fn sign(login: &HmacLogin, key: &str, message: &str) -> Option<String> {
    let key = match login.key_encoding {
        None => key.into(),
        Some(BinaryEncoding::Base64) => BASE64_STANDARD_NO_PAD.decode(key.trim_end_matches('=')).ok()?,
        Some(BinaryEncoding::Hex) => hex::decode(key).ok()?,
    };
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), message.as_bytes());
    Some(match login.encoding {
        BinaryEncoding::Base64 => BASE64_STANDARD.encode(tag),
        BinaryEncoding::Hex => hex::encode(tag),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;

    async fn values(params: Value) -> Result<BTreeMap<String, String>, Reason> {
        let flow = json!({ "id": "a", "params": params, "source": { "tcp": { "address": "h:1", "hello": "{sign}" } },
                           "codec": { "lines": {} }, "sink": { "stdout": {} } });
        let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
        let secrets = SourceSecrets::of(&spec).await?;
        let mut values = fixed_values(&spec, &secrets, None)?;
        add_time_and_signatures(&mut values, &spec, &secrets, UNIX_EPOCH + Duration::from_millis(1_700_000_000_999))?;
        Ok(values.params)
    }

    fn hmac(key: &str, key_encoding: Option<&str>, message: &str, encoding: &str) -> Value {
        json!({ "hmac": { "key": { "value": key }, "key_encoding": key_encoding, "message": message,
                          "encoding": encoding } })
    }

    /// Test cases 1, 2 and 6 of RFC 4231.
    #[tokio::test]
    async fn signatures_match_the_published_test_vectors() {
        let (text, long) = ("what do ya {verb} for nothing?", "Test Using Larger Than Block-Size Key - Hash Key First");
        let first = "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7";
        let second = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
        let sixth = "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54";
        for (key, key_encoding, message, expected) in [
            (&*"0b".repeat(20), Some("hex"), "Hi There", first),
            ("Jefe", None, text, second),
            ("SmVmZQ==", Some("base64"), text, second),
            ("SmVmZQ", Some("base64"), text, second),
            (&*"AA".repeat(131), Some("hex"), long, sixth),
        ] {
            let in_base64 = BASE64_STANDARD.encode(hex::decode(expected).unwrap());
            for (encoding, expected) in [("hex", expected), ("base64", &in_base64)] {
                let params = json!({ "verb": "want", "sign": hmac(key, key_encoding, message, encoding) });
                assert_eq!(values(params).await.unwrap()["sign"], expected, "{key}");
            }
        }
    }

    #[tokio::test]
    async fn a_parameter_named_now_overrides_the_built_in_placeholder() {
        let sign = hmac("k", None, "{now}", "hex");
        let clock = values(json!({ "sign": sign })).await.unwrap();
        assert_eq!([&clock["now"], &clock["now_ms"]], ["1700000000", "1700000000999"]);
        let own = values(json!({ "sign": sign, "now": "mine" })).await.unwrap();
        assert!(own["now"] == "mine" && own["sign"] != clock["sign"], "{own:?}");
    }

    #[tokio::test]
    async fn a_time_parameter_starts_from_the_position_once_there_is_one() {
        let since = json!({ "time": { "from": "position", "offset": "-1h", "format": "%F %H:%M" } });
        let flow = json!({ "id": "a", "params": { "t": since }, "source": { "http": { "url": "http://h/?t={t}" } },
                           "codec": { "ndjson": { "position": "/ts" } }, "sink": { "stdout": {} } });
        let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
        assert!(tenure_document::flow::guarantees::sends_position(&spec));
        let (secrets, now) = (SourceSecrets::default(), UNIX_EPOCH + Duration::from_secs(1_700_000_000));
        for (position, expected) in [
            ("", Some("t=2023-11-14%2021%3A13")),
            ("2026-01-31T12:00:00+01:00", Some("t=2026-01-31%2010%3A00")),
            ("1769860800000", Some("t=2026-01-31%2011%3A00")),
            ("cursor", None),
        ] {
            let mut values = fixed_values(&spec, &secrets, Some(&Position(position.into()))).unwrap();
            let added = add_time_and_signatures(&mut values, &spec, &secrets, now).ok();
            let uri = added.map(|()| crate::request::uri(&spec, "http://h/?t={t}", |name| values.value(name)).unwrap());
            assert_eq!(uri.as_ref().and_then(Uri::query), expected, "{position}");
        }
    }

    #[tokio::test]
    async fn the_error_for_an_undecodable_hmac_key_names_the_field_but_not_the_value() {
        let detail = values(json!({ "sign": hmac("hunter2!", Some("base64"), "x", "hex") })).await.unwrap_err().detail;
        assert!(detail.starts_with("params.sign.hmac.key is not in") && !detail.contains("hunter2"), "{detail}");
    }

    #[tokio::test]
    async fn a_list_parameter_is_an_array_in_a_message_and_is_joined_in_a_url_or_a_header() {
        let url = "http://h/{s}?s={s}";
        let flow = json!({ "id": "a", "params": { "s": ["BTC/USD", "a&b=c", 7] }, "source": { "http": { "url": url } },
                           "codec": { "lines": {} }, "sink": { "stdout": {} } });
        let spec = serde_json::from_value::<Document>(flow).unwrap().check().unwrap();
        let secrets = SourceSecrets::of(&spec).await.unwrap();
        let values = fixed_values(&spec, &secrets, None).unwrap();
        assert_eq!(values.step(r#"{"s":{s}}"#, "").unwrap(), r#"{"s":["BTC/USD","a&b=c",7]}"#);
        let uri = crate::request::uri(&spec, url, |name| values.value(name)).unwrap();
        assert_eq!(uri.to_string(), "http://h/BTC%2FUSD,a%26b%3Dc,7?s=BTC%2FUSD,a%26b%3Dc,7");
        let headers = BTreeMap::from([("x".to_owned(), Text::Plain("{s}".to_owned()))]);
        assert_eq!(crate::request::headers(&headers, &values, &secrets).unwrap()[0].1, "BTC/USD,a&b=c,7");
    }
}
