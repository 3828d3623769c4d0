//! `logs` and `events`: stream lines until the stream closes or the user interrupts it.

pub mod escape;
pub mod output;

use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;
use orca_model::event::Event;
use orca_model::id::{Label, ReplicaId, ServiceName};
use orca_model::time::Timestamp;
use orca_wire::message::agent::LogLine;
use orca_wire::message::client::{EventsQuery, LogsQuery, Request};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::output as display;
use crate::commands::{connect_session, report_interrupted};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{CommandTarget, ResponseStreamError, Session};
use crate::time;

/// The number of earlier lines that are shown when following.
const DEFAULT_FOLLOW_TAIL: u32 = 100;
/// The pause between reconnection attempts.
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
/// The capacity of a service's line queue. It is small because a project may have hundreds of services.
const LINE_QUEUE_MAX: usize = 16;

#[derive(Debug, Clone, Args)]
pub struct LogsArgs {
    /// Service or replica, as `service`, `project/service` or `service/r12`, or `project/` for all services of a
    /// project
    pub service: ServiceArg,
    /// Follow the log output
    #[arg(short, long)]
    pub follow: bool,
    /// Show lines since this time, such as 10m, 1w, 2026-01-31 (local time) or 2026-01-31T14:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Number of lines to show from the end of the log, or `all` [default: 100 when following, otherwise all]
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<Tail>,
    /// Show only this replica, such as r12
    #[arg(long, value_name = "REPLICA")]
    pub replica: Option<ReplicaId>,
    /// Show only lines that contain this text
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
    /// Prefix each line with its timestamp
    #[arg(short, long)]
    pub timestamps: bool,
}

/// The number of lines to show from the end of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tail {
    All,
    Lines(u32),
}

#[derive(Debug, thiserror::Error)]
#[error("expected a number of lines, or `all`")]
pub struct InvalidTail;

impl FromStr for Tail {
    type Err = InvalidTail;

    fn from_str(text: &str) -> Result<Tail, InvalidTail> {
        match text {
            "all" => Ok(Tail::All),
            _ => text.parse().map(Tail::Lines).map_err(|_| InvalidTail),
        }
    }
}

#[derive(Debug, Clone, Args)]
pub struct EventsArgs {
    /// Show only events of this service
    pub service: Option<ServiceArg>,
    /// Show only events of this project
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Show events since this time, such as 10m, 1w, 2026-01-31 (local time) or 2026-01-31T14:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Number of recent events to show
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 50)]
    pub last: u32,
    /// Follow new events
    #[arg(short, long)]
    pub follow: bool,
}

pub async fn logs(args: LogsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let LogsArgs { service, follow, since, tail, replica, grep, timestamps } = args;
    let since = parse_since(since)?;
    let session = connect_session(global).await?;

    let tail = match tail {
        Some(Tail::Lines(lines)) => Some(lines),
        Some(Tail::All) => None,
        None => (follow && since.is_none()).then_some(DEFAULT_FOLLOW_TAIL),
    };
    let (service, named_replica) = match session.resolve_target(&service).await? {
        CommandTarget::Service(service, named_replica) => (service, named_replica),
        CommandTarget::Project(_, services) => {
            let queries = services.into_iter().map(|service| LogsQuery {
                service,
                replica,
                since,
                tail,
                follow,
                grep: grep.clone(),
            });
            return project_logs(session, output, queries.collect(), timestamps).await;
        }
    };

    let replica = replica.or(named_replica);
    let initial_query = LogsQuery { service, replica, since, tail, follow, grep };
    let request = |after: Option<Timestamp>| match after {
        None => Request::Logs(initial_query.clone()),
        Some(_) => Request::Logs(LogsQuery { since: after, tail: None, ..initial_query.clone() }),
    };

    let screen = output.screen(time::now());
    let show = |line: &LogLine| {
        if output.json {
            output.print_json("log", line);
        } else {
            output.print(&display::render_log_line(&screen, line, None, replica.is_none(), timestamps));
        }
        line.at
    };

    show_stream(&session, output, follow, request, show).await
}

/// A line of one of several services.
#[derive(Debug, Serialize)]
struct ServiceLine<'a> {
    service: &'a ServiceName,
    #[serde(flatten)]
    line: &'a LogLine,
}

/// An item of a service's stream: a line, or the failure that closed the stream.
type StreamItem = (ServiceName, Result<LogLine, Failure>);

/// Shows the logs of several services: in arrival order when following, otherwise merged by timestamp.
async fn project_logs(
    session: Session,
    output: &Output,
    queries: Vec<LogsQuery>,
    timestamps: bool,
) -> Result<ExitCode, Failure> {
    let session = Arc::new(session);
    let follows = queries.first().is_some_and(|query| query.follow);
    let mut feeds = JoinSet::new();
    let mut receivers = Vec::new();
    let (shared_sender, shared_receiver) = mpsc::channel(LINE_QUEUE_MAX);
    for query in queries {
        let sender = match follows {
            true => shared_sender.clone(),
            false => {
                let (sender, receiver) = mpsc::channel(LINE_QUEUE_MAX);
                receivers.push(receiver);
                sender
            }
        };
        feeds.spawn(forward_lines(session.clone(), query, sender));
    }
    drop(shared_sender);

    let screen = output.screen(time::now());
    let mut count = 0;
    let mut failures = Vec::new();
    let mut show_item = |(service, item): StreamItem| match item {
        Ok(line) => {
            count += 1;
            if output.json {
                output.print_json("log", &ServiceLine { service: &service, line: &line });
            } else {
                output.print(&display::render_log_line(&screen, &line, Some(&service.service), true, timestamps));
            }
        }
        Err(mut failure) => {
            failure.message = format!("{service}: {}", failure.message);
            failures.push(failure);
        }
    };

    let reading = async {
        match follows {
            true => show_in_arrival_order(shared_receiver, &mut show_item).await,
            false => show_in_time_order(receivers, &mut show_item).await,
        }
    };
    tokio::select! {
        () = reading => {}
        _ = tokio::signal::ctrl_c() => return Ok(report_interrupted(output)),
    }

    if let Some(failure) = Failure::combine(failures) {
        return Err(failure);
    }
    Ok(report_stream_end(output, count))
}

async fn show_in_arrival_order(
    mut shared_receiver: mpsc::Receiver<StreamItem>,
    show_item: &mut impl FnMut(StreamItem),
) {
    while let Some(item) = shared_receiver.recv().await {
        show_item(item);
    }
}

/// Merges streams that are each sorted by timestamp into one sorted sequence.
async fn show_in_time_order(receivers: Vec<mpsc::Receiver<StreamItem>>, show_item: &mut impl FnMut(StreamItem)) {
    let mut heads = Vec::new();
    for mut receiver in receivers {
        let head = receiver.recv().await;
        heads.extend(head.map(|head| (head, receiver)));
    }

    while let Some(earliest) = (0..heads.len()).min_by_key(|index| timestamp_of(&heads[*index].0)) {
        match heads[earliest].1.recv().await {
            Some(next) => show_item(std::mem::replace(&mut heads[earliest].0, next)),
            None => show_item(heads.remove(earliest).0),
        }
    }
}

/// A failure is the last item of its stream and is reported immediately.
fn timestamp_of((_, item): &StreamItem) -> Timestamp {
    item.as_ref().map_or(Timestamp(0), |line| line.at)
}

/// Forwards the log lines of one service. When following, it reconnects after a lost connection.
async fn forward_lines(session: Arc<Session>, initial_query: LogsQuery, sender: mpsc::Sender<StreamItem>) {
    let mut last: Option<Timestamp> = None;
    loop {
        let query = match last {
            None => initial_query.clone(),
            Some(last) => {
                LogsQuery { since: Some(last + Duration::from_millis(1)), tail: None, ..initial_query.clone() }
            }
        };
        let stream_error = match session.follow(&Request::Logs(query)).await {
            Err(failure) if failure.exit == Exit::Unreachable && last.is_some() => {
                ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended)
            }
            Err(failure) => ResponseStreamError::Refused(failure),
            Ok(mut stream) => loop {
                match stream.next::<LogLine>().await {
                    Ok(Some(line)) => {
                        last = Some(line.at);
                        // The receiver was dropped.
                        let Ok(()) = sender.send((initial_query.service.clone(), Ok(line))).await else { return };
                    }
                    Ok(None) => return,
                    Err(stream_error) => break stream_error,
                }
            },
        };

        match stream_error {
            ResponseStreamError::Lost(_) if initial_query.follow => sleep(RECONNECT_PAUSE).await,
            stream_error => {
                let failure = stream_error.into_failure(&session);
                // Sending fails only if the receiver was dropped.
                let _ = sender.send((initial_query.service.clone(), Err(failure))).await;
                return;
            }
        }
    }
}

pub async fn events(args: EventsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let EventsArgs { service, project, since, last, follow } = args;
    let since = parse_since(since)?;
    let session = connect_session(global).await?;

    let (service, project) = match service {
        Some(service) => match session.resolve_target(&service).await? {
            CommandTarget::Service(service, _) => (Some(service), project),
            CommandTarget::Project(named_project, _) => (None, Some(named_project)),
        },
        None => (None, project),
    };

    let initial_query = EventsQuery { service, project, since, last: since.is_none().then_some(last), follow };
    let request = |after: Option<Timestamp>| match after {
        None => Request::Events(initial_query.clone()),
        Some(_) => Request::Events(EventsQuery { since: after, last: None, ..initial_query.clone() }),
    };

    let screen = output.screen(time::now());
    let show = |event: &Event| {
        if output.json {
            output.print_json("event", event);
        } else {
            output.print_lines(&[display::render_event_line(&screen, event)]);
        }
        event.at
    };

    show_stream(&session, output, follow, request, show).await
}

fn parse_since(text: Option<String>) -> Result<Option<Timestamp>, Failure> {
    let since = text.map(|text| time::parse_timestamp(&text, time::now(), &TimeZone::system()));
    since.transpose().map_err(|error| Failure::invalid_input(error.to_string()))
}

/// Shows each item of a stream. When following, it reconnects after a lost connection and resumes after the timestamp
/// of the last item shown.
async fn show_stream<T: DeserializeOwned>(
    session: &Session,
    output: &Output,
    follow: bool,
    request: impl Fn(Option<Timestamp>) -> Request,
    show: impl Fn(&T) -> Timestamp,
) -> Result<ExitCode, Failure> {
    let mut position = StreamPosition::default();
    let reading = async {
        loop {
            let stream_error = match read_stream(session, &request, &show, &mut position).await {
                Ok(()) => return Ok(()),
                Err(stream_error) => stream_error,
            };
            match stream_error {
                ResponseStreamError::Lost(error) if follow => {
                    let text = format!("connection lost ({error}); reconnecting");
                    output.print_notice(&Text::styled(TextStyle::Yellow, text));
                    sleep(RECONNECT_PAUSE).await;
                }
                stream_error => return Err(stream_error.into_failure(session)),
            }
        }
    };

    let result = tokio::select! {
        result = reading => result,
        _ = tokio::signal::ctrl_c() => return Ok(report_interrupted(output)),
    };
    result?;
    Ok(report_stream_end(output, position.count))
}

/// Prints the last line of a JSON stream, which includes the exit code of the process.
fn report_stream_end(output: &Output, count: u64) -> ExitCode {
    if output.json {
        let exit = if output.staleness().is_some() { Exit::NoQuorum } else { Exit::Success };
        output.print_json("result", &StreamResult { outcome: "done", exit_code: exit.code(), count });
    }
    Exit::Success.into()
}

#[derive(Serialize)]
struct StreamResult {
    outcome: &'static str,
    exit_code: u8,
    count: u64,
}

#[derive(Debug, Default)]
struct StreamPosition {
    count: u64,
    last: Option<Timestamp>,
}

async fn read_stream<T: DeserializeOwned>(
    session: &Session,
    request: &impl Fn(Option<Timestamp>) -> Request,
    show: &impl Fn(&T) -> Timestamp,
    position: &mut StreamPosition,
) -> Result<(), ResponseStreamError> {
    let after = position.last.map(|last| last + Duration::from_millis(1));
    let mut stream = match session.follow(&request(after)).await {
        Ok(stream) => stream,
        Err(failure) if failure.exit == Exit::Unreachable && position.last.is_some() => {
            return Err(ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended));
        }
        Err(failure) => return Err(ResponseStreamError::Refused(failure)),
    };

    while let Some(item) = stream.next::<T>().await? {
        position.last = Some(show(&item));
        position.count += 1;
    }
    Ok(())
}
