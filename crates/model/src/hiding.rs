//! Hides known values, such as those of secrets, in a text.

use std::cmp::Reverse;

use crate::collections::StableSort as _;

pub const HIDDEN: &str = "[hidden]";

/// The value as it is written inside a JSON string.
pub fn json_escaped(value: &str) -> String {
    let mut quoted = serde_json::to_string(value).expect("strings can be encoded as JSON");
    quoted.pop();
    quoted.remove(0);
    quoted
}

/// Replaces each value, also where it is written as a quoted string.
pub fn hide(text: &str, values: &[String]) -> String {
    let mut forms: Vec<String> = values.iter().flat_map(|value| [value.clone(), json_escaped(value)]).collect();
    // One value may contain another.
    forms.stable_sort_by_key(|form| Reverse(form.len()));
    forms.iter().fold(text.to_owned(), |text, form| text.replace(form, HIDDEN))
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
    fn a_quotation_mark_at_the_end_of_a_value_is_kept() {
        assert_eq!(json_escaped("\"a\""), r#"\"a\""#);
    }
}
