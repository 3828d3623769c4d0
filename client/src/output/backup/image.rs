//! Renders the backups of local images.

use orca_model::backup::Drill;
use orca_model::backup::image::ImageBackup;
use orca_model::backup::status::ImageBackups;

use super::render_drill;
use crate::output::Screen;
use crate::output::text::{Text, TextStyle};

pub fn created_line(screen: &Screen, backup: &ImageBackup) -> Text {
    let size = format!("  {}, {} new", screen.size(backup.bytes), screen.size(backup.added_bytes));
    Text::styled(TextStyle::Green, "✔ ")
        .concat(label(&backup.image))
        .append(TextStyle::Plain, backup.short_id().to_owned())
        .append(TextStyle::Dim, size)
}

pub fn failure_line(image: &str, reason: &str) -> Text {
    Text::styled(TextStyle::Red, "✘ ").concat(label(image)).append(TextStyle::Plain, reason.to_owned())
}

pub fn drill_line(screen: &Screen, image: &str, drill: &Drill) -> Text {
    label(image).concat(render_drill(screen, drill))
}

/// The lines of one image in `orca backup list`.
pub(super) fn list_lines(screen: &Screen, backups: &ImageBackups) -> Vec<Text> {
    let record = &backups.record;
    let mut line = label(&backups.image).concat(match &record.last {
        Some(last) => {
            Text::plain(format!("{}  {} ago, {}", last.short_id(), screen.age_of(last.at), screen.size(last.bytes)))
        }
        None => Text::styled(TextStyle::Yellow, "never backed up"),
    });
    if let Some(drill) = &record.drill {
        line = line.append(TextStyle::Plain, "  ").concat(render_drill(screen, drill));
    }

    let mut lines = vec![line];
    if let Some(failure) = &record.failure {
        let text = format!("  backup failed {} ago: {}", screen.age_of(failure.at), failure.reason);
        lines.push(Text::styled(TextStyle::Red, text));
    }
    lines
}

fn label(image: &str) -> Text {
    Text::styled(TextStyle::Bold, format!("image {image}")).append(TextStyle::Plain, "  ")
}
