//! Spelling suggestions for misspelled keys and names.

/// A "did you mean" hint, if a known word is similar enough.
pub fn suggestion<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    /// No known word is longer. Longer input is not compared, because the cost is the product of both lengths.
    const LENGTH_MAX: usize = 64;
    if word.len() > LENGTH_MAX {
        return None;
    }

    let similar = known.into_iter().filter_map(|candidate| Some((typo_distance(word, candidate)?, candidate)));
    let (_distance, closest) = similar.min()?;
    Some(format!("did you mean `{closest}`?"))
}

/// The edit distance between two words, if it is small enough for a typo: one edit, or up to a third of the length of
/// the shorter word.
fn typo_distance(word: &str, candidate: &str) -> Option<usize> {
    let distance = strsim::osa_distance(word, candidate);
    let distance_max = (candidate.len().min(word.len()) / 3).max(1);
    (distance <= distance_max).then_some(distance)
}
