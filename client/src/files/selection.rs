//! The options that select the files of a project, and one of several environments that share a directory.

use std::path::{Path, PathBuf};

use clap::Args;
use orca_compose::Request;
use orca_model::id::Label;

use crate::exit::Failure;

#[derive(Debug, Clone, Default, Args)]
pub struct FileSelection {
    /// A service.toml, a Compose file or a directory [default: the current directory]
    #[arg(short, long = "file", value_name = "PATH")]
    pub files: Vec<PathBuf>,
    /// Deploy the files as this project, whatever name they specify; if they define several projects, select this one
    #[arg(short = 'p', long, value_name = "PROJECT", alias = "project")]
    pub project_name: Option<Label>,
    /// Read variables from this file instead of .env; can be repeated, and later files override earlier ones
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
    /// Include the Compose services of this profile; `*` includes all profiles, and an empty name none
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,
    /// Serve a Compose project under this domain, in later deploys too; can be repeated, and `none` removes it
    #[arg(long = "domain", value_name = "[SERVICE[:PORT]=]DOMAIN")]
    pub domains: Vec<String>,
    /// Drop the stored values of files that are missing, such as .env in a new clone
    #[arg(long)]
    pub drop_missing: bool,
    /// The cluster.toml of the repository, for one of the Compose projects below its `services`.
    #[arg(skip)]
    pub settings: Option<PathBuf>,
}

impl FileSelection {
    pub fn of_paths(paths: &[PathBuf]) -> FileSelection {
        FileSelection { files: paths.to_vec(), ..FileSelection::default() }
    }

    /// The options for converting the Compose project in this directory.
    pub(super) fn compose_request(&self, directory: &Path) -> Request {
        Request {
            profiles: self.profiles.clone(),
            project_name: self.project_name.as_ref().map(Label::to_string),
            env_files: super::compose::project_paths(directory, &self.env_files),
            domains: self.domains.clone(),
            drop_missing_inputs: self.drop_missing,
            ..Request::default()
        }
    }

    /// The text that replaces the `.env` of a service.toml, if any does.
    pub(super) fn variables(&self) -> Result<Option<String>, Failure> {
        let mut combined = String::new();
        for path in &self.env_files {
            let text = orca_compose::directory::read(path).map_err(|error| {
                Failure::invalid_input(format!("{} cannot be read", path.display()))
                    .with_cause(error.to_string())
                    .with_fix("correct the path after --env-file")
            })?;
            combined.push_str(&orca_compose::normalize_text(text));
            combined.push('\n');
        }
        Ok((!self.env_files.is_empty()).then_some(combined))
    }

    /// Fails if an option applies only to Compose projects.
    pub(super) fn check_without_compose(&self) -> Result<(), Failure> {
        if !self.profiles.is_empty() {
            return Err(Failure::invalid_input("--profile applies only to Compose projects")
                .with_fix("name the services to deploy: orca deploy SERVICE..."));
        }
        if !self.domains.is_empty() {
            return Err(Failure::invalid_input("--domain applies only to Compose projects")
                .with_fix("set `domain = \"app.example.com\"` in the service's service.toml"));
        }
        Ok(())
    }
}
