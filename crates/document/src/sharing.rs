//! Lets many owners share one copy of a value, such as the columns that thousands of flows have in common.

use std::{
    borrow::{Borrow, Cow},
    collections::BTreeMap,
    fmt,
    ops::{Deref, DerefMut},
    sync::{Arc, Weak},
};

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};

/// A value that is cheap to clone, because clones share their memory until one of them is changed (copy on write). It
/// is compared, printed and serialised exactly like the value itself.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Shared<T>(Arc<T>);

impl<T> Shared<T> {
    /// True if both values use the same memory.
    pub fn ptr_eq(one: &Shared<T>, other: &Shared<T>) -> bool {
        Arc::ptr_eq(&one.0, &other.0)
    }
}

impl<T: Clone> Shared<T> {
    /// Returns the value, which is copied if it has other owners.
    pub fn into_inner(self) -> T {
        Arc::unwrap_or_clone(self.0)
    }
}

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Shared<T> {
        Shared(Arc::new(value))
    }
}

impl<I, T: FromIterator<I>> FromIterator<I> for Shared<T> {
    fn from_iter<All: IntoIterator<Item = I>>(all: All) -> Shared<T> {
        T::from_iter(all).into()
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(Arc::clone(&self.0))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Shared<T>) -> bool {
        Shared::ptr_eq(self, other) || **self == **other
    }
}

impl<T: PartialEq> PartialEq<T> for Shared<T> {
    fn eq(&self, other: &T) -> bool {
        **self == *other
    }
}

impl<T: fmt::Debug> fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: JsonSchema> JsonSchema for Shared<T> {
    fn inline_schema() -> bool {
        T::inline_schema()
    }

    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn schema_id() -> Cow<'static, str> {
        T::schema_id()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        T::json_schema(generator)
    }
}

/// Number of entries below which a [`Pool`] does not look for entries whose values have been dropped.
const MIN_SWEEP_ENTRIES: usize = 16;

/// Finds [`Shared`] values by key for as long as they are in use. The pool does not keep a value alive. It removes the
/// entries of dropped values whenever it has doubled in size, so its size is proportional to the values in use.
#[derive(Debug)]
pub struct Pool<K, T> {
    entries: BTreeMap<K, Weak<T>>,
    /// The number of entries at which the entries of dropped values are next removed.
    sweep_at: usize,
}

impl<K: Ord, T> Pool<K, T> {
    /// Creates an empty pool.
    pub const fn new() -> Pool<K, T> {
        Pool { entries: BTreeMap::new(), sweep_at: MIN_SWEEP_ENTRIES }
    }

    /// Returns the value that was last inserted for `key`, if it is still in use.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<Shared<T>>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key)?.upgrade().map(Shared)
    }

    /// Makes `value` the value of `key`.
    pub fn insert(&mut self, key: K, value: &Shared<T>) {
        if self.entries.len() >= self.sweep_at {
            self.entries.retain(|_, value| value.strong_count() > 0);
            self.sweep_at = MIN_SWEEP_ENTRIES.max(2 * self.entries.len());
        }
        self.entries.insert(key, Arc::downgrade(&value.0));
    }

    /// Returns the value of `key`. If no such value is in use, inserts and returns the result of `make`.
    pub fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> Shared<T>) -> Shared<T> {
        self.get(&key).unwrap_or_else(|| {
            let value = make();
            self.insert(key, &value);
            value
        })
    }
}

impl<K: Ord, T> Default for Pool<K, T> {
    fn default() -> Pool<K, T> {
        Pool::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_a_shared_value_does_not_affect_other_owners_or_the_pool() {
        let mut pool = Pool::new();
        let mut first = pool.get_or_insert_with("key", || 1.into());
        let mut second = pool.get_or_insert_with("key", || 2.into());
        assert!(Shared::ptr_eq(&first, &second));
        *second += 10;
        assert_eq!((*first, *second, pool.get("key").as_deref()), (1, 11, Some(&1)));
        *first += 20;
        assert_eq!(pool.get("key"), None);
    }

    #[test]
    fn a_pool_evicts_values_that_are_no_longer_in_use() {
        let mut pool = Pool::new();
        let kept = pool.get_or_insert_with(0, || 0.into());
        (1..1000).for_each(|key| drop(pool.get_or_insert_with(key, || key.into())));
        assert!(pool.entries.len() <= MIN_SWEEP_ENTRIES, "{}", pool.entries.len());
        assert_eq!((pool.get(&0), pool.get(&999)), (Some(kept), None));
    }
}
