//! `orca events`: shows the event log until its end, or until the user interrupts it.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use orca_model::event::Event;
use orca_model::id::Label;
use orca_model::time::Timestamp;
use orca_wire::message::client::{EventsQuery, Request};
use tokio::time::sleep;

use super::logs::output::{self as display, report_stream_end};
use super::logs::reader::RECONNECT_PAUSE;
use crate::commands::{connect_session, report_interrupted};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{CommandTarget, ResponseStreamError, Session};
use crate::time;

#[derive(Debug, Clone, Args)]
pub struct EventsArgs {
    /// Show only events of this service
    pub service: Option<ServiceArg>,
    /// Show only events of this project
    #[arg(short, long)]
    pub project: Option<Label>,
    /// Show events since this time, such as 10m, 09:30, yesterday, 2026-01-31 (local time) or 2026-01-31T14:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Number of recent events to show
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 50)]
    pub last: u32,
    /// Follow new events
    #[arg(short, long)]
    pub follow: bool,
}

pub async fn events(args: EventsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let EventsArgs { service, project, since, last, follow } = args;
    let since = since.map(|text| time::parse_timestamp(&text, time::now(), &time::local_zone()));
    let since = since.transpose().map_err(|error| Failure::invalid_input(error.to_string()))?;
    let mut session = connect_session(global).await?;
    session.select_project(project.clone());

    let (service, project) = match service {
        Some(service) => match session.resolve_target(&service).await? {
            CommandTarget::Service(service, _) => (Some(service), project),
            CommandTarget::Project(named_project, _) => (None, Some(named_project)),
        },
        None => (None, project),
    };

    let query = EventsQuery { service, project, since, last: since.is_none().then_some(last), follow };
    let mut position = StreamPosition::default();
    tokio::select! {
        result = show_events(&session, output, &query, &mut position) => result?,
        _ = tokio::signal::ctrl_c() => return Ok(report_interrupted(output)),
    }
    Ok(report_stream_end(output, position.count))
}

#[derive(Debug, Default)]
struct StreamPosition {
    count: u64,
    last: Option<Timestamp>,
}

/// When following, it reconnects after a lost connection.
async fn show_events(
    session: &Session,
    output: &Output,
    query: &EventsQuery,
    position: &mut StreamPosition,
) -> Result<(), Failure> {
    loop {
        match read_stream(session, output, query, position).await {
            Ok(()) => return Ok(()),
            Err(ResponseStreamError::Lost(error)) if query.follow => {
                let text = format!("connection lost ({error}); reconnecting");
                output.print_notice(&Text::styled(TextStyle::Yellow, text));
                sleep(RECONNECT_PAUSE).await;
            }
            Err(stream_error) => return Err(stream_error.into_failure(session)),
        }
    }
}

/// Shows the events after the last one that was shown.
async fn read_stream(
    session: &Session,
    output: &Output,
    query: &EventsQuery,
    position: &mut StreamPosition,
) -> Result<(), ResponseStreamError> {
    let query = match position.last {
        None => query.clone(),
        Some(last) => EventsQuery { since: Some(last + Duration::from_millis(1)), last: None, ..query.clone() },
    };
    let mut stream = match session.follow(&Request::Events(query)).await {
        Ok(stream) => stream,
        Err(failure) if failure.exit == Exit::Unreachable && position.last.is_some() => {
            return Err(ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended));
        }
        Err(failure) => return Err(ResponseStreamError::Refused(failure)),
    };

    let screen = output.screen(time::now());
    while let Some(event) = stream.next::<Event>().await? {
        if output.json {
            output.print_json("event", &event);
        } else {
            output.print_lines(&[display::render_event_line(&screen, &event)]);
        }
        position.last = Some(event.at);
        position.count += 1;
    }
    Ok(())
}
