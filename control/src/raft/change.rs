//! A proposal in openraft's log: the entry, and the JSON that its proposer wrote.
//!
//! A server stores and forwards that JSON unchanged. If it encoded the entry again, it would drop the fields that it does
//! not know, and its log would differ from the leader's even after it has been upgraded.

use std::fmt;
use std::sync::Arc;

use orca_model::command::Entry;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::value::{RawValue, to_raw_value};

#[derive(Debug, Clone)]
pub struct Change {
    entry: Entry,
    json: Arc<RawValue>,
}

impl Change {
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    pub fn into_entry(self) -> Entry {
        self.entry
    }

    /// The length of its stored form.
    pub fn bytes(&self) -> usize {
        self.json.get().len()
    }
}

impl From<Entry> for Change {
    fn from(entry: Entry) -> Change {
        let json = to_raw_value(&entry).expect("our types have string keys and no fallible serialisers").into();
        Change { entry, json }
    }
}

impl PartialEq for Change {
    fn eq(&self, other: &Change) -> bool {
        self.json.get() == other.json.get()
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("change")
    }
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        RawValue::serialize(&self.json, serializer)
    }
}

impl<'de> Deserialize<'de> for Change {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Change, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        // `from_str` would compile the deserializers of all commands again for its own reader.
        let entry = serde_json::from_slice(json.get().as_bytes()).map_err(de::Error::custom)?;
        Ok(Change { entry, json: json.into() })
    }
}
