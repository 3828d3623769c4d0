//! `backup restore --to`: downloads the files of a backup into a directory of this machine.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use orca_model::backup::Snapshot;
use orca_model::human::count;
use orca_transfer::directory::{ChunkConsumer, ChunkReader, ExtractOptions, ExtractSummary, extract};
use orca_wire::message::client::Request;
use orca_wire::message::restore::{BackupSource, DownloadMessage};
use orca_wire::stream::Item;
use serde::Serialize;

use crate::commands::exit_success;
use crate::commands::storage::backup::PROGRESS_INTERVAL;
use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStream, Session};
use crate::time;

const OVERWRITE_FIX: &str = "choose a new directory, or pass --overwrite to replace files with the same names";
const RETRY_FIX: &str = "repeat the command with --overwrite";

#[derive(Serialize)]
struct DownloadOutput<'a> {
    snapshot: &'a Snapshot,
    directory: &'a Path,
    files: u64,
    bytes: u64,
    overwritten: u64,
    skipped: u64,
}

pub(super) async fn run(
    session: &Session,
    source: BackupSource,
    directory: &Path,
    overwrite: bool,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let options = ExtractOptions { path: source.path.clone(), overwrite, ..ExtractOptions::default() };
    check_directory(directory, &options)?;

    let mut stream = session.follow(&Request::DownloadBackup(Box::new(source))).await?;
    let started = stream.next::<DownloadMessage>().await.map_err(|error| error.into_failure(session))?;
    let Some(DownloadMessage::Started { snapshot, warnings }) = started else {
        return Err(Failure::general("the server sent no backup").with_fix("repeat the command"));
    };
    for warning in &warnings {
        output.warn(warning);
    }

    let summary = receive(session, &mut stream, directory, options, output).await?;
    print_summary(output, &snapshot, directory, summary);
    exit_success()
}

/// Fails before the download if it would have to overwrite something. [`extract`] checks every entry again.
fn check_directory(directory: &Path, options: &ExtractOptions) -> Result<(), Failure> {
    let mut entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            let failure = Failure::invalid_input(format!("cannot restore to {}: {error}", directory.display()));
            return Err(failure.with_fix("choose a directory that you can write to"));
        }
    };

    let conflict = match &options.path {
        Some(path) => {
            let path = directory.join(path.as_path());
            path.symlink_metadata().is_ok().then(|| format!("{} already exists", path.display()))
        }
        None => entries.next().map(|_| format!("{} is not empty", directory.display())),
    };
    match conflict.filter(|_| !options.overwrite) {
        Some(message) => Err(Failure::new(Exit::Conflict, message).with_fix(OVERWRITE_FIX)),
        None => Ok(()),
    }
}

async fn receive(
    session: &Session,
    stream: &mut ResponseStream,
    directory: &Path,
    options: ExtractOptions,
    output: &Output,
) -> Result<ExtractSummary, Failure> {
    let target = directory.to_owned();
    let extraction = ChunkConsumer::start(move |reader| write_files(target, reader, &options));

    let mut received_bytes = 0;
    let mut last_progress = Instant::now();
    let stream_failure = loop {
        let bytes = match stream.next_item::<DownloadMessage>().await {
            Ok(Some(Item::Bytes(bytes))) => bytes,
            Ok(Some(Item::Message(_)) | None) => break None,
            Err(error) => break Some(error.into_failure(session)),
        };

        received_bytes += bytes.len() as u64;
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            output.print_notice(&Text::styled(TextStyle::Dim, format!("downloaded {}", output.size(received_bytes))));
        }

        if !extraction.send(bytes).await {
            break None;
        }
    };

    let extracted = extraction.finish().await;
    match stream_failure {
        Some(failure) if received_bytes == 0 => Err(failure),
        Some(failure) if extracted.is_err() => {
            Err(failure.with_cause(format!("{} is incomplete", directory.display())).with_fix(RETRY_FIX))
        }
        Some(_) | None => extracted.map_err(|error| write_failure(directory, &error)),
    }
}

/// The directory is created when the first bytes have arrived, so that a refused download leaves nothing behind.
fn write_files(directory: PathBuf, mut reader: ChunkReader, options: &ExtractOptions) -> io::Result<ExtractSummary> {
    let mut first_byte = [0];
    io::Read::read_exact(&mut reader, &mut first_byte)?;

    // The files may be readable by all users, and the volume's own directory is what protected them.
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    extract(&directory, &mut io::Read::chain(&first_byte[..], reader), options)
}

fn write_failure(directory: &Path, error: &io::Error) -> Failure {
    let message = format!("cannot restore to {}", directory.display());
    let failure = match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::new(Exit::Conflict, message).with_fix(OVERWRITE_FIX),
        io::ErrorKind::IsADirectory => Failure::new(Exit::Conflict, message).with_fix("choose a new directory"),
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            Failure::general(message).with_fix("choose a directory that you can write to")
        }
        io::ErrorKind::StorageFull => Failure::general(message).with_fix(format!("free some space, and {RETRY_FIX}")),
        _ => Failure::general(message).with_fix(RETRY_FIX),
    };

    failure.with_cause(error.to_string())
}

fn print_summary(output: &Output, snapshot: &Snapshot, directory: &Path, summary: ExtractSummary) {
    let ExtractSummary { files, bytes, overwritten, skipped } = summary;
    if output.json {
        return output
            .print_json("download", &DownloadOutput { snapshot, directory, files, bytes, overwritten, skipped });
    }

    let date = time::format_date_time(snapshot.at, &output.screen(time::now()).zone);
    let mut details = format!("  {}, {}", count(files, "file"), output.size(bytes));
    if overwritten > 0 {
        details.push_str(&format!(", {overwritten} overwritten"));
    }
    output.print_lines(&[Text::styled(TextStyle::Green, "✔ ")
        .append(TextStyle::Bold, snapshot.volume.to_string())
        .append(
            TextStyle::Plain,
            format!("  backup {} from {date} restored to {}", snapshot.short_id(), directory.display()),
        )
        .append(TextStyle::Dim, details)]);

    if skipped > 0 {
        output.warn(&format!("skipped {} (devices, FIFOs or sockets)", count(skipped, "special file")));
    }
}
