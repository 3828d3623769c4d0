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

use self::output as screen;
use crate::commands::{session, stopped};
use crate::exit::{Exit, Failure};
use crate::moment;
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{CommandTarget, ResponseStreamError, Session};

/// Lines from before that are shown when following.
const TAIL_FOLLOWING: u32 = 100;
/// Between attempts to get back a connection that was lost.
const PAUSE: Duration = Duration::from_millis(500);
/// Lines of a service that wait to be shown: few, as each of hundreds may have them.
const LINES_WAITING_MAX: usize = 16;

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

impl FromStr for Tail {
    type Err = String;

    fn from_str(text: &str) -> Result<Tail, String> {
        match text {
            "all" => Ok(Tail::All),
            _ => text.parse().map(Tail::Lines).map_err(|_| "expected a number of lines, or `all`".to_owned()),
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
    let since = moment_of(since)?;
    let session = session(global).await?;
    let tail = match tail {
        Some(Tail::Lines(lines)) => Some(lines),
        Some(Tail::All) => None,
        None => (follow && since.is_none()).then_some(TAIL_FOLLOWING),
    };
    let (service, named) = match session.aim(&service).await? {
        CommandTarget::Service(service, named) => (service, named),
        CommandTarget::Project(_, services) => {
            let query = |service| LogsQuery { service, replica, since, tail, follow, grep: grep.clone() };
            return project_logs(session, output, services.into_iter().map(query).collect(), timestamps).await;
        }
    };
    let replica = replica.or(named);
    let first = LogsQuery { service, replica, since, tail, follow, grep };
    let request = |after: Option<Timestamp>| match after {
        None => Request::Logs(first.clone()),
        Some(_) => Request::Logs(LogsQuery { since: after, tail: None, ..first.clone() }),
    };
    let screen = output.screen(moment::now());
    let show = |line: &LogLine| {
        if output.json {
            output.object("log", line);
        } else {
            output.print(&screen::log(&screen, line, None, replica.is_none(), timestamps));
        }
        line.at
    };
    lines(&session, output, follow, request, show).await
}

/// A line of one of several services.
#[derive(Debug, Serialize)]
struct ServiceLine<'a> {
    service: &'a ServiceName,
    #[serde(flatten)]
    line: &'a LogLine,
}

/// What a service's stream brings: a line, or why there are no more.
type StreamItem = (ServiceName, Result<LogLine, Failure>);

/// The logs of several services: in the order of time what was written before, and then as it comes.
async fn project_logs(
    session: Session,
    output: &Output,
    queries: Vec<LogsQuery>,
    timestamps: bool,
) -> Result<ExitCode, Failure> {
    let session = Arc::new(session);
    let follows = queries.first().is_some_and(|query| query.follow);
    let mut feeds = JoinSet::new();
    let mut coming = Vec::new();
    let (shared, all) = mpsc::channel(LINES_WAITING_MAX);
    for query in queries {
        let lines = match follows {
            true => shared.clone(),
            false => {
                let (own, lines) = mpsc::channel(LINES_WAITING_MAX);
                coming.push(lines);
                own
            }
        };
        feeds.spawn(feed(session.clone(), query, lines));
    }
    drop(shared);
    let screen = output.screen(moment::now());
    let (mut count, mut failures) = (0, Vec::new());
    let mut take = |(service, brought): StreamItem| match brought {
        Ok(line) => {
            count += 1;
            if output.json {
                output.object("log", &ServiceLine { service: &service, line: &line });
            } else {
                output.print(&screen::log(&screen, &line, Some(&service.service), true, timestamps));
            }
        }
        Err(mut failure) => {
            failure.message = format!("{service}: {}", failure.message);
            failures.push(failure);
        }
    };
    let reading = async {
        match follows {
            true => each(all, &mut take).await,
            false => merge(coming, &mut take).await,
        }
    };
    tokio::select! {
        () = reading => {}
        _ = tokio::signal::ctrl_c() => return Ok(stopped(output)),
    }
    if let Some(failure) = Failure::of_all(failures) {
        return Err(failure);
    }
    Ok(finished(output, count))
}

async fn each(mut all: mpsc::Receiver<StreamItem>, take: &mut impl FnMut(StreamItem)) {
    while let Some(brought) = all.recv().await {
        take(brought);
    }
}

/// Of streams that are in the order of time each, one that is.
async fn merge(coming: Vec<mpsc::Receiver<StreamItem>>, take: &mut impl FnMut(StreamItem)) {
    let mut heads = Vec::new();
    for mut lines in coming {
        let head = lines.recv().await;
        heads.extend(head.map(|head| (head, lines)));
    }
    // A failure is the last item of its stream and is reported immediately.
    let at = |(_, brought): &StreamItem| brought.as_ref().map_or(Timestamp(0), |line| line.at);
    while let Some(first) = (0..heads.len()).min_by_key(|index| at(&heads[*index].0)) {
        match heads[first].1.recv().await {
            Some(next) => take(std::mem::replace(&mut heads[first].0, next)),
            None => take(heads.remove(first).0),
        }
    }
}

/// Passes on what one service writes; following, over as many connections as it takes.
async fn feed(session: Arc<Session>, first: LogsQuery, lines: mpsc::Sender<StreamItem>) {
    let mut last: Option<Timestamp> = None;
    loop {
        let query = match last {
            None => first.clone(),
            Some(last) => LogsQuery { since: Some(last + Duration::from_millis(1)), tail: None, ..first.clone() },
        };
        let broken = match session.follow(&Request::Logs(query)).await {
            Err(failure) if failure.exit == Exit::Unreachable && last.is_some() => {
                ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended)
            }
            Err(failure) => ResponseStreamError::Refused(failure),
            Ok(mut following) => loop {
                match following.next::<LogLine>().await {
                    Ok(Some(line)) => {
                        last = Some(line.at);
                        // The receiver was dropped.
                        let Ok(()) = lines.send((first.service.clone(), Ok(line))).await else { return };
                    }
                    Ok(None) => return,
                    Err(broken) => break broken,
                }
            },
        };
        match broken {
            ResponseStreamError::Lost(_) if first.follow => sleep(PAUSE).await,
            broken => {
                let failure = broken.into_failure(&session);
                // As above.
                let _ = lines.send((first.service.clone(), Err(failure))).await;
                return;
            }
        }
    }
}

pub async fn events(args: EventsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let EventsArgs { service, project, since, last, follow } = args;
    let since = moment_of(since)?;
    let session = session(global).await?;
    let (service, project) = match service {
        Some(service) => match session.aim(&service).await? {
            CommandTarget::Service(service, _) => (Some(service), project),
            CommandTarget::Project(named, _) => (None, Some(named)),
        },
        None => (None, project),
    };
    let first = EventsQuery { service, project, since, last: since.is_none().then_some(last), follow };
    let request = |after: Option<Timestamp>| match after {
        None => Request::Events(first.clone()),
        Some(_) => Request::Events(EventsQuery { since: after, last: None, ..first.clone() }),
    };
    let screen = output.screen(moment::now());
    let show = |event: &Event| {
        if output.json {
            output.object("event", event);
        } else {
            output.lines(&[screen::event(&screen, event)]);
        }
        event.at
    };
    lines(&session, output, follow, request, show).await
}

fn moment_of(text: Option<String>) -> Result<Option<Timestamp>, Failure> {
    text.map(|text| moment::parse_moment(&text, moment::now(), &TimeZone::system())).transpose().map_err(Failure::input)
}

/// Shows what comes. Following, a lost connection is taken up again after the time of the last line that was shown.
async fn lines<T: DeserializeOwned>(
    session: &Session,
    output: &Output,
    follow: bool,
    request: impl Fn(Option<Timestamp>) -> Request,
    show: impl Fn(&T) -> Timestamp,
) -> Result<ExitCode, Failure> {
    let mut shown = StreamPosition::default();
    let reading = async {
        loop {
            let broken = match read(session, &request, &show, &mut shown).await {
                Ok(()) => return Ok(()),
                Err(broken) => broken,
            };
            match broken {
                ResponseStreamError::Lost(error) if follow => {
                    let text = format!("connection lost ({error}); reconnecting");
                    output.notice(&Text::of(TextStyle::Yellow, text));
                    sleep(PAUSE).await;
                }
                broken => return Err(broken.into_failure(session)),
            }
        }
    };
    let ended = tokio::select! {
        ended = reading => ended,
        _ = tokio::signal::ctrl_c() => return Ok(stopped(output)),
    };
    ended?;
    Ok(finished(output, shown.count))
}

/// Prints the last line of a JSON stream, which includes the exit code of the process.
fn finished(output: &Output, count: u64) -> ExitCode {
    if output.json {
        let exit = if output.staleness().is_some() { Exit::NoQuorum } else { Exit::Done };
        output.object("result", &StreamResult { outcome: "done", exit_code: exit.code(), count });
    }
    Exit::Done.into()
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

async fn read<T: DeserializeOwned>(
    session: &Session,
    request: &impl Fn(Option<Timestamp>) -> Request,
    show: &impl Fn(&T) -> Timestamp,
    shown: &mut StreamPosition,
) -> Result<(), ResponseStreamError> {
    let after = shown.last.map(|last| last + Duration::from_millis(1));
    let mut following = match session.follow(&request(after)).await {
        Ok(following) => following,
        Err(failure) if failure.exit == Exit::Unreachable && shown.last.is_some() => {
            return Err(ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended));
        }
        Err(failure) => return Err(ResponseStreamError::Refused(failure)),
    };
    while let Some(item) = following.next::<T>().await? {
        shown.last = Some(show(&item));
        shown.count += 1;
    }
    Ok(())
}
