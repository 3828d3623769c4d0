//! Finds the names that complete a word, in the cluster or in the file of contexts. It never prompts, and a failure has
//! no message, because the user is typing.

use std::time::Duration;

use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::id::Label;
use orca_wire::message::call;

use crate::commands::security::secrets::{SecretScopeArgs, list_secrets};
use crate::commands::selected_cluster;
use crate::context::{ClientEnvironment, non_empty_variable};
use crate::exit::Failure;
use crate::options::GlobalOptions;
use crate::scope::ProjectScope;
use crate::session::Session;
use crate::time::parse_duration;

const TIMEOUT_VARIABLE: &str = "ORCA_COMPLETION_TIMEOUT";
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(300);
/// With this option, `ssh` can use only a connection that `ControlMaster` keeps open. A new one could prompt despite
/// `BatchMode`, for a jump host or for a key that needs a confirmation.
const NO_NEW_SSH_CONNECTION: &str = "ProxyCommand=false";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameKind {
    Context,
    Node,
    Project,
    Secret,
    Service,
    Volume,
}

/// The options on the incomplete command line that determine what a name means.
#[derive(Debug, Clone)]
pub struct NameSource {
    pub global: GlobalOptions,
    pub secret_scope: SecretScopeArgs,
}

impl NameSource {
    /// The names of these kinds that start with `word`.
    pub fn complete(&self, kinds: &[NameKind], word: &str) -> SortedSet<String> {
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
            return SortedSet::new();
        };
        let time_max = timeout().unwrap_or(DEFAULT_TIMEOUT);
        let found = runtime.block_on(async {
            let found = tokio::time::timeout(time_max, self.find(kinds, word)).await;
            crate::session::announce_closed_connections().await;
            found
        });
        // The resolution of a host name cannot be interrupted.
        runtime.shutdown_background();

        let names = found.ok().and_then(Result::ok).unwrap_or_default();
        names.into_iter().filter(|name| name.starts_with(word)).collect()
    }

    async fn find(&self, kinds: &[NameKind], word: &str) -> Result<Vec<String>, Failure> {
        let environment = ClientEnvironment::read();
        let scope = ProjectScope::new(self.global.selected_project.clone());
        let mut session = None;
        let mut names = Vec::new();

        for kind in kinds {
            if *kind == NameKind::Context {
                names.extend(environment.file()?.load()?.contexts.into_keys());
                continue;
            }
            let session = match &session {
                Some(session) => session,
                None => session.insert(self.connect(&environment).await?),
            };
            names.extend(self.find_in_cluster(session, *kind, &scope, word).await?);
        }
        Ok(names)
    }

    async fn connect(&self, environment: &ClientEnvironment) -> Result<Session, Failure> {
        let mut target = selected_cluster(&self.global, environment)?;
        if let Some(route) = &mut target.ssh {
            route.no_prompts = true;
            route.options.ssh_options.insert(0, NO_NEW_SSH_CONNECTION.to_owned());
        }
        Session::open(target, None).await
    }

    async fn find_in_cluster(
        &self,
        session: &Session,
        kind: NameKind,
        scope: &ProjectScope,
        word: &str,
    ) -> Result<Vec<String>, Failure> {
        Ok(match kind {
            NameKind::Context => Vec::new(),
            NameKind::Node => session.nodes().await?.into_iter().map(|node| node.name).collect(),
            NameKind::Project => {
                session.status(None).await?.services.iter().map(|service| service.name.project.to_string()).collect()
            }
            NameKind::Service => {
                let services = session.status(None).await?.services;
                let names = services.iter().map(|service| (&service.name.project, &service.name.service));
                project_members(&names.collect::<Vec<_>>(), scope, word)
            }
            NameKind::Volume => {
                let volumes = session.call(call::ListVolumes).await?;
                let names = volumes.iter().map(|volume| (&volume.name.project, &volume.name.volume));
                project_members(&names.collect::<Vec<_>>(), scope, word)
            }
            NameKind::Secret => {
                // A name is offered only if the command would apply it to the existing secret.
                let scope = self.secret_scope.select(scope.current());
                let mut names = Vec::new();
                for secret in list_secrets(session, None).await? {
                    let short = secret.name.name().to_owned();
                    let full = secret.name.project().map(|project| format!("{project}/{short}"));
                    let is_accepted = |text: &String| scope.name(text).is_ok_and(|name| name == secret.name);
                    names.extend([short].into_iter().chain(full).find(is_accepted));
                }
                names
            }
        })
    }
}

/// The time for connecting and for all requests.
pub(super) fn timeout() -> Result<Duration, Failure> {
    non_empty_variable(TIMEOUT_VARIABLE).map_or(Ok(DEFAULT_TIMEOUT), |text| {
        parse_duration(&text).map_err(|error| {
            Failure::invalid_input(format!("{TIMEOUT_VARIABLE}: {error}")).with_fix("correct the variable, or unset it")
        })
    })
}

/// The spellings of services or volumes, each given with its project. Full names are offered only after their project has
/// been typed, which keeps the list short.
fn project_members(members: &[(&Label, &Label)], scope: &ProjectScope, word: &str) -> Vec<String> {
    if word.contains('/') {
        return members.iter().map(|(project, name)| format!("{project}/{name}")).collect();
    }

    let current = scope.current();
    let mut short_names: Vec<&Label> = members
        .iter()
        .filter(|(project, _)| !current.exists() || current.names.contains(project))
        .map(|(_, name)| *name)
        .collect();
    short_names.stable_sort();
    let unambiguous = short_names.chunk_by(PartialEq::eq).filter(|equal| equal.len() == 1).flatten();

    let projects = members.iter().filter(|_| scope.selected().is_none()).map(|(project, _)| format!("{project}/"));
    unambiguous.map(ToString::to_string).chain(projects).collect()
}
