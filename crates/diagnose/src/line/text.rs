//! Prepares a log line for matching and quoting, and rates how likely it is to state an error.
//!
//! Applications log in any format, so the predicates here are heuristics that search for common phrases. Long lists of
//! phrases are written as one string, separated by `|`. A line that is quoted in a diagnosis is first
//! [sanitized](sanitize), which masks credentials.

use std::borrow::Cow;

use orca_cluster::excerpt::is_frame;
use orca_model::collections::StableSort as _;
use orca_model::terminal::strip_sequences;

/// The lowest [`error_score`] of a line that reports an error.
pub const ERROR_SCORE_MIN: u8 = 2;
/// The maximum number of characters of a line that a diagnosis quotes.
const QUOTE_CHARS_MAX: usize = 240;
const MASK: &str = "***";

/// Rates how likely a line is to state the cause of a failure:
///
/// - 0: an empty line or [noise](is_noise), such as a stack frame
/// - 1: an ordinary line, a warning, or a report of an exit without its reason
/// - 2 ([`ERROR_SCORE_MIN`]): a line with a word for a failure, such as "refused"
/// - 3: a line with a word for a fatal failure, such as "panic"
/// - 4: an exception with its message
pub fn error_score(line: &str) -> u8 {
    const FATAL: [&str; 8] = ["fatal", "panic", "emerg", "critical", "uncaught", "unhandled", "cannot", "could not"];
    const FAILURE: [&str; 12] = [
        "error",
        "exception",
        "failed",
        "denied",
        "refused",
        "invalid",
        "unable to",
        "not found",
        "can't",
        "missing",
        "must be",
        // The fatal severity in MongoDB's JSON log.
        "\"s\":\"f\"",
    ];
    const EXCEPTION: [&str; 6] = ["Error: ", "Exception: ", "Error)", "Caused by: ", "panic: ", "panicked at "];

    let lowercase = line.to_lowercase();
    if line.trim().is_empty() || is_noise(line) {
        return 0;
    }
    // These lines often contain the words below, but do not state the cause.
    if is_exit_summary(&lowercase) || is_advisory(line) {
        return 1;
    }

    if contains_any(line, &EXCEPTION) || starts_with_qualified_class(line) {
        4
    } else if contains_any(&lowercase, &FATAL) {
        3
    } else if contains_any(&lowercase, &FAILURE) {
        ERROR_SCORE_MIN
    } else {
        1
    }
}

/// Whether the line may contain the words of an error without stating one: a stack frame, quoted source code, an empty
/// field of an error object, or an entry of an access log, whose text clients choose.
pub fn is_noise(line: &str) -> bool {
    const SOURCE: [&str; 6] = ["throw ", "raise ", "return ", "const ", "Traceback (", "triggerUncaughtException("];
    let line = line.trim();
    is_frame(line)
        || SOURCE.iter().any(|start| line.starts_with(start))
        || line.ends_with(": undefined,")
        || ["HTTP/1.0\" ", "HTTP/1.1\" ", "HTTP/2.0\" "].iter().any(|request| line.contains(request))
}

/// Whether the line is a warning or an informational message, after which a process usually continues.
pub fn is_advisory(line: &str) -> bool {
    advisory_level(&line.to_lowercase()).is_some()
}

/// The log level of a line, if it is lower than "error".
fn advisory_level(lowercase: &str) -> Option<&str> {
    const LEVELS: [&str; 7] = ["warn", "warning", "deprecationwarning", "info", "notice", "note", "debug"];

    // The level is the first of the first four words that names one. Short words, such as "Jan" or "UTC", are not
    // counted. Error levels are searched too, so that "info" in "ERROR no info found" is not taken as the level.
    let words = lowercase.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| word.len() > 3);
    let level = words.take(4).find(|word| LEVELS.contains(word) || matches!(*word, "error" | "fatal"))?;

    // A line of PHP is never advisory: PHP reports a failed call as a warning, and PHP-FPM forwards errors as notices.
    let is_from_php = lowercase.contains("php");
    (LEVELS.contains(&level) && !is_from_php).then_some(level)
}

/// Whether the line has level WARN, or has no advisory level and words that suggest a problem. Such a line may be the
/// only sign of a problem that does not end the process.
pub fn is_warning(line: &str) -> bool {
    const PROBLEMS: &str = "timed out|timeout|deadlock|exceeded|exhausted|forbidden|unauthorized|rejected|too large|\
                            too many|unavailable|expired|killed|segfault|mismatch|not allowed|unsupported|slow query|\
                            retrying|reconnecting|dropping|warning|connection lost|lost connection";
    // Healthy applications print these warnings too.
    const ROUTINE: [&str; 3] = ["deprecat", "development server", "experimental"];

    let lowercase = line.to_lowercase();
    let is_problem = match advisory_level(&lowercase) {
        Some(level) => level.starts_with("warn"),
        None => PROBLEMS.split('|').any(|words| lowercase.contains(words)),
    };

    is_problem && !is_noise(line) && !contains_any(&lowercase, &ROUTINE)
}

/// Whether the line is about something that the application can work without, such as telemetry or a departed client.
/// This includes every [harmless](is_harmless) line, and adds less certain phrases.
pub fn is_optional(line: &str) -> bool {
    const WORDS: &str = "fallback|fall back|optional|best effort|best-effort|non-critical|telemetry|sentry|otlp|\
                         update check|check for update|checking for update|without cache|serving stale|\
                         broken pipe|brokenpipe|epipe|client disconnect|client closed|clientabort|client abort|\
                         premature close|client went away";

    let lowercase = line.to_lowercase();
    is_harmless(line) || WORDS.split('|').any(|words| lowercase.contains(words))
}

/// Whether the line reports an exception that no valid program raises, or one that nothing has caught.
pub fn is_bug(line: &str) -> bool {
    const MARKERS: &str = "TypeError|AttributeError|NameError|KeyError|IndexError|ImportError|UnboundLocalError|\
                           ZeroDivisionError|UnicodeEncodeError|RuntimeError|RecursionError|ReferenceError|\
                           NoMethodError|NullPointerException|ClassCastException|NullReferenceException|nil pointer|\
                           panic: |panicked at |Uncaught |Unhandled|unhandledRejection|Fatal error|\
                           Exception in thread|never retrieved|Segmentation fault|SIGSEGV|headers already sent";
    MARKERS.split('|').any(|marker| line.contains(marker))
}

/// Whether the line reports that a task has succeeded.
pub fn is_finished_work(line: &str) -> bool {
    const WORDS: [&str; 11] = [
        "succeeded",
        "success",
        "successfully",
        "done",
        "processed",
        "completed",
        "finished",
        "sent",
        "delivered",
        "ok",
        "acked",
    ];

    let lowercase = line.to_lowercase();
    lowercase.split(|c: char| !c.is_ascii_alphabetic()).any(|word| WORDS.contains(&word))
        && !contains_any(&lowercase, &["fail", "error", "not ", "processed 0", "sent 0"])
        && !is_warning(line)
}

/// Whether the line is about an error that does not affect the application: a failure to send telemetry, a missing file
/// that only crawlers request, or an error after which the process reports that it continues.
pub fn is_harmless(line: &str) -> bool {
    const TELEMETRY: [&str; 9] = [
        "statsd",
        // The default ports of StatsD, the Datadog trace agent, and OTLP over gRPC and HTTP.
        ":8125",
        ":8126",
        ":4317",
        ":4318",
        "failed to export",
        "failed to send traces",
        "failed to send metrics",
        "failed to upload metrics",
    ];
    const CRAWLED: [&str; 9] = [
        "ads.txt",
        "robots.txt",
        "favicon.ico",
        "apple-touch-icon",
        "sitemap.xml",
        "security.txt",
        "/wp-login.php",
        "/xmlrpc.php",
        "/.git/",
    ];
    const CONTINUING: [&str; 9] = [
        "ignoring",
        "(ignored)",
        "continuing without",
        "continuing anyway",
        "falling back",
        "using default",
        "non-fatal",
        "locale: not found",
        "setlocale",
    ];

    let lowercase = line.to_lowercase();

    // An uncaught exception or a fatal error is never harmless, whichever library reports it.
    if is_exception(line) || has_fatal_level(line) {
        return false;
    }

    contains_any(&lowercase, &TELEMETRY) || contains_any(&lowercase, &CRAWLED) || contains_any(&lowercase, &CONTINUING)
}

/// Whether the line is the message of an exception or a panic, as opposed to one that the application chose to log.
pub fn is_exception(line: &str) -> bool {
    let first = line.split_whitespace().next().unwrap_or_default();
    // A class name such as `TypeError:` counts, but a bare `Error:` is an ordinary log prefix.
    let is_class = ["Error:", "Exception:"].iter().any(|suffix| first.len() > suffix.len() && first.ends_with(suffix));

    is_class
        || starts_with_qualified_class(line)
        || contains_any(line, &["panic: ", "panicked at ", "panic serving ", "Caused by: ", "Uncaught ", "Unhandled "])
}

/// Whether the line starts like `jinja2.exceptions.TemplateNotFound: ` or `Net::ReadTimeout: `.
fn starts_with_qualified_class(line: &str) -> bool {
    let Some((name, _)) = line.split_once(": ") else { return false };
    let Some((module, class)) = name.rsplit_once(['.', ':']) else { return false };

    module.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | ':' | '_'))
        && class.starts_with(|c: char| c.is_ascii_uppercase())
        && contains_any(&name.to_lowercase(), &["error", "exception", ".exc.", "timeout", "notfound", "invalid"])
}

/// Whether the line has a level after which a process or a connection ends.
pub fn has_fatal_level(line: &str) -> bool {
    contains_any(line, &["FATAL", "PANIC", "CRITICAL", "[emerg]", "level=fatal", "Fatal error"])
}

/// Whether the line has the vocabulary of a failed call to another server.
pub fn mentions_server(line: &str) -> bool {
    const WORDS: [&str; 20] = [
        "connect",
        "database",
        "operationalerror",
        "interfaceerror",
        "socket",
        "timeout",
        "timed out",
        "unavailable",
        "unreachable",
        "upstream",
        "gateway",
        "fetch failed",
        "http error 5",
        "status code 5",
        "status 5",
        "status: 5",
        "status=5",
        "http 5",
        "responded with 5",
        "returned 5",
    ];
    contains_any(&line.to_lowercase(), &WORDS)
}

/// Whether the line reports a failed start in general terms.
pub fn mentions_startup(line: &str) -> bool {
    contains_any(&line.to_lowercase(), &["start", "initializ", "boot", "creating bean", "giving up", "exiting"])
}

/// Whether the line is a launcher's or supervisor's report that the process failed, without the reason.
fn is_exit_summary(lowercase: &str) -> bool {
    const EXIT_SUMMARIES: [&str; 17] = [
        "npm err",
        "elifecycle",
        "command failed with exit code",
        "exited with code",
        "worker failed to boot",
        "app crashed",
        "application startup failed",
        "application failed to start",
        "application run failed",
        "during handling of the above",
        "the above exception was",
        "rust_backtrace",
        "bundler: failed to load",
        "make: ***",
        "for further information",
        "unhandled 'error' event",
        "emitted 'error' event",
    ];
    EXIT_SUMMARIES.iter().any(|words| lowercase.contains(words))
}

/// The line without escape sequences and control characters, and with credentials masked.
pub fn sanitize(line: &str) -> String {
    let mut plain = String::new();
    for c in strip_sequences(line.trim_end()).chars() {
        match c {
            '\r' => plain.push_str("\\r"),
            c if c.is_control() && c != '\t' => {}
            c => plain.push(c),
        }
    }

    let words: Vec<String> = plain.split(' ').map(mask_url).collect();
    mask_values(words.join(" "))
}

/// Masks the password in `scheme://user:password@host`, or the whole login if it has no colon. An unencoded password
/// can contain `/` and `@`, so the login extends to the last `@`.
fn mask_url(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let Some((login, host)) = rest.rsplit_once('@') else { return word.to_owned() };

    let user = login.split_once(':').map(|(user, _)| format!("{user}:")).unwrap_or_default();
    format!("{scheme}://{user}{MASK}@{host}")
}

/// Masks the value in `password=value`, `"token": "value"` and `Bearer value`.
fn mask_values(mut line: String) -> String {
    const KEYS: [&str; 9] = ["password", "passwd", "pwd", "secret", "token", "_key", "apikey", "api-key", "cookie"];
    // The first match is used, so `="` and `='` must precede `=`.
    const SEPARATORS: [&str; 9] = ["=\"", "='", "=", "\":\"", "\": \"", "': '", ": '", ": \"", " = "];

    // Only ASCII letters are converted, so the offsets in `lowercase` are also valid in `line`.
    let lowercase = line.to_ascii_lowercase();
    // The offset at which each value starts, and whether the value is in quotes.
    let mut values: Vec<(usize, bool)> = Vec::new();

    for key in KEYS {
        for (index, _) in lowercase.match_indices(key) {
            let key_end = index + key.len();
            let rest = &line[key_end..];
            if let Some(separator) = SEPARATORS.iter().find(|separator| rest.starts_with(**separator)) {
                let is_quoted = separator.ends_with(['"', '\'']);
                values.push((key_end + separator.len(), is_quoted));
            } else if rest.strip_prefix(": ").is_some_and(starts_with_credential) {
                // A colon without quotes also occurs in prose, so the text after it must resemble a credential.
                values.push((key_end + ": ".len(), false));
            }
        }
    }

    for scheme in ["bearer ", "authorization: basic "] {
        for (index, _) in lowercase.match_indices(scheme) {
            values.push((index + scheme.len(), false));
        }
    }

    // The values are replaced from the end, so that a replacement does not move the remaining offsets.
    values.stable_sort();
    for (start, is_quoted) in values.into_iter().rev() {
        let end = line[start..].find(|c: char| ends_value(c, is_quoted)).map_or(line.len(), |length| start + length);
        if end > start {
            line.replace_range(start..end, MASK);
        }
    }
    line
}

/// Whether the text after `password: ` starts with a credential.
fn starts_with_credential(text: &str) -> bool {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));

    // An upper-case word is the name of a variable, or the `NO` in MySQL's "(using password: NO)".
    let is_name = word.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_punctuation());
    if is_name {
        return false;
    }

    // If more words follow, the text is probably a sentence, unless its first word does not look like prose.
    let is_last_word = rest.is_empty();
    is_last_word || word.contains(|c: char| c.is_ascii_digit() || c == '=')
}

/// nginx joins all PHP messages of a request into one line. Returns the most severe of them, or any other line unchanged.
pub fn main_php_message(line: &str) -> Cow<'_, str> {
    const SEPARATOR: &str = "PHP message: ";
    const LEVELS: [&str; 5] = ["PHP Deprecated", "PHP Notice", "PHP Warning", "PHP Parse error", "PHP Fatal error"];

    let Some((head, messages)) = line.split_once(SEPARATOR).filter(|(_, rest)| rest.contains(SEPARATOR)) else {
        return Cow::Borrowed(line);
    };
    // A message without a level is the application's own, and says more than a notice.
    let severity = |message: &&str| LEVELS.iter().position(|level| message.starts_with(level)).unwrap_or(2);
    let main = messages.split(SEPARATOR).max_by_key(severity).unwrap_or_default();
    Cow::Owned(format!("{head}{SEPARATOR}{}", main.trim_end_matches([';', ' '])))
}

/// The line in quotation marks, cleaned and shortened.
pub fn quote(line: &str) -> String {
    let line = sanitize(line);
    let line = line.trim();
    match line.char_indices().nth(QUOTE_CHARS_MAX) {
        Some((end, _)) => format!("\"{}…\"", &line[..end]),
        None => format!("\"{line}\""),
    }
}

pub(super) fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

/// Whether `c` is the first character after a value that is being masked.
fn ends_value(c: char, is_quoted: bool) -> bool {
    matches!(c, '"' | '\'') || (!is_quoted && matches!(c, ' ' | ';' | '&'))
}
