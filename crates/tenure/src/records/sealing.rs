//! The record that holds the encryption keys for sealed secrets. It contains one wrapped (encrypted) copy of the
//! keyring for each `TENURE_SECRET` in use.

use tenure_connect::keyring::{KeyBytes, Keyring};
use tenure_core::{id::Revision, record::SealingRecord};
use tenure_store::Txn;

use super::{as_seen, encode, keys};

/// The all-zero key. A keyring that needs no protection is wrapped with this key, so that it has the same format as an
/// encrypted keyring.
const NO_KEY: KeyBytes = [0; 32];

/// The keys with which a node can wrap (encrypt) the keyring.
#[derive(Clone, PartialEq, Eq)]
pub struct WrappingKeys {
    /// One key for each of the node's cluster secrets.
    pub keys: Vec<KeyBytes>,
    /// Whether nodes without a cluster secret may belong to the cluster, so that an unencrypted copy of the keyring is
    /// kept.
    pub in_clear: bool,
}

impl WrappingKeys {
    /// The wrapping keys of a node that has no cluster secret.
    pub const NONE: WrappingKeys = WrappingKeys { keys: Vec::new(), in_clear: true };

    /// Returns a record that only these keys can decrypt.
    pub fn wrap(&self, keyring: &Keyring) -> SealingRecord {
        self.added_to(&SealingRecord { wrapped: Vec::new(), clear: Some(keyring.wrapped(&NO_KEY)) }, keyring)
    }

    /// Returns `record` extended so that these keys can decrypt it too. Copies wrapped with other keys are kept,
    /// because other nodes may still have only those keys.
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

/// Writes the sealing record, provided that the stored one is still at revision `seen`.
pub fn put(seen: Option<Revision>, record: &SealingRecord) -> Txn {
    Txn::new().guard(as_seen(keys::SEALING.into(), seen)).put(keys::SEALING, encode(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_follow_a_cluster_from_no_secret_to_one_and_on_to_another() {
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
