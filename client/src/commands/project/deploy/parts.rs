//! Divides a deploy among the parts of a repository: its service files, and each of its Compose projects.

use orca_model::collections::SortedSet;
use orca_model::id::ServiceName;

use super::DeployOptions;
use crate::exit::{Exit, Failure};
use crate::files::{FileSelection, ProjectFiles, defines_several_projects};
use crate::options::ServiceArg;
use crate::session::CommandTarget;
use crate::session::resolve::resolve_target;

const OTHER_FILES_HINT: &str = "specify another file or directory with -f";

/// Files that are planned and deployed together, with the services that are selected in them.
pub struct Part {
    pub files: ProjectFiles,
    pub options: DeployOptions,
}

/// `-p` renames the project of files that define one. Among several, it selects one, as it does in other commands.
pub fn select_project(selection: &mut FileSelection, services: &mut Vec<ServiceArg>) {
    if selection.project_name.is_none() || !defines_several_projects(selection) {
        return;
    }

    let Some(project) = selection.project_name.take() else { return };
    *services = services.drain(..).map(|arg| arg.in_project(&project)).collect();
    if services.is_empty() {
        services.push(ServiceArg::Project(project));
    }
}

/// Omits the parts that contain no selected service, and replaces the arguments with full names.
pub fn select(mut parts: Vec<ProjectFiles>, mut options: DeployOptions) -> Result<Vec<Part>, Failure> {
    if parts.len() == 1 {
        options.services = select_services(&parts, &options.services)?.into_iter().map(ServiceArg::Full).collect();
        return Ok(vec![Part { files: parts.remove(0), options }]);
    }

    let projects = Vec::from_iter(parts.iter().flat_map(|files| &files.projects));
    let mut names = SortedSet::new();
    if let Some(project) = projects.iter().find(|project| !names.insert(&project.name)) {
        return Err(Failure::invalid_input(format!("two directories define the project {}", project.name))
            .with_fix("give one another `name` in its Compose file"));
    }

    let selected = select_services(&parts, &options.services)?;
    let parts = parts.into_iter().filter_map(|files| {
        let own = selected.iter().filter(|name| files.projects.iter().any(|project| project.name == name.project));
        let services = Vec::from_iter(own.cloned().map(ServiceArg::Full));
        (selected.is_empty() || !services.is_empty())
            .then(|| Part { files, options: DeployOptions { services, ..options.clone() } })
    });

    let parts = Vec::from_iter(parts);
    if options.if_index.is_some() && parts.len() > 1 {
        return Err(several_projects_with_index());
    }
    Ok(parts)
}

/// The services of the files that the arguments name.
pub fn select_services(parts: &[ProjectFiles], args: &[ServiceArg]) -> Result<Vec<ServiceName>, Failure> {
    let projects = parts.iter().flat_map(|files| &files.projects);
    let known =
        Vec::from_iter(projects.flat_map(|project| project.services.keys().map(|name| project.service_name(name))));

    let mut selected = Vec::new();
    for arg in args {
        match resolve_target(arg, known.iter(), OTHER_FILES_HINT)? {
            CommandTarget::Service(name, _) if !known.contains(&name) => {
                let message = format!("there is no service {name} in these files");
                return Err(Failure::new(Exit::NotFound, message).with_fix(OTHER_FILES_HINT));
            }
            target => selected.extend(target.services()),
        }
    }
    Ok(selected)
}

pub fn several_projects_with_index() -> Failure {
    Failure::invalid_input("--if-index works with one project only: deploying the first changes the index")
        .with_fix("deploy them one at a time, with -f")
}
