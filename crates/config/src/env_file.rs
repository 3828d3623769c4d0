//! Parses dotenv files as shells and Compose do: the `.env` next to a service file, the files listed in `env_file`, and
//! the input of `orca secrets import`.

pub mod passwords;

use orca_model::template::SECRET_REFERENCE_PREFIX;

/// Parses `NAME=value` lines, with support for comments, `export`, and single and double quotes. A quoted value can
/// span lines, which end in LF in the result. The error is a line number.
pub fn assignments(text: &str) -> Result<Vec<(&str, String)>, usize> {
    // Mounted files are searched for secrets too, and they keep their byte order mark.
    let lines: Vec<&str> = text.trim_start_matches('\u{feff}').lines().collect();
    let mut pairs = Vec::new();
    let mut lines_read = 0;
    while let Some(line) = lines.get(lines_read) {
        lines_read += 1;
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let line = line.strip_prefix("export ").or_else(|| line.strip_prefix("export\t")).unwrap_or(line);
        let (name, value) = line.split_once('=').ok_or(lines_read)?;
        let value = value.trim_start();
        let value = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let first = &value[1..];
                let (inner, following) = text_to_closing_quote(first, &lines[lines_read..], quote)
                    .or_else(|| Some((text_to_last_quote(first, quote)?.to_owned(), 0)))
                    .ok_or(lines_read)?;
                lines_read += following;
                if quote == '"' { unescape(&inner) } else { inner }
            }
            _ => value.split(" #").next().unwrap_or_default().trim_end().to_owned(),
        };

        pairs.push((name.trim(), value));
    }

    Ok(pairs)
}

/// The text up to the first unescaped quote, and how many of the following lines it includes. Only a comment may follow
/// that quote: otherwise a missing quote would make the next assignments a part of this value.
fn text_to_closing_quote(first: &str, following: &[&str], quote: char) -> Option<(String, usize)> {
    let mut inner = String::new();
    for (count, line) in std::iter::once(first).chain(following.iter().copied()).enumerate() {
        let mut chars = line.char_indices();
        while let Some((offset, c)) = chars.next() {
            if c == '\\' && quote == '"' {
                chars.next();
            } else if c == quote {
                let after = &line[offset + 1..];
                let is_comment = after.starts_with(char::is_whitespace) && after.trim_start().starts_with('#');
                inner.push_str(&line[..offset]);
                return (after.trim().is_empty() || is_comment).then_some((inner, count));
            }
        }
        inner.push_str(line);
        inner.push('\n');
    }

    None
}

/// A value on one line can contain unescaped quotes, as in `"{"a": 1}"`.
fn text_to_last_quote(line: &str, quote: char) -> Option<&str> {
    let (inner, after) = line.rsplit_once(quote)?;
    let after = after.trim_start();
    (after.is_empty() || after.starts_with('#')).then_some(inner)
}

fn unescape(text: &str) -> String {
    let mut out = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some('n') => out.push('\n'),
                Some('t') => out.push('\t'),
                Some(other) => out.push(other),
                None => out.push('\\'),
            },
            c => out.push(c),
        }
    }

    out
}

/// Whether a variable looks like a secret, by its name or by a password in a URL value. Plain values are stored
/// readable by all users, so such a mistake must be caught.
pub fn is_secret(name: &str, value: &str) -> bool {
    !value.is_empty() && !value.contains(SECRET_REFERENCE_PREFIX) && (is_secret_name(name) || has_password(value))
}

/// Whether the text contains a private key or a variable that looks like a secret.
pub fn contains_secrets(text: &str) -> bool {
    // Each line is parsed separately, so a file with a multi-line value yields no variables.
    let lines: Result<Vec<_>, _> = text.lines().map(assignments).collect();
    let variables = lines.unwrap_or_default().concat();
    text.contains("PRIVATE KEY-----") || variables.iter().any(|(name, value)| is_secret(name, value))
}

/// Whether a variable of this name holds a secret, by the words that it is made of.
pub fn is_secret_name(name: &str) -> bool {
    /// Words that indicate information about a secret, not the secret itself.
    const METADATA_SUFFIXES: [&str; 21] = [
        "FILE",
        "FILES",
        "PATH",
        "DIR",
        "URL",
        "URI",
        "HOST",
        "PORT",
        "ID",
        "NAME",
        "USER",
        "TTL",
        "EXPIRY",
        "EXPIRES",
        "EXPIRATION",
        "IN",
        "LENGTH",
        "ALGORITHM",
        "ENABLED",
        "HEADER",
        "TYPE",
    ];

    let name = name.to_ascii_uppercase();
    let words: Vec<&str> = name.split(['_', '-', '.']).filter(|word| !word.is_empty()).collect();
    let Some(last) = words.last() else { return false };
    if METADATA_SUFFIXES.contains(last) || words.contains(&"PUBLIC") {
        return false;
    }

    // `PWD` alone is a directory.
    let has_secret_suffix = ["KEY", "APIKEY", "TOKEN", "PASS", "PW", "SALT"].contains(last)
        || (words.len() > 1 && *last == "PWD")
        || last.ends_with("TOKEN");

    words.iter().any(|word| is_secret_word(word)) || has_secret_suffix
}

/// Whether this word indicates a secret at any position in a name.
fn is_secret_word(word: &str) -> bool {
    ["PASSWORD", "PASSWD", "PASSPHRASE", "SECRET", "SECRETS", "CREDENTIALS"].contains(&word)
        || word.ends_with("PASSWORD")
        || word.ends_with("SECRET")
}

/// Whether the value is a URL with a password, such as `postgres://app:password@db/app`.
fn has_password(value: &str) -> bool {
    let Some((_, rest)) = value.split_once("://") else { return false };
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let user = authority.rsplit_once('@').map(|(user, _)| user);
    user.and_then(|user| user.split_once(':')).is_some_and(|(_, password)| !password.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed, TestRunner};

    use super::*;

    #[test]
    fn a_file_is_read_as_shells_read_it() {
        let text =
            "\u{feff}# comment\n\nA=1\nexport B = two words # why\r\nC=\"x\\n\\\"y\\\"\"\nD='$raw #1'\nE=\nF=a=b#c\n";
        let expected = [("A", "1"), ("B", "two words"), ("C", "x\n\"y\""), ("D", "$raw #1"), ("E", ""), ("F", "a=b#c")];
        assert_eq!(assignments(text).unwrap(), expected.map(|(name, value)| (name, value.to_owned())));
        assert_eq!(assignments("A=1\nnonsense\n").unwrap_err(), 2);
        assert_eq!(assignments("A=\"open\nB=1").unwrap_err(), 1);
    }

    #[test]
    fn a_dollar_sign_is_never_expanded() {
        let pairs = assignments("A=1\nB=$A\nC=\"${A}\"\nD=a$$b\nE=$2y$05$x\n").unwrap();
        let values: Vec<&str> = pairs.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(values, ["1", "$A", "${A}", "a$$b", "$2y$05$x"]);
    }

    #[test]
    fn a_quoted_value_can_span_lines() {
        let text = "\u{feff}export KEY=\"-----BEGIN-----\n  ab== \n\n# cd\n-----END-----\n\" # it's \"new\"\n\
                    export\tJSON='{\n\"a\": \"\\n\"\n}'\nB=\"say \\\"x\\\"\ny\"\nC=1\n";
        let expected = [
            ("KEY", "-----BEGIN-----\n  ab== \n\n# cd\n-----END-----\n"),
            ("JSON", "{\n\"a\": \"\\n\"\n}"),
            ("B", "say \"x\"\ny"),
            ("C", "1"),
        ];

        for text in [text.to_owned(), text.replace('\n', "\r\n")] {
            assert_eq!(assignments(&text).unwrap(), expected.map(|(name, value)| (name, value.to_owned())));
        }

        assert_eq!(assignments("A='1\n2'\nnonsense\n").unwrap_err(), 3);
    }

    #[test]
    fn a_missing_quote_does_not_consume_the_next_assignments() {
        for next in ["B=\"x\"", "B=\"\"", "B=\"#x\""] {
            assert_eq!(assignments(&format!("Z=1\nA=\"open\n{next}\n")).unwrap_err(), 2, "{next}");
        }
        let pairs = assignments("A=\"dir\\\"\nB=\"{\"a\": 1}\"\nC='it's'\n").unwrap();
        let expected = [("A", "dir\\"), ("B", "{\"a\": 1}"), ("C", "it's")];
        assert_eq!(pairs, expected.map(|(name, value)| (name, value.to_owned())));
    }

    #[test]
    fn every_quoted_value_is_read_back_and_no_text_panics() {
        let config = Config { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..Config::default() };
        let result = TestRunner::new(config).run(&"[a\u{e9}=#'\"\\\\ \n]{0,24}", |value| {
            let escaped = value.replace('\\', "\\\\").replace('"', "\\\"");
            let text = format!("A=\"{escaped}\"\nB=1\n");
            assert_eq!(assignments(&text).unwrap(), [("A", value.clone()), ("B", "1".to_owned())]);
            let raw = format!("A={value}");
            assert!(assignments(&raw).err().is_none_or(|line| line <= raw.lines().count()));
            Ok(())
        });

        result.unwrap();
    }

    #[test]
    fn a_secret_is_recognized_by_its_name_or_a_password_in_its_url() {
        for (name, value, expected) in [
            ("DB_PASSWORD", "x", true),
            ("DB_PASSWORD", "", false),
            ("DB_PASSWORD", "${secrets.DB}", false),
            ("POSTGRES_PASSWORD_FILE", "/run/secrets/x", false),
            ("SECRET_KEY_BASE", "abc", true),
            ("stripe_api_key", "sk_1", true),
            ("JWT_PUBLIC_KEY", "abc", false),
            ("TOKEN_TTL", "60", false),
            ("TOKENIZER", "fast", false),
            ("PGPASSWORD", "x", true),
            ("MYSQL_PWD", "x", true),
            ("PWD", "/app", false),
            ("KEYBOARD", "de", false),
            ("DATABASE_URL", "postgres://app:hunter2@db:5432/app", true),
            ("DATABASE_URL", "postgres://app@db:5432/app", false),
            ("SITE", "https://example.com/a:b@c", false),
        ] {
            assert_eq!(is_secret(name, value), expected, "{name}={value}");
        }
    }
}
