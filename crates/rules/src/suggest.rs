//! Spelling suggestions for misspelled keys and names.

/// A "did you mean" hint, if a known word is similar enough.
pub fn suggestion<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    /// No known key or word is longer. A comparison costs the product of both lengths.
    const LENGTH_MAX: usize = 64;
    if word.len() > LENGTH_MAX {
        return None;
    }

    let (_, closest) =
        known.into_iter().filter_map(|candidate| Some((typo_distance(word, candidate)?, candidate))).min()?;
    Some(format!("did you mean `{closest}`?"))
}

/// The edit distance between two words, if it is small enough for a typo.
fn typo_distance(word: &str, candidate: &str) -> Option<usize> {
    let distance = strsim::osa_distance(word, candidate);
    (distance <= (candidate.len().min(word.len()) / 3).max(1)).then_some(distance)
}
