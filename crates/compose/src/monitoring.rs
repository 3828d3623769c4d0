//! Converts the mounts of the host's system directories that monitoring agents such as node-exporter and cAdvisor need.

use orca_model::project::DeployedProject;
use orca_model::spec::Allowance;
use orca_model::spec::host::is_monitoring_mount;

use crate::problem::{SourceSpan, printable};
use crate::reader::{NoteSeverity, Report};

/// The links to the host's disks. They are not devices, so the engine cannot map them as such.
const DISK_LINKS: &str = "/dev/disk";

/// A bind mount in the `volumes` of a service.
pub struct HostMount<'a> {
    pub service: &'a str,
    /// The key path of the service's `volumes`.
    pub key: &'a str,
    pub span: SourceSpan,
    pub host: &'a str,
    pub target: &'a str,
    pub read_only: bool,
}

/// The allowance that a mount for monitoring needs. `None` for any other mount.
pub fn required_allowance(mount: &HostMount<'_>, deployed: &DeployedProject, report: &mut Report) -> Option<Allowance> {
    if mount.host == DISK_LINKS && mount.target == DISK_LINKS && mount.read_only {
        let mut devices = deployed.service(mount.service).into_iter().flat_map(|spec| &spec.container.devices);
        let stays_device = devices.any(|device| device.starts_with("/dev/disk:"));
        return (!stays_device).then(|| Allowance::PathTree(DISK_LINKS.to_owned()));
    }
    if !is_monitoring_mount(mount.host, true) {
        return None;
    }

    if !mount.read_only {
        report.note(
            NoteSeverity::Changed,
            mount.key,
            mount.span,
            format!("{} is mounted read-only", printable(mount.host)),
        );
    }
    let text = "the host's system directories give this container root access to its node, even though they are \
                read-only. Each replica sees only its own node";
    report.note(NoteSeverity::Changed, mount.key, mount.span, text);
    Some(Allowance::Monitoring)
}
