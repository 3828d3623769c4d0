//! Pulls the modules with an `oci://` reference. The digest of a component in its manifest is also its digest in Orca, so
//! a revision is pinned to the content, and nodes and rollbacks never need the registry.

mod client;

use orca_model::command::put::PutServices;
use orca_model::id::ServiceName;
use orca_model::image::is_mutable_tag;
use orca_model::image::registry::RegistryLogin;
use orca_model::spec::{Module, Registry, Source};
use orca_model::state::State;
use orca_model::template::Template;
use orca_outbound::registry::Credentials;
use orca_wire::cause::error_chain;
use orca_wire::message::client::{Reason, Refused};

use self::client::{Artifact, PullError};
use super::{check_and_store, sha256_hex};
use crate::auth::{self, Caller, Object, Verb};
use crate::core::Core;
use crate::refusal::{blob_refusal, invalid_request, new_refusal, operation_failed};

/// Sets the digest of each module from a registry, and stores the modules that this server lacks.
pub async fn resolve_modules(core: &Core, caller: &Caller, put: &mut PutServices) -> Result<(), Refused> {
    let state = core.raft.state();
    // A pull sends a password to a host of the caller's choice, and uses disk space.
    let may_pull = auth::authorize(caller, Verb::Deploy, Object::Project(&put.project)).is_ok();

    for service in put.services.values_mut() {
        let Source::Module(module @ Module { digest: None, .. }) = &mut service.source else { continue };
        let Some(reference) = module.registry_reference() else { continue };
        let name = ServiceName::new(put.project.clone(), service.name.clone());
        let deployed =
            deployed_digest(&state, &name, &module.path).filter(|digest| core.blobs.has(digest).unwrap_or(false));

        let digest = match deployed {
            Some(digest) if !may_pull || !is_mutable_tag(reference) => digest.to_owned(),
            // The plan of a viewer only needs a value that differs from the deployed one.
            None if !may_pull => sha256_hex(reference.as_bytes()),
            Some(_) | None => {
                let credentials = find_credentials(core, &state, &name, reference, service.registry.as_ref())?;
                Box::pin(pull(core, caller, &module.path, reference, credentials)).await?.map_err(|error| {
                    let message = format!("{name}: cannot pull {}: {}", module.path, error_chain(&error));
                    new_refusal(Reason::Failed, message, Some(error.hint()))
                })?
            }
        };
        module.digest = Some(digest);
    }

    Ok(())
}

/// The digest of the service's current module, if it has this reference.
fn deployed_digest<'a>(state: &'a State, service: &ServiceName, path: &str) -> Option<&'a str> {
    match &state.services.get(service)?.spec().source {
        Source::Module(module) if module.path == path => module.digest.as_deref(),
        Source::Module(_) | Source::Image(_) => None,
    }
}

/// Returns the digest of the module. The inner error is that of the registry.
async fn pull(
    core: &Core,
    caller: &Caller,
    path: &str,
    reference: &str,
    credentials: Option<Credentials>,
) -> Result<Result<String, PullError>, Refused> {
    let mut artifact = Artifact::open(reference, credentials).await;
    let digest = match artifact.find_component().await {
        Ok(digest) => digest,
        Err(error) => return Ok(Err(error)),
    };
    if core.blobs.reserve(&digest).map_err(blob_refusal)? {
        return Ok(Ok(digest));
    }

    match artifact.download(&digest).await {
        Ok(bytes) => check_and_store(core, caller, path, bytes).await.map(Ok),
        Err(error) => Ok(Err(error)),
    }
}

/// The service's own login, or else the password that `[[registry]]` grants to its project.
fn find_credentials(
    core: &Core,
    state: &State,
    service: &ServiceName,
    reference: &str,
    own_login: Option<&Registry>,
) -> Result<Option<Credentials>, Refused> {
    let open_text = |secret| {
        let opened = core.vault.open_secret(state, &secret).ok()??;
        Some(String::from_utf8_lossy(opened.expose()).into_owned())
    };

    if let Some(Registry { username, password }) = own_login {
        let resolve = |template: &Template| {
            let resolved = template.resolve(|name| open_text(state.secret(&service.project, name)?.0));
            let hint = format!("set the secret: orca secrets set NAME --project {}", service.project);
            resolved.map_err(|error| invalid_request(format!("{service}: `registry`: {error}"), Some(&hint)))
        };
        return Ok(Some(Credentials::new(&resolve(username)?, &resolve(password)?)));
    }

    match state.registry_login(&service.project, reference) {
        Some(RegistryLogin::Password { username, password }) => match open_text(password.clone()) {
            Some(password) => Ok(Some(Credentials::new(username, &password))),
            None => Err(operation_failed(format!("{service}: the secret {password} of [[registry]] is not set"))),
        },
        // These logins exist only in the Docker clients of the nodes.
        Some(RegistryLogin::Helper(_) | RegistryLogin::DockerLogin) | None => Ok(None),
    }
}
