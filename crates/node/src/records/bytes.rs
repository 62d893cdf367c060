//! The byte encoding of stored records: a format version followed by JSON. JSON lets an operator read the contents of
//! the store, and the version lets a later release recognise the format.

use serde::{Serialize, de::DeserializeOwned};
use tenure_store::Value;

const VERSION: &[u8] = b"1 ";

/// Error returned when stored bytes are not a record that this release can decode.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Undecodable {
    /// Human-readable description of the problem.
    pub why: String,
}

/// Encodes a record for storage.
pub fn encode<T: Serialize>(record: &T) -> Value {
    let mut bytes = VERSION.to_vec();
    // Serialising plain data with string keys to memory cannot fail.
    serde_json::to_writer(&mut bytes, record).expect("records are plain data with string keys");
    bytes.into()
}

/// Decodes a stored record.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Undecodable> {
    let Some(json) = bytes.strip_prefix(VERSION) else {
        return Err(Undecodable {
            why: "unknown record format; it was written by another version of Tenure".to_owned(),
        });
    };
    serde_json::from_slice(json).map_err(|error| Undecodable { why: error.to_string() })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tenure_control::store_entry::{Assignment, Cordon, Flow};

    use super::*;

    #[test]
    fn only_a_validly_encoded_record_can_be_decoded() {
        assert_eq!(decode::<Cordon>(&encode(&Cordon::Draining)), Ok(Cordon::Draining));
        assert!(decode::<Cordon>(b"2 \"draining\"").unwrap_err().why.contains("unknown record format"));
        assert!(decode::<Cordon>(b"1 \"drain\"").is_err());
        assert!(decode::<Cordon>(b"").is_err());
    }

    /// The fields checked here have defaults. If one were renamed, decoding would silently use the default instead of
    /// the stored value.
    #[test]
    fn stored_records_keep_the_field_names_of_the_first_release() {
        fn rewritten<T: Serialize + DeserializeOwned>(stored: &Value) -> Value {
            serde_json::to_value(decode::<T>(format!("1 {stored}").as_bytes()).unwrap()).unwrap()
        }
        let document = json!({ "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} } });
        let flow = json!({
            "document": document, "desired": "run", "origin": 0, "restarts": 0,
            "wish": "n2", "earlier": [{ "document": document, "until": 7 }],
        });
        let flow = rewritten::<Flow>(&flow);
        assert_eq!((&flow["wish"], &flow["earlier"][0]["until"]), (&json!("n2"), &json!(7)));
        let quiet = json!({ "before": 7, "alone": true });
        let assignment = json!({
            "node": "n1", "session": 3, "token": { "lineage": 1, "epoch": 1, "attempt": 0 }, "purpose": "run", "phase": "held", "generation": 9,
            "why": "new", "quiet": quiet, "past": [],
        });
        assert_eq!(rewritten::<Assignment>(&assignment)["quiet"], quiet);
    }
}
