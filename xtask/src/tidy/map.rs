//! Checks that ARCHITECTURE.md mentions every crate at the top level and in `crates/`.

use std::fs;
use std::path::{Path, PathBuf};

use super::Finding;

const ARCHITECTURE: &str = "ARCHITECTURE.md";

pub fn check(root: &Path, files: &[PathBuf]) -> Vec<Finding> {
    let finding = |message| Finding { file: ARCHITECTURE.into(), line: 0, message };
    let Ok(document) = fs::read_to_string(root.join(ARCHITECTURE)) else {
        return vec![finding("the file is missing; it must describe every crate".to_owned())];
    };
    let missing = undocumented_crates(&document, files).into_iter();
    missing.map(|name| finding(format!("the crate `{name}` is not mentioned; describe its purpose"))).collect()
}

fn undocumented_crates<'a>(document: &str, files: &'a [PathBuf]) -> Vec<&'a str> {
    files
        .iter()
        .filter_map(|file| file.to_str()?.strip_suffix("/Cargo.toml"))
        .map(|directory| directory.strip_prefix("crates/").unwrap_or(directory))
        // Crates in other directories are examples, fixtures and test support.
        .filter(|name| !name.contains('/') && !is_mentioned(document, name))
        .collect()
}

fn is_mentioned(document: &str, name: &str) -> bool {
    [format!("`{name}`"), format!("`crates/{name}`"), format!("{name}/")].iter().any(|form| document.contains(form))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crates_at_the_top_level_and_in_the_crates_directory_must_be_mentioned() {
        let directories = ["", "agent", "control", "crates/model", "crates/tui", "crates/wire", "examples/hello"];
        let files = directories.map(|directory| Path::new(directory).join("Cargo.toml"));
        assert_eq!(undocumented_crates("`agent`, `crates/model` and `tui`", &files), ["control", "wire"]);
    }
}
