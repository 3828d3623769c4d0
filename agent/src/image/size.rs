//! Adds up the sizes of the engine's images. The size that the engine lists for an image includes the layers that it shares.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use orca_model::collections::SortedMap;
use orca_model::report::replica::Cause;
use orca_transfer::docker::RESPONSE_TIMEOUT;

use super::Images;

impl Images<'_> {
    /// The size of all images except those with these IDs. Images that begin with the same steps share their layers.
    pub async fn stored_bytes(self, except: &[String]) -> Result<u64, Cause> {
        let images = self.list_images().await?;
        let mut known = self.state.steps.lock().clone();
        let mut current = SortedMap::new();
        for image in images {
            let steps = match known.remove(&image.id) {
                Some(steps) => Some(steps),
                None => self.read_steps(&image.id).await,
            };
            current.extend(steps.map(|steps| (image.id, steps)));
        }

        let counted = current.iter().filter(|(id, _)| !except.contains(id)).flat_map(|(_, steps)| steps);
        let bytes = counted.copied().collect::<SortedMap<u64, u64>>().values().sum();
        *self.state.steps.lock() = current;
        Ok(bytes)
    }

    /// `None` if the image has just been removed.
    async fn read_steps(self, id: &str) -> Option<Vec<(u64, u64)>> {
        let history = self.docker.api().get_json(&format!("/images/{id}/history"), RESPONSE_TIMEOUT).await.ok()?;
        let mut hasher = DefaultHasher::new();
        let steps = history.as_array()?.iter().rev().map(|step| {
            let bytes = step["Size"].as_u64().unwrap_or_default();
            (step["Created"].as_i64(), step["CreatedBy"].as_str(), bytes).hash(&mut hasher);
            (hasher.finish(), bytes)
        });
        Some(steps.collect())
    }
}
