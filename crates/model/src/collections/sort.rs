//! A stable sort that is compiled once. It sorts the positions of the items, and receives the comparison as a `dyn`
//! function, so a caller compiles only its comparison and a loop of swaps.

use std::cmp::Ordering;

/// Replacements for the `sort` methods of a slice. Equal items keep their order.
pub trait StableSort<T> {
    fn stable_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn stable_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.stable_sort_by(|left, right| key(left).cmp(&key(right)));
    }

    /// Computes the key of each item only once.
    fn stable_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);

    fn stable_sort(&mut self)
    where
        T: Ord,
    {
        self.stable_sort_by(T::cmp);
    }
}

impl<T> StableSort<T> for [T] {
    fn stable_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = sorting_swaps(self.len(), &mut |left, right| compare(&self[left], &self[right]));
        for (left, right) in swaps {
            self.swap(left, right);
        }
    }

    fn stable_sort_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        for (left, right) in sorting_swaps(keys.len(), &mut |left, right| keys[left].cmp(&keys[right])) {
            self.swap(left, right);
        }
    }
}

/// The pairs of positions to exchange, in this order, to sort `count` items.
fn sorting_swaps(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    if (1..count).all(|position| compare(position - 1, position).is_le()) {
        return Vec::new();
    }

    // For each position, where the item that belongs there is now.
    let mut sources: Vec<usize> = (0..count).collect();
    #[expect(clippy::disallowed_methods, reason = "this is the one copy of the standard sort")]
    sources.sort_by(|left, right| compare(*left, *right));

    // The moves form cycles. Each swap fills one position, and passes the cycle's first item on to the next.
    let mut swaps = Vec::with_capacity(count);
    for start in 0..count {
        let mut position = start;
        loop {
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swaps.push((position, source));
            position = source;
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_order_is_that_of_the_standard_stable_sort(keys in proptest::collection::vec(0..12u8, 0..70)) {
            let mut items: Vec<(usize, u8)> = keys.into_iter().enumerate().collect();
            let mut cached = items.clone();
            let mut expected = items.clone();

            items.stable_sort_by_key(|(_, key)| *key);
            cached.stable_sort_by_cached_key(|(_, key)| *key);
            expected.sort_by_key(|(_, key)| *key);
            prop_assert_eq!(&items, &expected);
            prop_assert_eq!(&cached, &expected);
        }
    }
}
