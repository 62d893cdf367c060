//! The roles of services, and which of them may handle a request.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use tenure_document::parse_error::ParseError;

/// Whether a service stores the data of its paths, or only keeps copies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "String")]
pub enum ServiceRole {
    /// The service stores the data, and can receive any request.
    #[default]
    Origin,
    /// The service keeps copies of the origins' data, and receives only reads.
    Cache,
}

impl ServiceRole {
    pub(super) fn is_origin(&self) -> bool {
        *self == ServiceRole::Origin
    }
}

impl FromStr for ServiceRole {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<ServiceRole, ParseError> {
        match text {
            "origin" => Ok(ServiceRole::Origin),
            "cache" => Ok(ServiceRole::Cache),
            _ => Err(ParseError(format!("{text:?} is not a valid role; write origin or cache"))),
        }
    }
}

impl TryFrom<String> for ServiceRole {
    type Error = ParseError;

    fn try_from(text: String) -> Result<ServiceRole, ParseError> {
        text.parse()
    }
}

impl fmt::Display for ServiceRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ServiceRole::Origin => "origin",
            ServiceRole::Cache => "cache",
        })
    }
}

/// The services that may handle a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EligibleRoles {
    /// Caches are preferred, and origins are the fallback.
    CachesFirst,
    /// The request must reach an origin.
    OriginsOnly,
}
