//! Validated names of flows, nodes, catalogs and services, and the numbers that identify sessions and revisions.

use std::{fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The name of a flow: `[a-z0-9][a-z0-9._-]{0,127}`. Cheap to clone. A short one is stored inline, so that comparing
/// thousands of them reads no other memory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct FlowId(SmolStr);

/// The name of a node: `[a-z0-9][a-z0-9._-]{0,62}`. Cheap to clone. A restarted process keeps its name, but gets a new
/// [`SessionId`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(Arc<str>);

/// The name of a catalog: `[a-z0-9][a-z0-9._-]{0,62}`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CatalogName(Arc<str>);

/// The name under which a service advertises: `[a-z0-9][a-z0-9._-]{0,127}`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServiceName(Arc<str>);

/// Identifies one session of a node. A session lasts as long as its lease in the store. The value is the store revision
/// that created the node's record, so a later session always has a higher ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(pub u64);

/// A store revision: the sequence number that the store assigns to a commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

/// The error returned for a name that is not valid for its kind.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{given:?} is not a valid {kind}: it must start with a-z or 0-9, contain only a-z, 0-9, '.', '_' or '-', \
     and be 1 to {longest} characters long"
)]
pub struct BadName {
    /// The kind of name that was expected, such as `flow ID`.
    pub kind: &'static str,
    /// The rejected name.
    pub given: String,
    /// The longest allowed length in bytes.
    pub longest: usize,
}

fn checked<'g, T: From<&'g str>>(kind: &'static str, longest: usize, given: &'g str) -> Result<T, BadName> {
    let lower = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = given.as_bytes();
    let good = bytes.first().is_some_and(|b| lower(*b))
        && bytes.len() <= longest
        && bytes.iter().all(|b| lower(*b) || matches!(b, b'.' | b'_' | b'-'));
    if good { Ok(given.into()) } else { Err(BadName { kind, given: given.to_owned(), longest }) }
}

macro_rules! name {
    ($name:ident, $kind:literal, $longest:literal) => {
        impl $name {
            /// Validates `given` and returns it as a name of this kind.
            pub fn new(given: &str) -> Result<Self, BadName> {
                checked($kind, $longest, given).map(Self)
            }

            /// Returns the name as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = BadName;
            fn from_str(given: &str) -> Result<Self, BadName> {
                Self::new(given)
            }
        }

        impl TryFrom<String> for $name {
            type Error = BadName;
            fn try_from(given: String) -> Result<Self, BadName> {
                Self::new(&given)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name!(FlowId, "flow ID", 128);
name!(NodeName, "node name", 63);
name!(ServiceName, "service name", 128);
name!(CatalogName, "catalog name", 63);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_id_is_limited_to_the_allowed_characters_and_length() {
        for good in ["a", "0", "acme.trades", "a-b_c.9", &"x".repeat(128)] {
            assert!(FlowId::new(good).is_ok(), "{good}");
        }
        for bad in ["", ".a", "-a", "A", "a b", "ä", "a/b", "a\n", &"x".repeat(129)] {
            assert!(FlowId::new(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn an_invalid_name_in_json_is_rejected_with_an_error_that_states_the_naming_rule() {
        let error = serde_json::from_str::<NodeName>("\"Node 1\"").unwrap_err().to_string();
        assert!(error.contains("must start with a-z or 0-9"), "{error}");
    }
}
