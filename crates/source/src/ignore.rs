//! The patterns of `.dockerignore`, with the rules of moby/patternmatcher. A pattern is relative to the root of the
//! context and also applies to everything below a path that it matches. The last pattern that applies decides.
//!
//! Matching tracks the set of reachable positions in a pattern, so no pattern takes exponential time.

/// Bounds the matching time, because every pattern is compared with every path.
const PATTERNS_MAX: usize = 2000;

/// The reason why an ignore file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum IgnoreError {
    #[error("it exceeds the limit of {PATTERNS_MAX} patterns")]
    TooManyPatterns,
    #[error("line {line}: {cause}")]
    InvalidPattern { line: usize, cause: &'static str },
}

/// An ignore file, with its path relative to the context.
#[derive(Debug)]
pub struct IgnoreFile {
    pub name: String,
    pub text: String,
}

/// The patterns of one or more ignore files, in order.
#[derive(Debug, Default)]
pub struct Ignore {
    patterns: Vec<Pattern>,
}

/// For each pattern, whether it applies to a path.
#[derive(Debug, Default)]
pub struct Matches(Vec<bool>);

#[derive(Debug)]
struct Pattern {
    /// It starts with `!`, and so includes what it matches.
    is_exception: bool,
    tokens: Vec<Token>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Literal(char),
    /// `?`
    AnyChar,
    /// `[a-z]` or `[^a-z]`
    Class {
        is_negated: bool,
        ranges: Vec<(char, char)>,
    },
    /// `*`
    AnyWithinComponent,
    /// Any text, including `/`.
    AnyText,
    /// Makes the next two tokens optional. `**/` is this, `AnyText` and `/`.
    Optional,
}

impl Ignore {
    /// Appends the patterns of a file. The error names the line.
    pub fn extend(&mut self, text: &str) -> Result<(), IgnoreError> {
        for (index, line) in text.strip_prefix('\u{feff}').unwrap_or(text).lines().enumerate() {
            // An indented `#` is part of a pattern.
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            if self.patterns.len() == PATTERNS_MAX {
                return Err(IgnoreError::TooManyPatterns);
            }
            self.patterns.push(
                Pattern::parse(line.trim()).map_err(|cause| IgnoreError::InvalidPattern { line: index + 1, cause })?,
            );
        }
        Ok(())
    }

    /// Appends a pattern that matches exactly this path.
    pub fn exclude(&mut self, path: &str) {
        self.patterns.push(Pattern { is_exception: false, tokens: path.chars().map(Token::Literal).collect() });
    }

    /// The patterns that apply to a path, given those that apply to its directory.
    pub fn matches(&self, path: &str, parent: &Matches) -> Matches {
        let patterns = self.patterns.iter().enumerate();
        Matches(patterns.map(|(index, pattern)| parent.0.get(index) == Some(&true) || pattern.matches(path)).collect())
    }

    pub fn is_ignored(&self, matches: &Matches) -> bool {
        matches.last().is_some_and(|index| !self.patterns[index].is_exception)
    }

    /// Whether an exception can include something below this ignored directory.
    pub fn has_exception_below(&self, directory: &str, matches: &Matches) -> bool {
        let prefix = format!("{directory}/");
        let later = &self.patterns[matches.last().map_or(0, |index| index + 1)..];
        later.iter().any(|pattern| pattern.is_exception && pattern.positions(&prefix).contains(&true))
    }
}

impl Matches {
    fn last(&self) -> Option<usize> {
        self.0.iter().rposition(|applies| *applies)
    }
}

impl Pattern {
    fn parse(line: &str) -> Result<Pattern, &'static str> {
        let (is_exception, text) = line.strip_prefix('!').map_or((false, line), |rest| (true, rest.trim()));
        if text.is_empty() {
            return Err("`!` must be followed by a pattern");
        }

        let text = normalize_path(text);
        let mut characters = text.chars().peekable();
        let mut tokens = Vec::new();

        // Docker treats `**` followed only by plain characters as a suffix, so `**.log` matches `a/b.log`.
        if let Some(rest) = text.strip_prefix("**")
            && !rest.starts_with('/')
            && !rest.contains(['*', '?', '[', ']', '\\'])
        {
            tokens.push(Token::AnyText);
            characters = rest.chars().peekable();
        }

        while let Some(character) = characters.next() {
            match character {
                '*' if characters.peek() == Some(&'*') => {
                    characters.next();
                    characters.next_if_eq(&'/');
                    match characters.peek() {
                        None => tokens.push(Token::AnyText),
                        Some(_) => tokens.extend([Token::Optional, Token::AnyText, Token::Literal('/')]),
                    }
                }
                '*' => tokens.push(Token::AnyWithinComponent),
                '?' => tokens.push(Token::AnyChar),
                '[' => {
                    tokens.push(parse_class(&mut characters).ok_or("`[` starts no valid character class; write `\\[`")?)
                }
                '\\' => tokens.push(Token::Literal(characters.next().ok_or("a pattern cannot end with `\\`")?)),
                other => tokens.push(Token::Literal(other)),
            }
        }

        Ok(Pattern { is_exception, tokens })
    }

    fn matches(&self, path: &str) -> bool {
        // Most paths fail at their last characters, which are cheap to compare.
        let mut ends = self.tokens.iter().rev().map_while(literal_char).zip(path.chars().rev());
        ends.all(|(expected, found)| expected == found) && self.positions(path)[self.tokens.len()]
    }

    /// For each position in the pattern, including its end, whether the text can lead there.
    fn positions(&self, text: &str) -> Vec<bool> {
        let mut current = vec![false; self.tokens.len() + 1];
        let mut next = current.clone();
        current[0] = true;
        self.skip_empty(&mut current);

        for character in text.chars() {
            next.fill(false);
            for (index, token) in self.tokens.iter().enumerate().filter(|(index, _)| current[*index]) {
                match token {
                    Token::Literal(expected) => next[index + 1] |= character == *expected,
                    Token::AnyChar => next[index + 1] |= character != '/',
                    Token::Class { is_negated, ranges } => {
                        let is_listed = ranges.iter().any(|(low, high)| (*low..=*high).contains(&character));
                        next[index + 1] |= is_listed != *is_negated;
                    }
                    Token::AnyWithinComponent => next[index] |= character != '/',
                    Token::AnyText => next[index] = true,
                    Token::Optional => {}
                }
            }

            self.skip_empty(&mut next);
            std::mem::swap(&mut current, &mut next);
            if !current.contains(&true) {
                break;
            }
        }

        current
    }

    /// Adds the positions behind tokens that can match the empty text.
    fn skip_empty(&self, positions: &mut [bool]) {
        for (index, token) in self.tokens.iter().enumerate() {
            if !positions[index] {
                continue;
            }
            match token {
                Token::AnyWithinComponent | Token::AnyText => positions[index + 1] = true,
                Token::Optional => (positions[index + 1], positions[index + 3]) = (true, true),
                Token::Literal(_) | Token::AnyChar | Token::Class { .. } => {}
            }
        }
    }
}

/// Resolves `.` and `..` in the text, and removes leading, trailing and repeated slashes.
fn normalize_path(text: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in text.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." && (text.starts_with('/') || parts.last().is_some_and(|last| *last != "..")) {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// The character of a literal token, unless it is a slash.
fn literal_char(token: &Token) -> Option<char> {
    if let Token::Literal(c) = token { Some(*c).filter(|c| *c != '/') } else { None }
}

/// Parses the text after a `[`.
fn parse_class(characters: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Option<Token> {
    let is_negated = characters.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    loop {
        let low = parse_class_member(characters)?;
        let high = if characters.next_if_eq(&'-').is_some() { parse_class_member(characters)? } else { low };
        ranges.push((low, high));
        if characters.next_if_eq(&']').is_some() {
            return Some(Token::Class { is_negated, ranges });
        }
    }
}

/// Parses one character of a character class.
fn parse_class_member(characters: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Option<char> {
    match characters.next()? {
        '\\' => characters.next(),
        '-' | ']' => None,
        other => Some(other),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parsed(text: &str) -> Ignore {
        let mut ignore = Ignore::default();
        ignore.extend(text).unwrap();
        ignore
    }

    /// Whether the path is ignored, and whether a walk skips one of its directories.
    fn walk_to(ignore: &Ignore, path: &str) -> (bool, bool) {
        let mut matches = Matches::default();
        let mut is_skipped = false;
        for (end, _) in path.match_indices('/') {
            matches = ignore.matches(&path[..end], &matches);
            is_skipped |= ignore.is_ignored(&matches) && !ignore.has_exception_below(&path[..end], &matches);
        }
        (ignore.is_ignored(&ignore.matches(path, &matches)), is_skipped)
    }

    #[test]
    fn patterns_follow_the_rules_of_docker() {
        for (text, ignored, included) in [
            ("node_modules", "node_modules node_modules/a/b", "web/node_modules node_modules2"),
            ("**/node_modules", "node_modules web/node_modules/a", "xnode_modules"),
            ("*.md\n!README*.md\nREADME-secret.md", "a.md README-secret.md", "README.md docs/a.md"),
            ("*/temp?", "a/temp1 a/temp1/b", "temp1 a/temp a/b/temp1"),
            ("*\n!src/**/*.rs", "a src src/a.txt", "src/a.rs src/b/c.rs"),
            ("a/**", "a/b a/b/c", "a ab"),
            ("**.log", "a.log a/b.log", "a.logs"),
            ("a**b", "ab ax/b", "axb"),
            ("/a/\n./b/../c\n../d\n.", "a a/x c", "b d"),
            ("\u{feff}a\r\n# b\r\n #c\r\n  d  \r\n! d/e\r\n", "a #c d", "b d/e"),
            ("[a-c]x\n[^a-c]y\n[!z]w\n\\[id\\]", "bx dy !w zw [id]", "dx by aw i"),
            ("a.b+(c)", "a.b+(c)", "axb+(c)"),
        ] {
            let ignore = parsed(text);
            for (paths, expected) in [(ignored, true), (included, false)] {
                for path in paths.split(' ') {
                    assert_eq!(walk_to(&ignore, path).0, expected, "{text:?} {path}");
                }
            }
        }
    }

    #[test]
    fn an_invalid_pattern_is_refused_with_its_line() {
        for text in ["a\n!", "a\n[b", "a\n[]", "a\n[b-]", "a\nb\\"] {
            assert!(Ignore::default().extend(text).unwrap_err().to_string().starts_with("line 2: "), "{text}");
        }
        assert!(Ignore::default().extend(&"a\n".repeat(PATTERNS_MAX + 1)).unwrap_err().to_string().contains("2000"));
    }

    #[test]
    fn many_wildcards_take_no_exponential_time() {
        assert!(!walk_to(&parsed(&format!("{}b*", "*a".repeat(50))), &"a".repeat(200)).0);
    }

    /// A backtracking matcher for patterns in which `**` is a whole component.
    fn backtrack(pattern: &str, path: &str) -> bool {
        let mut rests = (0..=path.len()).map(|index| path.split_at(index));
        match (pattern.strip_prefix("**/"), pattern.as_bytes().first()) {
            _ if pattern == "**" => true,
            (Some(rest), _) => rests.any(|(a, b)| (a.is_empty() || a.ends_with('/')) && backtrack(rest, b)),
            (None, None) => path.is_empty(),
            (None, Some(b'*')) => rests.any(|(a, b)| !a.contains('/') && backtrack(&pattern[1..], b)),
            (None, Some(expected)) => path.as_bytes().first().is_some_and(|found| {
                (found == expected || (*expected == b'?' && *found != b'/')) && backtrack(&pattern[1..], &path[1..])
            }),
        }
    }

    fn matches_path_or_parent(line: &str, path: &str) -> bool {
        let mut ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.any(|end| backtrack(line.trim_start_matches('!'), &path[..end]))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 500, ..ProptestConfig::default() })]

        #[test]
        fn a_walk_agrees_with_a_backtracking_matcher(
            lines in prop::collection::vec(r"!?((\*\*|\*|[ab?]\*?|\*[ab])/){0,2}(\*\*|\*|[ab?]{1,2})", 1..5),
            path in "([ab]{1,2}/){0,3}[ab]{1,2}",
        ) {
            let deciding_line = lines.iter().rfind(|line| matches_path_or_parent(line, &path));
            let expected = deciding_line.is_some_and(|line| !line.starts_with('!'));
            let (is_ignored, is_skipped) = walk_to(&parsed(&lines.join("\n")), &path);
            prop_assert_eq!(is_ignored, expected);
            prop_assert!(is_ignored || !is_skipped);
        }

        #[test]
        fn no_text_causes_a_panic(text in r"[ab/*?!\[\]^\\. é\n-]{0,16}", path in "[aé]{1,2}(/[ab]){0,2}") {
            let mut ignore = Ignore::default();
            if ignore.extend(&text).is_ok() {
                let (is_ignored, is_skipped) = walk_to(&ignore, &path);
                prop_assert!(is_ignored || !is_skipped);
            }
        }
    }
}
