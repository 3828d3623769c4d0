//! `dataplane on` and `dataplane off` for the node on this machine. They need neither a leader nor a running server,
//! because both may be unavailable during an incident.

use std::io;
use std::path::PathBuf;

use orca_agent::EbpfSwitch;
use orca_client::exit::{Exit, Failure};

use crate::daemon::data_dir;

pub fn set_enabled(data_dir: Option<PathBuf>, enabled: bool) -> Result<(), Failure> {
    let data_dir = data_dir.map_or_else(data_dir::default_data_dir, Ok)?;
    let ebpf_switch = EbpfSwitch::in_directory(data_dir.join("agent"));
    if !ebpf_switch.has_node() {
        let failure = Failure::new(Exit::NotFound, format!("this machine has no node in {}", data_dir.display()));
        return Err(failure.with_fix("specify the node, or its data directory with --data-dir"));
    }

    ebpf_switch
        .set_enabled(enabled)
        .and_then(|()| if enabled { Ok(()) } else { ebpf_switch.clear() })
        .map_err(switch_failure)
}

fn switch_failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::PermissionDenied if !rustix::process::geteuid().is_root() => {
            let failure =
                Failure::new(Exit::Unauthorised, "only root can enable or disable eBPF forwarding on this machine");
            failure.with_fix("run the command with sudo, or specify the node to send the request through the cluster")
        }
        _ => Failure::general("cannot change eBPF forwarding on this machine").with_cause(error.to_string()),
    }
}
