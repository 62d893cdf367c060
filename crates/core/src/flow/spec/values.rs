//! Values that a flow looks for in its records.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Number;

/// One value, or a list of those that will do. Only the text counts: `7` and `"7"` are the same.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a text, a number, true, false, null, or a list of such values")]
pub enum Values {
    /// This one.
    One(Value),
    /// Any of these.
    Any(Vec<Value>),
}

/// A value without parts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Value {
    /// Nothing is there, or `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number(Number),
    /// A text.
    Text(String),
}

impl Values {
    /// True if it asks for `true` or `false`, and for nothing else but `null`.
    pub fn are_truths(&self) -> bool {
        let all = match self {
            Values::One(value) => std::slice::from_ref(value),
            Values::Any(values) => values,
        };
        let mut given = all.iter().filter(|value| **value != Value::Null).peekable();
        given.peek().is_some() && given.all(|value| matches!(value, Value::Bool(_)))
    }

    /// Whether a record's value will do: its text without quotes; none where there is nothing, or `null`.
    pub fn include(&self, found: Option<&str>) -> bool {
        match self {
            Values::One(value) => value.is(found),
            Values::Any(values) => values.iter().any(|value| value.is(found)),
        }
    }
}

impl Value {
    fn is(&self, found: Option<&str>) -> bool {
        match (self, found) {
            (Value::Null, found) => found.is_none(),
            (_, None) => false,
            (Value::Bool(value), Some(found)) => found == if *value { "true" } else { "false" },
            (Value::Text(value), Some(found)) => found == value,
            (Value::Number(value), Some(found)) => {
                let as_float = || found.parse::<f64>().is_ok_and(|found| value.as_f64() == Some(found));
                // Two long whole numbers may be the same float.
                found == value.to_string() || ((value.is_f64() || found.parse::<i128>().is_err()) && as_float())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(json: &str) -> Values {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_value_counts_by_its_text() {
        for (asked, found) in [
            ("\"trade\"", "trade"),
            ("7", "7"),
            ("\"7\"", "7"),
            ("7", "7.0"),
            ("5.0", "5"),
            ("true", "true"),
            ("[\"quote\", \"trade\"]", "trade"),
        ] {
            assert!(values(asked).include(Some(found)), "{asked} {found}");
            assert!(!values(asked).include(Some("other")), "{asked}");
            assert!(!values(asked).include(None), "{asked}");
        }
        assert!(!values("9007199254740993").include(Some("9007199254740992")));
        assert!(values("[null, 1]").include(None) && !values("null").include(Some("null")));
    }

    #[test]
    fn a_value_is_written_the_way_it_was_read() {
        for text in ["null", "true", "7", "1.5", "\"7\"", "[\"a\",null]"] {
            assert_eq!(serde_json::to_string(&values(text)).unwrap(), text);
        }
        let wrong = serde_json::from_str::<Values>("{}").unwrap_err().to_string();
        assert!(wrong.contains("a list of such values"), "{wrong}");
    }
}
