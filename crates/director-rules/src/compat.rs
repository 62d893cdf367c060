//! Reads the advertisements of caches that directors of the previous release pass on.
//!
//! Last release that needs this: 0.4.0

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Ad, Prefix};

/// An advertisement in a sync response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SharedAd {
    #[serde(flatten)]
    ad: Ad,
    /// Release 0.4.0 sends a cache's paths here instead of in `serves`. It reads both fields.
    #[serde(default, skip_serializing)]
    caches: BTreeSet<Prefix>,
}

impl From<Ad> for SharedAd {
    fn from(ad: Ad) -> SharedAd {
        SharedAd { ad, caches: BTreeSet::new() }
    }
}

impl From<SharedAd> for Ad {
    fn from(SharedAd { mut ad, caches }: SharedAd) -> Ad {
        ad.serves.extend(caches);
        ad
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_cache_that_release_0_4_0_passes_on_keeps_its_paths() {
        let sent = json!({ "url": "http://c", "role": "cache", "serves": [], "caches": ["/x"] });
        let expected: Ad = from_value(json!({ "url": "http://c", "role": "cache", "serves": ["/x"] })).unwrap();
        assert_eq!(Ad::from(from_value::<SharedAd>(sent).unwrap()), expected);
    }
}
