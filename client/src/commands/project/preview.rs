//! `env`: preview environments, which are temporary copies of a project.

mod directory;

use orca_model::note;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use orca_cluster::verdict::AwaitedChange;
use orca_model::collections::SortedMap;
use orca_model::human::age;
use orca_model::id::{Generation, Label, LabelError};
use orca_model::secret::SecretName;
use orca_model::state::preview::PreviewParams;
use orca_wire::message::call;
use orca_wire::message::client::{PreviewInfo, PreviewRequest, Request, Response, SetSecret};
use orca_wire::message::output::Previewed;
use orca_wire::stream::StreamError;
use serde::Serialize;

use self::directory::LocalProject;
use crate::commands::other_project;
use crate::commands::security::secrets::{SecretScope, import};
use crate::commands::wait::with_progress;
use crate::commands::wait::{WaitLimit, rollout};
use crate::commands::{connect_session, connect_session_for_wait, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::ServiceArg;
use crate::options::{GlobalOptions, Wait};
use crate::output::table::{Table, left};
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::session::{Session, decode};
use crate::time;

#[derive(Debug, Subcommand)]
pub enum EnvCommand {
    /// Create a preview of a project, or update an existing preview and renew its lifetime
    Create(EnvCreateArgs),
    /// List previews with their remaining lifetime
    List,
    /// Remove a preview and its volumes
    Rm(EnvRmArgs),
}

#[derive(Debug, Clone, Args)]
pub struct EnvCreateArgs {
    /// Preview name. With pr-123, project shop becomes shop-pr-123 and shop.example.com becomes pr-123.shop.example.com
    pub name: Label,
    /// Project to copy [default: the project in this directory, whose local source is then built]
    #[arg(long, value_name = "PROJECT")]
    pub from: Option<Label>,
    /// Start a new preview with copies of the project's volumes; briefly pauses the containers that write to them
    #[arg(long)]
    pub with_data: bool,
    /// Time until the preview is removed, such as 12h or 3d
    #[arg(long, value_name = "SPAN", value_parser = time::parse_duration, default_value = "3d")]
    pub ttl: Duration,
    /// Stop each service after this long without a request, such as 30m, until the next one
    #[arg(long, value_name = "SPAN", value_parser = time::parse_duration)]
    pub sleep_after: Option<Duration>,
    /// Override the image of a service; can be repeated
    #[arg(long = "image", value_name = "SERVICE=IMAGE", value_parser = parse_service_image)]
    pub images: Vec<(Label, String)>,
    /// Also run scheduled jobs and modules
    #[arg(long)]
    pub schedules: bool,
    /// Read secrets for the preview from a .env file, or from standard input with `-`
    #[arg(long, value_name = "FILE")]
    pub secrets: Option<PathBuf>,
    /// Inherit this secret even though it gives the preview access to the original project's data; can be repeated
    #[arg(long, value_name = "SECRET")]
    pub inherit: Vec<String>,
    #[command(flatten)]
    pub wait: Wait,
}

#[derive(Debug, thiserror::Error)]
pub enum ServiceImageError {
    #[error("expected SERVICE=IMAGE, such as api=myorg/api:pr-123")]
    MissingSeparator,
    #[error(transparent)]
    ServiceName(#[from] LabelError),
}

/// Parses `SERVICE=IMAGE`. It splits at the first `=`, which a service name cannot contain.
pub fn parse_service_image(text: &str) -> Result<(Label, String), ServiceImageError> {
    let (service, image) = text.split_once('=').ok_or(ServiceImageError::MissingSeparator)?;
    Ok((Label::new(service)?, image.to_owned()))
}

#[derive(Debug, Clone, Args)]
pub struct EnvRmArgs {
    /// Name of the preview or of its project, as listed by `orca env list`
    pub name: Label,
    /// Original project, if several projects have a preview with this name
    #[arg(long, value_name = "PROJECT")]
    pub from: Option<Label>,
    #[command(flatten)]
    pub wait: Wait,
}

pub async fn run(command: EnvCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        EnvCommand::Create(args) => create(args, global, output).await,
        EnvCommand::List => list(global, output).await,
        EnvCommand::Rm(args) => remove(args, global, output).await,
    }
}

async fn create(args: EnvCreateArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct PreviewOutput<'a> {
        index: Generation,
        #[serde(flatten)]
        preview: &'a PreviewInfo,
        notes: &'a [String],
        inherited_secrets: &'a [SecretName],
    }

    let EnvCreateArgs { name, from, with_data, ttl, sleep_after, images, schedules, secrets, inherit, wait } = args;
    let secrets = secrets.map(|file| import(&file, &SecretScope::Global)).transpose()?.unwrap_or_default();
    let secrets = secrets.into_iter().map(|(name, value)| SetSecret { name, value: value.to_string() }).collect();
    let mut images: SortedMap<Label, String> = images.into_iter().collect();
    let (session, from) = match from {
        Some(from) => (connect_session_for_wait(global).await?, from),
        None => {
            let session = connect_session_for_wait(global).await;
            let session = session.map_err(|failure| LocalProject::find_problem(output).unwrap_or(failure))?;
            let local = LocalProject::read(&session, output).await?;
            let from = local.name().clone();
            Box::pin(local.build(&session, output, &mut images)).await?;
            (session, from)
        }
    };

    let params = PreviewParams { from, name, lifetime: ttl, images, schedules, sleep_after };
    let request = call::PutPreview(PreviewRequest { params, secrets, inherit, with_data });
    let Previewed { generation: index, preview, outcome, notes, inherited_secrets: inherited } = match with_data {
        true => Box::pin(put_with_data(&session, &request.into(), global, output)).await?,
        false => Box::pin(with_progress(output, "Creating the preview", session.call_slow(request))).await?,
    };

    if output.json {
        output.print_json(
            "preview",
            &PreviewOutput { index, preview: &preview, notes: &notes, inherited_secrets: &inherited },
        );
    } else {
        // Add a second, so that the time just elapsed does not round three days down to two.
        let remaining = age(preview.expires_at.since(time::now()) + Duration::from_secs(1));
        output.print_notice(
            &Text::styled(TextStyle::Bold, preview.project.as_str())
                .append(TextStyle::Plain, format!(" expires in {remaining}")),
        );
        for note in &notes {
            match note::as_warning(note) {
                Some(warning) => output.warn(warning),
                None => output.print_notice(&Text::styled(TextStyle::Dim, format!("  {note}"))),
            }
        }
        if !inherited.is_empty() {
            let names: Vec<String> = inherited.iter().map(ToString::to_string).collect();
            output.print_notice(&Text::plain(format!(
                "  inherited secrets: {}; override with --secrets FILE",
                names.join(", ")
            )));
        }
        preview.hosts.iter().for_each(|host| output.print(&format!("{host}\n")));
    }

    let services = outcome.services.iter();
    let awaited =
        services.filter_map(|(name, outcome)| Some((name.clone(), rollout::awaited_condition(outcome)?))).collect();
    rollout::follow(&session, output, global, &wait, awaited, index).await.report(output)
}

/// Waits for the response as long as the copy takes.
async fn put_with_data(
    session: &Session,
    request: &Request,
    global: &GlobalOptions,
    output: &Output,
) -> Result<Previewed, Failure> {
    let mut stream = session.stream(request).await?;
    output.print_notice(&Text::plain("Preparing the preview's volumes"));
    // A signal handler would outlive this wait, and the wait for the rollout installs its own.
    let response = WaitLimit::without_signals(global.timeout).run(stream.next::<Response>()).await;
    let response = response.map_err(|reason| reason.failure("the preview starts when its volumes are copied"))?;
    match response.and_then(|response| response.ok_or(StreamError::Ended)) {
        Ok(Response::Refused(refused)) => Err(refused.into()),
        Ok(response) => decode(response),
        Err(error) => {
            Err(session.stream_failure(&error).with_fix("`orca env list` shows whether the preview was created"))
        }
    }
}

async fn list(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct PreviewList {
        previews: Vec<PreviewInfo>,
    }

    let mut previews = connect_session(global).await?.call(call::Previews).await?;
    if let Some(project) = &global.selected_project {
        previews.retain(|preview| preview.from == *project || preview.project == *project);
    }
    if output.json {
        output.print_json("previews", &PreviewList { previews });
    } else if previews.is_empty() {
        output.print_notice(&Text::plain("There are no previews. Create one: orca env create NAME"));
    } else {
        output.print_lines(&rows(&output.screen(time::now()), &previews));
    }
    exit_success()
}

fn rows(screen: &Screen, previews: &[PreviewInfo]) -> Vec<Text> {
    let rows = previews.iter().map(|preview| row(screen, preview));
    Table::new(screen, 0, &["NAME", "COPY OF", "EXPIRY", "PROJECT", "HOSTS"].map(left), rows.collect()).into_lines()
}

fn row(screen: &Screen, preview: &PreviewInfo) -> Vec<Text> {
    let remaining = match preview.is_being_removed {
        true => Text::styled(TextStyle::Yellow, "being removed"),
        false => Text::plain(format!("{} left", age(preview.expires_at.since(screen.now)))),
    };
    vec![
        Text::styled(TextStyle::Bold, preview.name.as_str()),
        Text::plain(screen.cell("of ", &preview.from, "")),
        remaining,
        Text::plain(preview.project.as_str()),
        Text::styled(TextStyle::Dim, preview.hosts.join(", ")),
    ]
}

async fn remove(args: EnvRmArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let EnvRmArgs { name, from, wait } = args;
    let session = connect_session_for_wait(global).await?;
    let previews = session.call(call::Previews).await?;
    let current = &session.scope().current().names;
    let own =
        previews.iter().find(|preview| preview.name == name && current.len() == 1 && current.contains(&preview.from));
    let project = find_preview_project(&previews, &name, from.as_ref().or(own.map(|preview| &preview.from)))?;
    if from.is_none()
        && let Some(preview) = previews.iter().find(|preview| preview.project == project && preview.project != name)
    {
        other_project::refuse(&session, &ServiceArg::Bare(name), &preview.from).await.map_err(|mut failure| {
            failure.fixes = vec![format!("if you mean the preview of {}, run `orca env rm {project}`", preview.from)];
            failure
        })?;
    }
    output.confirm(&format!("Remove {project}, and its volumes with all their data?"))?;

    let status = session.status(None).await?;
    let services = status.services.iter().filter(|service| service.name.project == project);
    let awaited = services.map(|service| (service.name.clone(), AwaitedChange::Removed)).collect();
    let index = session.call(call::RemovePreview { project }).await?.generation();
    rollout::follow(&session, output, global, &wait, awaited, index).await.report(output)
}

/// The project of the only preview that matches `name` and `from`.
fn find_preview_project(previews: &[PreviewInfo], name: &Label, from: Option<&Label>) -> Result<Label, Failure> {
    let matches: Vec<&PreviewInfo> = previews
        .iter()
        .filter(|preview| {
            (preview.name == *name || preview.project == *name) && from.is_none_or(|from| preview.from == *from)
        })
        .collect();
    match matches.as_slice() {
        [preview] => Ok(preview.project.clone()),
        [] => Err(Failure::new(Exit::NotFound, format!("there is no preview {name}")).with_fix("orca env list")),
        ambiguous => {
            let projects: Vec<&str> = ambiguous.iter().map(|preview| preview.project.as_str()).collect();
            Err(Failure::invalid_input(format!("{name} is ambiguous: it matches {}", projects.join(" and ")))
                .with_fix("specify the project with --from"))
        }
    }
}
