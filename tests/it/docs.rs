//! Checks the documentation: Orca accepts every TOML sample, and every relative link resolves.

mod events;
mod tutorial;

use std::fs;
use std::path::{Path, PathBuf};

use orca_config::toml;
use orca_config::toml::{FileReadError, Problem, SourceFile};
use orca_model::id::Label;
use orca_model::spec::Source;

/// The directories that are searched recursively, in addition to the files in the repository's root.
const DIRECTORIES: [&str; 3] = ["docs", "examples", "bench"];

#[test]
fn every_toml_sample_is_accepted_and_postgres_has_a_volume() {
    let mut samples = Vec::new();
    for path in files() {
        let name = path.display().to_string();
        if is_markdown(&path) {
            let blocks = toml_blocks(&read(&path));
            samples.extend(blocks.into_iter().map(|text| SourceFile { name: name.clone(), text }));
        } else if path.ends_with("service.toml") || path.ends_with("cluster.toml") {
            samples.push(SourceFile { name, text: read(&path) });
        }
    }
    assert!(samples.iter().any(|sample| sample.name.ends_with("README.md")), "the README's sample was not found");

    let errors: Vec<String> = samples.iter().flat_map(|sample| sample_errors(sample, &samples)).collect();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn every_relative_link_resolves() {
    let mut broken = Vec::new();
    for page in files().into_iter().filter(|path| is_markdown(path)) {
        for link in links(&read(&page)).into_iter().filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link.as_str(), ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let resolves = target.exists() && (anchor.is_empty() || has_heading(&read(&target), anchor));
            if !resolves {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

/// `cargo xtask long tutorial` checks the output in the tutorial.
#[test]
fn the_deploy_in_the_readme_is_an_excerpt_of_the_tutorial() {
    let tutorial = include_str!("../../docs/getting-started/tutorial.md");
    let (_, rest) = include_str!("../../README.md").split_once("```console\n").unwrap();
    for line in rest.lines().take_while(|line| *line != "```") {
        assert!(tutorial.lines().any(|known| known == line), "the tutorial lacks `{line}`");
    }
}

fn files() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut files: Vec<PathBuf> = directory_entries(root).into_iter().filter(|path| is_markdown(path)).collect();
    let mut pending: Vec<PathBuf> = DIRECTORIES.iter().map(|directory| root.join(directory)).collect();
    while let Some(path) = pending.pop() {
        if !path.is_dir() {
            files.push(path);
        } else if !path.ends_with("target") && !path.ends_with("node_modules") {
            pending.extend(directory_entries(&path));
        }
    }
    files
}

fn directory_entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

fn toml_blocks(page: &str) -> Vec<String> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix("toml\n")).map(str::to_owned).collect()
}

/// A sample without a service or a job is read as `cluster.toml`, so a fragment of a service is an error. The base of a
/// sample with `extends` is the first sample of its page.
fn sample_errors(sample: &SourceFile, samples: &[SourceFile]) -> Vec<String> {
    if !sample.text.contains("[[service]]") && !sample.text.contains("[[job]]") {
        return toml::settings(sample).err().map(|problems| render_problems(sample, problems)).unwrap_or_default();
    }
    let files = [(sample.clone(), Label::new("shop").unwrap())];
    let read_base = |_: &SourceFile, path: &str| {
        let first = samples.iter().find(|other| other.name == sample.name).unwrap();
        Ok((SourceFile { name: path.to_owned(), text: first.text.clone() }, Label::new("base").unwrap()))
    };
    let projects = match toml::projects_with_bases(&files, &read_referenced_file, &read_base).projects {
        Ok(projects) => projects,
        Err(problems) => return render_problems(sample, problems),
    };
    let mut errors = Vec::new();
    for service in projects[0].services.values() {
        let is_postgres = matches!(&service.source, Source::Image(image) if image.starts_with("postgres"));
        if is_postgres && service.job.is_none() && service.written_volumes().next().is_none() {
            errors.push(format!("{}: PostgreSQL service `{}` has no volume", sample.name, service.name));
        }
    }
    errors
}

/// Every file that a sample names exists, but the optional file of variables does not.
fn read_referenced_file(_: &SourceFile, path: &str) -> Result<Vec<u8>, FileReadError> {
    if path == toml::VARIABLES_FILE { Err(FileReadError::Absent) } else { Ok("text".into()) }
}

fn render_problems(sample: &SourceFile, problems: Vec<Problem>) -> Vec<String> {
    problems.iter().map(|problem| toml::render(problem, &sample.text, false)).collect()
}

/// The targets of the inline links and images outside code.
fn links(page: &str) -> Vec<String> {
    let prose: String = without_code_blocks(page).split('`').step_by(2).collect();
    prose.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target.to_owned()).collect()
}

/// Whether a heading has this anchor, as GitHub derives it.
fn has_heading(page: &str, anchor: &str) -> bool {
    without_code_blocks(page).lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).eq(anchor.chars())
    })
}

fn without_code_blocks(page: &str) -> String {
    page.split("```").step_by(2).collect()
}
