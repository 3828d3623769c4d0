//! Adds a template to an existing service.toml. A separate file would be another project, whose services the
//! application cannot reach by name. The existing text is kept as it is, and the result must be valid.

use std::path::Path;

use orca_config::toml::{Problem, SourceFile};
use orca_model::id::Label;

use crate::files;

/// A valid service file.
#[derive(Debug)]
pub struct ExistingFile {
    file: SourceFile,
    project: Label,
}

impl ExistingFile {
    /// `default_name` applies if the file names no project. An error is the reason why nothing can be added.
    pub fn read(path: &Path, default_name: Label) -> Result<ExistingFile, String> {
        if !path.is_file() {
            return Err("it is not a regular file".to_owned());
        }

        let text = files::read_text(path).map_err(|error| error.to_string())?;
        let file = SourceFile { name: path.display().to_string(), text };
        let project = files::parse_project(file.clone(), &default_name).map_err(|problems| describe(&problems))?;
        Ok(ExistingFile { file, project: project.name })
    }

    pub fn project(&self) -> &Label {
        &self.project
    }

    /// The text of the file, followed by `addition`. An error describes their conflicts.
    pub fn with_addition(self, addition: &str) -> Result<String, String> {
        let ExistingFile { mut file, project } = self;
        file.text.push_str(if file.text.ends_with('\n') { "\n" } else { "\n\n" });
        file.text.push_str(addition);

        match files::parse_project(file.clone(), &project) {
            Ok(_) => Ok(file.text),
            Err(problems) => Err(format!("with the template, {}", describe(&problems))),
        }
    }
}

fn describe(problems: &[Problem]) -> String {
    let messages: Vec<&str> = problems.iter().map(|problem| problem.message.as_str()).collect();
    messages.join("; ")
}
