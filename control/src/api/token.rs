//! Creates, lists and revokes tokens. The value of a token is returned only when it is created.

use std::sync::Arc;

use orca_model::command::{Command, Refusal};
use orca_model::id::Label;
use orca_model::rights::{Projects, TOKEN_PROJECTS_MAX};
use orca_model::secret::{TokenId, TokenName};
use orca_model::state::{State, Token as TokenRecord};
use orca_wire::identity::Token;
use orca_wire::message::client::{CreateToken, JoinTokenInfo, Response, TokenInfo};

use crate::auth::{self, Caller, Object, Verb};
use crate::clock::now;
use crate::core::{ApiResult, Core};
use crate::refusal::{conflict, invalid_request, refusal_to_error};
use crate::session::server_addresses;

pub async fn create(core: &Core, caller: &Caller, create: CreateToken) -> ApiResult {
    let CreateToken { name, role, projects, expires } = create;
    core.authorize_name(caller, Verb::ChangeTokens, Object::from(projects.as_ref()))?;
    if projects.as_ref().is_some_and(|projects| projects.names().len() > TOKEN_PROJECTS_MAX) {
        let message = format!("a token can have at most {TOKEN_PROJECTS_MAX} projects");
        return Err(invalid_request(message, Some("divide the projects among several tokens")));
    }
    let now = now();
    let hint = Some("name the person or pipeline that will use it: ci, anna, shop.deploys");
    let name = TokenName::new(&name).map_err(|error| invalid_request(error.to_string(), hint))?;

    let state = core.read().await?;
    if let Some((id, token)) = state.tokens.iter().find(|(_, token)| token.name == name.as_str()) {
        let message = format!("a token named `{}` already exists", name.as_str());
        let hint = match is_visible_to(caller, token) {
            true => format!("choose another name, or revoke that token first: orca token revoke {id}"),
            false => "choose another name; that token belongs to another project".to_owned(),
        };
        return Err(conflict(message, &hint));
    }
    if expires.is_some_and(|expires| expires <= now) {
        return Err(invalid_request("the token would expire before it is created".to_owned(), None));
    }

    let token = Token::create(core.identity.ca_fingerprint);
    let record = TokenRecord {
        name: name.as_str().to_owned(),
        hash: token.secret.hash(),
        role,
        projects,
        created: now,
        expires,
    };
    core.propose(caller, Command::CreateToken { id: token.id.clone(), token: record }).await?;
    Ok(Response::Token { id: token.id.clone(), text: token.reveal().to_string() })
}

/// A limited caller sees only the tokens that it could have created.
fn is_visible_to(caller: &Caller, token: &TokenRecord) -> bool {
    auth::authorize(caller, Verb::ListTokens, Object::from(token.projects.as_ref())).is_ok()
}

fn project_names(projects: Option<&Projects>) -> Vec<Label> {
    projects.into_iter().flat_map(Projects::names).cloned().collect()
}

/// A client that reads only this project still sees that the token is limited.
fn first_project(projects: Option<&Projects>) -> Option<Label> {
    projects?.names().first().cloned()
}

pub async fn list(core: &Core, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::ListTokens, caller.scope())?;
    let state = core.read().await?;
    let visible = state.tokens.iter().filter(|(_, token)| is_visible_to(caller, token));
    let tokens = visible.map(|(id, token)| TokenInfo {
        id: id.clone(),
        name: token.name.clone(),
        role: token.role,
        project: first_project(token.projects.as_ref()),
        projects: project_names(token.projects.as_ref()),
        created: token.created,
        expires: token.expires,
    });

    let join_tokens = if caller.rights().is_cluster_admin() { open_join_tokens(&state) } else { Vec::new() };
    Ok(Response::Tokens { tokens: tokens.collect(), join_tokens })
}

fn open_join_tokens(state: &State) -> Vec<JoinTokenInfo> {
    let now = now();
    let open = state.join_tokens.iter().filter(|(_, token)| token.used_by.is_none() && now < token.expires);
    let listed = open.map(|(id, token)| JoinTokenInfo {
        id: id.clone(),
        role: token.role,
        created: token.created,
        expires: token.expires,
    });
    listed.collect()
}

pub async fn revoke(core: &Core, caller: &Caller, id: TokenId) -> ApiResult {
    let state = core.read().await?;
    let projects = state.tokens.get(&id).and_then(|token| token.projects.as_ref());
    core.authorize_name(caller, Verb::ChangeTokens, Object::from(projects))?;
    if !state.tokens.contains_key(&id) && !state.join_tokens.contains_key(&id) {
        return Err(refusal_to_error(Refusal::NoToken(id)));
    }
    Ok(core.propose(caller, Command::RevokeToken { id }).await?.response())
}

pub fn whoami(core: &Arc<Core>, caller: &Caller) -> ApiResult {
    core.authorize(caller, Verb::Whoami, Object::Cluster)?;
    let state = core.raft.state();
    Ok(Response::Whoami {
        name: caller.name.clone(),
        role: caller.role,
        project: first_project(caller.projects.as_ref()),
        projects: project_names(caller.projects.as_ref()),
        cluster: state.cluster.as_ref().map(|cluster| cluster.name.to_string()).unwrap_or_default(),
        cluster_id: core.identity.cluster.to_string(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        servers: server_addresses(&state).into_values().collect(),
    })
}
