//! Converts the files of a Compose project with `orca-compose`, and shows its problems.

use std::path::{Path, PathBuf};

pub use orca_compose::directory::{COMPOSE_FILES, find, project_directory};
use orca_compose::directory::{ProjectDirectory, read};
use orca_compose::{ImportResult, Request, normalize_text};
use orca_config::toml::{Problem, SourceFile};

use crate::exit::Failure;

/// Converts at least one file. `options` has no sources and no default name yet. `consequence` ends the message of a
/// failure.
pub fn convert(paths: &[PathBuf], options: Request, consequence: &str, colour: bool) -> Result<ImportResult, Failure> {
    let imported = orca_compose::import(&complete_request(paths, options)?, &directory(paths));
    imported.map_err(|problems| conversion_failure(paths, problems, consequence, colour))
}

/// The name of the project that [`convert`] produces.
pub fn project_name(paths: &[PathBuf], options: Request, consequence: &str, colour: bool) -> Result<String, Failure> {
    let name = orca_compose::project_name(&complete_request(paths, options)?, &directory(paths));
    name.map_err(|problems| conversion_failure(paths, problems, consequence, colour))
}

fn complete_request(paths: &[PathBuf], options: Request) -> Result<Request, Failure> {
    let sources = paths.iter().map(|path| read_source_file(path)).collect::<Result<Vec<SourceFile>, Failure>>()?;
    Ok(Request { sources, default_name: super::default_project_name(&paths[0])?.to_string(), ..options })
}

fn directory(paths: &[PathBuf]) -> ProjectDirectory {
    ProjectDirectory { directory: project_directory(&paths[0]).to_owned() }
}

/// Converts paths from the command line to paths in the project directory, which are also valid in another clone.
/// Paths outside it become absolute.
pub fn project_paths(directory: &Path, paths: &[PathBuf]) -> Vec<String> {
    let directory = std::path::absolute(directory).unwrap_or_default();
    let absolute = paths.iter().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
    absolute.map(|path| path.strip_prefix(&directory).unwrap_or(&path).display().to_string()).collect()
}

fn conversion_failure(paths: &[PathBuf], problems: Vec<Problem>, consequence: &str, colour: bool) -> Failure {
    let problems = problems.into_iter().map(|mut problem| {
        let mut text = normalize_text(read(Path::new(&problem.file)).unwrap_or_default());
        // Any other file that has problems is an env file.
        let is_yaml = Path::new(&problem.file).extension().is_some_and(|end| end == "yml" || end == "yaml");
        if !is_yaml && !paths.iter().any(|path| *path == Path::new(&problem.file)) {
            text = without_values(&text);
        }
        // A `.env` that cannot be read has no position.
        if problem.file.is_empty() {
            problem.file = paths[0].display().to_string();
        }
        (problem, text.into())
    });
    super::problems_failure(problems.collect(), consequence, colour)
}

/// An env file for an error message, which must not show secrets. All positions stay the same.
fn without_values(text: &str) -> String {
    text.split('\n').map(mask_value).collect::<Vec<_>>().join("\n")
}

fn mask_value(line: &str) -> String {
    let shown = line.find('=').map_or(0, |at| at + 1);
    format!("{}{}", &line[..shown], "*".repeat(line.len() - shown))
}

fn read_source_file(path: &Path) -> Result<SourceFile, Failure> {
    let text = read(path).map_err(|error| {
        Failure::invalid_input(format!("{} cannot be read", path.display())).with_cause(error.to_string())
    })?;
    Ok(SourceFile { name: path.display().to_string(), text })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_new_volume_is_filled_from_the_docker_volume_that_compose_created() {
        let root = tempfile::tempdir().unwrap();
        for (directory, volume) in [("my_shop", "my_shop_data"), ("Shop.example.com", "shopexamplecom_data")] {
            let file = root.path().join(directory).join("compose.yaml");
            fs::create_dir(root.path().join(directory)).unwrap();
            fs::write(&file, "services: {a: {image: a, volumes: ['data:/data']}}\nvolumes: {data: {}}\n").unwrap();
            let imported = convert(&[file], Request::default(), "", false).unwrap();
            let expected = orca_compose::SeedSource::Docker {
                name: volume.to_owned(),
                subpath: String::new(),
                is_external: false,
            };
            assert_eq!(imported.seeds["data"], expected);
        }
    }

    #[test]
    fn an_error_in_an_env_file_shows_no_value() {
        assert_eq!(without_values("A=\"secret\nmore\nB=é\n"), "A=*******\n****\nB=**\n");
    }
}
