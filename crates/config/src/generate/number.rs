//! Parses numbers written as digits or as words.

const NUMBER_WORDS: &[(&str, u32)] =
    &[("two", 2), ("three", 3), ("four", 4), ("five", 5), ("zwei", 2), ("drei", 3), ("deux", 2), ("trois", 3)];

pub fn number(word: &str) -> Option<u32> {
    word.parse().ok().or_else(|| NUMBER_WORDS.iter().find(|(name, _)| *name == word).map(|(_, number)| *number))
}
