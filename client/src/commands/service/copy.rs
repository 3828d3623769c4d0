//! `cp`: copies a file or a directory between this machine and a replica.

use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{fmt, io};

use clap::Args;
use orca_model::human::count;
use orca_model::id::{ReplicaId, ServiceName};
use orca_transfer::directory::copy::{Destination, ReceiveError, Source};
use orca_wire::Stream;
use orca_wire::message::client::Request;
use orca_wire::message::copy::{CopyError, CopyMessage, CopyOperation, CopyRequest, CopySummary};
use orca_wire::stream::StreamError;
use serde::Serialize;

use crate::commands::{connect_session, exit_success, other_project};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStream, Session};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const LOCAL_ROOT: &str = "/";

#[derive(Debug, Clone, Args)]
pub struct CopyArgs {
    /// File or directory to copy, as PATH or SERVICE:PATH; `DIR/.` copies only the entries of a directory
    #[arg(value_parser = parse_location)]
    pub source: Location,
    /// Path of the copy, or an existing directory that receives it, as PATH or SERVICE:PATH
    #[arg(value_parser = parse_location)]
    pub destination: Location,
    /// Replica to copy from or to, such as r12 [default: any ready replica]
    #[arg(long, value_name = "REPLICA")]
    pub replica: Option<ReplicaId>,
}

#[derive(Debug, Clone)]
pub enum Location {
    Local(String),
    Replica(ServiceArg, String),
}

#[derive(Serialize)]
struct Copied<'a> {
    service: &'a ServiceName,
    replica: ReplicaId,
    #[serde(flatten)]
    summary: CopySummary,
}

/// A local path that contains a colon must start with a dot or a slash.
fn parse_location(text: &str) -> Result<Location, String> {
    match text.split_once(':').filter(|_| !text.starts_with(['.', '/'])) {
        None if matches!(text, "" | "-") => {
            Err("specify a path; to use a pipe, run `orca exec SERVICE cat`".to_owned())
        }
        None => Ok(Location::Local(text.to_owned())),
        Some((_, "")) => Err("a path in the replica must follow the colon".to_owned()),
        Some((service, path)) => match service.parse() {
            Ok(service) => Ok(Location::Replica(service, path.to_owned())),
            Err(error) => Err(format!("{error}; for a local file, write ./{text}")),
        },
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Local(path) => f.write_str(path),
            Location::Replica(service, path) => write!(f, "{service}:{path}"),
        }
    }
}

pub async fn run(args: &CopyArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let (transfer, summary, direction) = match (&args.source, &args.destination) {
        (Location::Local(local), Location::Replica(service, path)) => {
            let source = absolute(local).and_then(|local| Source::open(Path::new(LOCAL_ROOT), &local));
            let source = source.map_err(|error| path_failure("read", &args.source, error.into()))?;
            let operation = CopyOperation::Upload { path: path.clone(), name: last_name(local) };
            let mut transfer = Transfer::start(args, service, operation, global).await?;
            let summary = transfer.upload(source, output).await?;
            (transfer, summary, "to")
        }
        (Location::Replica(service, path), Location::Local(local)) => {
            let destination = Destination {
                root: PathBuf::from(LOCAL_ROOT),
                path: absolute(local).map_err(|error| path_failure("write", &args.destination, error.into()))?,
                name: last_name(path).map(String::into_bytes),
                owner: None,
            };
            let mut transfer =
                Transfer::start(args, service, CopyOperation::Download { path: path.clone() }, global).await?;
            let summary = transfer.download(destination, output).await?;
            (transfer, summary, "from")
        }
        _ => {
            return Err(Failure::invalid_input("exactly one of the two paths must be in a replica")
                .with_fix("write it as SERVICE:PATH, for example: orca cp api:/app/report.csv ."));
        }
    };

    let Transfer { service, replica, .. } = &transfer;
    if summary.skipped > 0 {
        output.warn(&format!("{} not copied: devices, FIFOs and sockets", count(summary.skipped, "special file")));
    }
    if output.json {
        output.print_json("copied", &Copied { service, replica: *replica, summary });
    } else {
        let files = count(summary.files, "file");
        let size = output.size(summary.bytes);
        output.print(&format!("Copied {files} ({size}) {direction} {service} {replica}.\n"));
    }
    exit_success()
}

/// A copy for which the node has opened the replica.
struct Transfer<'a> {
    args: &'a CopyArgs,
    session: Session,
    service: ServiceName,
    replica: ReplicaId,
    stream: Stream,
}

impl<'a> Transfer<'a> {
    async fn start(
        args: &'a CopyArgs,
        arg: &ServiceArg,
        operation: CopyOperation,
        global: &GlobalOptions,
    ) -> Result<Transfer<'a>, Failure> {
        let session = connect_session(global).await?;
        let (service, named_replica) = session.resolve(arg).await?;
        if matches!(operation, CopyOperation::Upload { .. }) {
            other_project::refuse(&session, arg, &service.project).await?;
        }
        let request = CopyRequest { service: service.clone(), replica: args.replica.or(named_replica), operation };
        let mut stream = session.stream(&Request::CopyFiles(request)).await?;
        stream.allow_long_pauses();

        let Stream { sender, receiver } = stream;
        let mut responses = ResponseStream::new(receiver);
        let replica = match responses.next().await.map_err(|error| error.into_failure(&session))? {
            Some(CopyMessage::Ready { replica }) => replica,
            Some(CopyMessage::Failed(error)) => {
                return Err(Failure::general(format!("cannot access the files of {service}")).with_cause(error.reason));
            }
            Some(_) | None => return Err(session.stream_failure(&StreamError::Ended)),
        };
        Ok(Transfer { args, session, service, replica, stream: Stream { sender, receiver: responses.into_receiver() } })
    }

    async fn upload(&mut self, source: Source, output: &Output) -> Result<CopySummary, Failure> {
        // A node that cannot store the files stops reading, and its response has the cause.
        if let Ok(Err(error)) = source.send(&mut self.stream, progress(output)).await {
            return Err(path_failure("read", &self.args.source, error));
        }
        match self.stream.next().await {
            Ok(Some(CopyMessage::Stored(summary))) => Ok(summary),
            Ok(Some(CopyMessage::Failed(error))) => Err(path_failure("write", &self.args.destination, error)),
            Ok(_) => Err(self.interrupted(&StreamError::Ended)),
            Err(error) => Err(self.interrupted(&error)),
        }
    }

    async fn download(&mut self, destination: Destination, output: &Output) -> Result<CopySummary, Failure> {
        destination.receive(&mut self.stream, progress(output)).await.map_err(|error| match error {
            ReceiveError::Source(error) => path_failure("read", &self.args.source, error),
            ReceiveError::Destination(error) => path_failure("write", &self.args.destination, error.into()),
            ReceiveError::Stream(error) => self.interrupted(&error),
        })
    }

    fn interrupted(&self, error: &StreamError) -> Failure {
        self.session.stream_failure(error).with_cause("each file is either unchanged or completely copied")
    }
}

fn progress(output: &Output) -> impl FnMut(u64) {
    let mut total = 0;
    let mut shown_at = Instant::now();
    move |bytes| {
        total += bytes;
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            shown_at = Instant::now();
            output.print_notice(&Text::styled(TextStyle::Dim, format!("copied {}", output.size(total))));
        }
    }
}

fn path_failure(action: &str, location: &Location, error: CopyError) -> Failure {
    let exit = if error.is_not_found { Exit::NotFound } else { Exit::General };
    Failure::new(exit, format!("cannot {action} {location}")).with_cause(error.reason)
}

fn absolute(path: &str) -> io::Result<Vec<u8>> {
    Ok(std::path::absolute(path)?.into_os_string().into_vec())
}

/// The name that a source gets in a directory. `DIR/.` has none, so that only its entries are copied.
fn last_name(path: &str) -> Option<String> {
    path.rsplit('/').find(|name| !name.is_empty()).filter(|name| !matches!(*name, "." | "..")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_separates_the_service_unless_the_path_is_written_as_local() {
        for text in ["report.csv", "./a:b", "/tmp/12:00.log", "../x:y"] {
            assert!(matches!(parse_location(text), Ok(Location::Local(path)) if path == text), "{text}");
        }
        for (text, service, path) in [("api:/a:b", "api", "/a:b"), ("shop/db/r3:dump", "shop/db/r3", "dump")] {
            let Ok(Location::Replica(parsed, parsed_path)) = parse_location(text) else { panic!("{text}") };
            assert_eq!((parsed.to_string().as_str(), parsed_path.as_str()), (service, path));
        }
        for (text, hint) in [("-", "orca exec"), ("api:", "must follow"), ("My File:1", "./My File:1")] {
            assert!(parse_location(text).unwrap_err().contains(hint), "{text}");
        }
    }
}
