//! Selects PID 1 of a container. The kernel applies no default signal actions to PID 1, so a process that was not
//! written for that role ignores SIGTERM and is killed only after its grace period. Orca therefore runs Docker's init
//! in every container unless the service sets `init = false`. This is the only default that differs from Compose.
//!
//! Some images have their own init, and most of those must run as PID 1. They are recognized by the name of the
//! executable that the container starts.

/// The base names of known init binaries.
const INITS: [&str; 19] = [
    // Also matches `/init` of s6-overlay, and `/sbin/init` of systemd and busybox.
    "init",
    "s6-svscan",
    "s6-linux-init",
    "tini",
    "dumb-init",
    "docker-init",
    "catatonit",
    "pid1",
    "runit",
    "runit-init",
    "runsvdir",
    "runsvdir-start",
    "runsvinit",
    "my_init",
    "systemd",
    "openrc-init",
    "dinit",
    "finit",
    "sinit",
];
const SHELLS: [&str; 4] = ["sh", "ash", "dash", "bash"];

/// Whether `argv` (the entry point, then the command) starts the container's own init.
pub fn is_init(argv: &[String]) -> bool {
    match argv {
        // The shell form of ENTRYPOINT and CMD: a shell replaces itself by the only command it is given.
        [shell, flag, script, ..] if flag == "-c" && SHELLS.contains(&base_name(shell)) => {
            script.split_ascii_whitespace().find(|word| *word != "exec").is_some_and(has_init_name)
        }
        [program, ..] => has_init_name(program),
        [] => false,
    }
}

fn has_init_name(program: &str) -> bool {
    let name = base_name(program);
    // The names of tini's release binaries: `tini-static`, `tini-amd64`.
    INITS.contains(&name) || name.starts_with("tini-")
}

fn base_name(program: &str) -> &str {
    program.rsplit_once('/').map_or(program, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts_init(command_line: &str) -> bool {
        is_init(&command_line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    fn shell_starts_init(script: &str) -> bool {
        is_init(&["/bin/sh", "-c", script].map(str::to_owned))
    }

    #[test]
    fn an_init_is_recognized_by_the_name_of_its_executable() {
        for argv in [
            "/init",
            "/init /app",
            "/package/admin/s6/command/s6-svscan -t0 /var/run/s6/services",
            "s6-svscan",
            "/usr/bin/tini -- /docker-entrypoint.sh",
            "tini",
            "/tini-static -- app",
            "dumb-init app",
            "/sbin/my_init",
            "/usr/sbin/runsvdir-start",
            "runsvdir -P /etc/service",
            "/sbin/runit-init",
            "/sbin/init",
            "/lib/systemd/systemd --unit=multi-user.target",
            "/usr/bin/catatonit -- app",
        ] {
            assert!(starts_init(argv), "{argv}");
        }

        for argv in
            ["/docker-entrypoint.sh", "/app init", "/initialize", "python3 -m tini", "/init.sh", "/init/app", ""]
        {
            assert!(!starts_init(argv), "{argv}");
        }

        assert!(!is_init(&[]));
    }

    #[test]
    fn an_init_is_recognized_as_the_command_of_a_shell() {
        assert!(shell_starts_init("/init") && shell_starts_init("exec /sbin/tini -- app"));
        assert!(!shell_starts_init("app --init") && !shell_starts_init("") && !shell_starts_init("exec app"));
    }
}
