//! Chooses between the Compose files that a deploy has found and those of the project's last deploy. Unless the user
//! selects files, a deploy uses the recorded ones or fails, so that development files never replace production files.

use std::fs;
use std::path::{Component, Path, PathBuf};

use orca_model::project::{ComposeFiles, DeployedProject};

use crate::{Files, listed_files};

/// How a deploy has found its Compose files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// `-f`, `COMPOSE_FILE` or a webhook lists them.
    Listed,
    /// They are the default files of a directory that the user has named.
    NamedDirectory,
    /// They are the default files of the current directory or of a push.
    Default,
}

#[derive(Debug)]
pub struct FoundFiles {
    pub files: ComposeFiles,
    origin: Origin,
}

/// Why the recorded files cannot be used. `recorded` has their names.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    #[error("the project was deployed from {recorded}, but {path} is missing")]
    Missing { recorded: String, path: String },
    #[error("the project was deployed from {recorded}, but the directory now has {found}")]
    OtherDefaults { recorded: String, found: String },
    #[error("the project was deployed from {recorded} in another directory of the repository, `./{directory}`")]
    OtherDirectory { recorded: String, directory: String },
    #[error("the project was deployed from {recorded}, which would now deploy the project {name}")]
    OtherName { recorded: String, name: String },
}

impl FoundFiles {
    /// `repository` is the root of the Git repository that contains the files, without symbolic links.
    pub fn new(paths: &[PathBuf], repository: Option<&Path>, origin: Origin) -> FoundFiles {
        let base = paths.first().map(|first| real_directory(first)).unwrap_or_default();
        let paths = paths.iter().map(|path| relative_path(&base, path)).collect();
        let directory = repository.and_then(|root| base.strip_prefix(root).ok()).map(|path| path.display().to_string());

        FoundFiles { files: ComposeFiles { paths, are_listed: origin == Origin::Listed, directory }, origin }
    }

    /// The files to deploy. `exists` receives paths that are relative to the directory of the first found file.
    pub fn choose(
        &self,
        deployed: &DeployedProject,
        exists: &dyn Fn(&str) -> bool,
    ) -> Result<ComposeFiles, ChoiceError> {
        if self.origin == Origin::Listed {
            return Ok(self.files.clone());
        }

        let defaults = ComposeFiles { directory: None, ..self.files.clone() };
        let last = deployed.record.selection.compose_files.as_ref();
        let Some(last) = last.filter(|last| !last.paths.is_empty()) else { return Ok(defaults) };
        let recorded = last.paths.join(", ");

        if !last.are_listed {
            if last.paths == defaults.paths || self.origin == Origin::NamedDirectory {
                return Ok(defaults);
            }
            return Err(ChoiceError::OtherDefaults { recorded, found: defaults.paths.join(", ") });
        }

        if let (Some(directory), Some(current)) = (&last.directory, &self.files.directory)
            && directory != current
        {
            return Err(ChoiceError::OtherDirectory { recorded, directory: directory.clone() });
        }
        match last.paths.iter().find(|path| !exists(path.as_str())) {
            Some(path) => Err(ChoiceError::Missing { recorded, path: path.clone() }),
            None => Ok(last.clone()),
        }
    }
}

/// Whether `COMPOSE_FILE` lists the files of this directory. `env_files` are those of the command line. The value in
/// `.env` does not count if the project remembers other env files that have another value.
pub fn has_variable(directory: &dyn Files, env_files: &[String], deployed: &DeployedProject) -> bool {
    let listed = listed_files(directory, env_files);
    let remembered = &deployed.record.selection.env_files;
    let is_replaced = env_files.is_empty() && directory.variable("COMPOSE_ENV_FILES").is_none();

    !listed.is_empty() && (!is_replaced || listed_files(directory, remembered) == listed)
}

/// Checks that the chosen files belong to the project whose record has named them.
pub fn check_name(chosen: &ComposeFiles, found_name: &str, chosen_name: &str) -> Result<(), ChoiceError> {
    if found_name == chosen_name {
        return Ok(());
    }
    Err(ChoiceError::OtherName { recorded: chosen.paths.join(", "), name: chosen_name.to_owned() })
}

/// The directory of a file, without symbolic links.
pub fn real_directory(file: &Path) -> PathBuf {
    let directory = super::project_directory(file);
    fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned())
}

/// The path from the directory `base` to a file, which is also valid in another clone.
fn relative_path(base: &Path, file: &Path) -> String {
    let directory = real_directory(file);
    let shared = base.components().zip(directory.components()).take_while(|(left, right)| left == right).count();

    let upwards = base.components().skip(shared).map(|_| Component::ParentDir);
    let path: PathBuf = upwards.chain(directory.components().skip(shared)).collect();
    path.join(file.file_name().unwrap_or_default()).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULTS: [&str; 2] = ["compose.yaml", "compose.override.yaml"];

    fn found(paths: &[&str], origin: Origin) -> FoundFiles {
        let root = Path::new("/absent/shop");
        FoundFiles::new(&paths.iter().map(|path| root.join(path)).collect::<Vec<_>>(), Some(root), origin)
    }

    fn deployed_from(paths: &[&str], origin: Origin) -> DeployedProject {
        let mut deployed = DeployedProject::default();
        deployed.record.selection.compose_files = Some(found(paths, origin).choose(&deployed, &|_| true).unwrap());
        deployed
    }

    #[test]
    fn listed_files_are_used_until_others_are_listed() {
        let deployed = deployed_from(&["compose.yaml", "prod.yaml"], Origin::Listed);
        for origin in [Origin::Default, Origin::NamedDirectory] {
            let chosen = found(&DEFAULTS, origin).choose(&deployed, &|_| true).unwrap();
            assert_eq!(chosen.paths, ["compose.yaml", "prod.yaml"]);

            let missing = found(&DEFAULTS, origin).choose(&deployed, &|path| path != "prod.yaml");
            assert!(matches!(missing, Err(ChoiceError::Missing { .. })));
        }
        assert_eq!(found(&DEFAULTS, Origin::Listed).choose(&deployed, &|_| true).unwrap().paths, DEFAULTS);
    }

    #[test]
    fn other_default_files_need_a_named_directory() {
        let deployed = deployed_from(&DEFAULTS, Origin::Default);
        assert!(found(&DEFAULTS, Origin::Default).choose(&deployed, &|_| true).is_ok());
        assert!(found(&["compose.yaml"], Origin::Default).choose(&deployed, &|_| true).is_err());
        assert!(found(&["compose.yaml"], Origin::NamedDirectory).choose(&deployed, &|_| true).is_ok());
    }

    #[test]
    fn a_file_of_the_same_name_in_another_directory_is_refused() {
        let deployed = deployed_from(&["prod/compose.yaml", "shared.yaml"], Origin::Listed);
        let paths = &deployed.record.selection.compose_files.as_ref().unwrap().paths;
        assert_eq!(*paths, ["compose.yaml", "../shared.yaml"]);

        let result = found(&["compose.yaml"], Origin::Default).choose(&deployed, &|_| true);
        assert!(matches!(result, Err(ChoiceError::OtherDirectory { .. })));
    }
}
