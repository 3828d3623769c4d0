//! Selects the output lines that the report of an exit carries. A stack trace can be longer than a report, and the
//! error precedes it, so frames are omitted first.

/// The number of lines that are read from the end of the output. It is enough for a Java trace with several causes.
pub const LINES_READ: u32 = 500;
/// The maximum number of lines in a report, which is sent to the leader with every change.
const EXCERPT_LINES_MAX: usize = 40;
/// This number of final lines is kept even if they are stack frames.
const TAIL_LINES: usize = 5;

/// The lines to report, in their original order.
pub fn excerpt(lines: Vec<String>) -> Vec<String> {
    if lines.len() <= EXCERPT_LINES_MAX {
        return lines;
    }

    let newest_first = lines.into_iter().rev().enumerate();
    let selected = newest_first.filter(|(age, line)| *age < TAIL_LINES || !(line.trim().is_empty() || is_frame(line)));
    let mut selected: Vec<String> = selected.map(|(_, line)| line).take(EXCERPT_LINES_MAX).collect();
    selected.reverse();
    selected
}

/// Whether the line is a stack frame of Node.js, Java, .NET, Python, Ruby, PHP, Go or Rust.
pub fn is_frame(line: &str) -> bool {
    const FRAME_PREFIXES: [&str; 7] = ["at ", "File \"", "from /", "from <", "... ", "goroutine ", "created by "];
    let line = line.trim();
    let first = line.split(' ').next().unwrap_or_default();

    // For example, `#3 /app/index.php(7): run()` in PHP, or `3: main` in Rust.
    let is_numbered = first.strip_prefix('#').or_else(|| first.strip_suffix(':')).is_some_and(is_number);

    // For example, `main.run(0x1)` and `/app/main.go:12`. With `: `, such a line is an error message instead.
    let is_go_call = line.ends_with(')') && first.split_once('(').is_some_and(|(function, _)| function.contains('.'));
    let is_location = first.starts_with('/') && (first.contains(".go:") || first.contains(".rb:"));
    let is_call_or_location = (is_go_call || is_location) && !line.contains(": ");

    // Python underlines the failing expression with `~~~^^^`.
    let is_underline = !line.is_empty() && line.chars().all(|c| matches!(c, '^' | '~'));

    FRAME_PREFIXES.iter().any(|prefix| line.starts_with(prefix)) || is_numbered || is_call_or_location || is_underline
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_before_a_long_trace_is_kept() {
        let error = "Caused by: java.net.UnknownHostException: db".to_owned();
        let frames: Vec<String> = (0..200).map(|line| format!("\tat org.acme.Pool.open(Pool.java:{line})")).collect();
        let lines = [std::slice::from_ref(&error), &frames].concat();
        assert_eq!(excerpt(lines), [&[error], &frames[195..]].concat());
    }

    #[test]
    fn other_output_is_cut_at_its_start() {
        let lines: Vec<String> = (0..100).map(|number| format!("request {number}")).collect();
        assert_eq!(excerpt(lines.clone()), lines[60..]);
    }
}
