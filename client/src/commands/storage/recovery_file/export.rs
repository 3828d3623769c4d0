//! Saves the recovery file, and tells the cluster if it is now outside the cluster. A file on a node does not count,
//! because it would be lost together with the keys that it is a copy of.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use orca_model::command::requirement::RECOVERY_EXPORTS;
use orca_model::status::NodeStatus;
use orca_wire::identity::file as private_file;
use orca_wire::message::call;
use orca_wire::message::recovery::RecoveryFile;
use serde::Serialize;

use super::{format_file, has_same_keys, read};
use crate::commands::exit_success;
use crate::context::ClientEnvironment;
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::Text;
use crate::session::Session;

const STANDARD_OUTPUT: &str = "-";
const EXPORT_HINT: &str = "on another machine, run `orca backup key --recovery-file FILE`, or `ssh root@NODE orca \
                           backup key --recovery-file - > FILE`";

#[derive(Serialize)]
struct SavedFile<'a> {
    file: &'a Path,
    cluster: &'a str,
}

/// Implements `orca backup key --recovery-file`.
pub async fn save(path: &Path, session: &Session, output: &Output) -> Result<ExitCode, Failure> {
    let nodes = session.nodes().await?;
    let file = session.call(call::RecoveryFile).await?;
    let is_printed = path == Path::new(STANDARD_OUTPUT);
    if is_printed {
        let text = format_file(&file).map_err(|error| Failure::from_error(Exit::General, &error))?;
        io::Write::write_all(&mut io::stdout(), text.as_bytes())
            .map_err(|error| Failure::from_error(Exit::General, &error))?;
    } else {
        write(path, &file)?;
    }

    if is_on_node(session, &nodes) && (!is_printed || is_output_a_file()) {
        output.warn(&format!("this machine is a node, so the backups still count as unprotected; {EXPORT_HINT}"));
    } else {
        record(session, &nodes).await?;
    }

    match (is_printed, output.json) {
        (true, _) => {}
        (false, true) => output.print_json("recovery_file", &SavedFile { file: path, cluster: &file.cluster }),
        (false, false) => output.print(&format!("{}\n", describe(path, &file))),
    }
    exit_success()
}

/// Follows a deploy that has left backups without a recovery file. Only a user at a terminal gets one, because the disk
/// of a pipeline is neither permanent nor private.
pub async fn save_beside_context(session: &Session, output: &Output) {
    const UNPROTECTED: &str = "the cluster has the only key of its backups, so they would be lost with it";

    match Box::pin(try_saving_beside_context(session, output)).await {
        Ok(true) => {}
        Ok(false) => output.warn(&format!("{UNPROTECTED}; {EXPORT_HINT}")),
        Err(failure) => {
            output.warn(&format!("{UNPROTECTED}, and no recovery file was saved: {failure}; {EXPORT_HINT}"))
        }
    }
}

/// Returns whether this is the place for a recovery file.
async fn try_saving_beside_context(session: &Session, output: &Output) -> Result<bool, Failure> {
    let nodes = session.nodes().await?;
    if !output.is_interactive || is_on_node(session, &nodes) {
        return Ok(false);
    }

    let file = session.call(call::RecoveryFile).await?;
    let path = path_beside_context(&file)?;
    write(&path, &file)?;
    record(session, &nodes).await?;
    describe(&path, &file).lines().for_each(|line| output.print_notice(&Text::plain(line)));
    Ok(true)
}

/// Several clusters can have the same name.
fn path_beside_context(file: &RecoveryFile) -> Result<PathBuf, Failure> {
    let id = file.cluster_id.map(|id| id.to_string()).unwrap_or_default();
    Ok(ClientEnvironment::read().file()?.path().with_file_name(format!("recovery-{}-{id:.8}.toml", file.cluster)))
}

/// Only an earlier file of the same cluster is replaced.
fn write(path: &Path, file: &RecoveryFile) -> Result<(), Failure> {
    if path.exists() && !read(path).is_ok_and(|earlier| has_same_keys(&earlier, file)) {
        return Err(Failure::new(Exit::Conflict, format!("{} already exists", path.display()))
            .with_cause("it is not a recovery file with the same keys, and may still be needed")
            .with_fix("choose another file"));
    }

    let text = format_file(file).map_err(|error| Failure::from_error(Exit::General, &error))?;
    private_file::replace(path, text.as_bytes()).map_err(|error| Failure::from_error(Exit::General, &error))
}

async fn record(session: &Session, nodes: &[NodeStatus]) -> Result<(), Failure> {
    if nodes.iter().all(|node| RECOVERY_EXPORTS.check(node.cluster_version).is_ok()) {
        session.call(call::RecordRecoveryFile).await?;
    }
    Ok(())
}

fn describe(path: &Path, file: &RecoveryFile) -> String {
    format!(
        "Saved the recovery file of cluster `{}` in {}.\nIt decrypts every backup and secret. Store it outside the \
         cluster, and save it again when the repository, its credentials or its key change.",
        file.cluster,
        path.display()
    )
}

fn is_on_node(session: &Session, nodes: &[NodeStatus]) -> bool {
    let addresses = nodes.iter().filter_map(|node| node.address.parse::<SocketAddr>().ok());
    // Through SSH, a loopback address is that of the remote machine.
    session.is_on_node() || addresses.map(|address| address.ip()).any(|ip| !ip.is_loopback() && is_own_address(ip))
}

fn is_own_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

fn is_output_a_file() -> bool {
    let output = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    output.and_then(|output| output.metadata()).is_ok_and(|metadata| metadata.is_file())
}
