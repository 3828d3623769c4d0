//! `orca push` and `orca cleanup`: copy an image from this machine's engine to the cluster, and remove unused images.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use orca_model::human::count;
use orca_model::id::Label;
use orca_model::image::{check, short_digest};
use orca_model::report::replica::PullProgress;
use orca_transfer::docker::DockerApi;
use orca_transfer::image::{ImageSender, TransferError};
use orca_wire::message::client::Request;
use orca_wire::message::image::{ImageMessage, NodeCleanup};
use orca_wire::stream::StreamError;
use serde::Serialize;

use super::{connect_session_for_wait, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::text::Text;
use crate::session::Session;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a server that stopped reading may take to send the reason.
const ERROR_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub struct PushArgs {
    /// Name of an image in the Docker engine of this machine
    pub image: String,
    /// Let only this project and its previews use the image [default: all projects]
    #[arg(short, long)]
    pub project: Option<Label>,
}

#[derive(Debug, Clone, Args)]
pub struct CleanupArgs {
    /// List the images without removing them
    #[arg(long)]
    pub dry_run: bool,
    /// Include images that arrived in the last ten minutes
    #[arg(long)]
    pub recent: bool,
}

#[derive(Serialize)]
struct PushOutput<'a> {
    image: &'a str,
    #[serde(rename = "content")]
    content_digest: &'a str,
    bytes_sent: u64,
    nodes: &'a [String],
}

pub async fn push(args: &PushArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let image = args.image.as_str();
    check(image).map_err(|error| Failure::invalid_input(error.to_string()))?;

    let sender = ImageSender::new(DockerApi::from_environment(), None);
    let session = connect_session_for_wait(global).await?;
    let export = sender.export_by_name(image).await.map_err(|error| push_failure(&session, image, error))?;
    let mut stream =
        session.stream(&Request::PushImage { name: image.to_owned(), project: args.project.clone() }).await?;

    let mut last_progress = Instant::now();
    let mut progress = |PullProgress { bytes, total, .. }: PullProgress| {
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            let total = total.map(|total| format!(" of {}", output.size(total))).unwrap_or_default();
            output.print_notice(&Text::plain(format!("Sent {}{total}", output.size(bytes))));
        }
    };
    let bytes_sent = match Box::pin(sender.send(&export, &mut stream, &mut progress)).await {
        Ok(bytes) => bytes,
        Err(error @ TransferError::Stream(_)) => {
            let reason = stream.next_with_timeout::<ImageMessage>(ERROR_RESPONSE_TIMEOUT).await;
            return Err(push_failure(&session, image, reason.map_or(error, TransferError::from)));
        }
        Err(error) => return Err(push_failure(&session, image, error)),
    };

    let nodes = loop {
        let message = stream.next::<ImageMessage>().await.and_then(|message| message.ok_or(StreamError::Ended));
        match message.map_err(|error| session.stream_failure(&error))? {
            ImageMessage::Copying { node } => output.print_notice(&Text::plain(format!("Copying to {node}"))),
            ImageMessage::Stored { nodes } => break nodes,
            other => return Err(push_failure(&session, image, other.into())),
        }
    };

    let content = export.offer.content_id.as_str();
    if output.json {
        output.print_json("push", &PushOutput { image, content_digest: content, bytes_sent, nodes: &nodes });
    } else {
        let content = short_digest(content);
        let nodes = nodes.join(", ");
        let sent = output.size(bytes_sent);
        output.print(&format!("Pushed {image} ({content}) to {nodes}: {sent} sent. To run it: orca deploy\n"));
    }
    exit_success()
}

fn push_failure(session: &Session, image: &str, error: TransferError) -> Failure {
    match error {
        TransferError::Missing => Failure::new(Exit::NotFound, format!("this machine has no image {image}"))
            .with_fix(format!("build it with `docker build -t {image} .`")),
        TransferError::Refused(refused) => (*refused).into(),
        TransferError::Stream(error) => session.stream_failure(&error),
        error @ (TransferError::Engine(_) | TransferError::Failed(_)) => {
            Failure::general(format!("cannot push {image}")).with_cause(error.to_string())
        }
    }
}

pub async fn cleanup(args: &CleanupArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let mut reports = session.follow(&Request::Cleanup { dry_run: args.dry_run, recent: args.recent }).await?;
    let mut errors = Vec::new();
    while let Some(report) = reports.next::<NodeCleanup>().await.map_err(|error| error.into_failure(&session))? {
        errors.extend(report.errors.iter().map(|error| format!("{}: {error}", report.node)));
        if output.json {
            output.print_json("cleanup", &report);
            continue;
        }
        let verb = if args.dry_run { "would remove" } else { "removed" };
        output.print(&format!("{}: {verb} {}\n", report.node, count(report.removed.len() as u64, "image")));
        if report.build_bytes > 0 {
            output.print(&format!("  build cache and contexts  {}\n", output.size(report.build_bytes)));
        }
        for image in &report.removed {
            let name = image.names.first().map_or("<none>", String::as_str);
            output.print(&format!("  {}  {name}  {}\n", short_digest(&image.id), output.size(image.bytes)));
        }
    }

    if errors.is_empty() {
        return exit_success();
    }
    Err(Failure::general("the cleanup is incomplete")
        .with_cause(errors.join("; "))
        .with_fix("correct the cause, then run it again"))
}
