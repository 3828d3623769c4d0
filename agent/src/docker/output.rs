//! Shortens the output of a failed command, such as a probe or the check of a backup, for an error message.

/// The number of bytes that are displayed from the end of a probe's output.
pub const PROBE_OUTPUT_MAX: usize = 400;

/// The displayed tail of a probe's output.
pub fn output_tail(output: &str) -> String {
    let mut start = output.ceil_char_boundary(output.len().saturating_sub(PROBE_OUTPUT_MAX));
    if start > 0 {
        // Do not start within a word: the suffix of a secret would not be recognised as a secret.
        start += output[start..].find(char::is_whitespace).unwrap_or(0);
    }
    output[start..].trim().to_owned()
}
