//! Shares the state of a transfer between its concurrent users.

use std::sync::{Arc, Weak};

use orca_model::collections::SortedMap;
use parking_lot::Mutex;

/// A map that shares each value between its users, and drops it with the last one.
#[derive(Debug)]
pub struct WeakMap<T>(Mutex<SortedMap<String, Weak<T>>>);

impl<T> Default for WeakMap<T> {
    fn default() -> WeakMap<T> {
        WeakMap(Mutex::default())
    }
}

impl<T: Default> WeakMap<T> {
    /// The value of a key, which is created if nothing uses it.
    pub fn get(&self, key: &str) -> Arc<T> {
        let mut values = self.0.lock();
        values.retain(|_, value| value.strong_count() > 0);
        let value = values.get(key).and_then(Weak::upgrade).unwrap_or_default();
        values.insert(key.to_owned(), Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::OnceCell;

    use super::*;

    #[test]
    fn a_value_is_shared_only_while_it_is_in_use() {
        let map = WeakMap::<OnceCell<u8>>::default();
        let first = map.get("a");
        first.set(1).unwrap();
        assert_eq!((map.get("a").get(), map.get("b").get()), (Some(&1), None));
        drop(first);
        assert_eq!(map.get("a").get(), None);
    }
}
