//! Detects whether a directory without a service.toml contains buildable source code, and which port it listens on.

use std::fs;
use std::path::Path;

use orca_model::collections::SortedMap;

use crate::context::{DOCKERFILE_BYTES_MAX, default_dockerfile};
use crate::{copied, tree};

/// Files by which nixpacks detects a language. It also accepts any directory with a `public` or `dist` in it, which is
/// too little evidence for uploading that directory.
const LANGUAGE_MARKER_FILES: [&str; 20] = [
    "nixpacks.toml",
    "nixpacks.json",
    "package.json",
    "deno.json",
    "requirements.txt",
    "pyproject.toml",
    "Pipfile",
    "main.py",
    "go.mod",
    "main.go",
    "Cargo.toml",
    "Gemfile",
    "composer.json",
    "index.php",
    "pom.xml",
    "build.gradle",
    "build.gradle.kts",
    "mix.exs",
    "Staticfile",
    "index.html",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Detected {
    /// The file that identifies the directory as source code.
    pub file: &'static str,
    /// The TCP port that the Dockerfile declares.
    pub port: Option<u16>,
}

/// The declarations of one stage of a Dockerfile.
#[derive(Debug, Clone, Default)]
struct Stage {
    name: String,
    exposed_port: Option<u16>,
    variables: SortedMap<String, String>,
}

pub fn detect(directory: &Path) -> Option<Detected> {
    let dockerfile = default_dockerfile(directory);
    let file = [dockerfile].into_iter().chain(LANGUAGE_MARKER_FILES).find(|name| directory.join(name).is_file())?;
    // The build reports a Dockerfile that cannot be read.
    let bytes = fs::canonicalize(directory.join(dockerfile)).and_then(|path| tree::read(&path, DOCKERFILE_BYTES_MAX));
    Some(Detected { file, port: bytes.ok().and_then(|bytes| port(&String::from_utf8_lossy(&bytes))) })
}

/// The first TCP port that the last stage exposes, or else its variable `PORT`.
fn port(dockerfile: &str) -> Option<u16> {
    let text = copied::instructions(dockerfile);
    let mut finished_stages = Vec::<Stage>::new();
    let mut stage = Stage::default();
    for line in text.lines() {
        let mut words = line.split_whitespace().filter(|word| !word.starts_with("--"));
        let instruction = words.next().unwrap_or_default().to_ascii_uppercase();
        let words: Vec<&str> = words.collect();
        match (instruction.as_str(), words.as_slice()) {
            ("FROM", [base, rest @ ..]) => {
                finished_stages.push(std::mem::take(&mut stage));
                // The first entry has the arguments that are declared before any stage.
                stage = finished_stages
                    .iter()
                    .rfind(|earlier| earlier.name.eq_ignore_ascii_case(base))
                    .unwrap_or(&finished_stages[0])
                    .clone();
                stage.name = rest.get(1).copied().unwrap_or_default().to_owned();
            }
            ("EXPOSE", ports) => {
                stage.exposed_port = stage.exposed_port.or(ports.iter().find_map(|port| stage.parse_port(port)))
            }
            ("ENV", [name, value]) if !name.contains('=') => stage.set(name, value),
            ("ENV" | "ARG", pairs) => {
                pairs.iter().filter_map(|pair| pair.split_once('=')).for_each(|(name, value)| stage.set(name, value));
            }
            _ => {}
        }
    }

    stage.exposed_port.or_else(|| stage.parse_port("$PORT"))
}

impl Stage {
    fn set(&mut self, name: &str, value: &str) {
        let value = self.expand(value);
        self.variables.insert(name.to_owned(), value);
    }

    fn parse_port(&self, word: &str) -> Option<u16> {
        self.expand(word.strip_suffix("/tcp").unwrap_or(word)).parse().ok().filter(|port| *port != 0)
    }

    /// Expands a word that is entirely `$NAME`, `${NAME}` or `${NAME:-default}`.
    fn expand(&self, word: &str) -> String {
        let word = word.trim_matches(['"', '\'']);
        let Some(name) = word.strip_prefix('$').map(|name| name.trim_matches(['{', '}'])) else {
            return word.to_owned();
        };
        let (name, default) = name.split_once(":-").unwrap_or((name, ""));
        self.variables.get(name).map_or(default, String::as_str).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_that_of_the_last_stage() {
        for (dockerfile, expected) in [
            ("FROM a\nexpose 53/udp 8080/tcp 9090\nEXPOSE 1", Some(8080)),
            ("FROM a\r\nENV A=1 \\\r\n # comment\r\n PORT=\"4000\"\r\n", Some(4000)),
            ("FROM a\nENV PORT 4000\nEXPOSE 80", Some(80)),
            ("ARG P=5000\nFROM a\nARG P\nENV PORT=$P\nEXPOSE ${PORT}/tcp", Some(5000)),
            ("FROM a\nEXPOSE ${PORT:-81}", Some(81)),
            ("FROM a AS build\nEXPOSE 1\nFROM b", None),
            ("FROM --platform=x a AS base\nEXPOSE 1\nFROM b\nFROM base", Some(1)),
            ("FROM a\n# EXPOSE 1\nEXPOSE 0 99999", None),
        ] {
            assert_eq!(port(dockerfile), expected, "{dockerfile}");
        }
    }
}
