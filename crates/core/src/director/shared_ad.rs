//! The form in which directors send an advertisement to each other.
//!
//! Directors of release 0.3.0 and earlier drop the fields that they do not know, including `role`, and pass on the rest.
//! A cache would thus become an origin. Its paths are therefore sent in `caches` instead of `serves`. An older director
//! sees a withdrawn service, and passes on a *reduced copy* without paths, to which no director sends any client.
//!
//! The reduced copy has the same digest as the complete advertisement, so it still refreshes that advertisement. It is
//! lower in the order of advertisements, so it never replaces the complete one.

use std::{collections::BTreeSet, mem};

use serde::{Deserialize, Serialize};

use super::{Ad, Prefix, ServiceRole};

/// An advertisement in a sync response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SharedAd {
    #[serde(flatten)]
    ad: Ad,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    caches: BTreeSet<Prefix>,
}

impl From<Ad> for SharedAd {
    fn from(mut ad: Ad) -> SharedAd {
        let caches = if ad.role == ServiceRole::Cache { mem::take(&mut ad.serves) } else { BTreeSet::new() };
        SharedAd { ad, caches }
    }
}

impl From<SharedAd> for Ad {
    fn from(SharedAd { mut ad, caches }: SharedAd) -> Ad {
        ad.serves.extend(caches);
        ad
    }
}

impl Ad {
    /// Whether `held` is this advertisement, or its reduced copy.
    pub(super) fn repeats(&self, held: &Ad) -> bool {
        let reduced = || Ad { role: ServiceRole::Origin, serves: BTreeSet::new(), ..self.clone() };
        self == held || self.role == ServiceRole::Cache && reduced() == *held
    }
}
