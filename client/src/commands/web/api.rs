//! Sends the dashboard's requests to the cluster, and converts the responses to the JSON that the pages read.

use bytes::Bytes;
use jiff::tz::TimeZone;
use orca_model::id::Label;
use orca_model::state::Role;
use orca_model::time::Timestamp;
use orca_wire::message::agent::{LogLine, LogStream};
use orca_wire::message::call;
use orca_wire::message::client::{Request, Response};
use orca_wire::message::output::Whoami;
use serde::Serialize;
use tokio::sync::mpsc;

use super::pages::{backups, certificates, history, operations, overview, service};
use crate::commands::service::logs::escape::sanitize_line;
use crate::exit::{Exit, Failure};
use crate::output::Screen;
use crate::session::{ResponseStream, ResponseStreamError, Session, unexpected_response};
use crate::time;

/// When the queue is full, the cluster's stream waits for the browser.
const LINE_QUEUE_MAX: usize = 64;
/// A line can have 1 MiB, and a page with thousands of those would become unresponsive.
const LINE_BYTES_MAX: usize = 8 * 1024;

/// The user on whose behalf the dashboard acts.
#[derive(Debug, Serialize)]
pub struct Identity {
    pub cluster: String,
    pub name: String,
    role: Role,
    project: Option<Label>,
}

pub enum Reply {
    Json(Bytes),
    /// One JSON value on each line, for as long as the browser reads.
    Lines(mpsc::Receiver<Bytes>),
}

#[derive(Serialize)]
struct Accepted {
    message: String,
}

#[derive(Serialize)]
struct DisplayedLine {
    at: Timestamp,
    replica: String,
    stderr: bool,
    text: String,
}

pub async fn fetch_identity(session: &Session) -> Result<Identity, Failure> {
    let Whoami { cluster, name, role, project, .. } = session.call(call::Whoami).await?;
    Ok(Identity { cluster, name, role, project })
}

/// Sends a request without retrying. The page retries a failed read, and only the user may retry a change.
pub async fn execute(session: &Session, request: &Request) -> Result<Reply, Failure> {
    // A request would wait for its whole timeout if the context lists only a server that has stopped.
    if session.connect().await.is_err() {
        session.reset_failover();
        session.connect().await?;
    }

    let reply = match request {
        Request::Logs(_) => session.follow(request).await.map(stream_logs),
        Request::Backups => {
            session.request_slow(request).await.and_then(|response| page_json(request, response)).map(Reply::Json)
        }
        _ => session.request(request).await.and_then(|response| page_json(request, response)).map(Reply::Json),
    };

    if reply.as_ref().is_err_and(Failure::is_transient) {
        // The connection to a machine that lost power would appear healthy for half a minute.
        session.reset_failover();
    }
    reply
}

/// Converts a response to the JSON of the page that shows it.
fn page_json(request: &Request, response: Response) -> Result<Bytes, Failure> {
    let screen = Screen { width: 0, colour: false, now: time::now(), zone: TimeZone::system() };
    Ok(match response {
        Response::Status(status) => match (request, status.services.first()) {
            (Request::Status { service: Some(_) }, Some(first)) => {
                to_json(&service::page(&screen, &status.nodes, first))
            }
            _ => to_json(&overview::page(&screen, &status)),
        },
        Response::History { revisions, receipts, .. } => to_json(&history::page(&screen, &revisions, &receipts)),
        Response::Metrics(metrics) => to_json(&metrics),
        Response::Backups(list) => to_json(&backups::page(&screen, &list)),
        Response::Certificates { certificates, .. } => to_json(&certificates::page(&screen, &certificates)),
        Response::Operations { operations } => to_json(&operations::page(&screen, &operations)),
        Response::Revised { revision, .. } => accepted_json(format!("Created revision {revision}.")),
        Response::Done { .. } => accepted_json("The cluster accepted the change.".to_owned()),
        Response::Unchanged { .. } => accepted_json("Nothing to change.".to_owned()),
        other => return Err(unexpected_response(&other)),
    })
}

fn accepted_json(message: String) -> Bytes {
    to_json(&Accepted { message })
}

fn stream_logs(stream: ResponseStream) -> Reply {
    let (sender, lines) = mpsc::channel(LINE_QUEUE_MAX);
    tokio::spawn(async move {
        tokio::select! {
            () = forward_logs(stream, &sender) => {}
            () = sender.closed() => {}
        }
    });
    Reply::Lines(lines)
}

async fn forward_logs(mut stream: ResponseStream, sender: &mpsc::Sender<Bytes>) {
    let failure = loop {
        match stream.next::<LogLine>().await {
            Ok(Some(line)) => {
                if sender.send(to_json(&displayed_line(&line))).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(ResponseStreamError::Refused(failure)) => break failure,
            Err(ResponseStreamError::Lost(error)) => break Failure::from_error(Exit::Unreachable, &error),
        }
    };
    // The browser may have disconnected.
    drop(sender.send(error_json(&failure)).await);
}

fn displayed_line(line: &LogLine) -> DisplayedLine {
    let (prefix, omitted) = line.text.split_at(line.text.floor_char_boundary(LINE_BYTES_MAX));
    let mut text = sanitize_line(prefix, false);
    if !omitted.is_empty() {
        text.push_str(&format!(" [{} more bytes]", omitted.len()));
    }
    DisplayedLine { at: line.at, replica: line.replica.to_string(), stderr: line.stream == LogStream::Stderr, text }
}

/// One line of JSON.
pub fn to_json(value: &impl Serialize) -> Bytes {
    let mut bytes = serde_json::to_vec(value).expect("the dashboard's types have only strings as keys");
    bytes.push(b'\n');
    bytes.into()
}

pub fn error_json(error: &Failure) -> Bytes {
    #[derive(Serialize)]
    struct ErrorBody<'a> {
        error: &'a Failure,
    }
    to_json(&ErrorBody { error })
}

#[cfg(test)]
mod tests {
    use orca_model::id::{NodeId, ReplicaId};

    use super::*;

    fn displayed_text(text: String) -> String {
        let replica = ReplicaId(1);
        let node = NodeId(1);
        displayed_line(&LogLine { at: Timestamp(0), replica, node, stream: LogStream::Stdout, text }).text
    }

    #[test]
    fn a_log_line_loses_its_colours_and_is_truncated_between_characters() {
        assert_eq!(displayed_text("\x1b[31m<b>failed</b>\x1b[0m\n".to_owned()), "<b>failed</b>");
        let start = "a".repeat(LINE_BYTES_MAX - 1);
        assert_eq!(displayed_text(format!("{start}üb")), format!("{start} [3 more bytes]"));
    }

    #[test]
    fn a_response_that_no_page_shows_is_not_passed_to_the_browser() {
        let response = Response::BackupKey { repository: None, key: Some("hunter2".to_owned()) };
        let failure = page_json(&Request::Backups, response).unwrap_err();
        assert!(!String::from_utf8_lossy(&error_json(&failure)).contains("hunter2"));
    }
}
