//! Decides whether a log line reports an error. The word "error" alone proves nothing: it also appears in `0 errors`,
//! in `"error":null` and in requested URLs. The first log level in the line decides, and without one, the name of an
//! exception or a phrase such as "connection refused".

/// Bounds the work for each line.
const SCANNED_BYTES_MAX: usize = 400;
/// No keyword is longer.
const KEYWORD_LENGTH_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineKind {
    /// A line that continues the previous message, as in a stack trace: it is empty, indented or a closing brace.
    Continuation,
    Normal,
    /// A warning, or a line without a level that may report a problem.
    Warning,
    Error,
    /// A failure of a dependency or of the system.
    SystemError,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keyword {
    /// A level below warning.
    InfoLevel,
    WarningLevel,
    ErrorLevel,
    /// A word that marks an error in a line without a level.
    Error,
    /// A word that often appears in the report of a problem.
    Problem,
    SystemError,
    /// The line is about telemetry or a missing static file, on which the program's work does not depend.
    Harmless,
}

/// A run of letters and digits, with the text around it.
#[derive(Debug, Clone, Copy)]
struct Word<'a> {
    before: &'a [u8],
    text: &'a [u8],
    after: &'a [u8],
}

pub(super) fn classify(line: &[u8]) -> LineKind {
    // Node.js ends the fields of an error with a brace.
    if line.first().is_none_or(u8::is_ascii_whitespace) || line.trim_ascii_end() == b"}" {
        return LineKind::Continuation;
    }

    let line = &line[..line.len().min(SCANNED_BYTES_MAX)];
    // The first warning or error level in the line. A lower level that precedes it ends the scan.
    let mut level = None;
    let mut has_error = false;
    let mut has_problem = false;
    let mut has_system_error = false;
    let mut position = 0;
    while let Some(word) = next_word(line, &mut position) {
        match keyword(word) {
            Some(Keyword::InfoLevel) if level.is_none() => return LineKind::Normal,
            Some(Keyword::Harmless) => return LineKind::Normal,
            Some(found @ (Keyword::WarningLevel | Keyword::ErrorLevel)) => level = level.or(Some(found)),
            Some(Keyword::Error) => has_error = true,
            Some(Keyword::Problem) => has_problem = true,
            Some(Keyword::SystemError) => has_system_error = true,
            Some(Keyword::InfoLevel) | None => {}
        }
    }

    // A system error counts even at the warning level. For other errors, the level takes precedence over the words.
    let is_error = match level {
        Some(level) => level == Keyword::ErrorLevel,
        None => has_error,
    };
    if has_system_error {
        LineKind::SystemError
    } else if is_error {
        LineKind::Error
    } else if level.is_some() || has_problem {
        LineKind::Warning
    } else {
        LineKind::Normal
    }
}

/// The next word that starts with a letter at or after `position`, which is advanced to its end.
fn next_word<'a>(line: &'a [u8], position: &mut usize) -> Option<Word<'a>> {
    let mut start = *position;
    while !line.get(start)?.is_ascii_alphabetic() {
        start += 1;
    }

    // The `m` that ends a colour sequence such as `ESC[1;31m` is not part of the word.
    if line[start] == b'm' && ends_with_open_colour_sequence(&line[..start]) {
        start += 1;
    }

    let length = line[start..].iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    *position = start + length;
    Some(Word { before: &line[..start], text: &line[start..*position], after: &line[*position..] })
}

/// Whether the text ends with a terminal colour sequence that lacks only its final `m`, such as `ESC[1;31`.
fn ends_with_open_colour_sequence(text: &[u8]) -> bool {
    const ESCAPE: u8 = 0x1b;
    const SEQUENCE_LENGTH_MAX: usize = 12;

    // The search for a nearby escape byte is a cheap first test.
    if !text[text.len().saturating_sub(SEQUENCE_LENGTH_MAX)..].contains(&ESCAPE) {
        return false;
    }

    let parameters_length = text.iter().rev().take_while(|byte| byte.is_ascii_digit() || **byte == b';').count();
    text[..text.len() - parameters_length].ends_with(b"\x1b[")
}

/// The meaning of a word in its context, if it has one. A phrase such as "connection refused" is recognized at one of
/// its words, by a check of the text around it.
fn keyword(word: Word<'_>) -> Option<Keyword> {
    // No keyword is shorter than three letters. Words in a URL are ignored, because a client chooses them.
    if word.text.len() < 3 || matches!(word.before.last(), Some(b'/' | b'?' | b'&')) {
        return None;
    }
    if word.is_exception() {
        return Some(Keyword::Error);
    }

    // A word that does not fit into the buffer is no keyword.
    let mut buffer = [0; KEYWORD_LENGTH_MAX];
    let lowercase = buffer.get_mut(..word.text.len())?;
    lowercase.copy_from_slice(word.text);
    lowercase.make_ascii_lowercase();

    // Each arm yields a keyword, and whether the context confirms it. The first matching arm decides.
    let (keyword, applies) = match &*lowercase {
        // PHP-FPM forwards the errors of its workers as notices, so this level is ignored and the message decides.
        b"notice" if word.precedes(&[": php message"]) => return None,
        b"info" | b"inf" | b"debug" | b"dbg" | b"trace" | b"notice" => (Keyword::InfoLevel, word.is_level()),
        b"warn" | b"wrn" | b"warning" if word.is_level() => (Keyword::WarningLevel, true),
        b"error" | b"err" | b"fatal" | b"crit" | b"critical" | b"severe" | b"emerg" | b"panic" if word.is_level() => {
            (Keyword::ErrorLevel, true)
        }
        // .NET starts its error lines with `fail: `.
        b"fail" if word.before.is_empty() => (Keyword::ErrorLevel, word.precedes(&[": "])),

        // Words and phrases that matter in a line without a level.
        b"error" | b"failed" if word.introduces_message() => (Keyword::Error, true),
        b"could" => (Keyword::Error, word.precedes(&[" not "])),
        b"denied" if word.follows(&["permission ", "access "]) => (Keyword::Error, true),
        b"error" | b"failed" | b"failure" | b"exception" | b"warning" | b"denied" | b"rejected" | b"timeout"
        | b"timed" | b"retrying" | b"reconnecting" | b"exceeded" | b"exhausted" | b"deadlock" | b"unavailable"
        | b"unauthorized" | b"forbidden" | b"invalid" | b"expired" | b"killed" | b"dropping" | b"lost" => {
            (Keyword::Problem, !word.is_count())
        }
        b"traceback" | b"panicked" | b"unhandled" | b"uncaught" => (Keyword::Error, true),
        b"cannot" | b"unable" => (Keyword::Error, true),

        // Pino and Bunyan write numeric levels in JSON: 20 is debug, 30 info, 40 warning, 50 error and 60 fatal.
        b"level" if word.precedes(&["\":20", "\":30"]) => (Keyword::InfoLevel, true),
        b"level" if word.precedes(&["\":40"]) => (Keyword::WarningLevel, true),
        b"level" => (Keyword::ErrorLevel, word.precedes(&["\":50", "\":60"])),

        // Error codes of the system and of Redis, and phrases about the network, storage and TLS.
        b"econnrefused" | b"enotfound" | b"etimedout" | b"ehostunreach" | b"enetunreach" | b"enospc" | b"emfile"
        | b"erofs" | b"eacces" | b"misconf" | b"noauth" | b"wrongpass" => (Keyword::SystemError, true),
        b"readonly" | b"oom" => (Keyword::SystemError, word.precedes(&[" you can", " command not", " database"])),
        b"refused" => (Keyword::SystemError, word.follows(&["connection ", "connect "])),
        b"connect" => (Keyword::SystemError, word.follows(&["not ", "n't ", "unable to ", "failed to "])),
        b"resolve" | b"translate" => (Keyword::SystemError, word.precedes(&[" host"])),
        b"host" => (Keyword::SystemError, word.follows(&["no such ", "no route to ", "unknown "])),
        b"resolution" => (Keyword::SystemError, word.follows(&["failure in name "])),
        b"known" => (Keyword::SystemError, word.follows(&["service not "])),
        b"space" => (Keyword::SystemError, word.precedes(&[" left on"])),
        b"only" => (Keyword::SystemError, word.precedes(&[" file system", " replica", " transaction"])),
        b"many" => (Keyword::SystemError, word.precedes(&[" open files", " connections", " clients"])),
        b"locked" => (Keyword::SystemError, word.follows(&["database is "])),
        b"verify" => (Keyword::SystemError, word.follows(&["certificate "])),
        b"x509" => (Keyword::SystemError, word.precedes(&[": "])),

        b"statsd" | b"dogstatsd" | b"telemetry" | b"opentelemetry" | b"otel" | b"otlp" | b"jaeger" | b"zipkin"
        | b"datadog" | b"ddtrace" | b"sentry" => (Keyword::Harmless, true),
        // nginx logs `open() "PATH" failed` for a missing file. Error 13, a denied permission, is a real problem.
        b"open" => (Keyword::Harmless, word.precedes(&["() \""]) && !word.rest_contains(b"(13: ")),
        _ => return None,
    };
    applies.then_some(keyword)
}

impl Word<'_> {
    /// Whether it is written as a log level: `ERROR`, `[error]`, `level=error`, or `error:` at the start.
    fn is_level(&self) -> bool {
        // A key, as in `ERROR=0`, or part of an identifier, as in `ON_ERROR`, is no level.
        let is_key = matches!(self.after.first(), Some(b'=' | b'_')) || self.after.starts_with(b"\":");
        if is_key || self.before.ends_with(b"_") {
            return false;
        }

        // Uppercase, or delimited as in `[error]` and Apache's `[core:error]`.
        self.text.iter().all(u8::is_ascii_uppercase)
            || (self.follows(&["[", ":"]) && matches!(self.after.first(), Some(b']' | b' ')))
            // The value of a field in logfmt or JSON.
            || self.follows(&["level=", "level=\"", "lvl=", "level\":\"", "level\": \"", "severity\":\""])
            // The prefix of the line, or a column between tabs.
            || (self.before.is_empty() && self.after.starts_with(b":"))
            || (self.before.ends_with(b"\t") && self.after.starts_with(b"\t"))
    }

    /// Whether it has the form of `KeyError:` or `java.io.IOException`.
    fn is_exception(&self) -> bool {
        let is_error_class = self.text.ends_with(b"Error") && self.text != b"Error";
        let is_class = is_error_class || self.text.ends_with(b"Exception");
        is_class && matches!(self.after, [] | [b':', b' ', ..] | [b'(', ..])
    }

    /// Whether a description follows, and not a count or a statement that there was no error.
    fn introduces_message(&self) -> bool {
        let is_negated = self.follows(&["no ", " 0 ", "without "]) || self.precedes(&[": none", ": null", ": nil"]);
        // A digit starts a count, and `<` starts Go's `<nil>`.
        let has_text = matches!(self.after, [b':', b' ', next, ..] if !next.is_ascii_digit() && *next != b'<');
        !is_negated && (has_text || self.precedes(&[" to ", " while ", " connecting", " processing", " with "]))
    }

    /// Whether it names a number or an empty field: `0 failed`, `timeout=30`, `"error":null`.
    fn is_count(&self) -> bool {
        let value = self.after.iter().find(|byte| !matches!(byte, b':' | b'=' | b'"' | b' '));
        let has_empty_value = self.precedes(&["\":null", "\": null", ": none", ": null", ": nil", "=none", "=<nil>"]);
        let follows_single_digit = matches!(self.before, [.., b' ', b'0'..=b'9', b' ']);
        let ends_field_name = self.before.ends_with(b"_");
        value.is_some_and(u8::is_ascii_digit)
            || has_empty_value
            || follows_single_digit
            || ends_field_name
            || self.follows(&["no ", "without "])
    }

    /// Whether this text appears anywhere after the word.
    fn rest_contains(&self, text: &[u8]) -> bool {
        self.after.windows(text.len()).any(|window| window == text)
    }

    /// Whether one of these texts ends directly before the word, ignoring case.
    fn follows(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|prefix| {
            let start = self.before.len().saturating_sub(prefix.len());
            self.before[start..].eq_ignore_ascii_case(prefix.as_bytes())
        })
    }

    /// Whether one of these texts starts directly after the word, ignoring case.
    fn precedes(&self, suffixes: &[&str]) -> bool {
        suffixes.iter().any(|suffix| {
            self.after.get(..suffix.len()).is_some_and(|text| text.eq_ignore_ascii_case(suffix.as_bytes()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &[(LineKind, &str)] = &[
        (LineKind::SystemError, "dial tcp 10.0.0.7:6380: connect: connection refused"),
        (LineKind::SystemError, "ConnectionRefusedError: [Errno 111] Connection refused"),
        (LineKind::SystemError, "WARN queue: connect ECONNREFUSED 10.0.0.7:6380, retrying"),
        (LineKind::SystemError, "write failed: OOM command not allowed when used memory > 'maxmemory'."),
        (LineKind::SystemError, "READONLY You can't write against a read only replica."),
        (LineKind::SystemError, "OSError: [Errno 28] No space left on device"),
        (LineKind::Error, "2026-03-01 10:00:00,123 ERROR job 7 was rejected; more INFO follows"),
        (LineKind::Error, "\x1b[1;31mERROR\x1b[0m job 7 was rejected"),
        (LineKind::Error, r#"{"time":1,"level":"error","msg":"job 7 was rejected"}"#),
        (LineKind::Error, r#"{"level":50,"msg":"job 7 was rejected"}"#),
        (LineKind::Error, "ts=1 level=error msg=rejected"),
        (LineKind::Error, "KeyError: 'price'"),
        (LineKind::Error, "Traceback (most recent call last):"),
        (LineKind::Error, "2026/03/01 10:00:00 failed to send the invoice"),
        (LineKind::Normal, "processed 120 rows, 0 errors, failed: 0, error: none"),
        (LineKind::Normal, "epoch 3: error 0.012, mean squared error: 0.3"),
        (LineKind::Normal, r#"{"msg":"done","error":null,"ERROR":0}"#),
        (LineKind::Normal, "INFO retried after: connection refused"),
        (LineKind::Normal, r#"{"level":30,"msg":"retried after: connection refused"}"#),
        (LineKind::Warning, "WARNING failed to read the optional file"),
        (LineKind::Warning, "job 71 timed out, retrying"),
        (LineKind::Warning, "PHP Warning:  Undefined variable $cart"),
        (LineKind::Error, "NOTICE: PHP message: PHP Fatal error:  Allowed memory size exhausted"),
        (LineKind::Error, r#"[error] 7#7: *1 open() "/srv/a.png" failed (13: Permission denied)"#),
        (LineKind::Normal, r#"10.0.0.1 - - "GET /ERROR/ECONNREFUSED?error=1 HTTP/1.1" 200"#),
        (LineKind::Normal, r#"[error] 7#7: *1 open() "/srv/ads.txt" failed (2: No such file or directory)"#),
        (LineKind::Normal, "ERROR statsd: connection refused"),
        (LineKind::Continuation, "    raise KeyError(name)"),
        (LineKind::Continuation, ""),
    ];

    #[test]
    fn only_a_level_an_exception_or_a_known_phrase_marks_an_error() {
        for (kind, line) in LINES {
            assert_eq!(classify(line.as_bytes()), *kind, "{line}");
        }
    }

    #[test]
    fn an_info_level_decides_whatever_follows() {
        // Each line consists of three random prefixes of the examples, each followed by a random byte. The numbers come
        // from a linear congruential generator with an arbitrary seed. Each choice uses different bits.
        let mut seed = 47_u64;
        for _ in 0..2000 {
            let mut line = Vec::new();
            for _ in 0..3 {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let piece = LINES[(seed >> 33) as usize % LINES.len()].1.as_bytes();
                line.extend(&piece[..(seed >> 20) as usize % (piece.len() + 1)]);
                line.push((seed >> 50) as u8);
            }

            assert_eq!(classify(&line) == LineKind::Continuation, line[0].is_ascii_whitespace());
            assert_eq!(classify(&[b"INFO ", &line[..]].concat()), LineKind::Normal);
        }
    }
}
