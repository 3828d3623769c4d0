//! Builds the [`Refused`] errors that clients receive. The [`Reason`] determines the CLI's exit code, and the hint names
//! the next step.

use std::io;

use orca_cluster::apply::put::{allowance_hint, conflicts_of};
use orca_model::command::Refusal;
use orca_model::id::ServiceName;
use orca_model::state::preview::PreviewError;
use orca_model::volume::command::VolumeRefusal;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Refused};
use tracing::warn;

use crate::auth;
use crate::raft::Fatal;
use crate::store::blob::BlobError;

pub fn invalid_request(message: String, hint: Option<&str>) -> Refused {
    new_refusal(Reason::Invalid, message, hint)
}

pub fn not_found(message: String, hint: Option<&str>) -> Refused {
    new_refusal(Reason::NotFound, message, hint)
}

pub fn conflict(message: String, hint: &str) -> Refused {
    new_refusal(Reason::Conflict, message, Some(hint))
}

pub fn operation_failed(message: String) -> Refused {
    new_refusal(Reason::Failed, message, None)
}

pub fn new_refusal(reason: Reason, message: String, hint: Option<&str>) -> Refused {
    Refused { reason, message, hint: hint.map(str::to_owned), conflicts: Vec::new() }
}

/// The control plane failed during the request. The message names the cause; the change may still be in the log.
pub fn control_plane_stopped(fatal: &Fatal) -> Refused {
    let hint = "the request was not acknowledged: when the server has recovered, check with `orca status` before \
                you repeat it";
    new_refusal(Reason::Failed, format!("the control plane has stopped: {fatal}"), Some(hint))
}

pub fn no_quorum(message: String) -> Refused {
    new_refusal(Reason::NoQuorum, message, Some("`orca doctor` shows which control nodes are reachable"))
}

pub fn unauthenticated(error: auth::Unauthenticated) -> Refused {
    let hint = "ask an administrator for a token (`orca token create`)";
    new_refusal(Reason::Unauthorised, error.to_string(), Some(hint))
}

pub fn no_service(name: &ServiceName) -> Refused {
    refusal_to_error(Refusal::NoService(name.clone()))
}

/// Converts an error of the module store.
pub fn blob_refusal(error: BlobError) -> Refused {
    match error {
        BlobError::InvalidDigest(_)
        | BlobError::TooLarge(_)
        | BlobError::Truncated { .. }
        | BlobError::DigestMismatch { .. } => invalid_request(error.to_string(), None),
        BlobError::Full(_) => new_refusal(Reason::Conflict, error.to_string(), None),
        BlobError::Write { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
            let message = "no space left on the control node's disk; the module was not saved".to_owned();
            new_refusal(Reason::Failed, message, Some("free some space there, and deploy again"))
        }
        BlobError::Write { .. } | BlobError::Read { .. } => {
            let error = error_chain(&error);
            warn!(error, "the module store failed");
            operation_failed(error)
        }
    }
}

/// Converts a state refusal to the form that the CLI needs for its exit code. Most messages already name the next step.
pub fn refusal_to_error(refusal: Refusal) -> Refused {
    let allow_hint;
    let (reason, hint) = match &refusal {
        Refusal::HostForbidden { required_access, .. } => {
            allow_hint = allowance_hint(required_access);
            (Reason::Unauthorised, Some(allow_hint.as_str()))
        }
        // If any refusal requires an administrator, that determines the reason, regardless of the others.
        Refusal::Several(refusals)
            if refusals.iter().any(|refusal| matches!(refusal, Refusal::HostForbidden { .. })) =>
        {
            (Reason::Unauthorised, None)
        }
        Refusal::NoService(_) => (Reason::NotFound, Some("`orca status` lists all services")),
        Refusal::NoRevision { .. } => (Reason::NotFound, None),
        Refusal::NoSecret(_) => (Reason::NotFound, Some("`orca secrets list` lists all secrets")),
        Refusal::NoToken(_) => (Reason::NotFound, Some("`orca token list` lists all tokens")),
        Refusal::NoWebhook(_) => (Reason::NotFound, Some("`orca webhooks list` lists all webhooks")),
        // A service's webhook has the same name as the service.
        Refusal::WebhookTaken(name) if name.contains('/') => {
            let hint = "a service can have only one webhook; for another repository or branch, run `orca \
                        redeploy` in its pipeline";
            (Reason::Conflict, Some(hint))
        }
        Refusal::WebhookTaken(_) => {
            (Reason::Conflict, Some("or give the new webhook another name: orca webhooks add REPO NAME --infra"))
        }
        Refusal::TooManyWebhooks => (Reason::Conflict, None),
        Refusal::Volume(VolumeRefusal::NoVolume(_)) => (Reason::NotFound, None),
        Refusal::Volume(_) => (Reason::Conflict, None),
        Refusal::NoNode(_) => (Reason::NotFound, Some("`orca nodes` lists all nodes")),
        Refusal::NodeNameTaken { .. }
        | Refusal::JoinTokenUsed { .. }
        | Refusal::JoinTokenExpired
        | Refusal::LastServer(_) => (Reason::Conflict, None),
        Refusal::Preview(PreviewError::Absent(_) | PreviewError::NoProject(_) | PreviewError::NoService(_)) => {
            (Reason::NotFound, None)
        }
        Refusal::Preview(
            PreviewError::Taken(_)
            | PreviewError::TooMany { .. }
            | PreviewError::NameInUse { .. }
            | PreviewError::IsPreview { .. },
        ) => (Reason::Conflict, None),
        Refusal::Preview(_) => (Reason::Invalid, None),
        Refusal::NoEarlierRevision(_) => (Reason::Conflict, Some("`orca history` shows its revisions")),
        Refusal::StalePlan { .. } => (Reason::Conflict, Some("plan again")),
        Refusal::NothingToPromote(_) => (Reason::Conflict, Some("`orca status` shows its current state")),
        Refusal::RolloutInProgress { .. }
        | Refusal::Removing(_)
        | Refusal::SecretVersionConflict { .. }
        | Refusal::SecretInUse { .. }
        | Refusal::DataKeyTaken(_)
        | Refusal::NoOrder { .. }
        | Refusal::AlreadyBootstrapped
        | Refusal::LastAdmin => (Reason::Conflict, None),
        Refusal::RouteTaken { .. }
        | Refusal::PortTaken { .. }
        | Refusal::SecretsMissing { .. }
        | Refusal::CannotScale { .. }
        | Refusal::CannotRun { .. }
        | Refusal::Several(_)
        | Refusal::LimitExceeded(_) => (Reason::Invalid, None),
        Refusal::HostReservedForApi { .. } | Refusal::ClaimRefused(_) => (Reason::Invalid, None),
        Refusal::HostTaken { .. } => {
            (Reason::Invalid, Some("or deploy it with a token that is not limited to a project"))
        }
        Refusal::Domain(_) => (Reason::Conflict, None),
        Refusal::TooLong { .. } | Refusal::NoCertificate { .. } => (Reason::Invalid, None),
        Refusal::NoDependency { .. } => (Reason::Invalid, Some("add it to the project, or correct `depends_on`")),
        Refusal::NoDataKey(_) => (Reason::Failed, Some("try again")),
    };
    Refused { conflicts: conflicts_of(&refusal).to_vec(), ..new_refusal(reason, refusal.to_string(), hint) }
}
