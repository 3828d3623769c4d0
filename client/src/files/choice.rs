//! Keeps a deploy from using other files than the Compose files of its project.

use std::fs;
use std::path::{Path, PathBuf};

use orca_compose::directory::choice::{self, ChoiceError, FoundFiles, Origin};
use orca_compose::directory::{ProjectDirectory, read};
use orca_model::collections::SortedSet;
use orca_model::project::{ComposeFiles, DeployedProject};
use orca_model::spec::Project;

use super::compose;
use super::selection::FileSelection;
use crate::exit::Failure;

/// The Compose files to deploy instead of those that were `found`, and their record. `consequence` ends the message
/// about a problem in the files.
pub fn choose(
    found: &[PathBuf],
    selection: &FileSelection,
    deployed: &DeployedProject,
    consequence: &str,
    colour: bool,
) -> Result<(Vec<PathBuf>, ComposeFiles), Failure> {
    let directory = compose::project_directory(&found[0]);
    let real_directory = choice::real_directory(&found[0]);
    let repository = real_directory.ancestors().find(|ancestor| ancestor.join(".git").exists());

    let candidates = FoundFiles::new(found, repository, origin(selection, deployed));
    let chosen = candidates.choose(deployed, &|path| directory.join(path).is_file()).map_err(choice_failure)?;
    if chosen.paths == candidates.files.paths {
        return Ok((found.to_vec(), chosen));
    }

    let paths: Vec<PathBuf> = chosen.paths.iter().map(|path| found[0].with_file_name(path)).collect();
    let name =
        |paths: &[PathBuf]| compose::project_name(paths, selection.compose_request(directory), consequence, colour);
    choice::check_name(&chosen, &name(found)?, &name(&paths)?).map_err(choice_failure)?;
    Ok((paths, chosen))
}

fn origin(selection: &FileSelection, deployed: &DeployedProject) -> Origin {
    let (directory, origin) = match selection.files.as_slice() {
        [] => (Path::new("."), Origin::Default),
        [path] if path.is_dir() => (path.as_path(), Origin::NamedDirectory),
        _ => return Origin::Listed,
    };

    let env_files = compose::project_paths(directory, &selection.env_files);
    let files = ProjectDirectory { directory: directory.to_owned() };
    if choice::has_variable(&files, &env_files, deployed) { Origin::Listed } else { origin }
}

fn choice_failure(error: ChoiceError) -> Failure {
    let failure = Failure::invalid_input(error.to_string());
    match error {
        ChoiceError::OtherDefaults { .. } => {
            failure.with_fix("to deploy the files that the directory has now, add `-f .`")
        }
        ChoiceError::Missing { .. } | ChoiceError::OtherDirectory { .. } | ChoiceError::OtherName { .. } => {
            failure.with_fix("select each Compose file with -f; later deploys then use the same files")
        }
    }
}

/// Checks that the service that is assumed for a directory of source code does not take the place of Compose files. A
/// service that is already deployed in this way is accepted.
pub fn check_assumed_service(
    selection: &FileSelection,
    project: &Project,
    deployed: &DeployedProject,
) -> Result<(), Failure> {
    let directory = selection.files.first().map_or(Path::new("."), PathBuf::as_path);
    let others = other_compose_files(directory);
    let is_deployed = project
        .services
        .keys()
        .all(|name| deployed.services.contains_key(name) && !deployed.record.services.contains_key(name));

    let failure = match &deployed.record.selection.compose_files {
        _ if is_deployed => return Ok(()),
        Some(last) => {
            let recorded = last.paths.join(", ");
            Failure::invalid_input(format!("project {} was deployed from {recorded}", project.name))
                .with_cause("this directory has no Compose file with a default name")
        }
        None if others.is_empty() => return Ok(()),
        None => Failure::invalid_input("this directory has no service.toml, and no Compose file with a default name"),
    };
    Err(add_compose_file_hint(failure, &others).with_fix("to deploy the source code without Compose, run: orca init"))
}

pub fn add_compose_file_hint(failure: Failure, files: &SortedSet<String>) -> Failure {
    let names: Vec<&str> = files.iter().map(String::as_str).collect();
    let example = match names.as_slice() {
        [] => return failure,
        [name] => *name,
        _ => "FILE",
    };
    failure
        .with_cause(format!("found {}, which Compose reads only with -f", names.join(", ")))
        .with_fix(format!("select the Compose files: orca deploy -f {example}"))
}

/// The paths of the Compose files in a directory that has none with a default name.
pub fn other_compose_files(directory: &Path) -> SortedSet<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.map(|entry| entry.path()).filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Hidden files, such as .gitlab-ci.yml, belong to other tools.
        let is_yaml = !name.starts_with('.') && (name.ends_with(".yaml") || name.ends_with(".yml"));
        is_yaml && path.is_file() && read(path).is_ok_and(|text| has_service_mapping(&text))
    });
    files.map(|path| path.strip_prefix(".").unwrap_or(&path).display().to_string()).collect()
}

/// Whether the top-level key `services` is a mapping. In other formats, such as render.yaml, it is a list.
fn has_service_mapping(text: &str) -> bool {
    let lines = text.lines().skip_while(|line| !line.starts_with("services:"));
    let mut values = lines.map(|line| line.strip_prefix("services:").unwrap_or(line).trim());
    values
        .find(|value| !value.is_empty() && !value.starts_with('#'))
        .is_some_and(|value| !value.starts_with(['-', '[']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_compose_files_are_suggested() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("production.yml", "version: '3'\nservices:\n  # The site\n  web:\n    build: .\n"),
            ("render.yaml", "services:\n  - type: web\n"),
            (".gitlab-ci.yml", "services:\n  db: {}\n"),
            ("mkdocs.yml", "site_name: Shop\n"),
        ] {
            fs::write(directory.path().join(name), text).unwrap();
        }

        let found: Vec<String> = other_compose_files(directory.path()).iter().cloned().collect();
        assert_eq!(found, [directory.path().join("production.yml").display().to_string()]);
    }
}
