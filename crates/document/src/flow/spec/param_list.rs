//! The items of a parameter that is a list.

use std::fmt;

use schemars::JsonSchema;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, Visitor},
};

use super::MessageValue;

/// The character between the items of a list that is inserted as text. No item contains it.
pub const ITEM_SEPARATOR: char = ',';

/// An item of a list: a string or a whole number. A string cannot be empty, or contain a comma or a control character.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum ParamItem {
    /// A string, which stays a string in JSON even if it consists of digits.
    Text(String),
    /// A whole number.
    Integer(i64),
}

impl ParamItem {
    /// Creates an item that is a string.
    ///
    /// # Errors
    /// Fails if the item could be mistaken for no item or for several, once the list is joined.
    pub fn text(text: &str) -> Result<ParamItem, &'static str> {
        if text.is_empty() {
            Err("an item of the list is empty; remove it")
        } else if text.contains(ITEM_SEPARATOR) {
            Err("an item of the list contains a comma; write separate items, as in [\"AAPL\", \"MSFT\"]")
        } else if text.contains(char::is_control) {
            Err("an item of the list contains a control character, such as a line break; remove that character")
        } else {
            Ok(ParamItem::Text(text.to_owned()))
        }
    }
}

impl MessageValue {
    /// Returns the value of a parameter that is a list.
    pub fn list(items: &[ParamItem]) -> MessageValue {
        let joined = Vec::from_iter(items.iter().map(ToString::to_string)).join(&ITEM_SEPARATOR.to_string());
        MessageValue::List { joined, json: serde_json::json!(items).to_string() }
    }
}

impl fmt::Display for ParamItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ParamItem::Text(text) => f.write_str(text),
            ParamItem::Integer(number) => write!(f, "{number}"),
        }
    }
}

impl<'de> Deserialize<'de> for ParamItem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ParamItem, D::Error> {
        struct Item;

        impl Visitor<'_> for Item {
            type Value = ParamItem;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a whole number")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<ParamItem, E> {
                ParamItem::text(text).map_err(E::custom)
            }

            fn visit_i64<E: Error>(self, number: i64) -> Result<ParamItem, E> {
                Ok(ParamItem::Integer(number))
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<ParamItem, E> {
                let too_large = |_| E::custom(format!("{number} is too large for a number; write it in quotes"));
                i64::try_from(number).map(ParamItem::Integer).map_err(too_large)
            }
        }

        deserializer.deserialize_any(Item)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::flow::spec::{MessageKind, Param, fill_message};

    #[test]
    fn a_list_is_an_array_where_json_expects_a_value_and_is_joined_elsewhere() {
        let items: Vec<ParamItem> = serde_json::from_value(json!(["a\"b", "7203", 7])).unwrap();
        for kind in [MessageKind::Hello, MessageKind::Step, MessageKind::Reply] {
            for (template, expected) in [
                (r#"{"trades": {s}}"#, r#"{"trades": ["a\"b","7203",7]}"#),
                (r#"42["subscribe", {s}]"#, r#"42["subscribe", ["a\"b","7203",7]]"#),
                ("{s}", r#"["a\"b","7203",7]"#),
                (r#"{"trades": "{s}"}"#, r#"{"trades": "a\"b,7203,7"}"#),
                ("SUBSCRIBE {s}\n", "SUBSCRIBE a\"b,7203,7\n"),
            ] {
                let filled = fill_message(template, kind, true, |_| Some(MessageValue::list(&items)));
                assert_eq!(filled.unwrap(), expected, "{kind:?}");
            }
        }
    }

    #[test]
    fn an_item_that_could_change_the_joined_list_is_rejected() {
        for (item, expected) in [
            (json!("a,b"), "contains a comma"),
            (json!("a\nQUIT"), "contains a control character"),
            (json!(""), "is empty"),
            (json!(1.5), "a string or a whole number"),
            (json!({ "env": "KEY" }), "a string or a whole number"),
            (json!(u64::MAX), "write it in quotes"),
        ] {
            let error = serde_json::from_value::<Param>(json!(["a", item])).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
