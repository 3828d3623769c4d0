//! Limits the size of the text that a language model receives.

const LINE_BYTES_MAX: usize = 2_000;

/// The end of a text that remains if it is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    Beginning,
    End,
}

/// Keeps whole lines up to `bytes_max`, and says how many are omitted.
pub fn shorten(mut lines: Vec<&str>, bytes_max: usize, keep: Keep) -> String {
    let total = lines.len();
    if keep == Keep::End {
        lines.reverse();
    }

    let mut kept = Vec::new();
    let mut bytes = 0;
    for line in lines {
        let end = line.floor_char_boundary(LINE_BYTES_MAX);
        let line = format!("{}{}\n", &line[..end], if end < line.len() { "…" } else { "" });
        bytes += line.len();
        if bytes > bytes_max {
            kept.push(format!("[{} lines are omitted; narrow the request]\n", total - kept.len()));
            break;
        }
        kept.push(line);
    }

    if keep == Keep::End {
        kept.reverse();
    }
    kept.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_keeps_one_end_and_counts_the_rest() {
        let lines = || vec!["a", "b", "c", "d", "e"];
        assert_eq!(shorten(lines(), 10, Keep::End), "a\nb\nc\nd\ne\n");
        assert_eq!(shorten(lines(), 4, Keep::Beginning), "a\nb\n[3 lines are omitted; narrow the request]\n");
        assert_eq!(shorten(lines(), 4, Keep::End), "[3 lines are omitted; narrow the request]\nd\ne\n");
        assert_eq!(shorten(vec![&"é".repeat(5_000)], 9_000, Keep::End), format!("{}…\n", "é".repeat(1_000)));
    }
}
