//! The settings of a deployed service that earlier releases did not convert. They stay without effect until the user edits
//! them, so that an upgrade restarts nothing.

use serde::{Deserialize, Serialize};

use crate::spec::restart::RestartPolicy;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceRuntime {
    /// The last deploy converted the service as it would a new one, so that a key which the deployed service lacks is
    /// an edit. From cluster version 5.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_converted_as_new: bool,
    /// The service's port is a guess, and decides its readiness. From cluster version 5.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_guessed_port: bool,
    /// The restart policy of the files, if the service gets it only when its replicas are next replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ignored_restart")]
    pub deferred_restart: Option<RestartPolicy>,
    /// Whether the files have `pid: host`, and it is not applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_host_pid: bool,
    /// Whether the files have `volumes_from`, and it is applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherits_volumes: bool,
}
