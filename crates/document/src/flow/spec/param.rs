//! A flow's parameters, and the placeholders that need no parameter.

use std::fmt;

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        Error as _, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};

use super::{
    ControlMessages, Document, Hello, HmacLogin, LoginParam, LoginRequest, OAuth2Login, ParamItem, ProblemList, Sealed,
    Secret, Text, TimeOrigin, TimeParam, placeholders,
};

/// The placeholders for the current time, in seconds and in milliseconds since 1970. A parameter with the same name
/// takes precedence.
pub const CLOCK_PLACEHOLDERS: [&str; 2] = ["now", "now_ms"];

/// The value of a parameter: a string, a secret, a login, a list or a time.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged, deny_unknown_fields)]
pub enum Param {
    /// A string, or a secret.
    Text(Text),
    /// A credential that the node obtains or computes when it connects.
    Login(LoginParam),
    /// A list, such as `[AAPL, MSFT]`. It is inserted as an array where JSON expects a value, and joined with commas
    /// anywhere else. Each item is escaped or percent-encoded.
    List(Vec<ParamItem>),
    /// A formatted time.
    Time {
        /// Which time it is, and how it is written.
        time: Box<TimeParam>,
    },
}

impl From<Text> for Param {
    fn from(text: Text) -> Param {
        Param::Text(text)
    }
}

impl Param {
    /// Returns the string or the secret, if the parameter is one.
    pub fn text(&self) -> Option<&Text> {
        if let Param::Text(text) = self { Some(text) } else { None }
    }

    /// Returns the items, if the parameter is a list.
    pub fn items(&self) -> Option<&[ParamItem]> {
        if let Param::List(items) = self { Some(items) } else { None }
    }

    /// Returns the settings, if the parameter is a time.
    pub fn time(&self) -> Option<&TimeParam> {
        if let Param::Time { time } = self { Some(time) } else { None }
    }

    /// Returns the value, if the parameter is a string.
    pub fn plain(&self) -> Option<&str> {
        self.text()?.plain()
    }

    /// Returns the template that the value is computed from, if there is one.
    pub fn template(&self) -> Option<&str> {
        if let Param::Login(LoginParam::Hmac(hmac)) = self { Some(&hmac.message) } else { None }
    }

    /// Calls `visit` for each secret of the parameter `name`, with the name that replaces the secret in messages.
    pub(super) fn visit_secrets(&mut self, name: &str, visit: &mut dyn FnMut(&str, &mut Secret)) {
        match self {
            Param::Text(text) => text.visit_secret(name, visit),
            Param::Login(login) => login.visit_secrets(&mut |field, secret| visit(&format!("{name}.{field}"), secret)),
            Param::List(_) | Param::Time { .. } => (),
        }
    }
}

impl Document {
    /// Returns the parameters that are logins, with their names.
    pub fn logins(&self) -> impl Iterator<Item = (&str, &LoginParam)> {
        self.params.iter().filter_map(|(name, param)| match param {
            Param::Login(login) => Some((name.as_str(), login)),
            Param::Text(_) | Param::List(_) | Param::Time { .. } => None,
        })
    }

    /// Returns the paths of the files that the parameters, the source and the codec read on the node, other than secrets.
    pub fn source_files(&self) -> Vec<&str> {
        let logins = self.logins().filter_map(|(_, login)| login.file());
        logins.chain(self.source.files()).chain(self.codec.descriptors()).collect()
    }

    /// True if the flow uses a `time` parameter, or one of the [`CLOCK_PLACEHOLDERS`] for the current time.
    pub fn uses_clock(&self) -> bool {
        self.templates().flat_map(placeholders).any(|name| self.is_clock(name))
    }

    /// True if the placeholder `name` depends on the time of the request.
    pub(super) fn is_clock(&self, name: &str) -> bool {
        self.params.get(name).map_or(CLOCK_PLACEHOLDERS.contains(&name), |param| param.time().is_some())
    }

    /// True if the source sends the position in a `time` parameter.
    pub fn sends_position_as_time(&self) -> bool {
        let is_position = |param: &Param| param.time().is_some_and(|time| time.from == TimeOrigin::Position);
        self.params.iter().any(|(name, param)| is_position(param) && self.uses_placeholder(name))
    }

    /// True if a template of the source or of a parameter contains `{name}`.
    pub fn uses_placeholder(&self, name: &str) -> bool {
        self.templates().flat_map(placeholders).any(|used| used == name)
    }

    /// Returns every template of the source and of the parameters.
    pub fn templates(&self) -> impl Iterator<Item = &str> {
        self.source_templates().chain(self.params.values().filter_map(Param::template))
    }

    pub(super) fn source_templates(&self) -> impl Iterator<Item = &str> {
        let ControlMessages { hello, keepalive, answers, .. } = self.source.control_messages();
        let replies = answers.iter().map(|rule| &rule.send);
        let later_messages = keepalive.map(|it| &it.send).into_iter().chain(replies).filter_map(Option::as_deref);
        let headers = self.source.headers().filter_map(|(_, text)| match text {
            Text::Plain(template) => Some(template.as_str()),
            Text::Literal { .. } | Text::Secret(_) => None,
        });
        let others = self.source.settings().into_iter().flat_map(|source| source.other_templates());
        let messages = hello.into_iter().flat_map(Hello::texts).chain(later_messages);
        let login = self.source.login_requests().flat_map(LoginRequest::templates);
        messages.chain(login).chain(self.source.url()).chain(headers).chain(others)
    }

    pub(super) fn check_params(&self, problems: &mut ProblemList) {
        for (name, time) in self.params.iter().filter_map(|(name, param)| Some((name, param.time()?))) {
            time.check(self, name, problems);
        }
        for (count, (name, login)) in self.logins().enumerate() {
            let path = format!("params.{name}");
            if count == MAX_LOGINS {
                return problems.add(path, format!("the flow has more than {MAX_LOGINS} oauth2 and hmac parameters"));
            }
            login.check(self, &path, problems);
            if matches!(name, "position" | "session") {
                problems.add(path, format!("{{{name}}} has a meaning of its own; give this parameter another name"));
            } else if !self.uses_placeholder(name) && !self.backfill.iter().any(|it| it.uses_placeholder(name)) {
                let example = format!("headers: {{ Authorization: \"Bearer {{{name}}}\" }}");
                problems.add(path, format!("is never sent; write {{{name}}} in the source, as in {example}"));
            }
        }
    }
}

/// Maximum number of `oauth2` and `hmac` parameters in a flow. Each can cost a request before the flow connects.
const MAX_LOGINS: usize = 8;

/// Implemented by hand, because a derived untagged enum would not report which part of the value is wrong.
impl<'de> Deserialize<'de> for Param {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Param, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "snake_case")]
        enum Tagged {
            Env(String),
            File(String),
            Value(String),
            Sealed(Sealed),
            Text(String),
            Oauth2(Box<OAuth2Login>),
            Hmac(Box<HmacLogin>),
            Time(Box<TimeParam>),
        }

        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = Param;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E>(self, text: &str) -> Result<Param, E> {
                Ok(Text::Plain(text.to_owned()).into())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Param, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(items)).map(Param::List)
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Param, A::Error> {
                let secret = |secret| Ok(Text::Secret(secret).into());
                let (kind, param) = match Tagged::deserialize(MapAccessDeserializer::new(&mut map))? {
                    Tagged::Env(name) => return secret(Secret::Env(name)),
                    Tagged::File(path) => return secret(Secret::File(path)),
                    Tagged::Value(value) => return secret(Secret::Value(value)),
                    Tagged::Sealed(sealed) => return secret(Secret::Sealed(sealed)),
                    Tagged::Text(text) => return Ok(Text::Literal { text }.into()),
                    Tagged::Oauth2(oauth2) => ("oauth2", Param::Login(LoginParam::Oauth2(oauth2))),
                    Tagged::Hmac(hmac) => ("hmac", Param::Login(LoginParam::Hmac(hmac))),
                    Tagged::Time(time) => ("time", Param::Time { time }),
                };
                match map.next_key::<String>()? {
                    Some(key) => Err(A::Error::custom(format!("the key `{key}` is beside `{kind}`; move it inside"))),
                    None => Ok(param),
                }
            }
        }

        deserializer.deserialize_any(Either)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn document(params: Value, source: Value) -> Document {
        let flow = json!({ "id": "a", "params": params, "source": source, "codec": { "ndjson": {} },
                           "sink": { "stdout": {} } });
        serde_json::from_value(flow).unwrap()
    }

    fn problems(document: Document) -> String {
        document.check().err().into_iter().flatten().map(|problem| format!("{problem}\n")).collect()
    }

    fn oauth2(url: &str) -> Value {
        json!({ "oauth2": { "url": url, "client_id": "me", "client_secret": { "env": "S" } } })
    }

    fn hmac(message: &str) -> Value {
        json!({ "hmac": { "key": { "env": "K" }, "message": message, "encoding": "hex" } })
    }

    #[test]
    fn a_key_id_requires_a_client_assertion() {
        let mut login = oauth2("https://h/token");
        login["oauth2"]["key_id"] = "k".into();
        let flow = document(json!({ "t": login }), json!({ "http": { "url": "https://h/?t={t}" } }));
        assert!(problems(flow).contains("requires `client_auth: private_key_jwt`"));
    }

    #[test]
    fn every_template_accepts_the_time_unless_a_parameter_has_its_name() {
        let sources = |text: &str| {
            [
                json!({ "tcp": { "address": "h:1", "hello": text } }),
                json!({ "exec": { "name": "x", "hello": [{ "send": text }] } }),
                json!({ "tcp": { "address": "h:1", "keepalive": { "every": "5s", "send": text } } }),
                json!({ "tcp": { "address": "h:1", "answers": [{ "to": { "at": "/ping" }, "send": text }] } }),
                json!({ "websocket": { "url": "ws://h/", "subprotocol": text } }),
                json!({ "http": { "url": format!("http://h/{text}") } }),
                json!({ "http": { "url": "http://h/", "headers": { "x": text } } }),
            ]
        };
        for source in ["{now}", "{now_ms}", "{position?a$}"].into_iter().flat_map(sources) {
            assert_eq!(problems(document(json!({}), source.clone())), "", "{source}");
        }
        for source in sources("{now}") {
            assert!(document(json!({}), source.clone()).uses_clock(), "{source}");
            assert!(!document(json!({ "now": "mine" }), source.clone()).uses_clock(), "{source}");
        }
    }

    #[test]
    fn an_invalid_login_parameter_is_rejected_with_a_specific_error() {
        let url = |url: &str| json!({ "http": { "url": url } });
        for (login, source, expected) in [
            (oauth2("https://h/token"), url("http://h/{p}"), ""),
            (hmac("{now}{now_ms}{position}{key}"), url("http://h/{p}"), ""),
            (oauth2("https://h/token"), url("http://h/"), "params.p: is never sent"),
            (oauth2("h/token"), url("http://h/{p}"), "params.p.oauth2.url: \"h/token\" must start with http"),
            (oauth2("https://{key}/"), url("http://h/{p}"), "params.p.oauth2.url: cannot contain placeholders"),
            (oauth2("https://me:pw@h/"), url("http://h/{p}"), "params.p.oauth2.url: must not contain a user"),
            (hmac("{nwo}"), url("http://h/{p}"), "params.p.hmac.message: {nwo} is neither"),
            (hmac("{p}"), url("http://h/{p}"), "params.p.hmac.message: {p} is an oauth2 or hmac parameter"),
            (hmac("x"), url("{p}/feed"), "source.http.url: \"{p}/feed\" must start with http"),
            (hmac("x"), url("http://h{position?.$}/{p}"), "source.http.url: {position?...} must not be part of"),
        ] {
            let found = problems(document(json!({ "p": login, "key": { "env": "K" } }), source));
            assert!(found.starts_with(expected) && found.lines().count() == expected.lines().count(), "{found}");
        }
    }

    #[test]
    fn a_login_parameter_cannot_be_stored_in_a_column() {
        let mut flow = json!(document(json!({ "p": hmac("x") }), json!({ "http": { "url": "http://h/{p}" } })));
        flow["sink"] = json!({ "sqlite": { "path": "f", "table": "t", "columns": { "c": { "param": "p" } } } });
        assert!(problems(serde_json::from_value(flow.clone()).unwrap()).contains("cannot be stored in a column"));
        flow["source"]["http"]["headers"] = json!({ "x": hmac("x") });
        assert!(serde_json::from_value::<Document>(flow).is_err());
    }

    #[test]
    fn a_list_parameter_cannot_be_stored_in_a_column_or_start_a_url() {
        let with_url = |url: &str| document(json!({ "p": ["http://h/"] }), json!({ "http": { "url": url } }));
        assert!(problems(with_url("{p}")).contains("must start with http://"));
        let mut flow = json!(with_url("http://h/{p}"));
        flow["sink"] = json!({ "sqlite": { "path": "f", "table": "t", "columns": { "c": { "param": "p" } } } });
        assert!(problems(serde_json::from_value(flow).unwrap()).contains("the parameter p is a list"));
    }
}
