//! Renders events and log records, one line each.

use std::net::SocketAddr;

use orca_model::event::{Actor, Event, EventKind};
use orca_model::id::{Label, ReplicaId};
use orca_wire::message::agent::{LogLine, LogStream};

use crate::output::Screen;
use crate::output::text::{Text, TextStyle};
use crate::time;

pub fn render_event_line(screen: &Screen, event: &Event) -> Text {
    let style = match event.kind {
        EventKind::NodeDead
        | EventKind::RolloutFailed
        | EventKind::ServiceDown
        | EventKind::ReplicaExited
        | EventKind::ScheduleFailed
        | EventKind::RunFailed
        | EventKind::BackupFailed
        | EventKind::VolumeMoveFailed
        | EventKind::VolumeMissing
        | EventKind::NodeCloned
        | EventKind::ClusterRecovered
        | EventKind::ProblemFound
        | EventKind::Refused => TextStyle::Red,
        EventKind::RolledBack | EventKind::ServiceRemoved | EventKind::ScheduleSkipped => TextStyle::Yellow,
        EventKind::NodeAlive
        | EventKind::RolloutDone
        | EventKind::ServiceRecovered
        | EventKind::ReplicaRecovered
        | EventKind::ProblemCleared
        | EventKind::RunDone => TextStyle::Green,
        EventKind::ClusterBootstrapped
        | EventKind::NodeAdmitted
        | EventKind::NodeDrained
        | EventKind::NodeRemoved
        | EventKind::Rebalanced
        | EventKind::VolumeMoved
        | EventKind::VolumePinned
        | EventKind::VolumeAdopted
        | EventKind::VolumeRetained
        | EventKind::VolumeRemoved
        | EventKind::SettingsChanged
        | EventKind::Deployed
        | EventKind::Scaled
        | EventKind::Stopped
        | EventKind::Started
        | EventKind::Restarted
        | EventKind::Promoted
        | EventKind::RolloutStarted
        | EventKind::RolloutStep
        | EventKind::ScheduleRan
        | EventKind::RunRequested
        | EventKind::RunStarted
        | EventKind::Executed
        | EventKind::PortForwarded
        | EventKind::BackupRequested
        | EventKind::OperationCancelled
        | EventKind::SecretSet
        | EventKind::SecretRemoved
        | EventKind::SecretsRotated
        | EventKind::DataKeyCreated
        | EventKind::TokenCreated
        | EventKind::TokenRevoked
        | EventKind::WebhookCreated
        | EventKind::WebhookRemoved
        | EventKind::Pushed
        | EventKind::CertificateIssued
        | EventKind::PreviewCreated
        | EventKind::PreviewRemoved
        | EventKind::BackupCreated
        | EventKind::BackupDrilled
        | EventKind::BackupRestored
        | EventKind::BackupDeleted
        | EventKind::BackupRepaired
        | EventKind::BackupKeyUsed => TextStyle::Plain,
        EventKind::PushFailed
        | EventKind::ClockSet
        | EventKind::CertificateFailed
        | EventKind::PreviewEnds
        | EventKind::NotifyFailed
        | EventKind::BackupWarning
        | EventKind::HostRepaired
        | EventKind::LogsLost => TextStyle::Yellow,
    };

    let service = event.service.as_ref().map(|service| format!("{service}: ")).unwrap_or_default();
    Text::styled(TextStyle::Dim, time::format_date_time(event.at, &screen.zone))
        .append(style, format!("  {:<17} ", event.kind.to_string()))
        .append(TextStyle::Bold, service)
        .append(TextStyle::Plain, event.text.clone())
        .append(TextStyle::Dim, format!("  ({})", describe_author(event)))
}

/// `by alice from 10.0.0.7`. An event with an address but no token comes from an unauthenticated client.
fn describe_author(event: &Event) -> String {
    // Omit the port, which differs for each connection.
    match (&event.actor, event.source.as_deref().map(without_port)) {
        (actor @ Actor::Token { .. }, Some(from)) => format!("by {actor} from {from}"),
        (Actor::Orca, Some(from)) => format!("from {from}"),
        (actor @ (Actor::Token { .. } | Actor::Orca), None) | (actor @ Actor::Push { .. }, _) => format!("by {actor}"),
    }
}

fn without_port(source: &str) -> String {
    source.parse().map_or_else(|_| source.to_owned(), |address: SocketAddr| address.ip().to_string())
}

/// Renders a replica's log line. The text is unchanged, including the application's colours. If several services are
/// shown, each line starts with its service.
pub fn render_log_line(
    screen: &Screen,
    line: &LogLine,
    service: Option<&Label>,
    shows_replica: bool,
    timestamps: bool,
) -> String {
    let mut line_prefix = Text::new();
    if timestamps {
        line_prefix = line_prefix.append(TextStyle::Dim, format!("{} ", time::format_rfc3339(line.at)));
    }
    if shows_replica {
        let service = service.map(|service| format!("{service}/")).unwrap_or_default();
        line_prefix = line_prefix.append(replica_style(line.replica), format!("{service}{} ", line.replica));
        let (style, bar) = match line.stream {
            LogStream::Stdout => (TextStyle::Dim, "| "),
            LogStream::Stderr => (TextStyle::Red, "| "),
        };
        line_prefix = line_prefix.append(style, bar);
    }

    format!("{}{}\n", line_prefix.render(screen.colour), super::escape::sanitize_line(&line.text, screen.colour))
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

    use super::*;
    use crate::output::sample::{screen, seconds_ago, service_name, to_plain_text};

    #[test]
    fn an_event_shows_its_actor_and_source_address() {
        expect![[r#"
            2026-01-31 14:02:02  deployed          shop/api: created as v1  (by alice from 10.0.0.7)
            2026-01-31 14:02:02  token-created     token ci made  (by alice from fd00::7)
            2026-01-31 14:02:02  cluster-founded   main  (by alice)
            2026-01-31 14:02:02  rollout-done      v1 serves  (by orca)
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
