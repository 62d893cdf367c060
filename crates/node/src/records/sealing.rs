//! The store entry that holds the keyring, which is the set of encryption keys for sealed secrets. The entry contains
//! one wrapped (encrypted) copy of the keyring for each `TENURE_SECRET` in use.

use tenure_control::store_entry::SealingRecord;
use tenure_document::id::Revision;
use tenure_store::Txn;
use tenure_system::keyring::{KeyBytes, Keyring};

use super::{as_seen, encode};

/// The all-zero key. A keyring that needs no protection is wrapped with this key, so that it has the same format as an
/// encrypted keyring.
const NO_KEY: KeyBytes = [0; 32];

/// The keys with which a node can wrap (encrypt) the keyring.
#[derive(Clone, PartialEq, Eq)]
pub struct WrappingKeys {
    /// One key for each of the node's cluster secrets.
    pub keys: Vec<KeyBytes>,
    /// True if the cluster may include nodes that have no cluster secret. An unencrypted copy of the keyring is then
    /// kept for those nodes.
    pub in_clear: bool,
}

impl WrappingKeys {
    /// The keyring encryption settings for a node that has no cluster secret: no keys, and an unencrypted copy of the
    /// keyring.
    pub const NONE: WrappingKeys = WrappingKeys { keys: Vec::new(), in_clear: true };

    /// Returns a new store entry that holds `keyring`, encrypted with each of these keys. If `in_clear` is set, the
    /// entry also holds an unencrypted copy.
    pub fn wrap(&self, keyring: &Keyring) -> SealingRecord {
        self.added_to(&SealingRecord { wrapped: Vec::new(), clear: Some(keyring.wrapped(&NO_KEY)) }, keyring)
    }

    /// Returns `record` with a copy of the keyring for each key in `self`, encrypted with that key. Existing copies for
    /// other keys are kept, because some nodes may still have only those keys.
    pub fn added_to(&self, record: &SealingRecord, keyring: &Keyring) -> SealingRecord {
        let lacking = self.keys.iter().filter(|key| opened_by(record, key).is_none());
        SealingRecord {
            wrapped: record.wrapped.iter().cloned().chain(lacking.map(|key| keyring.wrapped(key))).collect(),
            clear: record.clear.clone().filter(|_| self.in_clear),
        }
    }

    /// Decrypts the keyring, or returns `None` if none of these keys can.
    pub fn open(&self, record: &SealingRecord) -> Option<Keyring> {
        let wrapped = self.keys.iter().find_map(|key| opened_by(record, key));
        wrapped.or_else(|| Keyring::unwrapped(record.clear.as_ref()?, &NO_KEY))
    }
}

fn opened_by(record: &SealingRecord, key: &KeyBytes) -> Option<Keyring> {
    record.wrapped.iter().find_map(|text| Keyring::unwrapped(text, key))
}

/// Returns a transaction that writes the encrypted keyring to the store, provided that the existing entry is still at
/// revision `seen`.
pub fn put(key: &str, seen: Option<Revision>, record: &SealingRecord) -> Txn {
    Txn::new().guard(as_seen(key.into(), seen)).put(key, encode(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keyring_stays_readable_when_a_cluster_secret_is_added_and_then_rotated() {
        let node = |keys: &[u8], in_clear| WrappingKeys { keys: keys.iter().map(|it| [*it; 32]).collect(), in_clear };
        let nodes = [WrappingKeys::NONE, node(&[1], false), node(&[2], false)];
        let opens = |record: &SealingRecord| nodes.each_ref().map(|node| node.open(record).is_some());
        let keyring = Keyring::random();
        let mut record = WrappingKeys::NONE.wrap(&keyring);
        for (next, wanted) in [
            (node(&[1], true), [true, true, true]),
            (node(&[1], false), [false, true, false]),
            (node(&[1], true), [false, true, false]),
            (node(&[1, 2], false), [false, true, true]),
            (node(&[2], false), [false, true, true]),
        ] {
            record = next.added_to(&record, &keyring);
            assert_eq!(opens(&record), wanted);
            assert_eq!(next.added_to(&record, &keyring), record, "nothing is written again");
        }
        assert_eq!(opens(&nodes[2].wrap(&keyring)), [false, false, true]);
    }
}
