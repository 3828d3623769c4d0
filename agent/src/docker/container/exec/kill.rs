//! Kills a command that has timed out, with every process that it started. The engine has no API for this.
//!
//! The container runtime makes the command a session leader. The session includes orphans and other process groups,
//! such as the one that `timeout` creates. A child that has started its own session is found through its parent.

use std::fs;

use orca_model::collections::SortedSet;
use rustix::process::{Pid, Signal, kill_process};

/// A process can fork between the scan and its signal, so the scan is repeated until it finds no new process.
const SCANS_MAX: usize = 10;

#[derive(Debug, PartialEq, Eq)]
struct Process {
    pid: i64,
    parent: i64,
    session: i64,
}

/// Kills the session whose leader has the PID `leader`, in the container with this ID.
pub(super) fn kill_session(leader: i64, container: &str) {
    // The engine reports 0 for a command that it could not start.
    if leader <= 0 {
        return;
    }

    // The processes are stopped first. Killing a parent would hide a child that it has forked since the scan.
    let mut stopped = SortedSet::new();
    for _ in 0..SCANS_MAX {
        let members = session_members(&list_processes(), leader);
        if members.is_subset(&stopped) {
            break;
        }
        members.difference(&stopped).for_each(|pid| signal_in_container(*pid, container, Signal::STOP));
        stopped.extend(members);
    }

    stopped.into_iter().for_each(|pid| signal_in_container(pid, container, Signal::KILL));
}

fn list_processes() -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| parse_stat(&String::from_utf8_lossy(&fs::read(entry.path().join("stat")).ok()?)))
        .collect()
}

/// Parses `PID (NAME) STATE PARENT GROUP SESSION ...`. The name can contain spaces and parentheses.
fn parse_stat(stat: &str) -> Option<Process> {
    let pid = stat.split_once(' ')?.0.parse().ok()?;
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let parent = fields.nth(1)?.parse().ok()?;
    let session = fields.nth(1)?.parse().ok()?;
    Some(Process { pid, parent, session })
}

/// The leader, the processes of its session, and all of their descendants.
fn session_members(processes: &[Process], leader: i64) -> SortedSet<i64> {
    let mut members = SortedSet::from([leader]);
    loop {
        let count = members.len();
        for process in processes {
            if members.contains(&process.session) || members.contains(&process.parent) {
                members.insert(process.pid);
            }
        }
        if members.len() == count {
            return members;
        }
    }
}

/// The cgroup is checked because the PID may have been reused, or may come from another PID namespace.
fn signal_in_container(pid: i64, container: &str, signal: Signal) {
    if fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(container))
        && let Some(process) = i32::try_from(pid).ok().and_then(Pid::from_raw)
        && let Err(error) = kill_process(process, signal)
    {
        tracing::debug!(pid, %error, "cannot kill a command that has timed out");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_session_includes_orphans_and_descendants_but_not_the_application() {
        // The PID, parent and session of the application, the command, an orphan, a grandchild, and a child with its
        // own session.
        let processes = [(10, 5, 10), (20, 5, 20), (21, 10, 20), (3, 22, 22), (22, 20, 22)];
        let processes = processes.map(|(pid, parent, session)| Process { pid, parent, session });
        assert_eq!(session_members(&processes, 20), SortedSet::from([3, 20, 21, 22]));
    }

    proptest! {
        #[test]
        fn the_name_of_a_process_does_not_affect_its_other_fields(name in "[() 0-9S\n]{0,15}") {
            let parsed = parse_stat(&format!("7 ({name}) S 3 4 5 0 -1"));
            prop_assert_eq!(parsed, Some(Process { pid: 7, parent: 3, session: 5 }));
        }
    }
}
