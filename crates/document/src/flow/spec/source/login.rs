//! The requests that a source makes to log in, and the values that it saves from their responses.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Source, http::request_body};
use crate::flow::spec::{
    CLOCK_PLACEHOLDERS, Document, Hello, Param, ProblemList, SOURCE_METHODS, Secret, Step, Text,
    check::{check_method, check_pointer, is_header_name},
    placeholders, server_part,
};

/// Maximum number of requests in a flow's `login` and `hello` together. Each connection costs all of them.
const MAX_LOGIN_REQUESTS: usize = 16;
/// Maximum number of values that a flow saves. Each is searched for in every rejected record.
const MAX_SAVED_VALUES: usize = 32;

/// One step of a source's `login`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum LoginStep {
    /// Send this HTTP request.
    Request(LoginRequest),
}

/// An HTTP request whose response is not part of the feed. It uses the source's `proxy`, `reach` and TLS settings.
/// A redirect is followed only if it leads to the same server, and a cookie in `save` has not been set yet.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// The URL, starting with `http://` or `https://`. It may contain parameters and the values of earlier steps.
    pub url: String,
    /// The request method. Default: `POST` if `body` is set, and otherwise `GET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Request headers. Each value is a secret, or a string that may contain placeholders. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, Text>,
    /// The request body, which may contain placeholders. They are escaped as in the `http` source. Default: no body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
    /// The values to take from the response, by name. Later steps and the source use them as `{name}`. The step fails
    /// if the response lacks one. Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub save: BTreeMap<String, ResponsePart>,
}

/// The part of a response that a value is taken from.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, deny_unknown_fields, expecting = "expected a JSON pointer, { header: NAME } or { cookie: NAME }")]
pub enum ResponsePart {
    /// A JSON pointer into the body, such as `/data/token`. `""` is the entire body, which may be plain text.
    Pointer(String),
    /// A header of the response.
    Header {
        /// The header's name.
        header: String,
    },
    /// A cookie that the response sets.
    Cookie {
        /// The cookie's name.
        cookie: String,
    },
}

impl LoginRequest {
    /// See [`HttpSource::body_type`](super::HttpSource::body_type).
    pub fn body_type(&self) -> Option<&str> {
        Some(request_body::body_type(self.body.as_ref()?, &self.headers))
    }

    /// Returns the URL, the body and the headers that may contain placeholders.
    pub fn templates(&self) -> impl Iterator<Item = &str> {
        let headers = self.headers.values().filter_map(|it| if let Text::Plain(it) = it { Some(&**it) } else { None });
        headers.chain([&*self.url]).chain(self.body.as_deref())
    }

    pub(in crate::flow::spec) fn visit_secrets(&mut self, visit: &mut dyn FnMut(&str, &mut Secret)) {
        self.headers.iter_mut().for_each(|(name, value)| value.visit_secret(name, visit));
    }

    pub(in crate::flow::spec) fn check(&self, path: &str, document: &Document, problems: &mut ProblemList) {
        let url = format!("{path}.url");
        document.check_url(&url, "http", &self.url, problems);
        document.check_template(&url, &self.url, problems);
        check_method(&format!("{path}.method"), self.method.as_deref(), &SOURCE_METHODS, problems);
        document.check_headers(path, &self.headers, problems);
        request_body::check_body(&format!("{path}.body"), self.body.as_deref(), &self.headers, document, problems);
        for (name, part) in &self.save {
            let path = format!("{path}.save.{name}");
            match part {
                ResponsePart::Pointer(pointer) => check_pointer(&path, pointer, problems),
                ResponsePart::Header { header: name } | ResponsePart::Cookie { cookie: name } => {
                    if !is_header_name(name) {
                        problems.add(&path, format!("{name:?} is not a valid name of a header or a cookie"));
                    }
                }
            }
        }
    }
}

impl Source {
    /// Returns the requests of `login`, in order.
    pub fn login_requests(&self) -> impl Iterator<Item = &LoginRequest> {
        self.login.iter().map(|LoginStep::Request(request)| request)
    }

    /// Returns the requests of `login` and of `hello`.
    pub fn side_requests(&self) -> impl Iterator<Item = &LoginRequest> {
        let in_hello =
            self.hello_steps().iter().filter_map(|step| if let Step::Request(it) = step { Some(&**it) } else { None });
        self.login_requests().chain(in_hello)
    }

    /// Returns the names of the placeholders that choose the server of any of the source's requests.
    pub fn server_placeholders(&self) -> impl Iterator<Item = &str> {
        let urls = self.url().into_iter().chain(self.side_requests().map(|request| &*request.url));
        urls.map(server_part).flat_map(placeholders)
    }

    /// Returns the names of the values that `login` and `hello` save.
    pub fn saved_names(&self) -> impl Iterator<Item = &str> {
        let in_hello = self.hello_steps().iter().flat_map(Step::saved_names);
        self.login_requests().flat_map(|request| request.save.keys()).map(String::as_str).chain(in_hello)
    }

    /// Returns the steps of the source's `hello`, which has none if it is a single string.
    pub fn hello_steps(&self) -> &[Step] {
        if let Some(Hello::Steps(steps)) = self.control_messages().hello { steps } else { &[] }
    }
}

impl Document {
    pub(in crate::flow::spec) fn check_login(&self, problems: &mut ProblemList) {
        let steps = self.source.hello_steps();
        if !self.source.login.is_empty() && !self.source.capabilities().has_placeholders {
            return problems.add("source.login", "only tcp, websocket, http and exec sources can use saved values");
        } else if self.source.side_requests().count() > MAX_LOGIN_REQUESTS {
            return problems.add("source", format!("`login` and `hello` have more than {MAX_LOGIN_REQUESTS} requests"));
        } else if self.source.saved_names().count() > MAX_SAVED_VALUES {
            return problems.add("source", format!("`login` and `hello` save more than {MAX_SAVED_VALUES} values"));
        }
        let mut order = SaveOrder { document: self, all: self.source.saved_names().collect(), saved: Vec::new() };
        for (at, request) in self.source.login_requests().enumerate() {
            let path = format!("source.login.{at}.request");
            request.check(&path, self, problems);
            // A source that polls keeps the saved values while its position advances.
            if request.templates().flat_map(placeholders).any(|name| matches!(name, "position" | "session")) {
                problems.add(&path, "cannot contain the position; send it in the source's URL, headers or messages");
            }
            order.step(&path, request.templates(), request.save.keys().map(String::as_str), problems);
        }
        let path = format!("source.{}", self.source.kind());
        let headers =
            self.source.headers().filter_map(|(_, it)| if let Text::Plain(it) = it { Some(&**it) } else { None });
        let others = self.source.settings().into_iter().flat_map(|source| source.other_templates());
        order.step(&path, headers.chain(self.source.url()).chain(others), [], problems);
        for (at, step) in steps.iter().enumerate() {
            let path = format!("{path}.hello.{at}");
            order.step(&path, step.templates(), step.saved_names(), problems);
            let Step::Request(request) = step else { continue };
            // Only the response to a request shows which networks the upstream may name.
            let is_from_message =
                |name: &&str| steps.iter().any(|it| matches!(it, Step::Expect(it) if it.save.contains_key(*name)));
            if let Some(name) = placeholders(server_part(&request.url)).find(is_from_message) {
                problems
                    .add(&path, format!("{{{name}}} comes from a message, so it cannot choose the request's server"));
            }
        }
    }
}

/// Checks that each saved value is used only after the step that saves it.
struct SaveOrder<'d> {
    document: &'d Document,
    all: Vec<&'d str>,
    saved: Vec<&'d str>,
}

impl<'d> SaveOrder<'d> {
    fn step(
        &mut self,
        path: &str,
        templates: impl IntoIterator<Item = &'d str>,
        saves: impl IntoIterator<Item = &'d str>,
        problems: &mut ProblemList,
    ) {
        if self.all.is_empty() {
            return;
        }
        let params = &self.document.params;
        let used = Vec::from_iter(templates.into_iter().flat_map(placeholders));
        let signed = params.iter().filter(|(name, _)| used.contains(&name.as_str())).map(|(_, param)| param);
        let mut used = used.iter().copied().chain(signed.filter_map(Param::template).flat_map(placeholders));
        if let Some(name) = used.find(|name| self.all.contains(name) && !self.saved.contains(name)) {
            problems.add(path, format!("needs {{{name}}} before the step that saves it"));
        }
        for name in saves {
            if placeholders(&format!("{{{name}}}")).next() != Some(name) {
                problems.add(path, format!("cannot save {name:?}; a name has only letters, digits and underscores"));
            } else if params.contains_key(name)
                || CLOCK_PLACEHOLDERS.contains(&name)
                || matches!(name, "position" | "session")
            {
                problems.add(path, format!("{{{name}}} already has a meaning; save the value under another name"));
            }
            self.saved.push(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn problems(source: Value) -> String {
        let params = json!({ "sign": { "hmac": { "key": { "env": "K" }, "message": "{token}", "encoding": "hex" } } });
        let params = if source.to_string().contains("{sign}") { params } else { json!({}) };
        let flow = json!({ "id": "a", "params": params, "source": source, "codec": { "ndjson": {} },
                           "sink": { "stdout": {} } });
        let checked = serde_json::from_value::<Document>(flow).unwrap().check();
        checked.err().into_iter().flatten().map(|problem| format!("{problem}\n")).collect()
    }

    fn request(url: &str, save: Value) -> Value {
        json!({ "request": { "url": url, "save": save } })
    }

    #[test]
    fn saved_values_can_be_used_in_later_steps_and_in_signatures() {
        let login =
            [request("http://h", json!({ "at": "/url" })), request("{at}", json!({ "id": { "cookie": "ID" } }))];
        let hello = json!([{ "expect": { "at": "/token", "save": { "token": "/token" } } }, { "send": "{sign}" },
                           request("{at}/{token}", json!({}))]);
        assert_eq!(problems(json!({ "login": login, "websocket": { "url": "{at}?id={id}", "hello": hello } })), "");
    }

    #[test]
    fn the_servers_of_all_requests_count_as_chosen_by_their_placeholders() {
        let ws = json!({ "url": "ws://{a}/{x}", "hello": [request("{c}?{x}", json!({}))] });
        let source = json!({ "login": [request("https://{b}.example/{x}", json!({}))], "websocket": ws });
        let source: Source = serde_json::from_value(source).unwrap();
        assert_eq!(Vec::from_iter(source.server_placeholders()), ["a", "b", "c"]);
    }

    #[test]
    fn an_invalid_login_is_rejected_with_its_cause() {
        let tcp = |hello: Value| json!({ "tcp": { "address": "h:1", "hello": hello } });
        let login = |step: Value| json!({ "login": [step], "http": { "url": "http://h" } });
        let saving = json!({ "expect": { "at": "/a", "save": { "token": "/a" } } });
        for (source, expected) in [
            (login(request("http://h/{token}", json!({ "token": "/a" }))), "needs {token} before the step"),
            (tcp(json!([{ "send": "{sign}" }, saving])), "hello.0: needs {token} before the step"),
            (json!({ "websocket": { "url": "ws://h/{token}", "hello": [saving] } }), "needs {token} before"),
            (tcp(json!([saving, request("https://{token}/a", json!({}))])), "cannot choose the request's server"),
            (login(request("http://h/{position}", json!({}))), "cannot contain the position"),
            (login(request("ws://h", json!({}))), "must start with http://"),
            (login(request("http://h", json!({ "a-b": "/a" }))), "only letters, digits"),
            (login(request("http://h", json!({ "session": "/a" }))), "already has a meaning"),
            (login(request("http://h", json!({ "a": "token" }))), "is not a JSON pointer"),
            (
                json!({ "login": vec![request("http://h", json!({})); 17], "http": { "url": "http://h" } }),
                "more than 16",
            ),
            (
                json!({ "login": [request("http://h", json!({}))], "mqtt": { "url": "mqtt://h", "topics": ["a"] } }),
                "only tcp",
            ),
            (json!({ "tcp": { "address": "h:1", "answers": [{ "to": saving["expect"] }] } }), "only an `expect` step"),
        ] {
            let found = problems(source);
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }
}
