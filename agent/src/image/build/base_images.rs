//! Lists the images that a Dockerfile reads: in `FROM`, `COPY --from` and `RUN --mount`.
//!
//! The list decides whether a build may run, so it errs towards too many names. Versions of BuildKit differ in the lines
//! that they join, and a here-document can look like instructions, so every line counts as the start of one.

use std::iter::Peekable;
use std::str::Chars;

use orca_model::collections::{SortedMap, SortedSet};
use orca_model::image;

/// Each instruction may be scanned to the end of the file, and may cause a request to the engine.
const INSTRUCTIONS_MAX: usize = 1_000;
/// Far more than an image name has. Arguments that refer to each other could otherwise grow exponentially.
const VALUE_BYTES_MAX: usize = 4_096;
/// Limits the recursion into `${A:-${B:-...}}`.
const NESTING_MAX: usize = 16;

/// The values of the arguments that `FROM` can use. [`None`] is a value that cannot be determined.
type Variables = SortedMap<String, Option<String>>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct BaseImages {
    pub names: SortedSet<String>,
    /// The Dockerfile may read other images too.
    pub is_incomplete: bool,
}

/// Substitutes variables and removes quotes.
struct Expander<'a> {
    characters: Peekable<Chars<'a>>,
    escape: char,
    variables: &'a Variables,
}

impl BaseImages {
    /// `architecture` is that of the node, as Docker spells it.
    pub fn find(dockerfile: &str, arguments: &SortedMap<String, String>, architecture: &str) -> BaseImages {
        let text = dockerfile.trim_start_matches('\u{feff}');
        let mut images = BaseImages::default();
        images.scan(text, '\\', arguments, architecture);
        // A directive can choose the other escape character.
        if text.to_lowercase().contains("escape") {
            images.scan(text, '`', arguments, architecture);
        }

        images.names.retain(|name| image::check(name).is_ok());
        images
    }

    fn scan(&mut self, text: &str, escape: char, arguments: &SortedMap<String, String>, architecture: &str) {
        let mut variables = platform_variables(arguments, architecture);
        let mut stages = SortedSet::new();
        let mut is_in_stage = false;
        let mut has_here_document = false;
        let mut instruction_count = 0;

        for (joined, starts) in join_lines(text, escape) {
            for start in starts {
                let (keyword, rest) = split_keyword(&joined[start..]);
                if !matches!(keyword.as_str(), "arg" | "from" | "copy" | "add" | "run") {
                    continue;
                }
                instruction_count += 1;
                if instruction_count > INSTRUCTIONS_MAX {
                    self.is_incomplete = true;
                    return;
                }

                match keyword.as_str() {
                    "arg" if is_in_stage || start > 0 => {}
                    "arg" => self.declare(&mut variables, rest, escape, arguments),
                    "from" => {
                        // If this line is an instruction, the arguments after it are not those that `FROM` uses.
                        self.is_incomplete |= !is_in_stage && start > 0;
                        is_in_stage = true;
                        let stage = self.add_base(rest, escape, &variables, &stages);
                        stages.extend(stage.filter(|_| start == 0 && !has_here_document));
                    }
                    _ => self.add_flag_sources(rest, &stages),
                }
            }
            has_here_document |= joined.contains("<<");
        }
    }

    fn declare(&mut self, variables: &mut Variables, text: &str, escape: char, arguments: &SortedMap<String, String>) {
        for word in split_words(text, escape) {
            let (name, default) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
            self.is_incomplete |= name.contains(['$', '"', '\'', escape]);

            let value = match (arguments.get(name), default) {
                (Some(value), _) => Some(value.clone()),
                (None, Some(default)) => Expander::expand(default, escape, variables),
                (None, None) if is_platform_variable(name) || !variables.contains_key(name) => continue,
                // Versions differ in whether a second declaration clears the value.
                (None, None) => None,
            };
            variables.insert(name.to_owned(), value);
        }
    }

    /// Adds the image of a `FROM`, and returns the name of its stage.
    fn add_base(
        &mut self,
        text: &str,
        escape: char,
        variables: &Variables,
        stages: &SortedSet<String>,
    ) -> Option<String> {
        let mut words = split_words(text, '\\').skip_while(|word| word.starts_with("--"));
        match Expander::expand(words.next()?, escape, variables) {
            Some(name) if stages.contains(&name) => {}
            Some(name) => drop(self.names.insert(name)),
            None => self.is_incomplete = true,
        }

        words.next().filter(|word| word.eq_ignore_ascii_case("as"))?;
        words.next().map(str::to_lowercase)
    }

    fn add_flag_sources(&mut self, text: &str, stages: &SortedSet<String>) {
        for flag in split_words(text, '\\').take_while(|word| word.starts_with("--")) {
            let flag = flag.replace(['"', '\'', '\\'], "");
            let options = flag.strip_prefix("--mount=").unwrap_or(flag.trim_start_matches('-'));
            for (key, name) in options.split(',').filter_map(|option| option.split_once('=')) {
                let is_stage = stages.contains(&name.to_lowercase()) || name.parse::<u32>().is_ok();
                if key.trim().eq_ignore_ascii_case("from") && !is_stage {
                    self.is_incomplete |= name.contains('$') || self.names.len() >= INSTRUCTIONS_MAX;
                    if self.names.len() < INSTRUCTIONS_MAX {
                        self.names.insert(name.trim().to_owned());
                    }
                }
            }
        }
    }
}

impl Expander<'_> {
    /// [`None`] if the word has an unknown variable or an unsupported substitution.
    fn expand(word: &str, escape: char, variables: &Variables) -> Option<String> {
        Expander { characters: word.chars().peekable(), escape, variables }.read_until(None, 0)
    }

    fn read_until(&mut self, end: Option<char>, depth: usize) -> Option<String> {
        let is_quoted = end == Some('"');
        let mut value = String::new();
        while depth <= NESTING_MAX && value.len() <= VALUE_BYTES_MAX {
            match self.characters.next() {
                next if next == end => return Some(value),
                None => return None,
                Some('$') => value.push_str(&self.read_variable(depth)?),
                Some('"') => value.push_str(&self.read_until(Some('"'), depth + 1)?),
                Some('\'') if !is_quoted => value.extend(self.characters.by_ref().take_while(|next| *next != '\'')),
                Some(next) if next == self.escape => value.extend(self.characters.next()),
                Some(next) => value.push(next),
            }
        }
        None
    }

    fn read_variable(&mut self, depth: usize) -> Option<String> {
        let has_braces = self.characters.next_if_eq(&'{').is_some();
        let mut name = String::new();
        while let Some(next) = self.characters.next_if(|next| next.is_alphanumeric() || *next == '_') {
            name.push(next);
        }
        if !name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_') || !name.is_ascii() {
            return None;
        }

        let value = match self.variables.get(&name) {
            Some(value) => Some(value.clone()?),
            None => None,
        };
        if !has_braces || self.characters.next_if_eq(&'}').is_some() {
            return Some(value.unwrap_or_default());
        }

        let is_empty_unset = self.characters.next_if_eq(&':').is_some();
        let operator = self.characters.next()?;
        let word = self.read_until(Some('}'), depth + 1)?;
        let value = value.filter(|value| !is_empty_unset || !value.is_empty());
        match operator {
            '-' => Some(value.unwrap_or(word)),
            '+' => Some(value.map(|_| word).unwrap_or_default()),
            '?' => Some(value.unwrap_or_default()),
            _ => None,
        }
    }
}

/// The arguments that BuildKit defines itself.
fn platform_variables(arguments: &SortedMap<String, String>, architecture: &str) -> Variables {
    let platform = format!("linux/{architecture}");
    let mut variables = Variables::from([("TARGETSTAGE".to_owned(), None)]);
    for prefix in ["BUILD", "TARGET"] {
        for (suffix, value) in
            [("PLATFORM", platform.as_str()), ("OS", "linux"), ("ARCH", architecture), ("VARIANT", "")]
        {
            let name = format!("{prefix}{suffix}");
            let value = arguments.get(&name).map_or(value, String::as_str).to_owned();
            variables.insert(name, Some(value));
        }
        variables.insert(format!("{prefix}OSVERSION"), None);
    }
    variables
}

fn is_platform_variable(name: &str) -> bool {
    let suffix = name.strip_prefix("BUILD").or_else(|| name.strip_prefix("TARGET"));
    matches!(suffix, Some("PLATFORM" | "OS" | "ARCH" | "VARIANT"))
}

/// Each line with its continuation lines, and the offsets at which they start.
fn join_lines(text: &str, escape: char) -> Vec<(String, Vec<usize>)> {
    let mut lines = Vec::new();
    let mut joined = String::new();
    let mut starts = Vec::new();
    for line in text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
        starts.push(joined.len());
        let continued = line.trim_end().strip_suffix(escape);
        joined.push_str(continued.unwrap_or(line));
        if continued.is_none() {
            lines.push((std::mem::take(&mut joined), std::mem::take(&mut starts)));
        }
    }

    lines.push((joined, starts));
    lines
}

/// The keyword in lower case, after any `ONBUILD`, and the rest of the instruction.
fn split_keyword(instruction: &str) -> (String, &str) {
    let (keyword, rest) = split_first_word(instruction);
    let (keyword, rest) =
        if keyword.eq_ignore_ascii_case("onbuild") { split_first_word(rest) } else { (keyword, rest) };
    (keyword.to_lowercase(), rest)
}

/// The word is empty if it is longer than any keyword.
fn split_first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    let mut characters = text.char_indices().take("onbuild ".len());
    characters.find(|(_, character)| character.is_whitespace()).map_or(("", ""), |(index, _)| text.split_at(index))
}

/// Splits at white space that is neither quoted nor escaped.
fn split_words(mut text: &str, escape: char) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        text = text.trim_start();
        let (word, rest) = text.split_at(first_word_length(text, escape));
        text = rest;
        (!word.is_empty()).then_some(word)
    })
}

fn first_word_length(text: &str, escape: char) -> usize {
    let mut quote = None;
    let mut characters = text.char_indices();
    while let Some((index, character)) = characters.next() {
        if character == escape && quote != Some('\'') {
            characters.next();
        } else if quote == Some(character) {
            quote = None;
        } else if quote.is_none() && matches!(character, '"' | '\'') {
            quote = Some(character);
        } else if quote.is_none() && character.is_whitespace() {
            return index;
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(dockerfile: &str) -> BaseImages {
        BaseImages::find(dockerfile, &SortedMap::from([("GIVEN".to_owned(), "shop/api".to_owned())]), "amd64")
    }

    #[test]
    fn an_image_is_found_in_every_spelling() {
        for dockerfile in [
            "FROM shop/api:1",
            "\u{feff}from --platform=$BUILDPLATFORM \"shop\"/'api':1 AS base\r\n",
            "FR\\\n# comment\nOM shop/\\\napi:1",
            "# escape=`\nFROM `\n shop/api:1",
            "ARG GIVEN=other TAG=1\nFROM a\nARG TAG=2\nFROM ${GIVEN}:$TAG",
            "ARG A=shop B=\"x A=other\"\nARG C=${A:+$A/}${UNSET:-api}\nFROM $C\":1\"",
            "FROM a\nCOPY --chown=1 --from=\"shop/api:1\" / /",
            "FROM a\nONBUILD COPY --from=shop/api:1 / /",
            "FROM a\nRUN --mount=type=cache,target=\"/a b\" --mount=type=bind,From=shop/api:1,target=/s true",
            "FROM a\nRUN echo \\\\\nCOPY --from=shop/api:1 / /",
        ] {
            let images = find(dockerfile);
            assert!(images.names.contains("shop/api:1") && !images.is_incomplete, "{dockerfile}: {images:?}");
        }
    }

    #[test]
    fn stages_are_not_images_unless_a_here_document_declares_them() {
        let stages = "FROM node:22 AS base-amd64\nFROM base-$TARGETARCH as App\nCOPY --from=app / /\nCOPY --from=0 / /";
        assert_eq!(find(stages), BaseImages { names: ["node:22".to_owned()].into(), is_incomplete: false });
        assert!(find("FROM a\nCOPY <<END /a\nFROM a AS app\nEND\nCOPY --from=app / /").names.contains("app"));
    }

    #[test]
    fn a_name_that_cannot_be_determined_makes_the_list_incomplete() {
        let growing = format!("ARG A=aaaaaaaa\n{}FROM $A", "ARG A=$A$A\n".repeat(64));
        let nested = format!("FROM {}", "${A:-".repeat(100_000));
        let long = "FROM a\n".repeat(INSTRUCTIONS_MAX + 1);
        for dockerfile in ["ARG A=xshop\nFROM ${A#x}", "ARG A=a\nARG A\nFROM $A", &growing, &nested, &long] {
            assert!(find(dockerfile).is_incomplete);
        }
        assert!(!find("ARG A=1.2\nARG MAJOR=${A%%.*}\nFROM node:$A").is_incomplete);
    }

    #[test]
    fn no_surrounding_text_hides_a_plain_instruction() {
        let pieces = [
            "FROM ", "ARG ", "COPY ", "--from=", "A=", "${A", ":-", "}", "\"", "'", "\\", "`", "\n", "é", "<<",
            "escape",
        ];
        let mut seed = 42_u64;
        for _ in 0..2_000 {
            let mut text = String::new();
            for _ in 0..20 {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                text.push_str(pieces[(seed >> 60) as usize]);
            }
            let images = find(&format!("{text}\nCOPY --from=shop/api:1 / /\n{text}"));
            assert!(images.names.contains("shop/api:1"), "{text:?}");
        }
    }
}
