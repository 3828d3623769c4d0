//! Maps that consecutive states share. Every log entry creates a new state while readers keep the previous one, so a
//! copy of the state must not cost time in proportion to the size of the cluster.
//!
//! A [`CowMap`] is copied completely by its first change, and suits data that few commands change. A
//! [`ChunkedMap`](chunked::ChunkedMap) copies only the entries near a change. Both are stored and compared as plain maps.

pub mod chunked;

use std::cmp::Ordering;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use crate::collections::SortedMap;
use crate::collections::iter::Iter;

/// A copy-on-write [`SortedMap`]. Any mutable access copies a map that is shared.
#[derive(Debug, Clone, Serialize)]
#[serde(transparent)]
pub struct CowMap<K, V>(Arc<SortedMap<K, V>>);

impl<K, V> CowMap<K, V> {
    /// Whether one is an unchanged copy of the other.
    pub fn is_shared_with(&self, other: &CowMap<K, V>) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> CowMap<K, V> {
        CowMap(Arc::default())
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &CowMap<K, V>) -> bool {
        self.is_shared_with(other) || self.0 == other.0
    }
}

impl<K: Eq, V: Eq> Eq for CowMap<K, V> {}

impl<K, V> From<SortedMap<K, V>> for CowMap<K, V> {
    fn from(map: SortedMap<K, V>) -> CowMap<K, V> {
        CowMap(Arc::new(map))
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for CowMap<K, V> {
    fn from(entries: [(K, V); N]) -> CowMap<K, V> {
        SortedMap::from(entries).into()
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for CowMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> CowMap<K, V> {
        SortedMap::from_iter(entries).into()
    }
}

impl<K, V> Deref for CowMap<K, V> {
    type Target = SortedMap<K, V>;

    fn deref(&self) -> &SortedMap<K, V> {
        &self.0
    }
}

impl<K: Clone, V: Clone> DerefMut for CowMap<K, V> {
    fn deref_mut(&mut self) -> &mut SortedMap<K, V> {
        Arc::make_mut(&mut self.0)
    }
}

impl<'a, K, V> IntoIterator for &'a CowMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.0.iter()
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for CowMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<CowMap<K, V>, D::Error> {
        Ok(CowMap(Arc::new(SortedMap::deserialize(deserializer)?)))
    }
}

/// The keys that only one map has or whose values differ, in order. A shared [`CowMap`] is not scanned.
pub fn changed_keys<'a, K: Ord, V: PartialEq>(before: &'a SortedMap<K, V>, after: &'a SortedMap<K, V>) -> Vec<&'a K> {
    let mut changed = Vec::new();
    if std::ptr::eq(before, after) {
        return changed;
    }

    let mut before = before.iter().peekable();
    for (key, value) in after {
        loop {
            match before.peek().map_or(Ordering::Greater, |(old_key, _)| (*old_key).cmp(key)) {
                Ordering::Less => changed.extend(before.next().map(|(removed, _)| removed)),
                Ordering::Equal => {
                    changed.extend(before.next().filter(|(_, old_value)| *old_value != value).map(|_| key));
                    break;
                }
                Ordering::Greater => {
                    changed.push(key);
                    break;
                }
            }
        }
    }

    changed.extend(before.map(|(removed, _)| removed));
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_shared_until_it_changes() {
        let original: CowMap<u32, u32> = serde_json::from_str(r#"{"1":2}"#).unwrap();
        let mut copy = original.clone();
        assert!(copy.contains_key(&1) && copy.is_shared_with(&original));
        copy.insert(3, 4);
        assert!(!copy.is_shared_with(&original));
        assert_ne!(copy, original);
        assert_eq!(copy, CowMap::from_iter([(1, 2), (3, 4)]));
        assert_eq!(serde_json::to_string(&(original, copy)).unwrap(), r#"[{"1":2},{"1":2,"3":4}]"#);
    }
}
