//! Asks a registry about an image name through the engine of a server. An agent could not be trusted with the answer,
//! or with the credentials of every project.

use std::time::Duration;

use orca_cluster::image::auto_update::query::{Login, Query};
use orca_model::collections::SortedMap;
use orca_model::id::{Label, NodeId};
use orca_model::image::is_sha256;
use orca_model::image::registry::RegistryLogin;
use orca_model::report::replica::Engine;
use orca_model::secret::{OpaqueBytes, SecretName};
use orca_model::state::{NodeRole, State};
use orca_model::template::Template;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::image::{DIGEST_QUERY_TIMEOUT, ImageRpc};

use crate::core::Core;

/// How much longer than the registry a node may take to respond.
pub(super) const RESPONSE_MARGIN: Duration = Duration::from_secs(2);

/// The digest that the registry has for the name, or the error as users see it.
pub async fn query_digest(core: &Core, state: &State, query: &Query) -> Result<String, String> {
    let rpc = AgentRpc::Image(digest_request(core, state, query)?);
    let server = select_server(core, state).await.ok_or("no server that runs containers is connected")?;

    let mut stream = core.call_agent(server, &rpc).await.map_err(|error| error_chain(&error))?;
    let response = stream.next_with_timeout::<Result<String, String>>(DIGEST_QUERY_TIMEOUT + RESPONSE_MARGIN).await;
    let digest = response.map_err(|error| format!("{}: {}", state.node_name(server), error_chain(&error)))??;

    if !digest.strip_prefix("sha256:").is_some_and(is_sha256) {
        return Err("the registry responded without a SHA-256 digest".to_owned());
    }
    Ok(digest)
}

/// Prefers a server whose engine works, and then this one, because the session of a lost server lasts a while.
pub(super) async fn select_server(core: &Core, state: &State) -> Option<NodeId> {
    let mut servers = core.sessions.workers().await;
    servers.retain(|id| state.nodes.get(id).is_some_and(|node| node.role == NodeRole::Server));

    let overview = core.overview.borrow().clone();
    servers.into_iter().min_by_key(|id| {
        let engine = overview.inventory.node_report(*id).map(|report| &report.facts.container_engine);
        (matches!(engine, Some(Engine::Unreachable { .. })), *id != core.raft.id().node())
    })
}

/// The plaintext password of a `[[registry]]`, by its secret. Without it, a request is anonymous, as a pull would be.
pub(super) fn open_password(
    core: &Core,
    state: &State,
    login: Option<&RegistryLogin>,
) -> SortedMap<SecretName, OpaqueBytes> {
    let mut passwords = SortedMap::new();
    if let Some(secret) = login.and_then(RegistryLogin::secret)
        && let Ok(Some(password)) = core.vault.open_secret(state, secret)
    {
        passwords.insert(secret.clone(), OpaqueBytes(password.expose().to_vec()));
    }
    passwords
}

fn digest_request(core: &Core, state: &State, query: &Query) -> Result<ImageRpc, String> {
    let (login, passwords) = match &query.login {
        Login::Granted(login) => (login.clone(), open_password(core, state, login.as_ref())),
        Login::Own { project, registry } => {
            let username = resolve(core, state, project, &registry.username)?;
            let value = OpaqueBytes(resolve(core, state, project, &registry.password)?.into_bytes());

            // The name is only the key of the password in this request.
            let password = SecretName::new(None, "PASSWORD").expect("the name is valid");
            let passwords = SortedMap::from([(password.clone(), value)]);
            (Some(RegistryLogin::Password { username, password }), passwords)
        }
    };

    Ok(ImageRpc::Digest { name: query.image.clone(), login, passwords })
}

fn resolve(core: &Core, state: &State, project: &Label, template: &Template) -> Result<String, String> {
    let resolved = template.resolve(|name| {
        let (secret, _) = state.secret(project, name)?;
        let value = core.vault.open_secret(state, &secret).ok()??;
        String::from_utf8(value.expose().to_vec()).ok()
    });
    resolved.map_err(|error| format!("`[service.registry]` cannot be used: {error}"))
}
