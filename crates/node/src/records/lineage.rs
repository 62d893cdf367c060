//! The cluster's lineage, which is the first component of every fencing token that the coordinator issues.

use tenure_control::store_entry::ClusterRecord;
use tenure_store::{Committed, Guard, Key, Store, Txn, Unavailable};

use super::{decode, encode, keys};

/// Maximum value of the lineage, the first component of a fencing token. Sinks store the lineage as a signed 64-bit
/// integer.
const MAX_LINEAGE: u64 = i64::MAX as u64;

/// Creates the store entry that holds the cluster's random ID and initial lineage, unless the entry already exists. The
/// lineage is the first component of every fencing token.
pub fn bootstrap(id: String, lineage: u64) -> Txn {
    let key: Key = keys::CLUSTER.into();
    Txn::new()
        .guard(Guard::Absent(key.clone()))
        .put(key, encode(&ClusterRecord { id, lineage, loss: None, began_sealed: true }))
}

/// Raises the cluster's lineage, which is the first component of every fencing token. All future tokens then have a
/// first component greater than the `lineage` argument. The caller should retry on failure.
///
/// # Errors
/// The store is unavailable, or `lineage` is already the maximum.
pub async fn raise_above(store: &dyn Store, lineage: u64) -> Result<(), Unavailable> {
    let unavailable_error = |why: &str| Unavailable { why: why.to_owned() };
    if lineage >= MAX_LINEAGE {
        return Err(unavailable_error(
            "the first component (lineage) of the fencing token in the sink is already at its maximum, so no \
             higher token can be issued",
        ));
    }
    loop {
        let snapshot = store.read(vec![keys::CLUSTER.into()]).await?;
        let entry = snapshot.entries.into_iter().find(|entry| &*entry.key == keys::CLUSTER);
        let entry = entry.ok_or_else(|| unavailable_error("the cluster has not been bootstrapped yet"))?;
        let cluster: ClusterRecord = decode(&entry.value).map_err(|error| unavailable_error(&error.to_string()))?;
        if cluster.lineage > lineage {
            return Ok(());
        }
        let raised = ClusterRecord { lineage: lineage + 1, ..cluster };
        let txn = Txn::new().guard(Guard::Unchanged(entry.key.clone(), entry.modified));
        match store.commit(txn.put(entry.key, encode(&raised))).await {
            Committed::Done(_) => return Ok(()),
            // Another node changed the record concurrently, so read it again.
            Committed::Refused(_) => (),
            Committed::Unavailable(unavailable) => return Err(unavailable),
            Committed::Unknown(why) => return Err(Unavailable { why }),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tenure_store::memory::Memory;

    use super::*;

    #[test]
    fn raising_the_lineage_never_lowers_its_value() {
        let store = Memory::new();
        let raise_above = |lineage| super::raise_above(&store, lineage).now_or_never().unwrap();
        assert!(raise_above(7).is_err(), "there is no cluster");
        let initial = ClusterRecord { id: "c".to_owned(), lineage: 100, loss: None, began_sealed: true };
        let txn = Txn::new().put(keys::CLUSTER, encode(&initial));
        assert!(matches!(store.commit(txn).now_or_never(), Some(Committed::Done(_))));
        let now = || decode::<ClusterRecord>(&store.state().get(keys::CLUSTER).unwrap().value).unwrap();
        for (lineage, then) in [(99, 100), (100, 101), (700, 701), (3, 701)] {
            raise_above(lineage).unwrap();
            assert_eq!(now(), ClusterRecord { lineage: then, ..initial.clone() }, "above {lineage}");
        }
        assert!(raise_above(MAX_LINEAGE).is_err());
    }
}
