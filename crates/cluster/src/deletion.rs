//! Selects the copies of a volume that `orca volume rm` and the HTTP API delete.

use orca_model::volume::VolumeStatus;
use orca_model::volume::command::Deletion;
use orca_model::volume::status::{ListedCopy, ListedVolume};

/// The part of a volume that a user asks to delete.
#[derive(Debug, Clone, Copy)]
pub enum DeletionScope<'a> {
    Volume,
    /// The retained copies, optionally only those on one node or of one generation.
    Retained {
        node: Option<&'a str>,
        generation: Option<u32>,
    },
    /// The current, retained or unrecorded copy with this ID.
    Copy(&'a str),
}

/// The copies that a [`DeletionScope`] covers.
#[derive(Debug)]
pub struct SelectedCopies<'a> {
    volume: &'a ListedVolume,
    /// The status of the current copy, if that is selected.
    pub current: Option<VolumeStatus>,
    pub retained: Vec<&'a ListedCopy>,
}

impl<'a> SelectedCopies<'a> {
    /// Returns `None` if the scope covers no copy.
    pub fn new(volume: &'a ListedVolume, scope: DeletionScope<'_>) -> Option<SelectedCopies<'a>> {
        let all = volume.retained.iter();
        let (current, retained): (Option<VolumeStatus>, Vec<&ListedCopy>) = match (scope, volume.status) {
            (DeletionScope::Retained { node, generation }, _) => (
                None,
                all.filter(|copy| {
                    node.is_none_or(|node| is_on_node(volume, copy, node))
                        && generation.is_none_or(|generation| generation == copy.generation)
                })
                .collect(),
            ),
            (DeletionScope::Copy(id), status) => {
                let stored = volume.find_copy(id)?;
                let is_current = status != VolumeStatus::Absent && *stored == volume.stored;
                let copies = all.chain(&volume.unrecorded).filter(|copy| copy.stored == *stored);
                (is_current.then_some(status), copies.collect())
            }
            (DeletionScope::Volume, VolumeStatus::New | VolumeStatus::Ready) => (Some(volume.status), all.collect()),
            // The retained copies of a missing volume may be all that is left of its data.
            (DeletionScope::Volume, VolumeStatus::Missing | VolumeStatus::Lost) => (Some(volume.status), Vec::new()),
            (DeletionScope::Volume, VolumeStatus::Deleting | VolumeStatus::Absent) => (None, all.collect()),
        };

        (current.is_some() || !retained.is_empty()).then_some(SelectedCopies { volume, current, retained })
    }

    /// The command, which is refused if the volume has changed since it was listed.
    pub fn deletion(&self) -> Deletion {
        Deletion {
            volume: self.volume.name.clone(),
            id: self.volume.id,
            generation: self.volume.generation,
            current: self.current,
            copies: self.retained.iter().map(|copy| (copy.stored.node_id, copy.stored.location.clone())).collect(),
        }
    }
}

/// A name refers to a removed node only if no member of that name has a retained copy.
fn is_on_node(volume: &ListedVolume, copy: &ListedCopy, node: &str) -> bool {
    if !copy.stored.node_removed {
        return copy.stored.node == node;
    }

    let names_member = volume.retained.iter().any(|other| !other.stored.node_removed && other.stored.node == node);
    !names_member && (copy.stored.node == node || copy.stored.node_id.to_string() == node)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn retained_copy(node: &str, generation: u32) -> serde_json::Value {
        json!({
            "node": node, "node_id": 1, "node_removed": false, "location": { "docker": "old" },
            "status": "superseded", "generation": generation, "deleting": false
        })
    }

    /// Whether the current copy is selected, and the generations of the selected retained ones.
    fn select(status: &str, scope: DeletionScope<'_>) -> Option<(bool, Vec<u32>)> {
        let volume = json!({
            "name": "shop/data", "id": 1, "kind": "named", "node": "a", "node_id": 1, "node_removed": false,
            "location": { "docker": "new" }, "status": status, "generation": 3, "services": [], "created": 1,
            "retained": [retained_copy("a", 1), retained_copy("b", 2)]
        });

        let volume: ListedVolume = serde_json::from_value(volume).unwrap();
        let selected = SelectedCopies::new(&volume, scope)?;
        Some((selected.current.is_some(), selected.retained.iter().map(|copy| copy.generation).collect()))
    }

    fn select_retained(node: Option<&str>, generation: Option<u32>) -> Option<(bool, Vec<u32>)> {
        select("lost", DeletionScope::Retained { node, generation })
    }

    #[test]
    fn the_retained_copies_of_a_lost_volume_are_deleted_only_on_request() {
        assert_eq!(select("ready", DeletionScope::Volume), Some((true, vec![1, 2])));
        assert_eq!(select("absent", DeletionScope::Volume), Some((false, vec![1, 2])));
        assert_eq!(select("lost", DeletionScope::Volume), Some((true, vec![])));
        assert_eq!(select_retained(None, None), Some((false, vec![1, 2])));
        assert_eq!(select_retained(Some("b"), None), Some((false, vec![2])));
        assert_eq!(select_retained(Some("b"), Some(1)), None);
    }
}
