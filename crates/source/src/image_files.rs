//! Follows files of a build context through the `COPY` and `ADD` instructions of a Dockerfile, to find those that end up
//! in the image. Variables are not expanded, and the effects of `RUN` are unknown.

use orca_model::collections::{SortedMap, SortedSet};

use crate::copied::instructions;
use crate::ignore::{Ignore, Matches};

/// Bounds the work for a Dockerfile whose stages multiply their files.
const STAGES_MAX: usize = 100;
const STAGE_FILES_MAX: usize = 256;
const SOURCES_MAX: usize = 1_000;

/// For each path in a file system, the file of the context that it holds.
type Files<'a> = SortedMap<String, &'a str>;

#[derive(Debug, Clone, Default)]
struct Stage<'a> {
    name: Option<String>,
    working_directory: String,
    files: Files<'a>,
}

/// Those of `paths` that the image of the stage `target`, or of the last one, contains.
pub fn select<'a>(dockerfile: &str, target: Option<&str>, paths: &[&'a str]) -> SortedSet<&'a str> {
    let context: Files<'a> = paths.iter().map(|path| ((*path).to_owned(), *path)).collect();
    let mut stages: Vec<Stage<'a>> = Vec::new();
    let mut source_count = 0;

    for line in instructions(dockerfile).lines() {
        let (instruction, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let words: Vec<&str> = rest.split_whitespace().collect();
        let (flags, words) = words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());

        match instruction.to_ascii_uppercase().as_str() {
            "FROM" if stages.len() == STAGES_MAX => break,
            "FROM" => {
                let base = words.first().and_then(|name| find_stage(&stages, name)).cloned().unwrap_or_default();
                stages.push(Stage { name: words.get(2).map(|name| name.to_ascii_lowercase()), ..base });
            }
            "WORKDIR" => {
                if let Some(stage) = stages.last_mut() {
                    stage.working_directory = resolve_path(&stage.working_directory, rest.trim());
                }
            }
            "COPY" | "ADD" if source_count < SOURCES_MAX => {
                let origin = match flags.iter().find_map(|flag| flag.strip_prefix("--from=")) {
                    Some(name) => find_stage(&stages, name).map(|stage| stage.files.clone()).unwrap_or_default(),
                    None => context.clone(),
                };
                let arguments = parse_arguments(words);
                source_count += arguments.len();
                if let Some(stage) = stages.last_mut() {
                    stage.copy_files(&origin, &arguments, flags);
                }
            }
            _ => {}
        }
    }

    let stage = target.map_or(stages.last(), |name| find_stage(&stages, name));
    stage.into_iter().flat_map(|stage| stage.files.values().copied()).collect()
}

impl<'a> Stage<'a> {
    fn copy_files(&mut self, origin: &Files<'a>, arguments: &[String], flags: &[&str]) {
        let Some((destination, sources)) = arguments.split_last() else { return };
        let is_directory = destination.ends_with('/') || destination.ends_with('.');
        let destination = resolve_path(&self.working_directory, destination);
        let exclusions: Vec<&str> = flags.iter().filter_map(|flag| flag.strip_prefix("--exclude=")).collect();

        for source in sources.iter().take(SOURCES_MAX) {
            for (path, file) in origin {
                let Some(inner) = strip_pattern(source, path) else { continue };
                let name = path.rsplit('/').next().unwrap_or_default();
                let copied = if inner.is_empty() { name } else { inner };
                let is_excluded = exclusions.iter().any(|pattern| strip_pattern(pattern, copied).is_some());
                if is_excluded || self.files.len() == STAGE_FILES_MAX {
                    continue;
                }

                let is_renamed = inner.is_empty() && !is_directory;
                self.files.insert(resolve_path(&destination, if is_renamed { "" } else { copied }), *file);
            }
        }
    }
}

/// The stage with this name or index.
fn find_stage<'s, 'a>(stages: &'s [Stage<'a>], name: &str) -> Option<&'s Stage<'a>> {
    let named = stages.iter().find(|stage| stage.name.as_deref().is_some_and(|own| own.eq_ignore_ascii_case(name)));
    named.or_else(|| stages.get(name.parse::<usize>().ok()?))
}

/// The arguments of an instruction, which may be a JSON array.
fn parse_arguments(words: &[&str]) -> Vec<String> {
    serde_json::from_str(&words.join(" ")).unwrap_or_else(|_| words.iter().map(|word| (*word).to_owned()).collect())
}

/// The path relative to the root, without `.` and `..`.
fn resolve_path(directory: &str, path: &str) -> String {
    let base = if path.starts_with('/') { "" } else { directory };
    let mut names = Vec::new();
    for name in base.split('/').chain(path.split('/')) {
        match name {
            "" | "." => {}
            ".." => names.truncate(names.len().saturating_sub(1)),
            _ => names.push(name),
        }
    }
    names.join("/")
}

/// The rest of the path below the directory that the pattern matches. It is empty if the pattern matches the file.
fn strip_pattern<'p>(pattern: &str, path: &'p str) -> Option<&'p str> {
    let pattern = resolve_path("", pattern);
    if pattern.is_empty() {
        return Some(path);
    }

    let mut matcher = Ignore::default();
    matcher.extend(&pattern).ok()?;
    let mut ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
    let end = ends.find(|end| matcher.is_ignored(&matcher.matches(&path[..*end], &Matches::default())))?;
    Some(path[end..].trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const PATHS: [&str; 2] = [".env", "tls/site.key"];

    #[test]
    fn a_file_is_followed_through_the_stages() {
        let builder = "FROM a AS Builder\nWORKDIR /src\nCOPY . .\n";
        for (last_stage, target, expected) in [
            ("", None, ".env tls/site.key"),
            ("FROM b\nCOPY src/ *.json /app/", None, ""),
            ("FROM b\nCOPY src/ /app/", Some("builder"), ".env tls/site.key"),
            ("FROM b\nadd --chown=1 [\"./tls\", \"/etc/my tls\"]", None, "tls/site.key"),
            ("FROM b\nCOPY .env* ./", None, ".env"),
            ("FROM b\nCOPY --exclude=.env . /app", None, "tls/site.key"),
            ("FROM b\nCOPY --from=builder /src/dist /app", None, ""),
            ("FROM b\nCOPY --from=0 /src/tls /tls", None, "tls/site.key"),
            ("FROM b\nCOPY --from=nginx / /", None, ""),
            ("FROM builder", None, ".env tls/site.key"),
        ] {
            let selected = Vec::from_iter(select(&format!("{builder}{last_stage}"), target, &PATHS));
            assert_eq!(selected.join(" "), expected, "{last_stage}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_later_stage_never_changes_an_earlier_one(
            text in "((FROM|COPY|ADD|WORKDIR)( (--from=0|--exclude=)?[a./*\\[é\"]{0,4}){0,3}\n){0,6}",
        ) {
            let dockerfile = format!("FROM a AS first\nCOPY tls /\nFROM b\n{text}");
            prop_assert_eq!(select(&dockerfile, Some("first"), &PATHS), SortedSet::from(["tls/site.key"]));
        }
    }
}
