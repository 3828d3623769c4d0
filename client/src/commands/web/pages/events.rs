//! The recent events of the cluster or of a service, newest first.

use orca_model::event::Event;
use orca_presentation::labels;

use super::{Row, Table, dim, service_link};
use crate::commands::service::logs::output::describe_author;
use crate::output::Screen;
use crate::output::text::Text;
use crate::time;

const COLUMNS: &[&str] = &["Time", "Kind", "Service", "Event", "Author"];
const SERVICE_COLUMN: usize = 2;

pub fn page(screen: &Screen, events: &[Event]) -> Table {
    Table { columns: COLUMNS, rows: events.iter().rev().map(|event| event_row(screen, event)).collect() }
}

fn event_row(screen: &Screen, event: &Event) -> Row {
    let cells = vec![
        dim(time::format_date_time(event.at, &screen.zone)),
        Text::styled(labels::event(event.kind), event.kind.to_string()),
        event.service.as_ref().map_or_else(Text::new, |service| Text::plain(service.to_string())),
        Text::plain(&event.text),
        dim(describe_author(event).unwrap_or_default()),
    ];

    let (entry, position) = event.index;
    let links = event.service.iter().map(|service| (SERVICE_COLUMN, service_link(service))).collect();
    Row { key: Some(format!("{entry}.{position}")), cells, links, ..Row::default() }
}
