//! `orca outdated`: lists the services whose tag has another digest in its registry.

use std::process::ExitCode;

use clap::Args;
use orca_model::human::count;
use orca_model::id::Label;
use orca_model::image::short_digest;
use orca_model::image::status::{ImageState, ImageStatus};
use orca_wire::message::call;
use serde::Serialize;

use crate::commands::wait::with_progress;
use crate::commands::{connect_session, exit_success};
use crate::exit::Failure;
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};

#[derive(Debug, Clone, Args)]
pub struct OutdatedArgs {
    /// Check only this project [default: all projects]
    #[arg(short, long)]
    pub project: Option<Label>,
}

#[derive(Serialize)]
struct OutdatedOutput<'a> {
    images: &'a [ImageStatus],
}

pub async fn run(args: OutdatedArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let query = session.call_slow(call::Outdated { project: args.project });
    let images = with_progress(output, "Querying the registries", query).await?;
    if output.json {
        output.print_json("outdated", &OutdatedOutput { images: &images });
    } else {
        print_table(output, &images);
        output.print_notice(&Text::plain(summary(&images)));
    }

    let unknown = with_state(&images, ImageState::Unknown);
    if unknown.is_empty() {
        return exit_success();
    }

    let mut failure = Failure::general(format!("{} could not be checked", count(unknown.len() as u64, "service")));
    for status in unknown {
        failure = failure.with_cause(format!("{}: {}", status.service, status.detail.as_deref().unwrap_or_default()));
    }
    Err(failure.with_fix("check the registry, the tag and the project's credentials"))
}

fn with_state(images: &[ImageStatus], state: ImageState) -> Vec<&ImageStatus> {
    images.iter().filter(|status| status.state == state).collect()
}

fn print_table(output: &Output, images: &[ImageStatus]) {
    let rows = with_state(images, ImageState::Outdated).into_iter().map(|status| {
        vec![
            Text::styled(TextStyle::Bold, status.service.to_string()),
            Text::plain(status.image.as_str()),
            Text::plain(short_digest(status.running.as_deref().unwrap_or_default())),
            Text::plain(short_digest(status.available.as_deref().unwrap_or_default())),
            Text::plain(status.detail.as_deref().unwrap_or_default()),
        ]
    });

    let screen = output.screen(crate::time::now());
    let columns = ["SERVICE", "IMAGE", "RUNNING", "AVAILABLE", "NEXT"].map(left);
    output.print_lines(&Table::new(&screen, 0, &columns, rows.collect()).into_lines());
}

fn summary(images: &[ImageStatus]) -> String {
    let mut parts = Vec::new();
    for (state, words) in [
        (ImageState::Outdated, "outdated"),
        (ImageState::Current, "up to date"),
        (ImageState::Pinned, "pinned to a digest"),
        (ImageState::Local, "in no registry"),
        (ImageState::Unresolved, "not pulled yet"),
        (ImageState::Unknown, "unknown"),
    ] {
        let number = with_state(images, state).len();
        if number > 0 {
            parts.push(format!("{number} {words}"));
        }
    }

    if parts.is_empty() { "No service runs an image.".to_owned() } else { format!("Images: {}.", parts.join(", ")) }
}
