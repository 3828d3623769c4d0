//! Finds the Compose projects in the directories below `services`. Each is converted and deployed by itself.

use orca_model::project::DeployedProject;

use super::{FileSelection, find_compose, find_source_directory, read_selected, single_directory};
use crate::exit::Failure;

/// Whether the files define more than one project. A problem in them is reported when they are read for their use.
pub fn defines_several_projects(selection: &FileSelection) -> bool {
    let unnamed = FileSelection { project_name: None, ..selection.clone() };
    match split_selection(&unnamed).as_deref() {
        Ok([only]) if matches!(find_compose(only), Ok(None)) => {
            read_selected(only, DeployedProject::default(), false).is_ok_and(|files| files.projects.len() > 1)
        }
        Ok([_]) | Err(_) => false,
        Ok(_) => true,
    }
}

/// One selection for the service files, if there are any, and one for each Compose project beside them.
pub fn split_selection(selection: &FileSelection) -> Result<Vec<FileSelection>, Failure> {
    let whole = vec![selection.clone()];
    let Some(directory) = single_directory(&selection.files) else { return Ok(whole) };
    let nested = orca_compose::directory::find_nested(directory);
    if nested.is_empty() || find_compose(selection)?.is_some() || find_source_directory(&selection.files)?.is_some() {
        return Ok(whole);
    }

    let found = orca_config::files::find_in_directory(directory)?;
    let mut parts = if found.services.is_empty() { Vec::new() } else { whole };
    let part = |path| FileSelection { files: vec![path], settings: found.settings.clone(), ..selection.clone() };
    parts.extend(nested.into_iter().map(part));

    let FileSelection { files: _, project_name, env_files, profiles, domains, drop_missing: _, settings: _ } =
        selection;
    let is_for_one_project =
        project_name.is_some() || !env_files.is_empty() || !profiles.is_empty() || !domains.is_empty();
    if parts.len() > 1 && is_for_one_project {
        let message = "-p, --env-file, --profile and --domain apply to one project, but the files define several";
        return Err(Failure::invalid_input(message).with_fix("select one directory with -f"));
    }
    Ok(parts)
}
