//! Quotes commands for a POSIX shell, so that each word stays one literal argument.

/// A command as it is typed in a POSIX shell.
pub fn quote_command(words: &[String]) -> String {
    words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ")
}

/// Quotes a word, if necessary.
pub fn quote(word: &str) -> String {
    shlex::Quoter::new().allow_nul(true).quote(word).expect("only a NUL byte can be refused").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_word_literally() {
        let words = [
            "plain",
            "",
            "a b",
            "it's",
            "$HOME",
            "`id`",
            "a;b",
            "*",
            "~",
            "\\",
            "\"",
            "a\nb",
            "#",
            "é",
            "a=b,c",
            "it's $HOME!",
        ];
        let words = words.map(str::to_owned);
        let script = format!("printf '%s\\0' {}", quote_command(&words));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap().split_terminator('\0').collect::<Vec<_>>(), words);
    }
}
