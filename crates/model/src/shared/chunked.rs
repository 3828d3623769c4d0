//! An ordered map whose copies share their entries. The entries are kept in sorted chunks. A change copies the list of
//! chunks, one chunk and one value; the other values are only referenced again.
//!
//! The division into chunks depends on the order of the changes, so it differs between servers. It is not stored, and
//! must not affect the result of a command.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::iter::Map;
use std::ops::{Bound, Index, RangeBounds};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::SortedMap;

/// The maximum number of entries in a chunk. It is near the square root of the largest maps, which makes the list of
/// chunks and one chunk equally cheap to copy.
const CHUNK_MAX: usize = 64;

pub struct ChunkedMap<K, V> {
    /// No chunk is empty.
    chunks: Arc<Vec<Chunk<K, V>>>,
    len: usize,
}

pub type Entry<K, V> = (K, Arc<V>);
type Chunk<K, V> = Arc<Vec<Entry<K, V>>>;
/// The index of a chunk, and an index in it. The position after the last entry is the start of the next chunk.
type Position = (usize, usize);

/// An iterator over the entries, with the values as the copies share them.
#[derive(Debug)]
pub struct Entries<'a, K, V> {
    chunks: &'a [Chunk<K, V>],
    start: Position,
    end: Position,
}

pub type Iter<'a, K, V> = Map<Entries<'a, K, V>, fn(&'a Entry<K, V>) -> (&'a K, &'a V)>;
pub type Keys<'a, K, V> = Map<Entries<'a, K, V>, fn(&'a Entry<K, V>) -> &'a K>;
pub type Values<'a, K, V> = Map<Entries<'a, K, V>, fn(&'a Entry<K, V>) -> &'a V>;

impl<K, V> ChunkedMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether one is an unchanged copy of the other.
    pub fn is_shared_with(&self, other: &ChunkedMap<K, V>) -> bool {
        Arc::ptr_eq(&self.chunks, &other.chunks)
    }

    pub fn entries(&self) -> Entries<'_, K, V> {
        Entries { chunks: &self.chunks, start: (0, 0), end: (self.chunks.len(), 0) }
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        self.entries().map(|(key, value)| (key, &**value))
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        self.entries().map(|(key, _)| key)
    }

    pub fn values(&self) -> Values<'_, K, V> {
        self.entries().map(|(_, value)| &**value)
    }
}

impl<K: Ord, V> ChunkedMap<K, V> {
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.shared(key).map(|value| &**value)
    }

    /// The value as the copies share it. If two maps have the same pointer, the value is unchanged.
    pub fn shared<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&Arc<V>>
    where
        K: Borrow<Q>,
    {
        self.find(key).map(|(chunk, index)| &self.chunks[chunk][index].1)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (chunk, index) = self.find(key)?;
        let (key, value) = &self.chunks[chunk][index];
        Some((key, &**value))
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_some()
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        self.entries_in(range).map(|(key, value)| (key, &**value))
    }

    pub fn entries_in(&self, range: impl RangeBounds<K>) -> Entries<'_, K, V> {
        let start = match range.start_bound() {
            Bound::Included(start) => self.partition_point(|key| key < start),
            Bound::Excluded(start) => self.partition_point(|key| key <= start),
            Bound::Unbounded => (0, 0),
        };
        let end = match range.end_bound() {
            Bound::Included(end) => self.partition_point(|key| key <= end),
            Bound::Excluded(end) => self.partition_point(|key| key < end),
            Bound::Unbounded => (self.chunks.len(), 0),
        };
        Entries { chunks: &self.chunks, start, end }
    }

    /// The first key for which `is_before` is false. It must be false for all later keys too.
    pub fn first_key_not(&self, is_before: impl Fn(&K) -> bool) -> Option<&K> {
        let (chunk, index) = self.partition_point(is_before);
        Some(&self.chunks.get(chunk)?[index].0)
    }

    /// Whether both maps have the same keys. It is fast if one is a copy of the other in which only values changed.
    pub fn has_keys_of(&self, other: &ChunkedMap<K, V>) -> bool {
        let mut chunk_pairs = self.chunks.iter().zip(other.chunks.iter());
        self.len == other.len
            && (chunk_pairs.all(|(left, right)| have_same_keys(left, right)) || self.keys().eq(other.keys()))
    }

    /// The keys that only one map has or whose values are not shared, in order. Shared chunks are not scanned.
    pub fn unshared_keys<'a>(&'a self, other: &'a ChunkedMap<K, V>) -> Vec<&'a K> {
        let mut keys = Vec::new();
        let mut left = self.entries();
        let mut right = other.entries();

        loop {
            left.skip_shared_chunks(&mut right);
            let (Some(own), Some(others)) = (left.clone().next(), right.clone().next()) else {
                keys.extend(left.chain(right).map(|(key, _)| key));
                return keys;
            };

            let order = own.0.cmp(&others.0);
            if order.is_le() {
                left.next();
            }
            if order.is_ge() {
                right.next();
            }
            match order {
                Ordering::Equal if Arc::ptr_eq(&own.1, &others.1) => {}
                Ordering::Equal | Ordering::Less => keys.push(&own.0),
                Ordering::Greater => keys.push(&others.0),
            }
        }
    }

    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Option<Position>
    where
        K: Borrow<Q>,
    {
        let (chunk, index) = self.partition_point(|other| other.borrow() < key);
        (self.chunks.get(chunk)?[index].0.borrow() == key).then_some((chunk, index))
    }

    /// The position of the first key for which `is_before` is false.
    fn partition_point(&self, is_before: impl Fn(&K) -> bool) -> Position {
        let chunk = self.chunks.partition_point(|chunk| chunk.last().is_some_and(|(key, _)| is_before(key)));
        (chunk, self.chunks.get(chunk).map_or(0, |chunk| chunk.partition_point(|(key, _)| is_before(key))))
    }
}

impl<K: Ord + Clone, V: Clone> ChunkedMap<K, V> {
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (chunk, index) = self.find(key)?;
        let chunk = Arc::make_mut(&mut Arc::make_mut(&mut self.chunks)[chunk]);
        Some(Arc::make_mut(&mut chunk[index].1))
    }

    pub fn get_or_insert_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        self.get_mut(&key).expect("the entry exists or was just inserted")
    }

    /// Copies every shared value that it yields.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let entries = Arc::make_mut(&mut self.chunks).iter_mut().flat_map(|chunk| Arc::make_mut(chunk).iter_mut());
        entries.map(|(_, value)| Arc::make_mut(value))
    }

    /// Inserts an entry, or replaces the value of an existing key.
    pub fn insert(&mut self, key: K, value: V) {
        self.insert_shared(key, Arc::new(value));
    }

    pub fn insert_shared(&mut self, key: K, value: Arc<V>) {
        let (chunk_index, index) = self.partition_point(|other| *other < key);
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunk_index == chunks.len() {
            // Most keys are ascending numbers. Appending without a split keeps their chunks full.
            match chunks.last_mut().filter(|last| last.len() < CHUNK_MAX) {
                Some(last) => Arc::make_mut(last).push((key, value)),
                None => chunks.push(Arc::new(vec![(key, value)])),
            }
            self.len += 1;
            return;
        }

        let chunk = Arc::make_mut(&mut chunks[chunk_index]);
        if chunk[index].0 == key {
            chunk[index].1 = value;
            return;
        }

        chunk.insert(index, (key, value));
        self.len += 1;
        if chunk.len() > CHUNK_MAX {
            let upper = chunk.split_off(CHUNK_MAX / 2);
            chunks.insert(chunk_index + 1, Arc::new(upper));
        }
    }

    pub fn remove(&mut self, key: &K) -> Option<Arc<V>> {
        let (chunk_index, index) = self.find(key)?;
        let chunks = Arc::make_mut(&mut self.chunks);
        let (_, value) = Arc::make_mut(&mut chunks[chunk_index]).remove(index);
        self.len -= 1;

        if chunks[chunk_index].is_empty() {
            chunks.remove(chunk_index);
        } else {
            merge_if_small(chunks, chunk_index + 1);
        }
        merge_if_small(chunks, chunk_index);
        Some(value)
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let removed: Vec<K> =
            self.iter().filter(|&(key, value)| !keep(key, value)).map(|(key, _)| key.clone()).collect();
        for key in &removed {
            self.remove(key);
        }
    }
}

fn have_same_keys<K: PartialEq, V>(left: &Chunk<K, V>, right: &Chunk<K, V>) -> bool {
    Arc::ptr_eq(left, right) || left.iter().map(|(key, _)| key).eq(right.iter().map(|(key, _)| key))
}

/// Appends a chunk to the previous one if both are small. Otherwise, long-lived entries would each end up in their own.
fn merge_if_small<K: Clone, V>(chunks: &mut Vec<Chunk<K, V>>, chunk_index: usize) {
    if chunk_index > 0
        && chunk_index < chunks.len()
        && chunks[chunk_index - 1].len() + chunks[chunk_index].len() <= CHUNK_MAX / 2
    {
        let merged = chunks.remove(chunk_index);
        Arc::make_mut(&mut chunks[chunk_index - 1]).extend(merged.iter().cloned());
    }
}

impl<K, V> Entries<'_, K, V> {
    /// Advances both iterators while they are at the start of the same chunk. Both must end at the end of their maps.
    fn skip_shared_chunks(&mut self, other: &mut Self) {
        while let ((own_index, 0), (other_index, 0)) = (self.start, other.start)
            && let (Some(own), Some(others)) = (self.chunks.get(own_index), other.chunks.get(other_index))
            && Arc::ptr_eq(own, others)
        {
            self.start.0 += 1;
            other.start.0 += 1;
        }
    }
}

impl<'a, K, V> Iterator for Entries<'a, K, V> {
    type Item = &'a Entry<K, V>;

    #[inline]
    fn next(&mut self) -> Option<&'a Entry<K, V>> {
        let (chunk_index, index) = self.start;
        if chunk_index > self.end.0 || (chunk_index == self.end.0 && index >= self.end.1) {
            return None;
        }
        let chunk: &'a [Entry<K, V>] = &self.chunks[chunk_index];
        self.start = if index + 1 < chunk.len() { (chunk_index, index + 1) } else { (chunk_index + 1, 0) };
        Some(&chunk[index])
    }
}

impl<'a, K, V> DoubleEndedIterator for Entries<'a, K, V> {
    #[inline]
    fn next_back(&mut self) -> Option<&'a Entry<K, V>> {
        let (chunk_index, index) = self.end;
        if chunk_index < self.start.0 || (chunk_index == self.start.0 && index <= self.start.1) {
            return None;
        }
        self.end = if index > 0 {
            (chunk_index, index - 1)
        } else {
            (chunk_index - 1, self.chunks[chunk_index - 1].len() - 1)
        };
        let chunk: &'a [Entry<K, V>] = &self.chunks[self.end.0];
        Some(&chunk[self.end.1])
    }
}

impl<K, V> Clone for Entries<'_, K, V> {
    fn clone(&self) -> Self {
        Entries { chunks: self.chunks, start: self.start, end: self.end }
    }
}

impl<K, V> Clone for ChunkedMap<K, V> {
    fn clone(&self) -> ChunkedMap<K, V> {
        ChunkedMap { chunks: Arc::clone(&self.chunks), len: self.len }
    }
}

impl<K, V> Default for ChunkedMap<K, V> {
    fn default() -> ChunkedMap<K, V> {
        ChunkedMap { chunks: Arc::default(), len: 0 }
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for ChunkedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for ChunkedMap<K, V> {
    fn eq(&self, other: &ChunkedMap<K, V>) -> bool {
        let is_equal = |(left, right): (&Entry<K, V>, &Entry<K, V>)| {
            left.0 == right.0 && (Arc::ptr_eq(&left.1, &right.1) || left.1 == right.1)
        };
        self.is_shared_with(other) || self.len == other.len && self.entries().zip(other.entries()).all(is_equal)
    }
}

impl<K: Eq, V: Eq> Eq for ChunkedMap<K, V> {}

/// The key must exist.
impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for ChunkedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the caller has checked that the key exists")
    }
}

impl<'a, K, V> IntoIterator for &'a ChunkedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for ChunkedMap<K, V> {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(entries: T) -> ChunkedMap<K, V> {
        let mut map = ChunkedMap::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord + Clone, V: Clone, const N: usize> From<[(K, V); N]> for ChunkedMap<K, V> {
    fn from(entries: [(K, V); N]) -> ChunkedMap<K, V> {
        entries.into_iter().collect()
    }
}

impl<K: Serialize, V: Serialize> Serialize for ChunkedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, K: Deserialize<'de> + Ord + Clone, V: Deserialize<'de> + Clone> Deserialize<'de> for ChunkedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ChunkedMap<K, V>, D::Error> {
        Ok(SortedMap::<K, V>::deserialize(deserializer)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;
    use crate::collections::SortedSet;
    use crate::shared::changed_keys;

    fn numbers(count: u32) -> ChunkedMap<u32, u32> {
        (0..count).map(|key| (key, 0)).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn the_map_behaves_like_a_btree_map_and_leaves_copies_unchanged(
            changes in proptest::collection::vec((0..400u32, 1..90u32, 0..4u8), 0..30),
            bounds in (0..500u32, 0..200u32),
        ) {
            let mut map = ChunkedMap::<u32, u32>::default();
            let mut model = SortedMap::<u32, u32>::new();
            for (first, count, operation) in changes {
                let copy = map.clone();
                let model_before = model.clone();
                for key in first..first + count {
                    if operation < 2 {
                        map.insert(key, count);
                        model.insert(key, count);
                    } else if operation == 2 {
                        prop_assert_eq!(map.remove(&key).map(|value| *value), model.remove(&key));
                    } else {
                        for value in map.get_mut(&key).into_iter().chain(model.get_mut(&key)) {
                            *value += 1;
                        }
                    }
                }

                prop_assert!(map.iter().eq(&model) && map.len() == model.len());
                prop_assert!(copy.iter().rev().eq(model_before.iter().rev()));
                prop_assert_eq!(map.has_keys_of(&copy), model.keys().eq(model_before.keys()));
                prop_assert_eq!(map == copy, model == model_before);

                let keys: SortedSet<&u32> = model.keys().chain(model_before.keys()).collect();
                let changed = keys.iter().copied().filter(|key| model.get(*key) != model_before.get(*key));
                prop_assert_eq!(changed_keys(&model_before, &model), changed.collect::<Vec<_>>());

                let unshared = keys.iter().copied().filter(|key| {
                    map.shared(key).map(Arc::as_ptr) != copy.shared(key).map(Arc::as_ptr)
                });
                prop_assert_eq!(copy.unshared_keys(&map), unshared.collect::<Vec<_>>());
            }

            let start = bounds.0;
            let end = bounds.0 + bounds.1;
            prop_assert_eq!(map.get(&start), model.get(&start));
            prop_assert_eq!(map.first_key_not(|key| *key < start), model.keys().find(|key| **key >= start));
            prop_assert!(map.range(start..end).eq(model.range(start..end)));
            prop_assert!(map.range(..=end).rev().eq(model.range(..=end).rev()));
            let after = (Bound::Excluded(start), Bound::Unbounded);
            prop_assert!(map.range(after).eq(model.range(after)));

            let stored = serde_json::to_string(&map).unwrap();
            prop_assert_eq!(&stored, &serde_json::to_string(&model).unwrap());
            let restored: ChunkedMap<u32, u32> = serde_json::from_str(&stored).unwrap();
            prop_assert!(restored == map && restored.has_keys_of(&map));
        }
    }

    #[test]
    fn a_change_copies_one_chunk_and_one_value() {
        let original = numbers(2_000);
        let mut copy = original.clone();
        *copy.get_mut(&1_000).unwrap() = 1;
        let chunks = original.chunks.iter().zip(copy.chunks.iter()).filter(|(old, new)| !Arc::ptr_eq(old, new));
        let values = original.entries().zip(copy.entries()).filter(|(old, new)| !Arc::ptr_eq(&old.1, &new.1));
        assert_eq!((chunks.count(), values.count()), (1, 1));
    }

    #[test]
    fn sparse_chunks_are_merged() {
        let mut map = numbers(6_400);
        map.retain(|key, _| key.is_multiple_of(64));
        assert_eq!(map.len(), 100);
        assert!(map.chunks.len() <= 7, "{}", map.chunks.len());
    }
}
