//! Caches the keys of recently parsed JSON objects.
//!
//! Most records of a feed have the same keys in the same order. One comparison with the cached text then identifies a
//! key, without parsing it or searching for it. The cache belongs to the thread rather than to a flow. It therefore
//! costs a flow no memory, and stays in the processor's cache when thousands of similar flows take turns.

use std::{
    cell::RefCell,
    sync::atomic::{AtomicU64, Ordering},
};

/// Number of entries in each thread's cache.
const SLOTS: usize = 1024;
/// Distance between the first slots of consecutive owners. An object with more keys shares slots with the next owner,
/// which costs only time. The number is odd, so that all slots are used.
const OWNER_STRIDE: u64 = 67;
/// Maximum length of a cached lead, in bytes. With this length, an entry fills one cache line of the processor.
const MAX_LEAD_BYTES: usize = 48;

/// For each length, the mask that keeps that many bytes of a little-endian number.
static MASKS: [u128; 17] = {
    let (mut masks, mut length) = ([0; 17], 1);
    while length < masks.len() {
        masks[length] = u128::MAX >> (128 - 8 * length);
        length += 1;
    }
    masks
};

thread_local! {
    static LEADS: RefCell<Leads> = RefCell::new(Leads(Box::new([Lead::EMPTY; SLOTS])));
}

/// Identifies one set of wanted keys. The default value has no keys, and must not be used with the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Owner(u64);

impl Owner {
    /// Returns a value that differs from every other in this process.
    pub(super) fn unique() -> Owner {
        static NEXT: AtomicU64 = AtomicU64::new(OWNER_STRIDE);
        Owner(NEXT.fetch_add(OWNER_STRIDE, Ordering::Relaxed))
    }

    fn slot(self, nth: usize) -> usize {
        (self.0 as usize).wrapping_add(nth) % SLOTS
    }
}

/// One thread's cache.
pub(super) struct Leads(Box<[Lead; SLOTS]>);

/// The text that precedes one value of an object: the comma, the key and the colon.
#[derive(Clone, Copy)]
struct Lead {
    /// The lead, padded with zeros.
    text: [u8; MAX_LEAD_BYTES],
    owner: Owner,
    /// The number of keys that precede this key in its object.
    nth: u16,
    length: u8,
    /// The key's index among the owner's keys, if the owner wants the key.
    place: Option<u16>,
}

impl Lead {
    const EMPTY: Lead = Lead { text: [0; MAX_LEAD_BYTES], owner: Owner(0), nth: 0, length: 0, place: None };

    #[inline(always)]
    fn starts(&self, text: &[u8]) -> bool {
        let length = usize::from(self.length);
        // Most leads are short enough to be compared as one number, which saves a call to `memcmp`.
        match (self.text.first_chunk(), text.first_chunk()) {
            (Some(own), Some(other)) if length < MASKS.len() => {
                u128::from_le_bytes(*own) == u128::from_le_bytes(*other) & MASKS[length]
            }
            _ => text.starts_with(&self.text[..length]),
        }
    }
}

impl Leads {
    /// Calls `parse` with this thread's cache. `parse` must not call this function.
    #[inline(always)]
    pub(super) fn with<T>(parse: impl FnOnce(&mut Leads) -> T) -> T {
        LEADS.with_borrow_mut(parse)
    }

    /// If `text` starts with the cached lead of the `nth` key, returns the lead's length and the key's place.
    #[inline(always)]
    pub(super) fn find(&self, owner: Owner, nth: usize, text: &[u8]) -> Option<(usize, Option<usize>)> {
        let lead = &self.0[owner.slot(nth)];
        let is_match = lead.owner == owner && usize::from(lead.nth) == nth && lead.starts(text);
        is_match.then(|| (lead.length.into(), lead.place.map(usize::from)))
    }

    /// Caches the lead of the `nth` key, unless it does not fit into an entry.
    pub(super) fn insert(&mut self, owner: Owner, nth: usize, text: &[u8], place: Option<usize>) {
        if let Ok(place) = place.map(u16::try_from).transpose()
            && text.len() <= MAX_LEAD_BYTES
            && nth < SLOTS
        {
            let lead = &mut self.0[owner.slot(nth)];
            *lead = Lead { owner, nth: nth as u16, length: text.len() as u8, place, ..Lead::EMPTY };
            lead.text[..text.len()].copy_from_slice(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_json_key_matches_only_if_every_byte_is_equal() {
        let owner = Owner::unique();
        for length in 1..=MAX_LEAD_BYTES {
            let text = [b'a'; MAX_LEAD_BYTES + 1];
            Leads::with(|leads| {
                leads.insert(owner, 0, &text[..length], Some(7));
                for changed in 0..text.len() {
                    let mut other = text;
                    other[changed] ^= 0x80;
                    let expected = (changed >= length).then_some((length, Some(7)));
                    assert_eq!(leads.find(owner, 0, &other), expected, "byte {changed} of {length} differs");
                    assert_eq!(leads.find(owner, 0, &text[..changed]), expected, "{changed} of {length} bytes");
                }
            });
        }
    }

    #[test]
    fn json_keys_that_share_a_cache_slot_are_not_confused() {
        let owner = Owner::unique();
        Leads::with(|leads| {
            leads.insert(owner, 1, b"lead", None);
            assert_eq!(leads.find(owner, 1, b"lead"), Some((4, None)));
            assert_eq!(leads.find(owner, 1 + SLOTS, b"lead"), None);
            assert_eq!(leads.find(Owner(owner.0 + SLOTS as u64), 1, b"lead"), None);
        });
    }
}
