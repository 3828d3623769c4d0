//! Mounts NFS exports through the engine's `local` volume driver.
//!
//! The Docker volume only describes the mount. It has no cluster label, so no scan reads it and nothing deletes it. The
//! engine ignores new options for an existing volume, so the name depends on the options.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bollard::models::{Mount, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig};
use orca_model::desired::Container;
use orca_model::report::reason::RefusalReason;
use orca_model::report::replica::Cause;
use orca_model::spec::{NfsExport, Volume, VolumeSource};
use tokio::net::TcpStream;

/// Covers a name lookup and two lost packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn mount(export: &NfsExport, volume: &Volume) -> Mount {
    let options = format!("addr={},{}", export.server(), export.options);
    let driver_options = HashMap::from([
        // The engine resolves host names only for this type, which supports every version of NFS.
        ("type".to_owned(), "nfs".to_owned()),
        ("device".to_owned(), export.address.clone()),
        ("o".to_owned(), options.trim_end_matches(',').to_owned()),
    ]);
    let driver = MountVolumeOptionsDriverConfig { name: Some("local".to_owned()), options: Some(driver_options) };

    Mount {
        target: Some(volume.path.clone()),
        source: Some(volume_name(export)),
        typ: Some(MountType::VOLUME),
        read_only: Some(volume.read_only),
        // Otherwise the engine would copy the image's files into an empty export.
        volume_options: Some(MountVolumeOptions {
            no_copy: Some(true),
            driver_config: Some(driver),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Checks that each server accepts connections. The kernel retries an unreachable server for minutes, during which the
/// engine answers no request about the container.
pub(crate) async fn check_servers(container: &Container) -> Result<(), Cause> {
    for export in exports(container) {
        let Some(port) = export.tcp_port() else { continue };
        let server = export.server();
        let error = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((server, port))).await {
            Ok(Ok(_)) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", CONNECT_TIMEOUT.as_secs()),
        };

        let problem = format!("the node cannot connect to port {port} of its server ({error})");
        return Err(refusal(
            export,
            &problem,
            format!("check that {server} runs, and that its firewall admits the node"),
        ));
    }
    Ok(())
}

/// Explains the engine's message about a failed start, if an export is its cause.
pub(crate) fn mount_failure(message: &str, container: &Container) -> Option<Cause> {
    let export = exports(container).find(|export| message.contains(&volume_name(export)))?;
    // The message ends with the error of mount(2).
    let error = message.rsplit(": ").next().unwrap_or_default().trim();

    let (problem, fix) = match error {
        "no such device" => (
            "the node's kernel has no NFS client",
            "run `modprobe nfs` on the node, or install a kernel that has this module",
        ),
        "permission denied" | "operation not permitted" => {
            ("the server denies access", "allow the node's address in the server's exports")
        }
        "no such file or directory" => ("the server does not export this path", "correct the path, or create it"),
        _ => (error, "check the mount options, such as `nfsvers=4`, and read `dmesg` on the node"),
    };
    Some(refusal(export, problem, fix.to_owned()))
}

fn exports(container: &Container) -> impl Iterator<Item = &NfsExport> {
    container.volumes.iter().filter_map(|volume| match &volume.source {
        VolumeSource::Nfs(export) => Some(export),
        VolumeSource::Named(_) | VolumeSource::Host(_) => None,
    })
}

/// The name has no dot, so it cannot be that of a named volume.
fn volume_name(export: &NfsExport) -> String {
    let hash = digest(&SHA256, format!("{}\n{}", export.address, export.options).as_bytes());
    let prefix = hash.as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes);
    format!("orca-nfs-{prefix:032x}")
}

fn refusal(export: &NfsExport, problem: &str, fix: String) -> Cause {
    Cause::Refused { reason: RefusalReason::nfs_export(&export.address, problem, fix).to_string() }
}
