//! The test of the password with which Orca would log in to a new container of a database.
//!
//! If only one of a role's password and its secret has changed, Orca's open sessions keep working, but a new standby
//! would reject Orca. The primary's node therefore tries the current values, and a rollout waits for the result.

use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::Revision;
use crate::secret::SecretName;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PasswordReport {
    /// The last test that has finished.
    pub test: Option<PasswordTest>,
    pub is_rejected: bool,
}

/// Identifies a test. The node repeats it in its report, so that the leader can recognize an outdated result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTest {
    /// Gives each rollout a test of its own, because the role's password may have changed a moment before it.
    pub template: Revision,
    pub secret_versions: SortedMap<SecretName, u32>,
}
