//! The result of `orca outdated`.

use serde::{Deserialize, Serialize};

use crate::id::ServiceName;

/// A service's image, compared with the one that its tag has in the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageStatus {
    pub service: ServiceName,
    pub image: String,
    pub state: ImageState,
    /// The digest that the service runs.
    pub running: Option<String>,
    /// The digest that the tag has now.
    pub available: Option<String>,
    /// For an outdated image, what happens next. For an unknown one, the error.
    pub detail: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageState {
    Current,
    Outdated,
    /// The name contains a digest.
    Pinned,
    /// The image was built or pushed, and has no registry.
    Local,
    /// The service has not pulled its image yet.
    Unresolved,
    /// The registry could not be queried.
    Unknown,
}
