//! Fuzzes the readers of TOML, dotenv and Compose files. A file *expands* when its variables and included files are
//! substituted, so a small one could produce a huge result. A reader must not panic, and its result must stay within
//! [`EXPANDED_BYTES_MAX`]. The memory limit of the fuzzer detects a reader that allocates too much before it refuses.
//!
//! An input is a service file or Compose file, a line `%%`, and the text of every other file, including `.env`. Text
//! between `«` and `»` is repeated, so that a short input can reach the limits.

use orca_compose::{Files, PathKind, Request};
use orca_config::toml::{EXPANDED_BYTES_MAX, FILE_BYTES_MAX, Problem, SourceFile};
use orca_config::{env_file, toml};
use orca_model::id::Label;
use orca_model::template::Template;

const SEPARATOR: &str = "\n%%\n";
const REPEAT_COUNT: usize = 1024;
/// The limit on the TOML that is generated from a Compose file. An escape sequence has at most six bytes for each
/// original byte, and a value can appear twice, which gives the factor 12.
const ESCAPED_BYTES_MAX: usize = 12 * EXPANDED_BYTES_MAX;
/// The value of every secret has this size.
const SECRET_BYTES: usize = 16 << 10;

struct Input {
    main_file: String,
    other_file: String,
}

impl Input {
    fn parse(text: &str) -> Input {
        let (main_file, other_file) = text.split_once(SEPARATOR).unwrap_or((text, ""));
        Input { main_file: repeat_marked_text(main_file), other_file: repeat_marked_text(other_file) }
    }

    fn source_file(&self) -> SourceFile {
        SourceFile { name: "main".to_owned(), text: self.main_file.clone() }
    }
}

/// A file system in which every path is a file, and every file except `main` has the same text.
impl Files for Input {
    fn read(&self, path: &str) -> Result<SourceFile, String> {
        let text = if path == "main" { &self.main_file } else { &self.other_file };
        Ok(SourceFile { name: path.to_owned(), text: text.clone() })
    }

    fn kind(&self, _: &str) -> PathKind {
        PathKind::File
    }

    fn list(&self, _: &str) -> Option<Vec<String>> {
        None
    }

    fn fingerprint(&self, _: &str) -> Option<String> {
        None
    }

    fn digest_files(
        &self,
        _: &str,
        _: u64,
        _: orca_compose::EntryFilter<'_>,
    ) -> Option<orca_model::collections::SortedMap<String, orca_compose::FileDigest>> {
        None
    }

    fn absolute(&self, path: &str) -> String {
        format!("/srv/{path}")
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

/// Returns whether the input is a valid service file or Compose file.
pub fn check(input: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(input) else { return false };
    let input = Input::parse(text);

    // Orca's own dotenv syntax substitutes nothing, so the assignments cannot be larger than their file.
    let assignments = env_file::assignments(&input.other_file).unwrap_or_default();
    let assigned_bytes: usize = assignments.iter().map(|(name, value)| name.len() + value.len()).sum();
    assert!(assigned_bytes <= input.other_file.len());

    // Both readers run on every input.
    let is_service_file = read_toml(&input).is_ok();
    let is_compose_file = read_compose(&input).is_ok();
    is_service_file || is_compose_file
}

fn read_toml(input: &Input) -> Result<(), Vec<Problem>> {
    let files = [(input.source_file(), Label::new("fuzz").expect("this is a label"))];
    let projects = toml::projects(&files, &|_, _| Ok(input.other_file.clone().into()))?;

    // A template is a value that may refer to secrets. The limit applies to the text without the secrets' values.
    let services = projects.iter().flat_map(|project| project.services.values());
    let templates: Vec<Template> = services.flat_map(|service| service.templates()).collect();
    assert!(templates.iter().map(|template| template.length(|_| 0)).sum::<usize>() <= EXPANDED_BYTES_MAX);

    // Substitute the secrets of the template that has the most. The result must have the predicted length.
    if let Some(template) = templates.iter().max_by_key(|template| template.secrets().count())
        && let Ok(text) = template.resolve(|_| Some("x".repeat(SECRET_BYTES)))
    {
        assert_eq!(text.len(), template.length(|_| SECRET_BYTES));
        assert!(text.len() <= EXPANDED_BYTES_MAX);
    }
    Ok(())
}

fn read_compose(input: &Input) -> Result<(), Vec<Problem>> {
    let request = Request { sources: vec![input.source_file()], default_name: "fuzz".to_owned(), ..Request::default() };
    let imported = orca_compose::import(&request, input)?;

    let secret_bytes: usize = imported.secrets.values().flatten().map(String::len).sum();
    assert!(imported.text.len() + secret_bytes <= ESCAPED_BYTES_MAX);
    Ok(())
}

/// Repeats the marked parts, as long as the result fits into a file.
fn repeat_marked_text(text: &str) -> String {
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('«') {
        let Some((marked, after)) = after.split_once('»') else { break };
        result.push_str(before);

        let free_bytes = FILE_BYTES_MAX.saturating_sub(result.len() + after.len());
        result.push_str(&marked.repeat(REPEAT_COUNT.min(free_bytes / marked.len().max(1))));
        rest = after;
    }
    result + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A variable of 64 KiB. [`REPEAT_COUNT`] uses of it expand to 64 MiB, twice the limit of 32 MiB.
    const LARGE_VARIABLE: &str = "A=«0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef»\n";

    #[track_caller]
    fn assert_too_large(read: fn(&Input) -> Result<(), Vec<Problem>>, main_file: &str, other_file: &str) {
        let problems = read(&Input::parse(&[main_file, other_file].join(SEPARATOR))).unwrap_err();
        let is_limit_named = problems[0].message.contains("exceeds the limit of 32");
        assert!(problems.len() == 1 && is_limit_named, "{:?}", problems[0]);
    }

    #[test]
    fn every_multiplier_of_a_service_file_stops_at_the_limit() {
        for keys in ["env.B = '«${A}»'", "command = [«'${A}',»]", "env_file = [«'a.env',»]"] {
            assert_too_large(read_toml, &format!("[[service]]\nname = 'web'\nimage = 'a'\n{keys}"), LARGE_VARIABLE);
        }
    }

    #[test]
    fn every_multiplier_of_a_compose_file_stops_at_the_limit() {
        for text in [
            "services: {web: {image: a, command: '«$A»'}}",
            "services: {web: {image: a, command: '«${A:+}»'}}",
            "include: [{path: main, env_file: [«a.env,»]}]",
            "services: {web: {image: a, env_file: [«a.env,»]}}",
        ] {
            assert_too_large(read_compose, text, LARGE_VARIABLE);
        }

        let doubling = "A=x\n«A=$A$A\n»";
        assert_too_large(read_compose, "services: {web: {image: a}}", doubling);

        // Each service stays far below the limit, but together they exceed it.
        for keys in ["env_file: a.env", "environment: [B]"] {
            let services: Vec<String> = (0..300).map(|number| format!("s{number}: {{image: a, {keys}}}")).collect();
            let variables = format!("{LARGE_VARIABLE}B=$A$A\n");
            assert_too_large(read_compose, &format!("services: {{{}}}", services.join(", ")), &variables);
        }
    }
}
