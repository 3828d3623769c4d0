//! The table of `orca volume ls`, and the progress of `orca volume move`.
//!
//! A retained copy is an earlier copy of a volume, such as the one that a move leaves behind.

use orca_model::volume::status::{ListedCopy, ListedVolume, StoredAt};
use orca_model::volume::{Location, VolumeStatus};
use serde::Serialize;

use crate::output::table::header_row;
use crate::output::text::{Text, TextStyle, table};
use crate::output::{Screen, SizeUnits};
use crate::time;

const BAR_WIDTH: u64 = 24;

pub fn render_list(screen: &Screen, volumes: &[ListedVolume]) -> Vec<Text> {
    let heading = ["VOLUME", "NODE", "STATUS", "GENERATION", "LOCATION", "COPY", "SERVICES OR EXPIRY", "SIZE"];
    let mut rows = vec![header_row(heading)];
    for volume in volumes {
        let status = volume_status(volume);
        let services: Vec<&str> = volume.services.iter().map(|name| name.service.as_str()).collect();
        let name = Text::styled(TextStyle::Bold, volume.name.to_string());
        rows.push(row(screen, name, &volume.stored, status, volume.generation, services.join(", ")));
        if let Some(stored) = &volume.standby {
            let name = Text::styled(TextStyle::Dim, "  other copy");
            rows.push(row(screen, name, stored, Text::plain("standby"), volume.generation, services.join(", ")));
        }
        for copy in &volume.retained {
            let name = Text::styled(TextStyle::Dim, "  retained copy");
            let status = match volume.diverged.contains(&copy.stored.copy_id) {
                true => Text::styled(TextStyle::Red, "diverged"),
                false => Text::plain(status_label(&copy.status)),
            };
            rows.push(row(screen, name, &copy.stored, status, copy.generation, describe_expiry(screen, copy)));
        }
        for copy in &volume.unrecorded {
            let name = Text::styled(TextStyle::Dim, "  other copy");
            rows.push(row(screen, name, &copy.stored, Text::plain("unrecorded"), copy.generation, String::new()));
        }
    }
    table(0, &[], rows)
}

fn row(
    screen: &Screen,
    name: Text,
    stored: &StoredAt,
    status: Text,
    generation: u32,
    services_or_expiry: String,
) -> Vec<Text> {
    let (Location::Docker(location) | Location::Host(location)) = &stored.location;
    let generation = Text::plain(generation.to_string());
    let location = Text::plain(location);
    let copy_id = Text::plain(stored.copy_id.to_string());
    let size = Text::plain(stored.bytes.map(|bytes| screen.size(bytes)).unwrap_or_default());
    vec![
        name,
        Text::plain(node_label(stored)),
        status,
        generation,
        location,
        copy_id,
        Text::plain(services_or_expiry),
        size,
    ]
}

/// The status of the current copy, as `orca volume ls` shows it.
pub fn volume_status(volume: &ListedVolume) -> Text {
    match volume.status {
        _ if !volume.diverged.is_empty() => Text::styled(TextStyle::Red, "diverged"),
        VolumeStatus::Ready if volume.services.is_empty() => Text::styled(TextStyle::Yellow, "unused"),
        VolumeStatus::Missing | VolumeStatus::Lost => Text::styled(TextStyle::Red, status_label(&volume.status)),
        _ => Text::plain(status_label(&volume.status)),
    }
}

/// The same word as in `--json`.
pub fn status_label(status: &impl Serialize) -> String {
    serde_json::to_value(status).ok().and_then(|value| Some(value.as_str()?.to_owned())).unwrap_or_default()
}

pub fn node_label(stored: &StoredAt) -> String {
    if stored.node_removed { format!("{} (removed)", stored.node) } else { stored.node.clone() }
}

fn describe_expiry(screen: &Screen, copy: &ListedCopy) -> String {
    match copy.expires {
        _ if copy.deleting => "being deleted".to_owned(),
        Some(at) => format!("expires {}", time::format_date_time(at, &screen.zone)),
        None => "kept until removed".to_owned(),
    }
}

pub fn render_progress(units: SizeUnits, pass: u32, is_final: bool, done: u64, total: u64) -> Text {
    let filled_width = (done.min(total).saturating_mul(BAR_WIDTH).checked_div(total).unwrap_or(0)) as usize;
    let title = if is_final { "final pass".to_owned() } else { format!("pass {pass}") };
    Text::plain(format!("{title:<10} ["))
        .append(TextStyle::Cyan, "#".repeat(filled_width))
        .append(TextStyle::Dim, "-".repeat(BAR_WIDTH as usize - filled_width))
        .append(TextStyle::Plain, format!("] {} of {}", units.format(done), units.format(total)))
}
