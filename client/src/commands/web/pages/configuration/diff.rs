//! Compares two texts line by line, by their longest common subsequence.

/// Limits the table of common lengths to 4 MiB. Longer texts are shown as replaced completely.
const TABLE_CELLS_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiffLine<'a> {
    Common(&'a str),
    Removed(&'a str),
    Added(&'a str),
}

/// All lines of both texts, in order. Removed lines precede the lines that replace them.
pub fn diff_lines<'a>(old: &'a str, new: &'a str) -> Vec<DiffLine<'a>> {
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    let mut lines = Vec::new();
    let mut old_index = 0;
    let mut new_index = 0;

    if old.len().saturating_mul(new.len()) <= TABLE_CELLS_MAX {
        let lengths = common_lengths(&old, &new);
        while old_index < old.len() && new_index < new.len() {
            if old[old_index] == new[new_index] {
                lines.push(DiffLine::Common(old[old_index]));
                old_index += 1;
                new_index += 1;
            } else if lengths[old_index + 1][new_index] >= lengths[old_index][new_index + 1] {
                lines.push(DiffLine::Removed(old[old_index]));
                old_index += 1;
            } else {
                lines.push(DiffLine::Added(new[new_index]));
                new_index += 1;
            }
        }
    }

    lines.extend(old[old_index..].iter().copied().map(DiffLine::Removed));
    lines.extend(new[new_index..].iter().copied().map(DiffLine::Added));
    lines
}

/// The cell `[i][j]` is the number of lines that `old[i..]` and `new[j..]` have in common.
fn common_lengths(old: &[&str], new: &[&str]) -> Vec<Vec<u32>> {
    let mut lengths = vec![vec![0; new.len() + 1]; old.len() + 1];
    for (i, old_line) in old.iter().enumerate().rev() {
        for (j, new_line) in new.iter().enumerate().rev() {
            lengths[i][j] = match old_line == new_line {
                true => lengths[i + 1][j + 1] + 1,
                false => u32::max(lengths[i + 1][j], lengths[i][j + 1]),
            };
        }
    }
    lengths
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::DiffLine::{Added, Common, Removed};
    use super::*;

    #[test]
    fn only_the_lines_that_differ_are_marked() {
        let expected = [Common("a"), Removed("b"), Added("x"), Common("c"), Added("d")];
        assert_eq!(diff_lines("a\nb\nc", "a\nx\nc\nd"), expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), ..ProptestConfig::default() })]

        #[test]
        fn both_texts_can_be_restored_from_the_result(old in "([abc]\n){0,8}", new in "([abc]\n){0,8}") {
            let mut restored_old = Vec::new();
            let mut restored_new = Vec::new();
            for line in diff_lines(&old, &new) {
                if let Common(text) | Removed(text) = line {
                    restored_old.push(text);
                }
                if let Common(text) | Added(text) = line {
                    restored_new.push(text);
                }
            }

            prop_assert_eq!(restored_old, old.lines().collect::<Vec<_>>());
            prop_assert_eq!(restored_new, new.lines().collect::<Vec<_>>());
        }
    }
}
