//! The expected values in a condition, which are compared with a field of a record or message.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Number;

/// One value, or a list of accepted values. Values are compared as text, so `7` and `"7"` are equal. A number also
/// matches other spellings of itself, so `5` matches `5.0`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string, a number, true, false, null, or a list of such values")]
pub enum Values {
    /// A single accepted value.
    One(Value),
    /// A list of values, any of which is accepted.
    Any(Vec<Value>),
}

/// A scalar value: a string, a number, a boolean or `null`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum Value {
    /// `null`, which matches a missing or null value.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number.
    Number(Number),
    /// A string.
    Text(String),
}

impl Values {
    /// True if at least one value is a boolean, and every value is a boolean or `null`.
    pub fn are_booleans(&self) -> bool {
        let all = match self {
            Values::One(value) => std::slice::from_ref(value),
            Values::Any(values) => values,
        };
        let mut given = all.iter().filter(|value| **value != Value::Null).peekable();
        given.peek().is_some() && given.all(|value| matches!(value, Value::Bool(_)))
    }

    /// Whether a record's value is accepted. `found` is its text without quotes, or `None` if it is missing or `null`.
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
                // Do not compare two integers as floats, because different large integers can round to the same float.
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
    fn a_condition_compares_values_as_text_or_as_numbers() {
        for (expected, found) in [
            ("\"trade\"", "trade"),
            ("7", "7"),
            ("\"7\"", "7"),
            ("7", "7.0"),
            ("5.0", "5"),
            ("true", "true"),
            ("[\"quote\", \"trade\"]", "trade"),
        ] {
            assert!(values(expected).include(Some(found)), "{expected} {found}");
            assert!(!values(expected).include(Some("other")), "{expected}");
            assert!(!values(expected).include(None), "{expected}");
        }
        assert!(!values("9007199254740993").include(Some("9007199254740992")));
        assert!(values("[null, 1]").include(None) && !values("null").include(Some("null")));
    }

    #[test]
    fn the_expected_values_of_a_condition_round_trip_through_json() {
        for text in ["null", "true", "7", "1.5", "\"7\"", "[\"a\",null]"] {
            assert_eq!(serde_json::to_string(&values(text)).unwrap(), text);
        }
        let wrong = serde_json::from_str::<Values>("{}").unwrap_err().to_string();
        assert!(wrong.contains("a list of such values"), "{wrong}");
    }
}
