//! An ordered map in one sorted vector. It has the methods, the order and the JSON of a `BTreeMap`.
//!
//! Inserting or removing an entry moves the entries after it. That is fast for anything that the cluster's
//! [limits](crate::limit::Limits) bound, such as services and replicas. Collecting, extending and deserializing sort only
//! once, so they suit any size. A map that can receive tens of thousands of single changes in random order, such as
//! the chunks of a backup, needs a `BTreeMap`.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, Index, Range, RangeBounds};

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::StableSort as _;
use super::iter::{IntoIter, IntoKeys, IntoValues, Iter, IterMut, Keys, Values, ValuesMut};

/// Beyond this number of new entries, sorting the whole map again is faster than inserting each.
const SINGLE_INSERTS_MAX: usize = 32;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SortedMap<K, V> {
    /// The keys are strictly ascending.
    pub(super) entries: Vec<(K, V)>,
}

/// The place of a key in a map, whether or not the map has it.
#[derive(Debug)]
pub struct Entry<'a, K, V> {
    entries: &'a mut Vec<(K, V)>,
    key: K,
    /// The position of the existing entry, or else the position at which it belongs.
    position: Result<usize, usize>,
}

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> SortedMap<K, V> {
        SortedMap { entries: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn clear(&mut self) {
        self.entries = Vec::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.entries.iter())
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(self.entries.iter_mut())
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.entries.iter())
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.entries.iter())
    }

    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.entries.iter_mut())
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.entries.into_iter())
    }

    pub fn into_values(self) -> IntoValues<K, V> {
        IntoValues(self.entries.into_iter())
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.entries.remove(0)) }
    }

    pub fn pop_last(&mut self) -> Option<(K, V)> {
        self.entries.pop()
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// Removes the entries that `is_selected` accepts, and returns them in order.
    pub fn extract(&mut self, mut is_selected: impl FnMut(&K, &mut V) -> bool) -> SortedMap<K, V> {
        let mut selected = Vec::new();
        for (key, mut value) in std::mem::take(&mut self.entries) {
            let destination = if is_selected(&key, &mut value) { &mut selected } else { &mut self.entries };
            destination.push((key, value));
        }
        SortedMap { entries: selected }
    }

    /// Compiled once for each type of map, instead of once for each closure.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        self.entries.retain_mut(|(key, value)| keep(key, value));
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(&self.entries[position].1)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        let (key, value) = &self.entries[position];
        Some((key, value))
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(&mut self.entries[position].1)
    }

    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        Iter(self.entries[self.positions(range.start_bound(), range.end_bound())].iter())
    }

    /// Returns the previous value. An existing key is kept.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search_from_end(&key) {
            Ok(position) => Some(std::mem::replace(&mut self.entries[position].1, value)),
            Err(position) => {
                self.entries.insert(position, (key, value));
                None
            }
        }
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        let position = self.search_from_end(&key);
        Entry { entries: &mut self.entries, key, position }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        Some(self.entries.remove(position).1)
    }

    /// Removes and returns the entries from this key on.
    pub fn split_off(&mut self, key: &K) -> SortedMap<K, V> {
        let (Ok(position) | Err(position)) = self.search(key);
        SortedMap { entries: self.entries.split_off(position) }
    }

    /// Moves all entries of `other` into this map. They replace those with the same keys.
    pub fn append(&mut self, other: &mut SortedMap<K, V>) {
        let other = std::mem::take(other);
        if other.len() <= SINGLE_INSERTS_MAX {
            for (key, value) in other.entries {
                self.insert(key, value);
            }
            return;
        }

        let mut entries = std::mem::take(&mut self.entries);
        for entry in other.entries {
            entries.push(entry);
        }
        *self = SortedMap::from_entries(entries);
    }

    /// Of several entries with the same key, the last one is kept.
    pub(super) fn from_entries(mut entries: Vec<(K, V)>) -> SortedMap<K, V> {
        entries.stable_sort_by(|left, right| left.0.cmp(&right.0));

        let mut kept_count = 0;
        for position in 0..entries.len() {
            let is_replaced = position + 1 < entries.len() && entries[position].0 == entries[position + 1].0;
            if !is_replaced {
                entries.swap(kept_count, position);
                kept_count += 1;
            }
        }

        entries.truncate(kept_count);
        SortedMap { entries }
    }

    /// The position of the key, or else the position at which it belongs.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        // `binary_search_by` would compile several more functions for each type of entry.
        let entries = self.entries.as_slice();
        let mut start = 0;
        let mut end = entries.len();
        while start < end {
            let middle = start.midpoint(end);
            match entries[middle].0.borrow().cmp(key) {
                Ordering::Less => start = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => end = middle,
            }
        }
        Err(start)
    }

    /// Like `search`, but faster for a map that is filled in ascending order, as most are.
    fn search_from_end(&self, key: &K) -> Result<usize, usize> {
        match self.entries.as_slice() {
            [.., (last, _)] if last >= key => self.search(key),
            entries => Err(entries.len()),
        }
    }

    fn positions<Q: Ord + ?Sized>(&self, start: Bound<&Q>, end: Bound<&Q>) -> Range<usize>
    where
        K: Borrow<Q>,
    {
        let start = match start {
            Bound::Included(key) => position_before(self.search(key)),
            Bound::Excluded(key) => position_after(self.search(key)),
            Bound::Unbounded => 0,
        };
        let end = match end {
            Bound::Included(key) => position_after(self.search(key)),
            Bound::Excluded(key) => position_before(self.search(key)),
            Bound::Unbounded => self.len(),
        };
        start..end.max(start)
    }
}

fn position_before(found: Result<usize, usize>) -> usize {
    found.unwrap_or_else(|position| position)
}

fn position_after(found: Result<usize, usize>) -> usize {
    found.map_or_else(|position| position, |position| position + 1)
}

impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert(self, value: V) -> &'a mut V {
        match self.position {
            Ok(position) => &mut self.entries[position].1,
            Err(position) => {
                self.entries.insert(position, (self.key, value));
                &mut self.entries[position].1
            }
        }
    }

    pub fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        match self.position {
            Ok(position) => &mut self.entries[position].1,
            Err(_) => self.or_insert(value()),
        }
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub fn and_modify(self, modify: impl FnOnce(&mut V)) -> Entry<'a, K, V> {
        if let Ok(position) = self.position {
            modify(&mut self.entries[position].1);
        }
        self
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> SortedMap<K, V> {
        SortedMap::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

/// The key must exist.
impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the caller has checked that the key exists")
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(items: I) -> SortedMap<K, V> {
        // `Vec::from_iter` would compile several specializations for each iterator.
        let mut entries = Vec::new();
        for entry in items {
            entries.push(entry);
        }
        SortedMap::from_entries(entries)
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> SortedMap<K, V> {
        SortedMap::from_entries(entries.into())
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        self.append(&mut SortedMap::from_iter(entries));
    }
}

impl<'a, K: Ord + Copy, V: Copy> Extend<(&'a K, &'a V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (&'a K, &'a V)>>(&mut self, entries: I) {
        self.extend(entries.into_iter().map(|(key, value)| (*key, *value)));
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter(self.entries.into_iter())
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}

impl<K: Serialize, V: Serialize> Serialize for SortedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len()))?;
        for (key, value) in &self.entries {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for SortedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SortedMap<K, V>, D::Error> {
        deserializer.deserialize_map(MapVisitor(PhantomData))
    }
}

struct MapVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Visitor<'de> for MapVisitor<K, V> {
    type Value = SortedMap<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<SortedMap<K, V>, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = map.next_key()? {
            entries.push((key, map.next_value()?));
        }
        Ok(SortedMap::from_entries(entries))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn bound() -> impl Strategy<Value = Bound<u8>> {
        prop_oneof![(0..90u8).prop_map(Bound::Included), (0..90u8).prop_map(Bound::Excluded), Just(Bound::Unbounded)]
    }

    proptest! {
        #[test]
        fn the_map_behaves_like_a_btree_map(
            initial in vec((0..90u8, any::<u8>()), 0..60),
            changes in vec((0..8u8, 0..90u8, vec((0..90u8, any::<u8>()), 0..80)), 0..8),
            bounds in (bound(), bound()),
        ) {
            let mut map = SortedMap::from_iter(initial.clone());
            let mut model = BTreeMap::from_iter(initial);
            for (operation, key, entries) in changes {
                match operation {
                    0 => prop_assert_eq!(map.insert(key, 1), model.insert(key, 1)),
                    1 => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                    2 => prop_assert_eq!(
                        map.entry(key).and_modify(|value| *value /= 2).or_default(),
                        model.entry(key).and_modify(|value| *value /= 2).or_default()
                    ),
                    3 => prop_assert!(map.split_off(&key).into_iter().eq(model.split_off(&key))),
                    4 => prop_assert!(
                        map.extract(|_, value| *value < key).into_iter().eq(model.extract_if(.., |_, value| *value < key))
                    ),
                    5 => prop_assert_eq!(map.pop_first(), model.pop_first()),
                    _ => {
                        map.extend(entries.clone());
                        model.extend(entries);
                    }
                }
                prop_assert_eq!(map.get_key_value(&key), model.get_key_value(&key));
            }

            prop_assert!(map.iter().rev().eq(model.iter().rev()));
            prop_assert!(map.range(bounds).eq(model.iter().filter(|(key, _)| bounds.contains(*key))));
            prop_assert_eq!(format!("{map:?}"), format!("{model:?}"));
            prop_assert_eq!(serde_json::to_string(&map).unwrap(), serde_json::to_string(&model).unwrap());
        }
    }

    #[test]
    fn json_is_read_like_that_of_a_btree_map() {
        for json in [r#"{"b":1,"a":2,"b":3}"#, "{}", "[]", r#"{"a":true}"#] {
            let map = serde_json::from_str::<SortedMap<String, u8>>(json);
            let model = serde_json::from_str::<BTreeMap<String, u8>>(json);
            assert_eq!(format!("{map:?}"), format!("{model:?}"));
        }
    }
}
