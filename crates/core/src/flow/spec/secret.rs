//! Secrets, as documents name or hold them.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Document, HttpSink, Sink, Text};

/// What answers show in the place of a secret.
pub const HIDDEN: &str = "***";

/// A secret, or where it is. Read on the node that needs it, never through the API.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Secret {
    /// The environment variable of that name.
    Env(String),
    /// The content of that file, without surrounding white space.
    File(String),
    /// The secret itself. The server that takes it seals it.
    Value(String),
    /// What the cluster keeps of a `value`. Answers show `***`, which cannot be applied.
    Sealed(#[schemars(with = "String")] Sealed),
}

/// `KEY.NONCE.CIPHERTEXT`. The nonce follows from the secret alone, and is all that is compared: the same secret under
/// another key is no change of a flow.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sealed(pub String);

impl Sealed {
    /// The name of the key that opens it.
    pub fn key(&self) -> &str {
        self.0.split('.').next().unwrap_or_default()
    }

    fn nonce(&self) -> &str {
        self.0.split('.').nth(1).unwrap_or(&self.0)
    }
}

impl Secret {
    /// Where it comes from, for people.
    pub fn origin(&self) -> &str {
        match self {
            Secret::Env(from) | Secret::File(from) => from,
            Secret::Value(_) | Secret::Sealed(_) => HIDDEN,
        }
    }

    /// True if it takes the cluster's keys to read it.
    pub fn is_sealed(&self) -> bool {
        matches!(self, Secret::Sealed(_))
    }
}

/// A document with places for secrets.
pub trait HasSecrets: Clone {
    /// Lets `change` have each of them.
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret));

    /// True if one of them is such.
    fn has_secret(&self, is_such: impl Fn(&Secret) -> bool) -> bool {
        let mut found = false;
        self.clone().change_secrets(&mut |secret| found |= is_such(secret));
        found
    }

    /// The document as answers show it.
    #[must_use]
    fn hidden(&self) -> Self {
        let mut shown = self.clone();
        shown.change_secrets(&mut |secret| {
            if let Secret::Value(_) | Secret::Sealed(_) = secret {
                *secret = Secret::Sealed(Sealed(HIDDEN.to_owned()));
            }
        });
        shown
    }
}

impl HasSecrets for Document {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.params.values_mut().chain(self.source.headers_mut()).for_each(|text| text.change_secrets(change));
        self.source.ingest.iter_mut().for_each(|ingest| change(&mut ingest.token));
        self.sink.change_secrets(change);
    }
}

impl HasSecrets for Text {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        if let Text::Secret(secret) = self {
            change(secret);
        }
    }
}

impl HasSecrets for HttpSink {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.headers.values_mut().chain([&mut self.url]).for_each(|text| text.change_secrets(change));
    }
}

impl HasSecrets for Sink {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        match self {
            Sink::Postgres(sink) => change(&mut sink.url),
            Sink::MongoDb(sink) => change(&mut sink.url),
            Sink::Http(sink) => sink.change_secrets(change),
            Sink::Sqlite(_) | Sink::Stdout(_) => (),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.origin())
    }
}

impl PartialEq for Sealed {
    fn eq(&self, other: &Sealed) -> bool {
        self.nonce() == other.nonce()
    }
}

impl Eq for Sealed {}

impl PartialOrd for Sealed {
    fn partial_cmp(&self, other: &Sealed) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Sealed {
    fn cmp(&self, other: &Sealed) -> Ordering {
        self.nonce().cmp(other.nonce())
    }
}

impl Hash for Sealed {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.nonce().hash(state);
    }
}
