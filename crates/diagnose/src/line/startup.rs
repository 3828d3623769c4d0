//! Errors of the init process and the dynamic loader, which occur before the application runs.

use orca_model::diagnosis::Code;

use super::LineError;

pub fn classify(line: &str) -> Option<LineError> {
    init_error(line).or_else(|| not_pid_one_error(line)).or_else(|| loader_error(line))
}

/// Recognizes the errors of s6, runit, busybox, OpenRC and systemd when they do not run as PID 1.
fn not_pid_one_error(line: &str) -> Option<LineError> {
    const PID_ONE: [&str; 6] = ["pid 1", "pid1", "pid=1", "process 1", "process no 1", "process id 1"];
    const REQUIREMENTS: [&str; 9] =
        ["must", "only", "need", "has to", "have to", "should be", "require", "expect", "not running as"];
    /// systemd assumes that it is a user instance when it is not PID 1.
    const SYSTEMD: [&str; 2] = ["trying to run as user instance", "has not been booted with systemd as init"];

    let line = line.to_lowercase();
    // tini and others only warn and continue.
    let is_warning = line.contains("warn");
    let mentions_pid_one = PID_ONE.iter().any(|phrase| {
        line.match_indices(phrase)
            .any(|(index, phrase)| !line[index + phrase.len()..].starts_with(|c: char| c.is_ascii_digit()))
    });
    let is_requirement = REQUIREMENTS.iter().any(|word| line.contains(word));
    let is_systemd = SYSTEMD.iter().any(|words| line.contains(words));

    (!is_warning && (mentions_pid_one && is_requirement || is_systemd)).then(|| LineError::Startup {
        code: Code::NotPidOne,
        cause: "it must be process 1 of its container, but is not".to_owned(),
        fix: "set `init = false` for this service: by default Docker's small init is process 1".to_owned(),
    })
}

/// The container's init process, when it cannot start the command: `[FATAL tini (7)] exec /app failed: …`.
fn init_error(line: &str) -> Option<LineError> {
    let (_, rest) = line.strip_prefix("[FATAL tini (")?.split_once("exec ")?;
    let (command, reason) = rest.split_once(" failed: ")?;
    let (code, cause, fix) = match reason {
        // The agent checked before the start that the file exists.
        "No such file or directory" | "Exec format error" => (
            Code::ExecFailed,
            format!(
                "`{command}` is in the image but cannot be started: its interpreter or loader is missing, or it is \
                 built for another kind of machine"
            ),
            "for a script, convert CRLF line endings to LF and install the interpreter of its first line; for a \
             binary, install its C library and build it for the node's architecture",
        ),
        "Permission denied" => {
            (Code::NoSuchCommand, format!("`{command}` is not executable"), "make it executable in the image: chmod +x")
        }
        other => (Code::NoSuchCommand, format!("`{command}` cannot be run: {other}"), "correct `command`"),
    };
    Some(LineError::Startup { code, cause, fix: fix.to_owned() })
}

/// `app: error while loading shared libraries: libx.so.1: cannot open shared object file: …`, or musl's
/// `Error loading shared library libx.so.1: No such file or directory (needed by /app)`.
fn loader_error(line: &str) -> Option<LineError> {
    let (_, rest) = line
        .split_once("error while loading shared libraries: ")
        .or_else(|| line.split_once("Error loading shared library "))?;
    let library = rest.split(':').next()?;
    Some(LineError::Startup {
        code: Code::MissingLibrary,
        cause: format!("it needs the library {library}, which is not in the image"),
        fix: format!("install the package that has {library} in the image"),
    })
}
