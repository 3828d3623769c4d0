//! The project to which a name without a project refers.
//!
//! With `-p`, it is that project and no other. Otherwise, the current project is searched first. Only a command that
//! reads then searches the whole cluster. The current project is the one that `COMPOSE_PROJECT_NAME` names, or else that
//! of the current directory.

mod directory;

use std::path::Path;
use std::sync::OnceLock;

use orca_model::id::{Label, ServiceName};

pub use self::directory::CurrentProjects;
use crate::exit::Failure;
use crate::options::ServiceArg;

#[derive(Debug, Default)]
pub struct ProjectScope {
    /// The value of `-p`.
    selected: Option<Label>,
    /// Set at the first use, so that a command with full names reads no file.
    current: OnceLock<CurrentProjects>,
}

impl ProjectScope {
    pub fn new(selected: Option<Label>) -> ProjectScope {
        ProjectScope { selected, current: OnceLock::new() }
    }

    /// The value of `-p`.
    pub fn selected(&self) -> Option<&Label> {
        self.selected.as_ref()
    }

    /// The projects that are searched first.
    pub fn current(&self) -> &CurrentProjects {
        self.current.get_or_init(|| match &self.selected {
            Some(project) => CurrentProjects { names: vec![project.clone()], is_assumed: false },
            None => directory::find(Path::new("."), std::env::var(directory::NAME_VARIABLE).ok().as_deref()),
        })
    }

    /// Completes the name with the value of `-p`.
    pub fn qualify(&self, arg: &ServiceArg) -> ServiceArg {
        self.selected.as_ref().map_or_else(|| arg.clone(), |project| arg.clone().in_project(project))
    }

    /// The services among which a name is searched: those of the current project if one of them has this name, and
    /// otherwise all.
    pub fn candidates<'a>(
        &self,
        arg: &ServiceArg,
        known: impl Iterator<Item = &'a ServiceName>,
    ) -> Vec<&'a ServiceName> {
        let mut known: Vec<&ServiceName> = known.collect();
        let Some(service) = arg.short_name() else { return known };

        // A full name such as `shop/r3` looks like the name of a replica.
        let text = arg.to_string();
        if known.iter().any(|name| name.project == *service && name.to_string() == text) {
            return known;
        }

        let current = &self.current().names;
        if known.iter().any(|name| name.service == *service && current.contains(&name.project)) {
            known.retain(|name| current.contains(&name.project));
        }
        known
    }

    /// Whether there is a current project, and the argument reached a different one without naming it in full.
    pub fn is_other_project(&self, arg: &ServiceArg, reached: &Label) -> bool {
        let is_full_name = matches!(arg, ServiceArg::Replica { service, .. } if service == reached);
        if is_full_name || arg.short_name().is_none() {
            return false;
        }

        let current = self.current();
        current.exists() && !current.names.contains(reached)
    }

    /// The project on which `command` acts if it has no argument. `subject` describes the argument.
    pub fn default_project(&self, command: &str, subject: &str) -> Result<Label, Failure> {
        let cause = match self.current().names.as_slice() {
            [project] => return Ok(project.clone()),
            [] => "no project was found in this directory",
            _ => "this directory has several projects",
        };
        Err(Failure::invalid_input(format!("`{command}` needs the name of {subject}"))
            .with_cause(cause)
            .with_fix(format!("orca {command} NAME"))
            .with_fix("or change to the directory of a project, or select one with -p; `orca ls` lists them"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_directory(projects: &[&str]) -> ProjectScope {
        let names = projects.iter().map(|name| Label::new(name).unwrap()).collect();
        ProjectScope {
            selected: None,
            current: OnceLock::from(CurrentProjects { names, is_assumed: projects.is_empty() }),
        }
    }

    #[test]
    fn a_short_name_is_searched_in_the_current_project_first() {
        let known: [ServiceName; 4] = ["blog/cache", "blog/db", "db/r3", "shop/db"].map(|name| name.parse().unwrap());
        let count = |scope: &ProjectScope, arg: &str| scope.candidates(&arg.parse().unwrap(), known.iter()).len();

        let shop = in_directory(&["shop"]);
        for (arg, expected) in [("db", 1), ("db/r1", 1), ("db/r3", 4), ("cache", 4), ("blog/", 4)] {
            assert_eq!(count(&shop, arg), expected, "{arg}");
        }
        assert_eq!(count(&in_directory(&[]), "db"), 4);
    }

    #[test]
    fn only_a_short_name_reaches_another_project_unintentionally() {
        let blog = Label::new("blog").unwrap();
        for (current, arg, expected) in [
            (vec!["shop"], "cache", true),
            (vec!["shop"], "cache/r1", true),
            (vec!["shop"], "blog/cache", false),
            (vec!["shop"], "blog/r1", false),
            (vec!["shop"], "blog/", false),
            (vec!["shop", "blog"], "cache", false),
            (vec![], "cache", false),
        ] {
            assert_eq!(in_directory(&current).is_other_project(&arg.parse().unwrap(), &blog), expected, "{arg}");
        }
    }

    #[test]
    fn a_command_without_an_argument_needs_exactly_one_project() {
        let default = |scope: ProjectScope| scope.default_project("stop", "a service").ok();
        let shop = Label::new("shop").ok();
        assert_eq!(default(in_directory(&["shop"])), shop);
        assert_eq!(default(ProjectScope::new(shop.clone())), shop);
        assert_eq!(default(in_directory(&[])), None);
        assert_eq!(default(in_directory(&["blog", "shop"])), None);
    }
}
