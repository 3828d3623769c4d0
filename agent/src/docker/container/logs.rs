//! The output of containers, as lines with their time and stream.
//!
//! Docker's `follow` option is not used for the data: when its reader is a whole file behind, it skips to the newest
//! file without notifying the client. Orca reads Docker's [files] itself, or uses [repeated API requests](api) where it
//! may not open them. Both report every gap.
//!
//! A reader returns *pieces*. A piece is either a *record*, which is a line or a part of a long line as Docker stores
//! it, or a *gap*, which marks records that were lost, for example in a rotation. An `Assembler` joins the pieces into
//! lines.

mod api;
mod files;
mod record;
mod tailer;
mod watch;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bollard::errors::Error as EngineError;
use bollard::models::ContainerInspectResponse;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use orca_cluster::excerpt::{LINES_READ, excerpt};
use orca_model::id::ReplicaId;
use orca_model::time::Timestamp;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use self::record::{Assembler, Limits, Piece};
pub use self::record::{LogEntry, LogLine, Source};
pub use self::tailer::{LogAccess, LogTailer};
use self::watch::Watch;
use crate::docker::error::status;
use crate::docker::{Containers, Error, is_running, now, timestamp};
use crate::in_span;

/// The log driver of a container whose output is not stored.
pub(crate) const NO_LOG_DRIVER: &str = "none";
/// The engine records the start time late, so the process may have been writing for this long before it.
const START_LATENCY: Duration = Duration::from_millis(500);
/// The resolution of [`Timestamp`].
const MILLISECOND: Duration = Duration::from_millis(1);
/// The timeout for reading the last lines, because the caller has other replicas to handle.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(5);
/// Characters kept per line, because every change sends a report to a control node.
const LAST_LINE_LENGTH_MAX: usize = 500;
/// Records that are read ahead of the consumer. Each has at most 16 KiB.
const READ_AHEAD: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogRequest {
    /// Omit older lines.
    pub since: Option<Timestamp>,
    /// Return at most this many of the newest lines.
    pub tail: Option<u32>,
    /// Stream new lines until the container exits.
    pub follow: bool,
}

impl Containers<'_> {
    /// The lines of a replica, oldest first. A gap appears as a notice on stderr.
    pub async fn logs(
        self,
        replica: ReplicaId,
        request: LogRequest,
    ) -> Result<impl Stream<Item = Result<LogLine, Error>> + Send + use<>, Error> {
        Ok(self.log_entries(replica, request).await?.map_ok(LogEntry::into_line))
    }

    /// The lines of a replica and the gaps between them, oldest first.
    pub async fn log_entries(
        self,
        replica: ReplicaId,
        mut request: LogRequest,
    ) -> Result<impl Stream<Item = Result<LogEntry, Error>> + Send + use<>, Error> {
        let id = self.find(replica).await?.ok_or(Error::NoReplica(replica))?;
        let inspected = self.docker.inspect(&id).await?.ok_or(Error::NoReplica(replica))?;
        request.follow &= is_running(&inspected);

        let limits = limits(&inspected);
        let has_log = has_log(&inspected);
        let client = self.docker.client()?;
        let docker = self.docker.clone();
        let created = inspected.created.as_deref().and_then(timestamp).unwrap_or_default();
        let files = open_files(inspected.log_path, limits, request).await;

        // A task reads the log and sends its pieces, until the log ends or the returned stream is dropped.
        let (sender, mut pieces) = mpsc::channel(READ_AHEAD);
        let (result_sender, result_receiver) = oneshot::channel();
        in_span::spawn(async move {
            let to_error = |error: EngineError| match status(&error) {
                // The container was just removed.
                Some(404) => Error::NoReplica(replica),
                _ => docker.cause(error).into(),
            };
            let read = async {
                if !has_log {
                    return Ok(());
                }
                let Some((reader, watch)) = files else {
                    // The files are not accessible, so the API is used.
                    let mut reader = api::Reader::new(&client, &id, &sender);
                    reader.read(request.since, request.tail, limits).await.map_err(to_error)?;
                    return if request.follow { reader.follow(request.since).await.map_err(to_error) } else { Ok(()) };
                };
                let exited = async { wait_for_exit(&client, &id).await.map_err(to_error) };
                read_files(reader, watch, exited, &sender).await
            };
            tokio::select! {
                // The consumer may be gone by now.
                result = Box::pin(read) => drop(result_sender.send(result)),
                () = sender.closed() => {}
            }
        });

        // If the task fails, its error is the last item of the stream.
        let error = stream::once(result_receiver).filter_map(|received| {
            // A task that was cancelled sends no result, which is not an error.
            let read_result = received.unwrap_or(Ok(()));
            std::future::ready(read_result.err().map(Err))
        });
        let pieces = stream::poll_fn(move |context| pieces.poll_recv(context)).map(Ok).chain(error);
        Ok(assemble(pieces, Assembler::new(created, request.since)))
    }

    /// An excerpt of the last lines of a container's latest run. `previous_exit` is the end of the run before it, if
    /// that is known, and excludes the lines of that run.
    pub(in crate::docker) async fn last_lines(
        self,
        inspected: &ContainerInspectResponse,
        previous_exit: Option<Timestamp>,
    ) -> Vec<String> {
        let Some(id) = inspected.id.as_deref().filter(|_| has_log(inspected)) else { return Vec::new() };
        let Ok(client) = self.docker.client() else { return Vec::new() };

        let started = inspected.state.as_ref().and_then(|state| timestamp(state.started_at.as_deref()?));
        let earliest_output = started.map(|started| started - START_LATENCY);
        let after_previous_run = previous_exit.map(|previous_exit| previous_exit + MILLISECOND);
        // The later of the two limits applies. `None` orders before every time.
        let since = earliest_output.max(after_previous_run);

        let follow = false;
        let pieces = api::records(&client, id, since, Some(LINES_READ), follow).map_ok(Piece::Record);
        // The creation time is only used to date gaps, and these pieces contain none.
        let mut lines = pin!(assemble(pieces, Assembler::new(Timestamp::default(), since)));

        let mut tail = Vec::new();
        let deadline = Instant::now() + LAST_LINES_TIMEOUT;
        // On timeout, keep the lines received so far.
        while let Ok(Some(line)) = timeout_at(deadline, lines.next()).await {
            tail.extend(line.ok().map(|line| truncate_line(line.into_line().text)));
        }
        excerpt(tail)
    }
}

fn truncate_line(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(LAST_LINE_LENGTH_MAX) {
        text.truncate(end);
        text.push('…');
    }
    text
}

fn has_log(inspected: &ContainerInspectResponse) -> bool {
    let driver = inspected.host_config.as_ref().and_then(|host| host.log_config.as_ref()?.typ.as_deref());
    driver != Some(NO_LOG_DRIVER)
}

fn limits(inspected: &ContainerInspectResponse) -> Option<Limits> {
    let options = inspected.host_config.as_ref()?.log_config.as_ref()?.config.as_ref()?;
    Some(Limits { file_bytes: options.get("max-size")?.parse().ok()?, files: options.get("max-file")?.parse().ok()? })
}

/// `None` if the files are not Docker's `json-file` logs, or this process cannot open or watch them.
async fn open_files(
    path: Option<String>,
    limits: Option<Limits>,
    request: LogRequest,
) -> Option<(files::Reader, Option<Watch>)> {
    let path = path.filter(|path| path.ends_with("-json.log"))?;
    let limits = limits?;
    let opened = in_span::spawn_blocking(move || -> io::Result<_> {
        let since = request.since.map(|since| Duration::from_millis(since.0));
        let reader = files::Reader::open(path.into(), limits, since, request.tail)?;
        let watch = request.follow.then(|| Watch::new(Arc::clone(&reader.backlog))).transpose()?;
        Ok((reader, watch))
    });
    let opened = opened.await.ok()?;
    opened.inspect_err(|error| debug!(%error, "reading a container log through Docker's API")).ok()
}

/// Sends the records that exist now and, with a watch, those that are written until the container has `exited`. The
/// watch adds each new file to the reader's backlog, its queue of unread files, and signals every write.
async fn read_files(
    mut reader: files::Reader,
    mut watch: Option<Watch>,
    exited: impl Future<Output = Result<(), Error>>,
    pieces: &mpsc::Sender<Piece>,
) -> Result<(), Error> {
    let log_unreadable = |error: &dyn std::error::Error| Error::LogUnreadable(error.to_string());
    let mut exited = pin!(exited);
    let mut is_last_scan_due = false;

    loop {
        // Reading blocks, so the reader moves to a blocking task and is returned with the result.
        let should_scan = std::mem::take(&mut is_last_scan_due);
        let reading = in_span::spawn_blocking(move || {
            let scanned = if should_scan { reader.backlog.scan(None) } else { Ok(()) };
            let read = scanned.and_then(|()| reader.read());
            (reader, read)
        });
        let (returned_reader, read) = reading.await.map_err(|error| log_unreadable(&error))?;
        reader = returned_reader;
        let new_pieces = read.map_err(|error| log_unreadable(&error))?;

        if new_pieces.is_empty() {
            if watch.is_none() {
                return Ok(());
            }
            tokio::select! {
                () = reader.backlog.changed.notified() => {}
                exited = &mut exited => {
                    exited?;
                    // Nothing more is written. One last scan finds any file that the watch has not reported yet, and
                    // the next empty read ends the loop.
                    watch = None;
                    is_last_scan_due = true;
                }
            }
        }

        for piece in new_pieces {
            // Sending fails only if the receiver was dropped, and the caller then cancels this future.
            let _ = pieces.send(piece).await;
        }
    }
}

/// Returns when the container is not running. Docker has written all of its output by then.
async fn wait_for_exit(client: &bollard::Docker, container: &str) -> Result<(), EngineError> {
    match pin!(client.wait_container(container, None)).next().await {
        // bollard reports a nonzero exit code as `DockerContainerWaitError`, which is not a failure here.
        Some(Ok(_) | Err(EngineError::DockerContainerWaitError { .. })) | None => Ok(()),
        // The container was removed.
        Some(Err(error)) if status(&error) == Some(404) => Ok(()),
        Some(Err(error)) => Err(error),
    }
}

/// Joins pieces into lines and gaps.
fn assemble<E: Send>(
    pieces: impl Stream<Item = Result<Piece, E>> + Send,
    mut assembler: Assembler,
) -> impl Stream<Item = Result<LogEntry, E>> + Send {
    // A final `None` marks the end of the stream, at which the assembler returns what it still holds.
    pieces.map(Some).chain(stream::iter([None])).flat_map(move |piece| {
        stream::iter(match piece {
            Some(Ok(piece)) => assembler.add(piece).into_iter().map(Ok).collect(),
            Some(Err(error)) => vec![Err(error)],
            None => assembler.finish(now()).into_iter().map(Ok).collect(),
        })
    })
}
