//! Secrets in documents, given either by reference or by value.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
};

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::{Document, HttpSink, REDACTION_KEY, Sink, SinkSettings};
use crate::sharing::Shared;

/// The text that API responses show in place of a secret.
pub const HIDDEN: &str = "***";

/// A secret, given by reference or by value. It is resolved on the node that needs it, and the API never returns its
/// value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Secret {
    /// Read the secret from the environment variable with this name, on the node that needs it.
    Env(String),
    /// Read the secret from the file at this path, on the node that needs it. A byte order mark and surrounding white
    /// space are removed, and the file may be at most 64 KiB. It is read again for each connection, so it can be
    /// rotated without a restart.
    File(String),
    /// The secret itself. The server that receives the document seals (encrypts) it before storing it.
    Value(String),
    /// The encrypted form in which the cluster stores a `value`. You do not write this yourself. API responses show it
    /// as `***`, and a document that contains this mask cannot be applied.
    Sealed(#[schemars(with = "String")] Sealed),
}

/// An encrypted secret in the form `KEY.NONCE.CIPHERTEXT`.
///
/// Equality compares only the nonce, which depends only on the plain text. Re-encrypting a secret with another key
/// therefore does not count as a change to the flow that uses it.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sealed(pub String);

impl Sealed {
    /// Returns the name of the key that decrypts this secret.
    pub fn key(&self) -> &str {
        self.0.split('.').next().unwrap_or_default()
    }

    fn nonce(&self) -> &str {
        self.0.split('.').nth(1).unwrap_or(&self.0)
    }
}

impl Secret {
    /// Returns the name of the secret's variable or file for use in messages, or `***` for an inline secret.
    pub fn origin(&self) -> &str {
        match self {
            Secret::Env(from) | Secret::File(from) => from,
            Secret::Value(_) | Secret::Sealed(_) => HIDDEN,
        }
    }

    /// Returns a text that differs between the secrets of stored documents, and reveals nothing about their values.
    pub fn identity(&self) -> &str {
        if let Secret::Sealed(sealed) = self { sealed.nonce() } else { self.origin() }
    }

    /// True if the cluster's keys are needed to read the secret.
    pub fn is_sealed(&self) -> bool {
        matches!(self, Secret::Sealed(_))
    }
}

/// A document that can contain secrets.
pub trait HasSecrets: Clone {
    /// Calls `change` for each secret in the document.
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret));

    /// True if any secret in the document satisfies the predicate.
    fn has_secret(&self, predicate: impl Fn(&Secret) -> bool) -> bool {
        let mut found = false;
        self.clone().change_secrets(&mut |secret| found |= predicate(secret));
        found
    }

    /// Returns a copy with its inline secrets masked, as shown in API responses.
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

impl Document {
    /// Returns the secrets of the parameters, the source and the codec, each with the name that replaces it in messages.
    pub fn source_secrets(&self) -> Vec<(String, Secret)> {
        let mut found = Vec::new();
        let mut add = |name: &str, secret: &mut Secret| found.push((name.to_owned(), secret.clone()));
        self.params.iter().for_each(|(name, param)| param.clone().visit_secrets(name, &mut add));
        self.source.clone().visit_secrets(&mut add);
        found.extend(self.codec.redaction_key().map(|key| (REDACTION_KEY.to_owned(), key.clone())));
        found
    }
}

impl Text {
    /// Calls `visit` with `name` if this text is a secret.
    pub(super) fn visit_secret(&mut self, name: &str, visit: &mut dyn FnMut(&str, &mut Secret)) {
        if let Text::Secret(secret) = self {
            visit(name, secret);
        }
    }
}

impl HasSecrets for Document {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.params.iter_mut().for_each(|(name, param)| param.visit_secrets(name, &mut |_, secret| change(secret)));
        self.source.visit_secrets(&mut |_, secret| change(secret));
        // Mutable access would copy a codec that flows share.
        if self.codec.redaction_key().is_some() {
            self.codec.redaction_key_mut().into_iter().for_each(&mut *change);
        }
        self.backfill.iter_mut().for_each(|backfill| backfill.change_secrets(change));
        self.sink.change_secrets(change);
    }
}

impl<T: HasSecrets> HasSecrets for Shared<T> {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        T::change_secrets(self, change);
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
        self.visit_secrets(&mut |_, secret| change(secret));
    }
}

impl HasSecrets for Sink {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.settings_mut().visit_secrets(&mut |_, secret| change(secret));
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

/// A string, or a secret.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged, deny_unknown_fields)]
pub enum Text {
    /// A string, used as written. In a URL, characters such as `%`, `&` and `=` keep their meaning.
    Plain(String),
    /// Literal text, which is percent-encoded in a URL and escaped in JSON. Catalogs use this form for values from
    /// their rows.
    Literal {
        /// The literal text.
        text: String,
    },
    /// A secret, which is resolved on the node that runs the flow and is never shown.
    Secret(Secret),
}

impl Text {
    /// Returns the text, unless it is a secret.
    pub fn plain(&self) -> Option<&str> {
        if let Text::Plain(text) | Text::Literal { text } = self { Some(text) } else { None }
    }
}

/// Implemented by hand, because a derived untagged enum would not report which part of the value is wrong.
impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Text, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "snake_case")]
        enum Tagged {
            Env(String),
            File(String),
            Value(String),
            Sealed(Sealed),
            Text(String),
        }

        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = Text;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string")
            }

            fn visit_str<E>(self, text: &str) -> Result<Text, E> {
                Ok(Text::Plain(text.to_owned()))
            }

            fn visit_map<A: MapAccess<'de>>(self, tagged: A) -> Result<Text, A::Error> {
                Ok(match Tagged::deserialize(MapAccessDeserializer::new(tagged))? {
                    Tagged::Env(name) => Text::Secret(Secret::Env(name)),
                    Tagged::File(path) => Text::Secret(Secret::File(path)),
                    Tagged::Value(value) => Text::Secret(Secret::Value(value)),
                    Tagged::Sealed(sealed) => Text::Secret(Secret::Sealed(sealed)),
                    Tagged::Text(text) => Text::Literal { text },
                })
            }
        }

        deserializer.deserialize_any(Either)
    }
}
