//! What a flow says to its upstream, and what it waits for.

use std::{borrow::Cow, fmt};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};

use super::{Sealed, Secret, Span, Values};

/// What is said on each (re)connect.
#[derive(Clone, PartialEq, Debug, Serialize)]
#[serde(untagged)]
pub enum Hello {
    /// A text, sent as it is once its placeholders are filled.
    Text(String),
    /// A conversation.
    Steps(Vec<Step>),
}

/// One step of a conversation.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Step {
    /// A message. Where it is JSON, what is filled in is escaped; where lines are spoken, it ends with a line break.
    Send(String),
    /// Waits for an answer. What comes before it is data.
    Expect(Condition),
}

/// What a message has at some place. In an array it is enough if one element has it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// A JSON pointer (RFC 6901).
    pub at: String,
    /// The value, or a list of those that will do. Without it anything will, but `null`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "given")]
    pub is: Option<Values>,
}

/// `is: null` asks for nothing at that place; it is not the same as no `is`.
fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Values>, D::Error> {
    Values::deserialize(deserializer).map(Some)
}

/// A message that the client repeats.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Keepalive {
    /// How often; at least `1s`.
    pub every: Span,
    /// The message. Without it, a WebSocket sends a ping of its protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send: Option<String>,
}

/// An answer to messages of the upstream.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Answer")]
pub struct AnswerRule {
    /// Which messages are answered.
    pub to: Condition,
    /// The answer. `{/POINTER}` is what the message has there. Without it the message is only left out of the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send: Option<String>,
}

/// A text, or a reference to a secret one.
#[derive(Clone, PartialEq, Debug, Serialize, JsonSchema)]
#[serde(untagged, deny_unknown_fields)]
pub enum Text {
    /// As it stands here.
    Plain(String),
    /// Nothing but text: in a URL it is encoded whole. What a catalog makes of a row's value.
    Literal {
        /// The text.
        text: String,
    },
    /// Read on the node that runs the flow, and shown nowhere.
    Secret(Secret),
}

impl Text {
    /// The text, if it stands in the document.
    pub fn plain(&self) -> Option<&str> {
        if let Text::Plain(text) | Text::Literal { text } = self { Some(text) } else { None }
    }
}

/// What a source has to say.
#[derive(Clone, Copy, Default, Debug)]
pub struct Talk<'s> {
    /// On each connect.
    pub hello: Option<&'s Hello>,
    /// Every so often.
    pub keepalive: Option<&'s Keepalive>,
    /// When it is asked.
    pub answers: &'s [AnswerRule],
}

impl Hello {
    /// What is sent, in its order.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        let (text, steps) = match self {
            Hello::Text(text) => (Some(text.as_str()), &[][..]),
            Hello::Steps(steps) => (None, &steps[..]),
        };
        text.into_iter().chain(steps.iter().filter_map(|step| match step {
            Step::Send(text) => Some(text.as_str()),
            Step::Expect(_) => None,
        }))
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.at)?;
        match self.is.as_ref().map(serde_json::to_string) {
            Some(Ok(values)) => write!(f, " = {values}"),
            _ => Ok(()),
        }
    }
}

/// By hand, so that what is wrong within a step is named there, and not the whole list refused.
impl<'de> Deserialize<'de> for Hello {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Hello, D::Error> {
        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = Hello;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(
                    "a text, or a list of steps such as { send: TEXT } and { expect: { at: POINTER, is: VALUE } }",
                )
            }

            fn visit_str<E>(self, text: &str) -> Result<Hello, E> {
                Ok(Hello::Text(text.to_owned()))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, steps: A) -> Result<Hello, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(steps)).map(Hello::Steps)
            }
        }

        deserializer.deserialize_any(Either)
    }
}

/// By hand for the same reason.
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

impl JsonSchema for Hello {
    fn schema_name() -> Cow<'static, str> {
        "Hello".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let steps = generator.subschema_for::<Vec<Step>>();
        json_schema!({ "anyOf": [{ "type": "string" }, steps] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_is_a_text_or_steps() {
        for json in
            [r#""GO\n""#, r#"[{"send":"a"},{"expect":{"at":"/status","is":"auth_success"}},{"expect":{"at":"/ok"}}]"#]
        {
            let hello: Hello = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&hello).unwrap(), json);
        }
    }

    #[test]
    fn what_is_wrong_within_a_step_is_named() {
        let wrong = |json| serde_json::from_str::<Hello>(json).unwrap_err().to_string();
        assert!(wrong(r#"[{"sent":"a"}]"#).contains("unknown variant `sent`, expected `send` or `expect`"));
        assert!(wrong(r#"[{"expect":{"is":1}}]"#).contains("missing field `at`"));
        assert!(wrong("7").contains("a list of steps"));
    }
}
