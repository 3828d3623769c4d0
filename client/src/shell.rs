//! Quotes commands for a POSIX shell, so that each word stays one literal argument.

/// A command as it is typed in a POSIX shell.
pub fn quote_command(words: &[String]) -> String {
    words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ")
}

fn is_shell_safe(c: char) -> bool {
    c.is_ascii_alphanumeric() || "/.,:=_-+@".contains(c)
}

/// Quotes a word, if necessary.
pub fn quote(word: &str) -> String {
    match !word.is_empty() && word.chars().all(is_shell_safe) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_word_literally() {
        let words = ["plain", "", "a b", "it's", "$HOME", "`id`", "a;b", "*", "~", "\\", "\"", "a\nb", "#", "é"];
        let words = words.map(str::to_owned);
        let script = format!("printf '%s\\0' {}", quote_command(&words));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap().split_terminator('\0').collect::<Vec<_>>(), words);
    }
}
