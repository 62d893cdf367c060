//! The values that a flow's steps take from the upstream, and the logins that flows keep between their requests.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use serde_json::{Value, value::RawValue};
use tenure_document::{
    flow::{Document, Reason, reason::Code},
    id::FlowId,
    list::at_pointer,
};
use tenure_net::redirect::Referrer;
use tokio::time::Instant;

/// Maximum size of a saved value, in bytes.
const MAX_SAVED_BYTES: usize = 16 * 1024;
/// Number of consecutive requests without a complete response after which a flow logs in again. Not every upstream
/// rejects an expired login with 401 or 403.
const MAX_FAILED_REQUESTS: u32 = 3;
/// How long a flow keeps a login. Some upstreams report an expired login in an ordinary response.
const MAX_LOGIN_AGE: Duration = Duration::from_secs(3600);
/// The fields that explain why a successful response lacks a value. Any other field may be a credential.
const EXPLANATORY_FIELDS: [&str; 7] = ["code", "detail", "error", "error_description", "errors", "message", "msg"];
/// Maximum number of characters that describe such a response.
const MAX_DESCRIPTION_CHARS: usize = 300;

#[derive(Clone)]
pub(crate) struct SavedValue {
    pub(crate) name: String,
    pub(crate) text: String,
    /// The request whose response had the value. `None` for a value from a message.
    pub(crate) referrer: Option<Arc<Referrer>>,
}

impl SavedValue {
    /// Fails if `text` is missing, empty or too long. `missing` then describes where the value should have been.
    pub(crate) fn new(
        name: &str,
        text: Option<String>,
        referrer: Option<&Arc<Referrer>>,
        missing: impl FnOnce() -> String,
    ) -> Result<SavedValue, Reason> {
        let why = match text.filter(|text| !text.is_empty()) {
            Some(text) if text.len() <= MAX_SAVED_BYTES => {
                return Ok(SavedValue { name: name.to_owned(), text, referrer: referrer.cloned() });
            }
            Some(_) => format!("the value is longer than {MAX_SAVED_BYTES} bytes; check its pointer"),
            None => missing(),
        };
        Err(Reason::new(Code::SourceFailed, format!("cannot save {{{name}}}: {why}")))
    }
}

/// Returns the value at `pointer`: a string without its quotes, or other JSON as it was written. The empty pointer also
/// selects a text that is not JSON.
pub(crate) fn text_at(text: &str, pointer: &str) -> Option<String> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let Ok(root) = serde_json::from_str::<&RawValue>(text) else { return pointer.is_empty().then(|| text.to_owned()) };
    let json = at_pointer(root, pointer)?.get();
    serde_json::from_str::<Option<String>>(json).unwrap_or_else(|_| Some(json.to_owned()))
}

/// Explains that `text` has no value at `pointer`, without showing values that may be credentials. `saved` has all
/// the pointers of the step.
pub(crate) fn describe_missing<'p>(text: &str, pointer: &str, saved: impl Iterator<Item = &'p str>) -> String {
    let saved = Vec::from_iter(saved.map(|pointer| pointer.split('/').nth(1)));
    let is_shown =
        |name: &str| EXPLANATORY_FIELDS.contains(&name) && saved.iter().all(|it| it.is_some_and(|it| it != name));
    let content = match serde_json::from_str(text) {
        Ok(Value::Object(fields)) => {
            let field = |(name, value): (&String, &Value)| match is_shown(name) {
                true if !value.is_object() => format!("{name} = {value}"),
                true | false => name.clone(),
            };
            let list = Vec::from_iter(fields.iter().map(field)).join(", ");
            format!("its fields are [{list:.MAX_DESCRIPTION_CHARS$}]")
        }
        Ok(_) => "it is not a JSON object".to_owned(),
        Err(_) => "it is not JSON".to_owned(),
    };
    format!("has no value at {pointer:?}; {content}")
}

/// The values of a login, which a flow that polls or reads pages uses for many requests.
pub(crate) struct KeptLogin {
    pub(crate) values: Vec<SavedValue>,
    /// The number of requests since the last complete response.
    requests: AtomicU32,
}

impl KeptLogin {
    /// Notes that a response was complete, so the login still works.
    pub(crate) fn confirm(&self) {
        self.requests.store(0, Ordering::Relaxed);
    }
}

/// The logins of a node's flows.
#[derive(Clone, Default)]
pub(crate) struct KeptLogins(Arc<Mutex<HashMap<FlowId, Entry>>>);

struct Entry {
    /// See [`fingerprint`].
    made_for: u64,
    expires: Instant,
    login: Arc<KeptLogin>,
}

/// Identifies the settings that a login depends on. Each request has its own copy of a document with sealed secrets.
fn fingerprint(document: &Document) -> u64 {
    let json = serde_json::to_vec(&(&document.params, &document.source)).expect("a document serialises to JSON");
    BuildHasherDefault::<DefaultHasher>::default().hash_one(json)
}

impl KeptLogins {
    /// Returns the flow's login for one more request, unless the flow has to log in.
    pub(crate) fn get(&self, document: &Document) -> Option<Arc<KeptLogin>> {
        let (wanted, all) = (fingerprint(document), self.0.lock());
        let entry = all.get(&document.id).filter(|entry| entry.made_for == wanted && entry.expires > Instant::now())?;
        (entry.login.requests.fetch_add(1, Ordering::Relaxed) < MAX_FAILED_REQUESTS).then(|| Arc::clone(&entry.login))
    }

    /// Keeps a new login, whose first request is about to be sent.
    pub(crate) fn keep(&self, document: &Document, values: Vec<SavedValue>) -> Arc<KeptLogin> {
        let login = Arc::new(KeptLogin { values, requests: AtomicU32::new(1) });
        let entry = Entry {
            made_for: fingerprint(document),
            expires: Instant::now() + MAX_LOGIN_AGE,
            login: Arc::clone(&login),
        };
        let (now, mut all) = (Instant::now(), self.0.lock());
        if all.len() == all.capacity() {
            all.retain(|_, entry| entry.expires > now);
        }
        all.insert(document.id.clone(), entry);
        login
    }

    pub(crate) fn forget(&self, flow: &FlowId) {
        self.0.lock().remove(flow);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_missing_value_does_not_show_the_other_values_of_its_step() {
        let described =
            describe_missing(r#"{"code": 7, "message": "challenge"}"#, "/id", ["/id", "/message"].into_iter());
        assert_eq!(described, r#"has no value at "/id"; its fields are [code = 7, message]"#);
    }

    #[test]
    fn a_saved_value_keeps_the_text_of_its_string_or_number() {
        for (text, pointer, expected) in [
            (r#"{"a": [{"url": "wss:\/\/h"}]}"#, "/a/0/url", Some("wss://h")),
            ("\u{feff}{\"id\": 12345678901234567890123}", "/id", Some("12345678901234567890123")),
            ("ticket-1\r\n", "", Some("ticket-1")),
            ("ticket-1", "/id", None),
            (r#"{"id": null}"#, "/id", None),
        ] {
            assert_eq!(text_at(text, pointer).as_deref(), expected, "{text}");
        }
    }
}
