//! Prepares the output of a command for a language model: hides secrets, and limits its size.

use std::cmp::Reverse;

use orca_model::collections::StableSort as _;

const HIDDEN: &str = "[hidden]";
const LINE_BYTES_MAX: usize = 2_000;

/// The end of a text that remains if it is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    Beginning,
    End,
}

/// Replaces each value, also where it is written as a quoted string.
pub fn hide(text: &str, values: &[String]) -> String {
    let escape = |value: &String| {
        let quoted = serde_json::to_string(value).expect("strings can be encoded as JSON");
        quoted[1..quoted.len() - 1].to_owned()
    };
    let mut forms: Vec<String> = values.iter().flat_map(|value| [value.clone(), escape(value)]).collect();
    // One value may contain another.
    forms.stable_sort_by_key(|form| Reverse(form.len()));
    forms.iter().fold(text.to_owned(), |text, form| text.replace(form, HIDDEN))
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
    fn the_longest_value_is_hidden_first_in_both_spellings() {
        let values = ["pass".to_owned(), "pass\"word".to_owned()];
        assert_eq!(hide(r#"pass"word "pass\"word" pass"#, &values), r#"[hidden] "[hidden]" [hidden]"#);
    }

    #[test]
    fn a_long_text_keeps_one_end_and_counts_the_rest() {
        let lines = || vec!["a", "b", "c", "d", "e"];
        assert_eq!(shorten(lines(), 10, Keep::End), "a\nb\nc\nd\ne\n");
        assert_eq!(shorten(lines(), 4, Keep::Beginning), "a\nb\n[3 lines are omitted; narrow the request]\n");
        assert_eq!(shorten(lines(), 4, Keep::End), "[3 lines are omitted; narrow the request]\nd\ne\n");
        assert_eq!(shorten(vec![&"é".repeat(5_000)], 9_000, Keep::End), format!("{}…\n", "é".repeat(1_000)));
    }
}
