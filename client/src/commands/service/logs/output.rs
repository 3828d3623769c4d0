//! Renders events and log records, one line each.

use std::net::SocketAddr;
use std::process::ExitCode;

use orca_model::event::{Actor, Event};
use orca_model::id::ReplicaId;
use orca_presentation::labels;
use orca_wire::message::logs::{LogRecord, LogStream, RecordRole};
use serde::Serialize;

use crate::exit::Exit;
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::time;

pub fn render_event_line(screen: &Screen, event: &Event) -> Text {
    let service = event.service.as_ref().map(|service| format!("{service}: ")).unwrap_or_default();
    Text::styled(TextStyle::Dim, time::format_date_time(event.at, &screen.zone))
        .append(labels::event(event.kind), format!("  {:<17} ", event.kind.to_string()))
        .append(TextStyle::Bold, service)
        .append(TextStyle::Plain, event.text.clone())
        .append(TextStyle::Dim, describe_author(event).map(|author| format!("  ({author})")).unwrap_or_default())
}

/// `by alice from 10.0.0.7`. An event with an address but no token comes from an unauthenticated client.
/// Orca's own events have no author.
pub fn describe_author(event: &Event) -> Option<String> {
    // Omit the port, which differs for each connection.
    match (&event.actor, event.source.as_deref().map(without_port)) {
        (actor @ Actor::Token { .. }, Some(from)) => Some(format!("by {actor} from {from}")),
        (Actor::Orca, Some(from)) => Some(format!("from {from}")),
        (Actor::Orca, None) => None,
        (actor @ Actor::Token { .. }, None) | (actor @ Actor::Push { .. }, _) => Some(format!("by {actor}")),
    }
}

fn without_port(source: &str) -> String {
    source.parse().map_or_else(|_| source.to_owned(), |address: SocketAddr| address.ip().to_string())
}

/// The parts of a line's prefix.
#[derive(Debug, Clone, Copy, Default)]
pub struct Prefix {
    pub timestamp: bool,
    pub project: bool,
    pub service: bool,
    pub replica: bool,
}

/// Renders a log line. The text is unchanged, including the application's colours. As in the output of grep, a dash
/// after the prefix marks a context line.
pub fn render_log_line(screen: &Screen, record: &LogRecord, prefix: Prefix) -> String {
    let mut line_prefix = Text::new();
    if prefix.timestamp {
        line_prefix = line_prefix.append(TextStyle::Dim, format!("{} ", time::format_rfc3339(record.at)));
    }

    let mut names = Vec::new();
    if let Some(name) = &record.service {
        if prefix.project {
            names.push(name.project.to_string());
        }
        if prefix.service {
            names.push(name.service.to_string());
        }
    }
    if prefix.replica
        && let Some(replica) = record.replica
    {
        names.push(replica.to_string());
    }

    if !names.is_empty() {
        let name_style = record.replica.map_or(TextStyle::Dim, replica_style);
        let bar_style = match record.stream {
            LogStream::Stdout => TextStyle::Dim,
            LogStream::Stderr => TextStyle::Red,
        };
        let bar = if record.role == RecordRole::Context { "- " } else { "| " };
        line_prefix = line_prefix.append(name_style, format!("{} ", names.join("/"))).append(bar_style, bar);
    }

    format!("{}{}\n", line_prefix.render(screen.colour), super::escape::sanitize_line(&record.text, screen.colour))
}

/// Prints the last line of a JSON stream, which includes the exit code of the process.
pub fn report_stream_end(output: &Output, count: u64) -> ExitCode {
    if output.json {
        // Stale output comes from a server without a quorum. The command itself still succeeds: the code that runs it
        // applies the policy for stale results to the process's exit code.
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

/// The style of a replica, which is stable for its lifetime.
fn replica_style(replica: ReplicaId) -> TextStyle {
    const STYLES: [TextStyle; 5] =
        [TextStyle::Cyan, TextStyle::Green, TextStyle::Yellow, TextStyle::Magenta, TextStyle::Blue];
    STYLES[usize::try_from(replica.0 % STYLES.len() as u64).unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use orca_model::event::EventKind;

    use super::*;
    use crate::output::sample::{screen, seconds_ago, service_name, to_plain_text};

    #[test]
    fn an_event_shows_its_actor_and_source_address() {
        expect![[r#"
            2026-01-31 14:02:02  deployed          shop/api: created as v1  (by alice from 10.0.0.7)
            2026-01-31 14:02:02  token-created     token ci made  (by alice from fd00::7)
            2026-01-31 14:02:02  cluster-founded   main  (by alice)
            2026-01-31 14:02:02  rollout-done      v1 serves
            2026-01-31 14:02:02  refused           an invalid token was used  (from 10.0.0.9)
        "#]]
        .assert_eq(&to_plain_text(&[
            render_event(alice(), Some("10.0.0.7:51234"), EventKind::Deployed, "created as v1"),
            render_event(alice(), Some("[fd00::7]:51234"), EventKind::TokenCreated, "token ci made"),
            render_event(alice(), None, EventKind::ClusterBootstrapped, "main"),
            render_event(Actor::Orca, None, EventKind::RolloutDone, "v1 serves"),
            render_event(Actor::Orca, Some("10.0.0.9:4"), EventKind::Refused, "an invalid token was used"),
        ]));
    }

    #[test]
    fn a_log_line_names_its_source_and_marks_context() {
        let record = LogRecord {
            service: Some(service_name("shop/api")),
            replica: Some(ReplicaId(12)),
            text: "ready".to_owned(),
            role: RecordRole::Match,
            ..LogRecord::notice(seconds_ago(9), orca_model::id::NodeId(1), "")
        };
        let context = LogRecord { role: RecordRole::Context, ..record.clone() };
        let unrouted = LogRecord { service: None, replica: None, ..record.clone() };
        let replica = Prefix { replica: true, ..Prefix::default() };
        let full = Prefix { timestamp: true, project: true, service: true, replica: true };

        let lines =
            [(&record, Prefix::default()), (&record, replica), (&context, replica), (&record, full), (&unrouted, full)];
        expect![[r#"
            ready
            r12 | ready
            r12 - ready
            2026-01-31T14:02:02.000Z shop/api/r12 | ready
            2026-01-31T14:02:02.000Z ready
        "#]]
        .assert_eq(&lines.map(|(record, prefix)| render_log_line(&screen(), record, prefix)).concat());
    }

    fn render_event(actor: Actor, source: Option<&str>, kind: EventKind, text: &str) -> Text {
        let service = (kind == EventKind::Deployed).then(|| service_name("shop/api"));
        let source = source.map(str::to_owned);
        let text = text.to_owned();
        render_event_line(
            &screen(),
            &Event { index: (1, 0), at: seconds_ago(9), actor, source, kind, service, replica: None, text },
        )
    }

    fn alice() -> Actor {
        Actor::Token { id: "abcd2345".to_owned(), name: "alice".to_owned() }
    }
}
