//! Reads `.gitignore` files, to find the paths that a clone of a project may lack.
//!
//! Character classes and escapes are not supported. A pattern with one matches nothing, so its paths count as tracked.

use crate::load::join;
use crate::{Files, PathKind};

/// Every entry of a mounted directory is compared with each pattern.
const PATTERNS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub struct GitIgnore {
    patterns: Vec<Pattern>,
}

#[derive(Debug)]
struct Pattern {
    /// Relative to the project's directory. `**` matches any number of components.
    components: Vec<String>,
    is_negated: bool,
    matches_only_directories: bool,
}

impl GitIgnore {
    /// The patterns of a directory and of its parents within the project.
    pub fn of_directory(path: &str, files: &dyn Files) -> GitIgnore {
        let mut ignore = GitIgnore::default();
        ignore.read("", files);
        for (slash, _) in path.match_indices('/') {
            ignore.read(&path[..slash], files);
        }
        if !path.is_empty() {
            ignore.read(path, files);
        }
        ignore
    }

    /// Adds the patterns of a directory, after those of its parents.
    pub fn read(&mut self, directory: &str, files: &dyn Files) {
        let path = join(directory, ".gitignore");
        if files.kind(&path) != PathKind::Missing
            && let Ok(source) = files.read(&path)
        {
            self.add_patterns(directory, &source.text);
        }
    }

    fn add_patterns(&mut self, directory: &str, text: &str) {
        let lines = text.lines().map(str::trim_end).filter(|line| !line.is_empty() && !line.starts_with('#'));
        for line in lines.take(PATTERNS_MAX - self.patterns.len()) {
            let pattern = line.strip_prefix('!').unwrap_or(line);
            let is_anchored = pattern.trim_end_matches('/').contains('/');
            let any_depth = if is_anchored { "" } else { "**" };

            let components = directory.split('/').chain([any_depth]).chain(pattern.split('/'));
            let mut components: Vec<String> = components.filter(|part| !part.is_empty()).map(str::to_owned).collect();
            // `dist/**` matches the entries of the directory, but not the directory.
            if components.last().is_some_and(|last| last == "**") {
                components.push("*".to_owned());
            }
            self.patterns.push(Pattern {
                components,
                is_negated: line.starts_with('!'),
                matches_only_directories: line.ends_with('/'),
            });
        }
    }

    /// Whether a pattern ignores this entry itself. The caller considers its parents.
    pub fn is_ignored(&self, path: &str, is_directory: bool) -> bool {
        let components: Vec<&str> = path.split('/').collect();
        let last_match = self.patterns.iter().rev().find(|pattern| {
            (is_directory || !pattern.matches_only_directories)
                && matches_sequence(&pattern.components, &components, |part| part == "**", |a, b| matches_name(a, b))
        });
        last_match.is_some_and(|pattern| !pattern.is_negated)
    }
}

fn matches_name(pattern: &str, name: &str) -> bool {
    matches_sequence(pattern.as_bytes(), name.as_bytes(), |byte| *byte == b'*', |a, b| a == b || *a == b'?')
}

/// Matches with wildcards that stand for any number of items, in at most quadratic time.
fn matches_sequence<P, T>(
    pattern: &[P],
    items: &[T],
    is_wildcard: impl Fn(&P) -> bool,
    is_match: impl Fn(&P, &T) -> bool,
) -> bool {
    let mut pattern_index = 0;
    let mut item_index = 0;
    let mut after_wildcard = None;
    let mut wildcard_end = 0;

    while let Some(item) = items.get(item_index) {
        let part = pattern.get(pattern_index);
        if part.is_some_and(&is_wildcard) {
            pattern_index += 1;
            after_wildcard = Some(pattern_index);
            wildcard_end = item_index;
        } else if part.is_some_and(|part| is_match(part, item)) {
            pattern_index += 1;
            item_index += 1;
        } else if let Some(index) = after_wildcard {
            wildcard_end += 1;
            pattern_index = index;
            item_index = wildcard_end;
        } else {
            return false;
        }
    }
    pattern[pattern_index..].iter().all(is_wildcard)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn patterns_follow_the_rules_of_git() {
        let mut ignore = GitIgnore::default();
        ignore.add_patterns("", "# comment\n/dist\nbuild/\n*.key\n!public.key\ndocs/**/*.html\n");
        ignore.add_patterns("web", "cache/**\r\n");

        for path in ["dist", "a/b.key", "docs/a.html", "docs/a/b/c.html", "web/cache/a"] {
            assert!(ignore.is_ignored(path, false), "{path}");
        }
        for path in ["a/dist", "build", "a/public.key", "a.html", "web/cache", "cache/a"] {
            assert!(!ignore.is_ignored(path, false), "{path}");
        }
        assert!(ignore.is_ignored("a/build", true));
    }

    fn matches_recursively(pattern: &[u8], name: &[u8]) -> bool {
        match pattern.split_first() {
            None => name.is_empty(),
            Some((b'*', rest)) => (0..=name.len()).any(|length| matches_recursively(rest, &name[length..])),
            Some((byte, rest)) => {
                name.first().is_some_and(|first| first == byte || *byte == b'?')
                    && matches_recursively(rest, &name[1..])
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_name_matches_as_in_a_recursive_matcher(pattern in "[ab*?]{0,6}", name in "[ab]{0,6}") {
            prop_assert_eq!(matches_name(&pattern, &name), matches_recursively(pattern.as_bytes(), name.as_bytes()));
        }
    }
}
