//! Selects the scope of the secrets that a command changes. Where there is a current project, the default is that
//! project. Where that could be the wrong one, a flag is required: a secret in the wrong scope either has no effect, or is
//! readable by every project.

use clap::Args;
use orca_model::id::Label;
use orca_model::secret::SecretName;

use super::list_secrets;
use crate::exit::Failure;
use crate::scope::CurrentProjects;
use crate::session::Session;

#[derive(Debug, Clone, Args)]
pub struct SecretScopeArgs {
    /// Use this project's secrets [default: those of the current project, or else the global secrets]
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Use the global secrets, which every project can read
    #[arg(long, conflicts_with_all = ["project", "settings"])]
    pub global: bool,
    /// Use the secrets that only cluster.toml and webhooks can read
    #[arg(long, conflicts_with = "project")]
    pub settings: bool,
}

/// The scope of the names that do not include a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretScope {
    Global,
    Settings,
    Project(Label),
    /// No flag was given.
    CurrentProject(Label),
    /// No flag was given, and one is required for this reason.
    Unknown(String),
}

impl SecretScopeArgs {
    pub fn select(&self, current: &CurrentProjects) -> SecretScope {
        match (&self.project, current.names.as_slice()) {
            (Some(project), _) => SecretScope::Project(project.clone()),
            (None, _) if self.settings => SecretScope::Settings,
            (None, _) if self.global || !current.exists() => SecretScope::Global,
            (None, [project]) if current.is_assumed => {
                SecretScope::Unknown(format!("the project {project} is only assumed from the name of this directory"))
            }
            (None, [project]) => SecretScope::CurrentProject(project.clone()),
            (None, []) => SecretScope::Unknown("the name of this directory's project cannot be determined".to_owned()),
            (None, _) => SecretScope::Unknown("this directory has several projects".to_owned()),
        }
    }
}

impl SecretScope {
    pub fn name(&self, text: &str) -> Result<SecretName, Failure> {
        let name = match self {
            // `shop/DB_URL` already specifies the project.
            SecretScope::Global | SecretScope::CurrentProject(_) | SecretScope::Unknown(_) if text.contains('/') => {
                text.parse()
            }
            SecretScope::Global => SecretName::new(None, text),
            SecretScope::Settings => SecretName::new(None, text).map(|name| name.to_settings_scope()),
            SecretScope::Project(project) | SecretScope::CurrentProject(project) => {
                SecretName::new(Some(project.clone()), text)
            }
            SecretScope::Unknown(cause) => return Err(flag_required("PROJECT", cause)),
        };
        name.map_err(|error| Failure::invalid_input(error.to_string()))
    }

    /// Fails if no flag was given, and the project lacks one of these secrets while another scope has its name.
    pub async fn check_unambiguous(&self, session: &Session, names: &[SecretName]) -> Result<(), Failure> {
        let SecretScope::CurrentProject(project) = self else { return Ok(()) };
        let stored: Vec<SecretName> =
            list_secrets(session, None).await?.into_iter().map(|secret| secret.name).collect();

        for name in names.iter().filter(|name| name.project() == Some(project) && !stored.contains(name)) {
            if let Some(other) = stored.iter().find(|other| other.project().is_none() && other.name() == name.name()) {
                let owner = if other.is_global() { "a global secret" } else { "a secret of the settings" };
                let cause = format!("project {project} has no secret {}, but {owner} has that name", name.name());
                return Err(flag_required(project.as_str(), &cause));
            }
        }
        Ok(())
    }
}

fn flag_required(project: &str, cause: &str) -> Failure {
    Failure::invalid_input("the scope of the secret is required; nothing was changed").with_cause(cause).with_fix(
        format!("pass --project {project}, or --global for a secret that every project can read, or --settings"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_name(projects: &[&str], is_assumed: bool, global: bool, text: &str) -> Option<String> {
        let names = projects.iter().map(|name| Label::new(name).unwrap()).collect();
        let scope =
            SecretScopeArgs { project: None, global, settings: false }.select(&CurrentProjects { names, is_assumed });
        scope.name(text).ok().map(|name| name.to_string())
    }

    #[test]
    fn a_secret_is_global_only_with_the_flag_or_outside_any_project() {
        for (projects, is_assumed, expected) in [
            (&["shop"][..], false, Some("shop/KEY")),
            (&[], true, Some("KEY")),
            (&["shop"], true, None),
            (&["blog", "shop"], false, None),
            (&[], false, None),
        ] {
            assert_eq!(full_name(projects, is_assumed, false, "KEY").as_deref(), expected, "{projects:?}");
            assert_eq!(full_name(projects, is_assumed, true, "KEY").as_deref(), Some("KEY"));
            assert_eq!(full_name(projects, is_assumed, false, "wiki/KEY").as_deref(), Some("wiki/KEY"));
        }
    }
}
