//! The store entries that this node cannot decode. They are missing from the other maps of the cluster state, but must
//! not be mistaken for deleted records.

use std::{collections::BTreeMap, fmt, sync::Arc};

use tenure_document::{
    flow::{Reason, reason::Code},
    id::{CatalogName, FlowId, Revision},
    release::Release,
};

use super::{ClusterState, Fact};

/// A store entry that this node cannot decode.
#[derive(Clone, PartialEq, Debug)]
pub struct UnreadableRecord {
    /// The entry's key in the store.
    pub key: String,
    /// The fact that would report the entry's deletion. It identifies the record.
    pub absence: Fact,
    /// The revision at which the entry was created.
    pub created: Revision,
    /// The revision at which the entry was last written.
    pub modified: Revision,
    /// Why the entry cannot be decoded.
    pub cause: UnreadableCause,
}

/// The reason why a store entry cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnreadableCause {
    /// The record states that it needs this release, which is newer than this build.
    Needs(Release),
    /// The decoder failed with this error.
    Damaged(String),
}

/// All store entries that this node cannot decode.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct UnreadableRecords(BTreeMap<(&'static str, String), Arc<UnreadableRecord>>);

impl UnreadableRecord {
    /// Returns the flow's ID, if this is the record of a flow.
    pub fn flow(&self) -> Option<&FlowId> {
        if let Fact::Flow(id, _) = &self.absence { Some(id) } else { None }
    }

    /// Returns the reason with which the record's flow is listed.
    pub fn reason(&self) -> Reason {
        Reason::new(Code::UnreadableRecord, self.to_string())
    }

    /// Returns true if a node of another release is known or likely to read the record. A deployment must then stop.
    /// Otherwise a new node is no worse than the node that it replaces, and failing it would only stop the other flows.
    pub fn stops_deployment(&self, state: &ClusterState) -> bool {
        match self.cause {
            UnreadableCause::Needs(_) => true,
            UnreadableCause::Damaged(_) => state.versions().any(|(_, it)| Release::of(it) != Release::current()),
        }
    }
}

impl UnreadableRecords {
    /// Iterates over the records, ordered by kind and name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &UnreadableRecord> {
        self.0.values().map(|record| &**record)
    }

    /// Iterates over the records of flows, in order of ID.
    pub fn flows(&self) -> impl Iterator<Item = (&FlowId, &UnreadableRecord)> {
        self.iter().filter_map(|record| Some((record.flow()?, record)))
    }

    /// Returns the flow's record, if it cannot be decoded.
    pub fn flow(&self, id: &FlowId) -> Option<&UnreadableRecord> {
        self.get(&Fact::Flow(id.clone(), None))
    }

    /// Returns the catalog's record, if it cannot be decoded.
    pub fn catalog(&self, name: &CatalogName) -> Option<&UnreadableRecord> {
        self.get(&Fact::Catalog(name.clone(), None))
    }

    fn get(&self, fact: &Fact) -> Option<&UnreadableRecord> {
        self.0.get(&subject(fact)).map(|record| &**record)
    }

    pub(super) fn insert(&mut self, record: Arc<UnreadableRecord>) {
        self.0.insert(subject(&record.absence), record);
    }

    /// Forgets the record that `fact` replaces or deletes.
    pub(super) fn remove(&mut self, fact: &Fact) {
        if !self.0.is_empty() {
            self.0.remove(&subject(fact));
        }
    }
}

fn subject(fact: &Fact) -> (&'static str, String) {
    let (kind, name, _) = fact.summary();
    (kind, name.to_owned())
}

impl fmt::Display for UnreadableRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        write!(f, "cannot read the record {key} in the store: ")?;
        match &self.cause {
            UnreadableCause::Needs(needed) => write!(
                f,
                "it needs release {needed}, but this node runs {}; upgrade the node, or delete",
                Release::current()
            )?,
            UnreadableCause::Damaged(error) if self.flow().is_some() => {
                write!(f, "{error}; apply the flow's document again, or delete")?
            }
            UnreadableCause::Damaged(error) => write!(f, "{error}; delete")?,
        }
        write!(f, " the record with `tenure cluster discard {key}`")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tenure_document::token::Token;

    use super::*;
    use crate::{
        cluster_state::Stored,
        leftovers::discarding_stop,
        mirror::Absorb as _,
        store_entry::{Flow, Outcome, StopRecord, catalog::Owner},
    };

    fn id() -> FlowId {
        FlowId::new("a").unwrap()
    }

    fn flow() -> Flow {
        let document = json!({
            "id": "a", "source": { "tcp": { "address": "h:1" } }, "codec": { "lines": {} }, "sink": { "stdout": {} },
        });
        Flow::new(serde_json::from_value(document).unwrap())
    }

    fn damaged(key: &str, absence: Fact) -> Fact {
        let (created, modified) = (Revision(3), Revision(4));
        let cause = UnreadableCause::Damaged("bad JSON".to_owned());
        Fact::Unreadable(Arc::new(UnreadableRecord { key: key.to_owned(), absence, created, modified, cause }))
    }

    #[test]
    fn a_record_is_unreadable_until_it_is_replaced_or_deleted() {
        let readable = Fact::Flow(id(), Some(Stored::fresh(Arc::new(flow()), Revision(1))));
        for repair in [readable.clone(), Fact::Flow(id(), None)] {
            let mut state = ClusterState::default();
            state.absorb(readable.clone());
            state.absorb(damaged("flow/a", Fact::Flow(id(), None)));
            state.absorb(Fact::Assignment(id(), None));
            assert!(state.flows.is_empty());
            assert_eq!(
                state.unreadable.flow(&id()).unwrap().to_string(),
                "cannot read the record flow/a in the store: bad JSON; apply the flow's document again, or delete the \
                 record with `tenure cluster discard flow/a`"
            );
            state.absorb(repair);
            assert_eq!(state.unreadable, UnreadableRecords::default());
        }
    }

    #[test]
    fn the_flows_of_an_unreadable_catalog_keep_their_owner() {
        let (mut state, catalog) = (ClusterState::default(), CatalogName::new("c").unwrap());
        state.absorb(damaged("catalog/c", Fact::Catalog(catalog.clone(), None)));
        let owned = |created| Flow { owner: Some(Owner { catalog: catalog.clone(), created }), ..flow() };
        assert!(state.owner_of(&owned(Revision(3))).is_some());
        assert!(state.owner_of(&owned(Revision(2))).is_none());
    }

    #[test]
    fn an_earlier_termination_does_not_discard_the_backlog_of_an_unreadable_flow() {
        let (mut state, token) = (ClusterState::default(), Token::first(1, 1));
        let stop = StopRecord { outcome: Outcome::Terminated, generation: Revision(1), token, forced: false };
        state.absorb(Fact::StopRecord(id(), Some(Stored::fresh(stop, Revision(2)))));
        assert_eq!(discarding_stop(&state, &id()), Some(token));
        state.absorb(damaged("flow/a", Fact::Flow(id(), None)));
        assert_eq!(discarding_stop(&state, &id()), None);
    }
}
