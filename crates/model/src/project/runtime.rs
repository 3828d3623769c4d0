//! The parts of a conversion that the deployed specification does not show, so that the next one can recognize an edit.

use serde::{Deserialize, Serialize};

use crate::spec::restart::RestartPolicy;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceRuntime {
    /// The last deploy converted the service as it would a new one, so that a key which the deployed service lacks is
    /// an edit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_converted_as_new: bool,
    /// The service's port is a guess, and decides its readiness.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_guessed_port: bool,
    /// The restart policy of the files, if the service gets it only when its replicas are next replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ignored_restart")]
    pub deferred_restart: Option<RestartPolicy>,
    /// Whether an earlier release ignored `pid: host` in the files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_host_pid: bool,
    /// Whether the files have `volumes_from`, and it is applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherits_volumes: bool,
}
