//! Recognizes standard operating system errors in the last log lines of a process that exited. Other output is not
//! interpreted.

use orca_model::diagnosis::Code;

/// What is wrong, as far as the output shows it.
#[derive(Debug, PartialEq, Eq)]
pub struct Telling {
    pub code: Code,
    /// Continues "it exited with code 1: ".
    pub what: String,
    pub fix: String,
}

/// The latest line that tells something.
pub fn telling(lines: &[String]) -> Option<Telling> {
    lines
        .iter()
        .rev()
        .find_map(|line| init(line).or_else(|| process_one(line)).or_else(|| loader(line)).or_else(|| errno(line)))
}

/// An init that refuses to be anything but process 1, in the words of s6, runit, busybox, OpenRC and systemd.
fn process_one(line: &str) -> Option<Telling> {
    const ONE: [&str; 6] = ["pid 1", "pid1", "pid=1", "process 1", "process no 1", "process id 1"];
    const DEMANDS: [&str; 9] =
        ["must", "only", "need", "has to", "have to", "should be", "require", "expect", "not running as"];
    /// systemd takes itself for a user's where it is not process 1.
    const SYSTEMD: [&str; 2] = ["trying to run as user instance", "has not been booted with systemd as init"];
    let line = line.to_lowercase();
    // tini and others merely warn, and go on.
    let is_warning = line.contains("warn");
    let names_one = ONE.iter().any(|one| {
        line.match_indices(one).any(|(at, one)| !line[at + one.len()..].starts_with(|c: char| c.is_ascii_digit()))
    });
    let demands = DEMANDS.iter().any(|word| line.contains(word));
    let is_systemd = SYSTEMD.iter().any(|words| line.contains(words));
    (!is_warning && (names_one && demands || is_systemd)).then(|| Telling {
        code: Code::NotProcessOne,
        what: "it must be process 1 of its container, but is not".to_owned(),
        fix: "set `init = false` for this service: by default Docker's small init is process 1".to_owned(),
    })
}

/// The container's init process, when it cannot start the command: `[FATAL tini (7)] exec /app failed: …`.
fn init(line: &str) -> Option<Telling> {
    let (_, rest) = line.strip_prefix("[FATAL tini (")?.split_once("exec ")?;
    let (command, reason) = rest.split_once(" failed: ")?;
    let (code, what, fix) = match reason {
        // That the file itself is there was seen before the start. What has no known form is tried as a script, so that
        // it is the shell which is missing then.
        "No such file or directory" | "Exec format error" => (
            Code::ExecFailed,
            format!(
                "`{command}` is in the image but cannot be started: its interpreter or loader is missing, or it is \
                 built for another kind of machine"
            ),
            "put into the image the interpreter that a script names in its first line, or the C library of a dynamic \
             binary; build a binary for the node's architecture",
        ),
        "Permission denied" => {
            (Code::NoSuchCommand, format!("`{command}` is not executable"), "make it executable in the image: chmod +x")
        }
        other => (Code::NoSuchCommand, format!("`{command}` cannot be run: {other}"), "correct `command`"),
    };
    Some(Telling { code, what, fix: fix.to_owned() })
}

/// `app: error while loading shared libraries: libx.so.1: cannot open shared object file: …`, or musl's
/// `Error loading shared library libx.so.1: No such file or directory (needed by /app)`.
fn loader(line: &str) -> Option<Telling> {
    let (_, rest) = line
        .split_once("error while loading shared libraries: ")
        .or_else(|| line.split_once("Error loading shared library "))?;
    let library = rest.split(':').next()?;
    Some(Telling {
        code: Code::MissingLibrary,
        what: format!("it needs the library {library}, which is not in the image"),
        fix: format!("install the package that has {library} in the image"),
    })
}

/// Errors of system calls, by the C library's words and by the names that runtimes print.
fn errno(line: &str) -> Option<Telling> {
    const KNOWN: [(&[&str], Code, &str, &str); 4] = [
        (
            &["address already in use", "eaddrinuse"],
            Code::PortTaken,
            "the port it tries to listen on is in use",
            "make it listen on another port, or stop the process that uses this one",
        ),
        (
            &["read-only file system", "erofs"],
            Code::ReadOnly,
            "it writes to a file system that is read-only",
            "make it write to a volume without `read_only`, or to /tmp",
        ),
        (
            &["no space left on device", "enospc"],
            Code::DiskFull,
            "a disk it writes to is full",
            "free space there; `docker system df` on the node shows how much images and volumes use",
        ),
        (
            &["permission denied", "eacces"],
            Code::PermissionDenied,
            "it was denied permission",
            "read its last lines to see for what; files in a volume belong to the user who created them",
        ),
    ];
    let line = line.to_lowercase();
    let (_, code, what, fix) = KNOWN.into_iter().find(|(words, ..)| words.iter().any(|words| line.contains(words)))?;
    Some(Telling { code, what: what.to_owned(), fix: fix.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(line: &str, code: Code, words: &str) {
        let telling = telling(&["starting".to_owned(), line.to_owned(), "bye".to_owned()]).expect("it tells something");
        assert_eq!(telling.code, code);
        assert!(telling.what.contains(words), "{}", telling.what);
    }

    #[test]
    fn errors_that_every_program_has_are_known() {
        check("[FATAL tini (7)] exec /ls failed: No such file or directory", Code::ExecFailed, "`/ls` is in the image");
        check("[FATAL tini (7)] exec /app failed: Exec format error", Code::ExecFailed, "`/app` is in the image");
        let glibc =
            "/x: error while loading shared libraries: libpq.so.5: cannot open shared object file: No such file";
        check(glibc, Code::MissingLibrary, "libpq.so.5");
        let musl = "Error loading shared library libz.so.1: No such file or directory (needed by /app)";
        check(musl, Code::MissingLibrary, "libz.so.1,");
        check("Error: listen EADDRINUSE: address already in use :::80", Code::PortTaken, "port");
        check("cannot open /data/x: Read-only file system (os error 30)", Code::ReadOnly, "read-only");
        check("write: No space left on device", Code::DiskFull, "full");
    }

    #[test]
    fn an_init_that_must_be_process_1_is_known_and_one_that_merely_warns_is_not() {
        for line in [
            "s6-overlay-suexec: fatal: can only run as pid 1",
            "init: must be run as PID 1",
            "runit: fatal: must be run as process no 1.",
            "openrc-init: this must be run as PID 1",
            "Error: container entrypoint must run as process 1!",
            "Trying to run as user instance, but the system has not been booted with systemd.",
        ] {
            check(line, Code::NotProcessOne, "process 1");
        }
        for line in [
            "[WARN  tini (7)] Tini is not running as PID 1 and isn't registered as a child subreaper.",
            "worker must not share pid 12",
            "started pid 1",
        ] {
            assert_eq!(telling(&[line.to_owned()]), None, "{line}");
        }
    }

    #[test]
    fn the_latest_line_counts_and_most_say_nothing() {
        let lines = ["Permission denied", "EROFS: read-only file system, open '/x'", "at main (index.js:3)"];
        assert_eq!(telling(&lines.map(str::to_owned)).expect("it tells something").code, Code::ReadOnly);
        assert_eq!(telling(&["fatal: no DATABASE_URL".to_owned()]), None);
        assert_eq!(telling(&[]), None);
    }
}
