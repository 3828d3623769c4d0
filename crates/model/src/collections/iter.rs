//! The iterators of [`SortedMap`](super::SortedMap) and [`SortedSet`](super::SortedSet).
//!
//! Each is a struct, because `Iterator::map` would compile a closure and several adapters for each type of entry.

use std::{slice, vec};

/// Declares an iterator that wraps an iterator over entries, and yields a part of each.
macro_rules! entry_iterator {
    ($name:ident<$($lifetime:lifetime)?>($entries:ty) -> $item:ty, |$entry:pat_param| $part:expr) => {
        #[derive(Debug)]
        pub struct $name<$($lifetime,)? K, V>(pub(super) $entries);

        impl<$($lifetime,)? K, V> Iterator for $name<$($lifetime,)? K, V> {
            type Item = $item;

            #[inline]
            fn next(&mut self) -> Option<$item> {
                match self.0.next() {
                    Some($entry) => Some($part),
                    None => None,
                }
            }

            #[inline]
            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.size_hint()
            }

            fn last(mut self) -> Option<$item> {
                self.next_back()
            }
        }

        impl<$($lifetime,)? K, V> DoubleEndedIterator for $name<$($lifetime,)? K, V> {
            #[inline]
            fn next_back(&mut self) -> Option<$item> {
                match self.0.next_back() {
                    Some($entry) => Some($part),
                    None => None,
                }
            }
        }

        impl<$($lifetime,)? K, V> ExactSizeIterator for $name<$($lifetime,)? K, V> {}
    };
}

entry_iterator!(Iter<'a>(slice::Iter<'a, (K, V)>) -> (&'a K, &'a V), |(key, value)| (key, value));
entry_iterator!(Keys<'a>(slice::Iter<'a, (K, V)>) -> &'a K, |(key, _)| key);
entry_iterator!(Values<'a>(slice::Iter<'a, (K, V)>) -> &'a V, |(_, value)| value);
entry_iterator!(IterMut<'a>(slice::IterMut<'a, (K, V)>) -> (&'a K, &'a mut V), |(key, value)| (key, value));
entry_iterator!(ValuesMut<'a>(slice::IterMut<'a, (K, V)>) -> &'a mut V, |(_, value)| value);
entry_iterator!(IntoIter<>(vec::IntoIter<(K, V)>) -> (K, V), |entry| entry);
entry_iterator!(IntoKeys<>(vec::IntoIter<(K, V)>) -> K, |(key, _)| key);
entry_iterator!(IntoValues<>(vec::IntoIter<(K, V)>) -> V, |(_, value)| value);

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Iter(self.0.clone())
    }
}

impl<K, V> Clone for Keys<'_, K, V> {
    fn clone(&self) -> Self {
        Keys(self.0.clone())
    }
}

impl<K, V> Clone for Values<'_, K, V> {
    fn clone(&self) -> Self {
        Values(self.0.clone())
    }
}
