//! The records that the store keeps for a catalog.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use tenure_document::{
    catalog::CatalogDocument,
    flow::spec::{HasSecrets, Secret},
    host::{Host, Zone},
    id::{CatalogName, FlowId, Revision},
    moment::Rng,
    parse_error::ParseError,
    release::Release,
};

use super::{
    changed_fields::ChangedFields,
    harm::Harm,
    history::{
        CatalogAction, EarlierVersion, MAX_CATALOG_EVENTS, MAX_EARLIER_BYTES, MAX_EARLIER_VERSIONS, Stamp, Stamped,
        Version, push_bounded,
    },
    rollout::{Rollout, Wave, WaveKind},
};

/// The stored definition of a catalog.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Catalog {
    /// The document as applied, with its secrets sealed.
    pub document: CatalogDocument,
    /// Whether the catalog is being removed. Its flows are removed first, and then this record.
    #[serde(default)]
    pub forget: bool,
    /// The number and origin of `document`.
    #[serde(default)]
    pub version: Version,
    /// The catalog's earlier documents, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<EarlierVersion>,
    /// The oldest release that can read this record, unless [`Release::PREVIOUS`] can. [`Catalog::marked`] sets it.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "super::needed_release::supported")]
    pub needs_release: Option<Release>,
}

/// The reason why a catalog has no version to roll back to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoVersion {
    /// The catalog keeps no other document that has reached all flows.
    NoneEarlier,
    /// The catalog keeps no version with this number.
    Unknown(u64),
}

impl Catalog {
    /// Creates the record of a newly applied catalog.
    pub fn new(document: CatalogDocument, stamp: Option<Stamp>) -> Catalog {
        let version = Version { stamp, ..Version::default() };
        Catalog { document, forget: false, version, earlier: Vec::new(), needs_release: None }
    }

    /// Returns the record of the next version. `sync` is the catalog's state before the change, and `restores` is set
    /// for a rollback.
    #[must_use]
    pub fn replaced(
        &self,
        document: CatalogDocument,
        sync: &CatalogSync,
        stamp: Stamp,
        restores: Option<u64>,
    ) -> Catalog {
        let has_failed = sync.waves().any(|wave| wave.has_failed);
        let is_good = |it: &Rollout| it.skips_waves || (it.is_written && it.has_passed_wave && !has_failed);
        let was_rolled_out = sync.rollout.as_ref().is_none_or(is_good);
        let replaced =
            EarlierVersion { version: self.version.clone(), document: self.document.clone(), was_rolled_out };
        let mut earlier = self.earlier.clone();
        earlier.push(replaced);
        // However many failed attempts follow it, the last version that has reached all flows is dropped last.
        while earlier.len() > MAX_EARLIER_VERSIONS
            || serde_json::to_vec(&earlier).is_ok_and(|json| json.len() > MAX_EARLIER_BYTES)
        {
            let is_needed = earlier.len() > 1 && earlier.iter().rposition(|it| it.was_rolled_out) == Some(0);
            earlier.remove(usize::from(is_needed));
        }
        let version = Version { number: self.version.number + 1, stamp: Some(stamp), restores };
        Catalog { document, forget: false, version, earlier, needs_release: None }
    }

    /// Returns the number of the version with this document, if a rollback has ended its latest use.
    pub fn rolled_back(&self, document: &CatalogDocument) -> Option<u64> {
        let at = self.earlier.iter().rposition(|it| it.document == *document).filter(|_| self.document != *document)?;
        let (own, next) =
            (self.earlier[at].version.number, self.earlier.get(at + 1).map_or(&self.version, |it| &it.version));
        (next.number == own + 1 && next.restores.is_some()).then_some(own)
    }

    /// Returns the time at which a newer version replaced the version `number`, in Unix milliseconds.
    pub fn replaced_at(&self, number: u64) -> Option<i64> {
        let mut versions = self.earlier.iter().map(|it| &it.version).chain([&self.version]);
        Some(versions.find(|version| version.number == number + 1)?.stamp.as_ref()?.at_ms)
    }

    /// Returns the version that a rollback restores, or `None` if the catalog already has that document. Without `to`,
    /// this is the last version that has reached all flows.
    ///
    /// A repeated request changes nothing, because going back once more would restore the bad version.
    ///
    /// # Errors
    /// Fails if the catalog does not keep the version.
    pub fn rollback_target(&self, to: Option<u64>) -> Result<Option<&EarlierVersion>, NoVersion> {
        let mut others = self.earlier.iter().rev().filter(|it| it.document != self.document);
        let target = match to {
            None if self.version.restores.is_some() => return Ok(None),
            None => others.find(|it| it.was_rolled_out).ok_or(NoVersion::NoneEarlier)?,
            Some(number) if number == self.version.number => return Ok(None),
            Some(number) => {
                self.earlier.iter().find(|it| it.version.number == number).ok_or(NoVersion::Unknown(number))?
            }
        };
        Ok(Some(target).filter(|it| it.document != self.document))
    }
}

impl HasSecrets for Catalog {
    fn change_secrets(&mut self, change: &mut dyn FnMut(&mut Secret)) {
        self.document.change_secrets(change);
        self.earlier.iter_mut().for_each(|earlier| earlier.document.change_secrets(change));
    }
}

/// The catalog that a flow belongs to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Owner {
    /// The catalog's name.
    pub catalog: CatalogName,
    /// The revision at which the catalog's store entry was created. It distinguishes catalogs that reuse a name, so
    /// that a new catalog does not own the flows of a removed one.
    pub created: Revision,
}

/// The part of a catalog's reconciliation state that is stored, so that the next coordinator can continue after a
/// failover. This record is created and removed together with the catalog.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CatalogSync {
    /// The number of flows that the catalog removed without an operator's approval, for each recent hour. The current
    /// hour comes first.
    pub removed: Vec<usize>,
    /// A digest of the flows whose removal has been approved but not carried out yet.
    pub approved: Option<ListDigest>,
    /// The group of flows that the catalog is currently changing (a wave). It is kept until the change has succeeded.
    pub wave: Option<Wave>,
    /// The number of times that a user has requested a read of the catalog.
    #[serde(rename = "asked")]
    pub reads_requested: u64,
    /// Earlier waves that failed, oldest first. A wave is a change that the catalog applies to a group of flows
    /// together. A failed wave blocks further changes to the document fields that it changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parked: Vec<Wave>,
    /// Whether all flows that the catalog changes carry their positions over. `apply --keep-positions` sets it, and it is
    /// cleared once the flows that the change has not reached fit into `keeps_positions_of`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_positions: bool,
    /// The flows that `apply --keep-positions` has not reached yet.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub keeps_positions_of: BTreeSet<FlowId>,
    /// Present until the catalog's current version has reached all flows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The flows whose harm the latest wave of the current version has tolerated, until they recover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerated: Option<Box<Wave>>,
    /// Whether a user has paused the changes to existing flows.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The latest pauses, approvals and results of rollouts, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Stamped<CatalogAction>>,
    /// The highest number among the removed parts of rows that `split` has divided. New parts get higher numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired_part: Option<u32>,
    /// Whether a read of the list has matched the flows that a release before 0.6.0 has stored, or a user has approved
    /// the differences.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_list_confirmed: bool,
    /// Whether the flows of the catalog's first list exist. Until then, the hosts in the list count as approved.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_first_hosts: bool,
    /// The latest patterns of `tenure catalog approve --host`, oldest first. Flows keep the approvals that they use.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub approved_hosts: Vec<(Host, Zone)>,
}

/// Maximum number of entries in [`CatalogSync::approved_hosts`].
pub const MAX_APPROVED_HOSTS: usize = 1000;

impl CatalogSync {
    /// Approves these patterns, and requests a read that applies them. If there are too many, the oldest single hosts
    /// are dropped first.
    pub fn approve_hosts(&mut self, hosts: &[(Host, Zone)]) {
        self.approved_hosts.retain(|(old, _)| hosts.iter().all(|(new, _)| new != old));
        self.approved_hosts.extend_from_slice(hosts);
        while self.approved_hosts.len() > MAX_APPROVED_HOSTS {
            let oldest = self.approved_hosts.iter().position(|(host, _)| !host.is_domain());
            self.approved_hosts.remove(oldest.unwrap_or(0));
        }
        self.reads_requested += 1;
    }

    /// Returns whether the catalog's next change of `flow` carries the flow's position over.
    pub fn keeps_position(&self, flow: &FlowId) -> bool {
        self.keeps_positions || self.keeps_positions_of.contains(flow)
    }

    /// Returns whether a request to carry positions over still applies to any flow.
    pub fn keeps_any_position(&self) -> bool {
        self.keeps_positions || !self.keeps_positions_of.is_empty()
    }

    /// Returns the current wave and the parked ones, newest first.
    pub fn waves(&self) -> impl Iterator<Item = &Wave> {
        self.wave.iter().chain(self.parked.iter().rev())
    }

    /// Approves the wave that has the given digest, which unblocks the catalog's later changes. The rest of a rollout
    /// then tolerates `harms`, except for flows that are down. Returns false if no wave has that digest.
    pub fn approve_wave(&mut self, digest: ListDigest, harms: impl Iterator<Item = Harm>) -> bool {
        let is_meant = |wave: &Wave| wave.digest() == digest || (!wave.has_failed && wave.pending_digest() == digest);
        let Some(kind) = self.waves().find(|wave| is_meant(wave)).map(|wave| wave.kind) else { return false };
        self.retain_waves(|wave| !is_meant(wave));
        if let Some(rollout) = self.rollout.as_mut().filter(|_| kind != WaveKind::Rows) {
            rollout.has_passed_wave = true;
            rollout.accept(harms);
        }
        true
    }

    /// Starts the rollout of a new version.
    pub fn start_version(&mut self) {
        (self.rollout, self.tolerated) = (Some(Rollout::default()), None);
        // A loss is reported for 24 hours, so it would keep an earlier wave from passing after this version has fixed it.
        let baselines =
            self.wave.iter_mut().chain(&mut self.parked).flat_map(|wave| wave.baselines.iter_mut().flatten());
        baselines.for_each(|baseline| baseline.was_lossless = false);
    }

    /// Records whether the catalog's next changes carry the flows' positions over. Such a request also shows that a
    /// change of the table or of the position field is intended.
    pub fn keep_positions(&mut self, keep: bool) {
        (self.keeps_positions, self.keeps_positions_of) = (keep, BTreeSet::new());
        if let Some(rollout) = self.rollout.as_mut().filter(|_| keep) {
            rollout.accept([Harm::OtherTable, Harm::OtherPosition]);
        }
    }

    /// Starts a rollback of the `restored` fields, which ends a pause. A wave of a replaced version is discarded, unless
    /// it has also changed other fields. Those changes came from the rows, and may be what has harmed its flows.
    pub fn start_rollback(&mut self, restored: ChangedFields) {
        for wave in self.wave.iter_mut().chain(&mut self.parked).filter(|wave| wave.kind != WaveKind::Rows) {
            if let Some(rest) = wave.fields.without(&restored) {
                (wave.kind, wave.fields) = (WaveKind::Rows, rest);
            }
        }
        self.retain_waves(|wave| wave.kind == WaveKind::Rows);
        self.tolerated = None;
        (self.rollout, self.is_paused) = (Some(Rollout { skips_waves: true, restored, ..Rollout::default() }), false);
    }

    /// Adds an event to the catalog's history.
    pub fn record(&mut self, action: CatalogAction, stamp: Stamp) {
        push_bounded(&mut self.events, Stamped { action, stamp }, MAX_CATALOG_EVENTS);
    }

    fn retain_waves(&mut self, keep: impl Fn(&Wave) -> bool) {
        self.parked.retain(&keep);
        self.wave.take_if(|wave| !keep(wave));
    }
}

impl Wave {
    /// Returns a digest of the wave's flow IDs. An approval uses this digest to identify the wave.
    pub(crate) fn digest(&self) -> ListDigest {
        ListDigest::of(&self.flows)
    }

    /// Returns the digest that is shown until the wave fails. It must not approve harms that the user has not seen.
    pub(crate) fn pending_digest(&self) -> ListDigest {
        ListDigest(!self.digest().0)
    }
}

/// Identifies a set of flows by the sum of the hashes of their IDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ListDigest(u32);

impl ListDigest {
    /// Computes the digest of the given flows. Their order does not matter.
    pub fn of<'a>(flows: impl IntoIterator<Item = &'a FlowId>) -> ListDigest {
        let hash = |id: &FlowId| Rng::from_seed(1).fork(id.as_str()).next_u64() as u32;
        ListDigest(flows.into_iter().map(hash).fold(0, u32::wrapping_add))
    }
}

impl fmt::Display for ListDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for ListDigest {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<ListDigest, ParseError> {
        let wrong =
            |_| ParseError(format!("{text:?} is not a digest; `tenure catalog show` prints one, such as 7f3a91c2"));
        u32::from_str_radix(text, 16).map(ListDigest).map_err(wrong)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document(text: &str) -> CatalogDocument {
        serde_json::from_value(json!({ "catalog": "c", "from": { "exec": { "name": text } }, "flow": {} })).unwrap()
    }

    /// Applies the next version. `is_finished` says whether the current one has reached all flows.
    fn apply(catalog: &Catalog, text: &str, is_finished: bool) -> Catalog {
        let sync = CatalogSync { rollout: (!is_finished).then(Rollout::default), ..CatalogSync::default() };
        catalog.replaced(document(text), &sync, Stamp::default(), None)
    }

    fn target(catalog: &Catalog, to: Option<u64>) -> Result<Option<u64>, NoVersion> {
        Ok(catalog.rollback_target(to)?.map(|it| it.version.number))
    }

    #[test]
    fn a_rollback_restores_the_last_version_that_has_reached_all_flows() {
        let first = Catalog::new(document("good"), None);
        assert_eq!(target(&first, None), Err(NoVersion::NoneEarlier));
        let mut catalog = apply(&first, "bad", true);
        for attempt in 0..30 {
            catalog = apply(&catalog, &format!("attempt {attempt}"), false);
        }
        assert_eq!((catalog.earlier.len(), catalog.version.number), (MAX_EARLIER_VERSIONS, 32));
        assert_eq!([None, Some(31), Some(32)].map(|to| target(&catalog, to)), [Ok(Some(1)), Ok(Some(31)), Ok(None)]);
        assert_eq!(target(&catalog, Some(2)), Err(NoVersion::Unknown(2)));
    }

    #[test]
    fn a_rollback_does_not_restore_a_failed_version_by_default() {
        let reverted = apply(&apply(&Catalog::new(document("good"), None), "bad", true), "good", false);
        assert_eq!(target(&reverted, None), Err(NoVersion::NoneEarlier));
    }

    #[test]
    fn a_version_has_reached_all_flows_while_its_last_wave_is_being_judged() {
        let rollout = Rollout { is_written: true, has_passed_wave: true, ..Rollout::default() };
        let sync = CatalogSync { rollout: Some(rollout), ..CatalogSync::default() };
        let fixed = apply(&Catalog::new(document("old"), None), "fixed", true);
        assert_eq!(target(&fixed.replaced(document("bad"), &sync, Stamp::default(), None), None), Ok(Some(2)));
    }

    #[test]
    fn the_digest_of_a_pending_wave_does_not_approve_its_later_failure() {
        let wave: Wave = serde_json::from_value(json!({ "flows": ["a"], "since": 1 })).unwrap();
        let approves = |has_failed| {
            let mut sync = CatalogSync { wave: Some(Wave { has_failed, ..wave.clone() }), ..CatalogSync::default() };
            sync.approve_wave(wave.pending_digest(), std::iter::empty())
        };
        assert_eq!([false, true].map(approves), [true, false]);
    }

    #[test]
    fn a_repeated_rollback_does_not_restore_the_bad_version() {
        let bad = apply(&Catalog::new(document("good"), None), "bad", true);
        let restored = bad.replaced(document("good"), &CatalogSync::default(), Stamp::default(), Some(1));
        assert_eq!([None, Some(1), Some(2)].map(|to| target(&restored, to)), [Ok(None), Ok(None), Ok(Some(2))]);
    }

    #[test]
    fn a_version_counts_as_rolled_back_until_it_is_applied_again() {
        let bad = apply(&Catalog::new(document("good"), None), "bad", true);
        let later =
            apply(&bad.replaced(document("good"), &CatalogSync::default(), Stamp::default(), Some(1)), "new", true);
        assert_eq!(["bad", "good", "new"].map(|text| later.rolled_back(&document(text))), [Some(2), None, None]);
        assert_eq!(apply(&apply(&later, "bad", true), "new", true).rolled_back(&document("bad")), None);
    }

    #[test]
    fn the_earlier_versions_of_a_large_catalog_are_limited_by_their_size() {
        let large = |number: usize| number.to_string().repeat(MAX_EARLIER_BYTES / 3);
        let catalog =
            (1..6).fold(Catalog::new(document(&large(0)), None), |it, number| apply(&it, &large(number), true));
        assert_eq!(Vec::from_iter(catalog.earlier.iter().map(|it| it.version.number)), [4, 5]);
    }
}
