//! Checks a language model's text against the evidence that it received. A model can invent facts, so a claim is marked
//! if it has no citation or cites evidence that does not exist.

use orca_model::diagnosis::ask::Claim;

/// Splits the text into claims. `count` is the number of evidence items.
pub fn claims(text: &str, count: usize) -> Vec<Claim> {
    let mut claims: Vec<Claim> = Vec::new();
    for line in text.lines() {
        let line = line.trim();
        if line.is_empty() {
            if let Some(last) = claims.last_mut() {
                last.ends_paragraph = true;
            }
            continue;
        }

        for mut sentence in split_sentences(line) {
            // A citation after the full stop belongs to the preceding sentence.
            while let Some(last) = claims.last_mut()
                && let Some((numbers, rest)) = strip_leading_citation(sentence)
            {
                last.cite(&numbers, count);
                sentence = rest;
            }

            let (text, numbers) = extract_citations(sentence);
            if !text.chars().any(char::is_alphanumeric) {
                continue;
            }

            let mut claim = Claim { text, cites: Vec::new(), is_unsupported: true, ends_paragraph: false };
            claim.cite(&numbers, count);
            claims.push(claim);
        }
        if let Some(last) = claims.last_mut() {
            last.ends_paragraph = true;
        }
    }
    claims
}

/// A full stop ends a sentence if it is followed by a space and no lowercase letter.
fn split_sentences(line: &str) -> Vec<&str> {
    let mut sentences = Vec::new();
    let mut start = 0;
    for (index, c) in line.char_indices() {
        let after = &line[index + c.len_utf8()..];
        let ends_sentence = matches!(c, '.' | '!' | '?')
            && after.starts_with(' ')
            && !after.trim_start().starts_with(|next: char| next.is_lowercase());
        if ends_sentence {
            sentences.push(&line[start..index + c.len_utf8()]);
            start = index + c.len_utf8();
        }
    }

    sentences.push(&line[start..]);
    sentences.into_iter().map(str::trim).filter(|sentence| !sentence.is_empty()).collect()
}

/// Returns the numbers of the citation at the start of `text`, and the remaining text.
fn strip_leading_citation(text: &str) -> Option<(Vec<u32>, &str)> {
    let (inner, rest) = text.strip_prefix('[')?.split_once(']')?;
    let numbers: Option<Vec<u32>> = inner.split(',').map(|part| part.trim().parse().ok()).collect();
    Some((numbers?, rest.trim_start()))
}

/// The text without `[3]` and `[1, 4]`, and the numbers in them.
fn extract_citations(sentence: &str) -> (String, Vec<u32>) {
    let mut text = String::new();
    let mut numbers = Vec::new();
    let mut rest = sentence;
    while let Some(open) = rest.find('[') {
        let inner = &rest[open + 1..];
        let citation = inner.find(']').and_then(|close| {
            let list: Option<Vec<u32>> = inner[..close].split(',').map(|part| part.trim().parse().ok()).collect();
            Some((list?, &inner[close + 1..]))
        });
        match citation {
            Some((list, after)) => {
                text.push_str(rest[..open].trim_end());
                numbers.extend(list);
                rest = after;
            }
            None => {
                text.push_str(&rest[..=open]);
                rest = inner;
            }
        }
    }

    text.push_str(rest);
    (text.trim().to_owned(), numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &[(&str, &[u32], bool)]) {
        let claims = claims(text, 3);
        let actual: Vec<(&str, &[u32], bool)> =
            claims.iter().map(|claim| (claim.text.as_str(), claim.cites.as_slice(), claim.is_unsupported)).collect();
        assert_eq!(actual, expected);
    }

    #[test]
    fn a_claim_is_supported_only_if_it_cites_existing_evidence() {
        check(
            "The api is down [1]. Its database ran out of disk [2, 3]. You were hacked [7]. I think so.",
            &[
                ("The api is down.", &[1], false),
                ("Its database ran out of disk.", &[2, 3], false),
                ("You were hacked.", &[], true),
                ("I think so.", &[], true),
            ],
        );
        check("The disk is full. [2] Free some.", &[("The disk is full.", &[2], false), ("Free some.", &[], true)]);
        check(
            "- n1 e.g. is full [1]\n- a[0] of v1.2 is [not] cited",
            &[("- n1 e.g. is full", &[1], false), ("- a of v1.2 is [not] cited", &[], true)],
        );
        check("", &[]);
        check("[1] [", &[]);
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_yields_only_valid_citations(text in "[\\[\\]a-zA-Z0-9,. \\né]{0,80}") {
            for claim in claims(&text, 3) {
                assert_eq!(claim.is_unsupported, claim.cites.is_empty());
                assert!(claim.cites.iter().all(|number| (1..=3).contains(number)));
            }
        }
    }
}
