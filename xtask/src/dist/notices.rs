//! Generates the licence notices for the dependencies of the binary.
//!
//! Cargo resolves features for the whole workspace, so the list can include packages that are not linked. Licence files
//! are also collected from subdirectories, where packages keep the licences of bundled C code.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::metadata::Package;

/// Prefixes of the names of licence files, in lowercase.
const PREFIXES: [&str; 6] = ["license", "licence", "unlicense", "copying", "copyright", "notice"];
const INTRODUCTION: &str = "Third-party software in Orca

Orca includes the Rust standard library (MIT OR Apache-2.0, https://github.com/rust-lang/rust)
and is built with the packages below. Their licence texts follow the list. The standard text
of each licence is also available at https://spdx.org/licenses/.
";

/// Lists the third-party packages, followed by each distinct licence text.
pub fn render(packages: &[&Package]) -> Result<String> {
    let mut notices = INTRODUCTION.to_owned();
    let mut texts: Vec<String> = Vec::new();
    for package in packages.iter().filter(|package| package.source.is_some()) {
        let Package { name, version, authors, directory, .. } = package;
        let licence = package.licence.as_ref().with_context(|| format!("{name} {version} declares no licence"))?;
        writeln!(notices, "\n{name} {version}\n  Licence: {licence}")?;
        writeln!(notices, "  Source: https://crates.io/crates/{name}/{version}")?;
        if !authors.is_empty() {
            writeln!(notices, "  Authors: {}", authors.join(", "))?;
        }

        let files = licence_files(directory).with_context(|| format!("cannot read {}", directory.display()))?;
        if files.is_empty() {
            writeln!(notices, "  The package contains no licence file; the standard text applies.")?;
        }
        for file in files {
            let bytes = fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
            let text = String::from_utf8_lossy(&bytes).trim_end().replace("\r\n", "\n");
            let index = texts.iter().position(|known| *known == text).unwrap_or_else(|| {
                texts.push(text);
                texts.len() - 1
            });
            writeln!(notices, "  {}: text {}", file.strip_prefix(directory)?.display(), index + 1)?;
        }
    }

    for (index, text) in texts.iter().enumerate() {
        writeln!(notices, "\n======== Text {} ========\n\n{text}", index + 1)?;
    }
    Ok(notices)
}

/// The licence files below a directory, sorted so that the archive is reproducible.
fn licence_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        let is_licence = PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || directory.ends_with("LICENSES");
        if entry.file_type()?.is_dir() {
            files.extend(licence_files(&entry.path())?);
        } else if is_licence && !name.ends_with(".rs") {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_appears_once_and_bundled_code_is_included() {
        let root = std::env::temp_dir().join(format!("orca-notices-{}", std::process::id()));
        let files = ["a/LICENSE", "a/c/COPYING", "a/src/license.rs", "b/LICENSE-MIT", "bare/lib.rs", "own/LICENSE"];
        for (file, text) in files.into_iter().zip(["shared", "bundled", "code", "shared\n", "code", "ours"]) {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), text).unwrap();
        }

        let packages = ["a", "b", "bare", "own"].map(|name| Package {
            name: name.to_owned(),
            version: "1.0.0".to_owned(),
            licence: Some("MIT".to_owned()),
            source: (name != "own").then(String::new),
            directory: root.join(name),
            ..Package::default()
        });

        let notices = render(&packages.each_ref()).unwrap();
        fs::remove_dir_all(root).unwrap();
        for expected in [
            "/a/1.0.0\n  LICENSE: text 1\n  c/COPYING: text 2\n\n",
            "/b/1.0.0\n  LICENSE-MIT: text 1\n\n",
            "/bare/1.0.0\n  The package contains no licence file",
        ] {
            assert!(notices.contains(expected), "{notices}");
        }
        assert!(notices.ends_with("= Text 1 ========\n\nshared\n\n======== Text 2 ========\n\nbundled\n"), "{notices}");
    }
}
