//! Translates Docker errors into actionable causes. Docker uses one status code for many failures, so some are
//! distinguished by their message. Each pattern was observed from a real daemon or registry.

use std::error::Error as _;
use std::io;
use std::path::Path;

use bollard::errors::Error as EngineError;
use orca_model::id::ReplicaId;
use orca_model::report::replica::{Cause, OUT_OF_FILES};
use rustix::io::Errno;

/// The failure of an operation on a replica's container or volume.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0} has no container on this node")]
    NoReplica(ReplicaId),
    #[error("{0} is not running")]
    NotRunning(ReplicaId),
    #[error("Docker is unavailable: {0}")]
    NoEngine(String),
    #[error("Docker rejected the request: {0}")]
    Refused(String),
    #[error("cannot read the container's log file: {0}")]
    LogUnreadable(String),
}

impl From<Cause> for Error {
    fn from(cause: Cause) -> Error {
        match cause {
            Cause::NoEngine { reason } => Error::NoEngine(reason),
            other => Error::Refused(cause_message(&other)),
        }
    }
}

/// The HTTP status, if the error is an HTTP response.
pub fn status(error: &EngineError) -> Option<u16> {
    match error {
        EngineError::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

/// The engine's error message.
pub fn message(error: &EngineError) -> String {
    match error {
        EngineError::DockerResponseServerError { message, .. } => message.trim().to_owned(),
        EngineError::DockerStreamError { error } => error.trim().to_owned(),
        other => {
            let mut text = other.to_string();
            let mut source = other.source();
            while let Some(error) = source {
                let source_text = error.to_string();
                if !text.contains(&source_text) {
                    text.push_str(": ");
                    text.push_str(&source_text);
                }
                source = error.source();
            }
            text
        }
    }
}

/// The generic cause of an error: the engine is unreachable, its disk is full, or it refused the request.
pub fn cause(error: EngineError, socket: &Path) -> Cause {
    if let Some(reason) = unreachable_reason(&error, socket) {
        return Cause::NoEngine { reason };
    }

    let reason = message(&error);
    if reason.contains("no space left on device") {
        return Cause::DiskFull {
            reason: format!("{reason}; `orca df` shows what uses the disk, and `orca cleanup` removes unused images"),
        };
    }
    Cause::Refused { reason }
}

/// The message of a cause, for work that is not a replica and so has no diagnosis.
pub fn cause_message(cause: &Cause) -> String {
    match cause {
        Cause::NoEngine { reason }
        | Cause::DiskFull { reason }
        | Cause::Refused { reason }
        | Cause::ModuleInvalid { reason, .. } => reason.clone(),
        Cause::ImageMissing { image, .. } => {
            format!("the image {image} was not found; check its name, or upload it with `orca push`")
        }
        Cause::ImageGone { image, .. } => {
            format!(
                "the deployed version of the image {image} no longer exists; `orca redeploy` selects the current one"
            )
        }
        Cause::ImageDenied { image, login: Some(problem) } => {
            format!("the registry denied access to {image}: {problem}")
        }
        Cause::ImageDenied { image, login: None } => {
            format!("the registry denied access to {image}; check its name and the registry credentials")
        }
        Cause::PullFailed { image, reason, .. } => format!("the image {image} cannot be pulled: {reason}"),
        Cause::WrongArchitecture { image, has, needs } => {
            format!("the image {image} is built for {has}, but the node needs {needs}")
        }
        Cause::NoSuchCommand { command, reason } => format!("`{command}` cannot be run: {reason}"),
        Cause::SecretMissing { name } => format!("the secret {name} is not set; set it with `orca secrets set`"),
        Cause::TooLong(too_long) => too_long.to_string(),
        Cause::PortTaken { port, by } => format!("port {port} is in use by {by}"),
        Cause::VolumeBusy { volume, by } => format!("the volume {volume} is in use by {by}"),
        Cause::VolumeMissing { location } => format!("the {location} does not exist"),
        Cause::Unreadable { container, reason } => format!("Docker cannot inspect the container {container}: {reason}"),
        Cause::ModuleMissing { digest } => format!("the module {digest} was not found"),
        Cause::Exited => "the container exited".to_owned(),
        Cause::RemovedExternally | Cause::Lost => "the container was removed by another program".to_owned(),
        Cause::Disconnected { network, container } => {
            format!("the container {container} was disconnected from the network {network}")
        }
        Cause::ProbeFailing { check, .. } | Cause::NotAlive { check, .. } => format!("the probe `{check}` fails"),
    }
}

/// Why the engine is unreachable and how to fix it; [`None`] if it responded.
fn unreachable_reason(error: &EngineError, socket: &Path) -> Option<String> {
    if is_out_of_files(error) {
        return Some(OUT_OF_FILES.to_owned());
    }

    let socket = socket.display();
    let kind = match error {
        EngineError::DockerResponseServerError { .. } | EngineError::DockerStreamError { .. } => return None,
        EngineError::SocketNotFoundError(_) => io::ErrorKind::NotFound,
        EngineError::RequestTimeoutError => io::ErrorKind::TimedOut,
        EngineError::IOError { err } => err.kind(),
        other => io_kind(other)?,
    };

    Some(match kind {
        io::ErrorKind::NotFound => format!(
            "{socket} does not exist; install Docker (sudo apt-get install docker.io), start it (sudo systemctl \
             start docker), or set DOCKER_HOST to its socket"
        ),
        io::ErrorKind::PermissionDenied => format!(
            "permission denied on {socket}; add Orca's user to the docker group (sudo usermod -aG docker USER) and \
             log in again"
        ),
        io::ErrorKind::ConnectionRefused => {
            format!("no process is listening on {socket}; start Docker: sudo systemctl start docker")
        }
        io::ErrorKind::TimedOut => {
            format!("Docker is not responding on {socket}; check `journalctl --unit docker`, or restart it")
        }
        other => format!("the connection to {socket} failed: {other}"),
    })
}

fn is_out_of_files(error: &EngineError) -> bool {
    let first: &(dyn std::error::Error + 'static) = match error {
        EngineError::IOError { err } => err,
        other => other,
    };

    std::iter::successors(Some(first), |&error| error.source())
        .filter_map(|error| Errno::from_io_error(error.downcast_ref::<io::Error>()?))
        .any(|errno| matches!(errno, Errno::MFILE | Errno::NFILE))
}

/// The kind of the underlying I/O error, including a connection that the engine closed prematurely.
fn io_kind(error: &EngineError) -> Option<io::ErrorKind> {
    let mut next = Some(error as &(dyn std::error::Error + 'static));
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return Some(error.kind());
        }
        if error.downcast_ref::<hyper::Error>().is_some_and(|error| error.is_incomplete_message() || error.is_closed())
        {
            return Some(io::ErrorKind::ConnectionReset);
        }
        next = error.source();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(message: &str) -> EngineError {
        EngineError::DockerResponseServerError { status_code: 500, message: message.to_owned() }
    }

    fn unreachable_reason_of(kind: io::ErrorKind) -> String {
        match cause(EngineError::IOError { err: kind.into() }, Path::new("/s")) {
            Cause::NoEngine { reason } => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_full_disk_error_suggests_a_fix() {
        let cause = cause(refusal("write /var/lib/docker/x: no space left on device"), Path::new("/s"));
        assert!(matches!(cause, Cause::DiskFull { reason } if reason.contains("orca cleanup")));
    }

    #[test]
    fn a_lack_of_file_descriptors_is_not_attributed_to_docker() {
        let cause = cause(EngineError::IOError { err: Errno::MFILE.into() }, Path::new("/s"));
        assert!(matches!(cause, Cause::NoEngine { reason } if reason == OUT_OF_FILES));
    }

    #[test]
    fn an_unreachable_engine_error_suggests_a_fix() {
        assert!(unreachable_reason_of(io::ErrorKind::NotFound).contains("apt-get install docker.io"));
        assert!(unreachable_reason_of(io::ErrorKind::PermissionDenied).contains("docker group"));
        assert!(unreachable_reason_of(io::ErrorKind::ConnectionRefused).contains("systemctl start docker"));

        let missing = EngineError::SocketNotFoundError("/s".to_owned());
        assert!(
            matches!(cause(missing, Path::new("/s")), Cause::NoEngine { reason } if reason.starts_with("/s does not"))
        );
    }

    #[test]
    fn a_refusal_keeps_the_message_of_the_engine() {
        assert_eq!(cause(refusal("no\n"), Path::new("/s")), Cause::Refused { reason: "no".to_owned() });
    }
}
