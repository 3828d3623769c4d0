//! `volume ls`, `volume rm`, `volume use`, `volume rename` and `volume move`.
//!
//! A volume has one current copy. A move leaves the previous copy behind as a retained copy. Volumes that share a
//! service form a group and move together.

pub mod output;
mod use_copy;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use orca_cluster::deletion::{DeletionScope, SelectedCopies};
use orca_cluster::verdict::AwaitedChange;
use orca_model::backup::VolumeName;
use orca_model::id::{Generation, Label, ServiceName};
use orca_model::status::moves::MovePlan;
use orca_model::volume::status::{ListedVolume, StoredAt};
use orca_model::volume::{Location, VolumeStatus};
use orca_wire::message::call;
use orca_wire::message::client::Request;
use orca_wire::message::volume::{MoveStep, Moved, VolumeRequest};
use serde::Serialize;

use self::output as display;
use self::use_copy::VolumeUseArgs;
use crate::commands::wait::rollout::RolloutResult;
use crate::commands::wait::{ATTEMPTS_MAX, WaitLimit, reconnect, rollout};
use crate::commands::{connect_session, connect_session_for_wait, exit_success, other_project, report_change};
use crate::exit::{Exit, Failure};
use crate::options::{GlobalOptions, ServiceArg, ServiceFilterArgs};
use crate::output::Output;
use crate::output::live_block::{LiveBlock, OutputStream};
use crate::output::progress::ServiceDependencies;
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStreamError, Session};
use crate::time;

/// The interval between progress lines if they cannot be redrawn in place.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const DATA_HINT: &str = "`orca volume ls` shows where the data is, and its services start there automatically; if it \
                         has not moved, repeat the command";

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List volumes with their node, status and all of their copies
    Ls(ServiceFilterArgs),
    /// Delete an unused volume or retained copies. For a missing or lost volume, let its services start with an empty
    /// one
    Rm(VolumeRmArgs),
    /// Make another copy of a volume current, for example to undo a restore; its services restart
    Use(VolumeUseArgs),
    /// Rename a volume, keeping its data and backups; no service restarts
    Rename(VolumeRenameArgs),
    /// Move volumes and their services to another node; the services stop only for the final copy
    Move(VolumeMoveArgs),
}

#[derive(Debug, Clone, Args)]
pub struct VolumeRmArgs {
    /// Volume, as `volume` or `project/volume`, or the ID of one copy
    pub volume: String,
    /// Delete only retained copies, and keep the current one
    #[arg(long)]
    pub retained: bool,
    /// Delete only the retained copies on this node
    #[arg(long, requires = "retained")]
    pub node: Option<String>,
    /// Delete only the retained copies of this generation
    #[arg(long, value_name = "NUMBER", requires = "retained")]
    pub generation: Option<u32>,
}

#[derive(Debug, Clone, Args)]
pub struct VolumeRenameArgs {
    /// Volume, as `volume` or `project/volume`
    pub volume: String,
    /// New name in the same project
    pub new_name: String,
}

#[derive(Debug, Clone, Args)]
pub struct VolumeMoveArgs {
    /// Service or volume. All volumes of a service move together with the services that share them
    #[arg(value_name = "SERVICE_OR_VOLUME")]
    pub name: String,
    /// Name or ID of the target node
    #[arg(long, alias = "node", value_name = "NODE")]
    pub to: String,
}

pub async fn run(command: VolumeCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        VolumeCommand::Ls(args) => list(&args, global, output).await,
        VolumeCommand::Rm(args) => remove(&args, global, output).await,
        VolumeCommand::Use(args) => use_copy::run(&args, global, output).await,
        VolumeCommand::Rename(args) => rename(&args, global, output).await,
        VolumeCommand::Move(args) => move_to(args, global, output).await,
    }
}

pub async fn fetch_volumes(session: &Session) -> Result<Vec<ListedVolume>, Failure> {
    session.call(call::ListVolumes).await
}

async fn list(args: &ServiceFilterArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct VolumeList {
        volumes: Vec<ListedVolume>,
    }
    let session = connect_session(global).await?;
    let filter = session.resolve_filter(&args.services).await?;
    let mut volumes = fetch_volumes(&session).await?;
    volumes.retain(|volume| {
        filter.contains_project(&volume.name.project) || volume.services.iter().any(|name| filter.contains(name))
    });
    if output.json {
        output.print_json("volumes", &VolumeList { volumes });
    } else if volumes.is_empty() {
        output.print_notice(&Text::plain("There are no volumes"));
    } else {
        output.print_lines(&display::render_list(&output.screen(time::now()), &volumes));
    }
    exit_success()
}

/// Whether the volume has a current copy, whose data may be missing.
pub fn has_current_copy(volume: &ListedVolume) -> bool {
    matches!(volume.status, VolumeStatus::New | VolumeStatus::Ready | VolumeStatus::Missing | VolumeStatus::Lost)
}

/// The volume with this name, which may lack its project. With `accepts_service_name`, a service's name selects one of
/// its volumes.
fn find<'a>(volumes: &'a [ListedVolume], text: &str, accepts_service_name: bool) -> Result<&'a ListedVolume, Failure> {
    let mut candidates: Vec<&ListedVolume> = volumes
        .iter()
        .filter(|volume| accepts_service_name && has_current_copy(volume))
        .filter(|volume| volume.services.iter().any(|name| matches_name(&name.to_string(), text)))
        .collect();
    candidates.extend(volumes.iter().filter(|volume| matches_name(&volume.name.to_string(), text)));

    let Some(first) = candidates.first().copied() else {
        let kind = if accepts_service_name { "volume, or service with a volume," } else { "volume" };
        let failure = Failure::new(Exit::NotFound, format!("there is no {kind} named `{text}`"));
        return Err(failure.with_fix("`orca volume ls` lists all volumes"));
    };
    if candidates.iter().any(|other| other.name.project != first.name.project) {
        let names: Vec<String> = candidates.iter().map(|volume| volume.name.to_string()).collect();
        let failure = Failure::invalid_input(format!("several projects have `{text}`"));
        return Err(failure.with_fix(format!("specify one of {}", names.join(", "))));
    }
    Ok(first)
}

/// As [`find`], but a name without a project is searched in the current project first.
fn find_in_scope<'a>(
    session: &Session,
    volumes: &'a [ListedVolume],
    text: &str,
    accepts_service_name: bool,
) -> Result<&'a ListedVolume, Failure> {
    if text.contains('/') {
        return find(volumes, text, accepts_service_name);
    }

    let find_in = |project: &Label| find(volumes, &format!("{project}/{text}"), accepts_service_name);
    if let Some(project) = session.scope().selected() {
        return find_in(project);
    }
    let found: Vec<&ListedVolume> =
        session.scope().current().names.iter().filter_map(|project| find_in(project).ok()).collect();
    match found.as_slice() {
        [only] => Ok(*only),
        _ => find(volumes, text, accepts_service_name),
    }
}

/// Adds the project to each name of a volume that lacks it. Unknown and ambiguous names stay as they are.
pub async fn qualify_volumes(session: &Session, mut names: Vec<String>) -> Result<Vec<String>, Failure> {
    if names.iter().all(|name| name.contains('/')) {
        return Ok(names);
    }

    let volumes = fetch_volumes(session).await?;
    for name in &mut names {
        if let Ok(volume) = find_in_scope(session, &volumes, name, false) {
            *name = volume.name.to_string();
        }
    }
    Ok(names)
}

/// Whether `text` is this name, with or without its project.
fn matches_name(full: &str, text: &str) -> bool {
    full == text || full.split_once('/').is_some_and(|(_, short)| short == text)
}

async fn remove(args: &VolumeRmArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let volumes = fetch_volumes(&session).await?;
    let copy_owner = volumes.iter().find(|volume| !args.retained && volume.find_copy(&args.volume).is_some());
    let volume = copy_owner.map_or_else(|| find_in_scope(&session, &volumes, &args.volume, false), Ok)?;
    let name = &volume.name;
    if let (None, Ok(arg)) = (copy_owner, args.volume.parse::<ServiceArg>()) {
        other_project::refuse(&session, &arg, &name.project).await?;
    }

    let has_no_data = matches!(volume.status, VolumeStatus::Missing | VolumeStatus::Lost);
    let scope = match args.retained {
        true => DeletionScope::Retained { node: args.node.as_deref(), generation: args.generation },
        false if copy_owner.is_some() => DeletionScope::Copy(&args.volume),
        false => DeletionScope::Volume,
    };
    let Some(selected) = SelectedCopies::new(volume, scope) else {
        return Err(Failure::new(Exit::NotFound, format!("volume {name} has no such retained copy"))
            .with_fix("`orca volume ls` lists all copies; `orca volume rm COPY` deletes one by its ID"));
    };

    let current = selected.current;
    let copies = &selected.retained;
    let services: Vec<String> = volume.services.iter().map(ToString::to_string).collect();
    if current.is_some() && !has_no_data && !services.is_empty() {
        return Err(Failure::new(Exit::Conflict, format!("volume {name} is in use by {}", services.join(", ")))
            .with_fix("remove the service or deploy it without the volume; --retained deletes only retained copies"));
    }

    let mut parts = Vec::new();
    if current.is_some() {
        parts.push(describe_deletion(&volume.stored, &display::volume_status(volume).render(false), volume.generation));
    }
    parts.extend(
        copies
            .iter()
            .map(|copy| describe_deletion(&copy.stored, &display::status_label(&copy.status), copy.generation)),
    );
    if current.is_some() && !services.is_empty() {
        parts.push(format!("{} will start with an empty volume", services.join(", ")));
    }

    let subject = if current.is_some() { format!("volume {name}") } else { format!("retained copies of {name}") };
    output.confirm(&format!("Remove {subject}? {}.", parts.join("; ")))?;
    let change = session.call(call::RemoveVolume(selected.deletion())).await?;
    report_change(output, change, &format!("Removing {subject}: {}", parts.join("; ")))
}

fn describe_deletion(stored: &StoredAt, status: &str, generation: u32) -> String {
    let effect = match stored.location {
        Location::Docker(_) if !stored.node_removed => "will be deleted",
        Location::Docker(_) | Location::Host(_) => "will no longer be listed, and its files stay on that machine",
    };
    format!("the {} on {} ({status}, generation {generation}) {effect}", stored.location, display::node_label(stored))
}

async fn rename(args: &VolumeRenameArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session(global).await?;
    let volumes = fetch_volumes(&session).await?;
    let volume = find_in_scope(&session, &volumes, &args.volume, false)?;
    let name = &volume.name;
    if let Ok(arg) = args.volume.parse::<ServiceArg>() {
        other_project::refuse(&session, &arg, &name.project).await?;
    }

    let label = args.new_name.strip_prefix(&format!("{}/", name.project)).unwrap_or(&args.new_name);
    let to = Label::new(label).map_err(|error| {
        Failure::invalid_input(format!("`{label}` is not a volume name in project {}: {error}", name.project))
    })?;
    let next_step = match volume.kind.path() {
        Some(path) => format!("mount it at {path}"),
        None => "use the new name".to_owned(),
    };
    let message = format!("Renamed volume {name} to {to}; {next_step} in your files before the next deploy");

    let change = session.call(call::RenameVolume { volume: name.clone(), to }).await?;
    report_change(output, change, &message)
}

pub async fn plan_move(session: &Session, volume: &VolumeName, to: Option<String>) -> Result<MovePlan, Failure> {
    session.call(call::PlanVolumeMove { volume: volume.clone(), to }).await
}

fn join_names<T: ToString>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| name.to_string()).collect::<Vec<_>>().join(", ")
}

async fn move_to(args: VolumeMoveArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let volume = find_in_scope(&session, &fetch_volumes(&session).await?, &args.name, true)?.name.clone();
    if let Ok(arg) = args.name.parse::<ServiceArg>() {
        other_project::refuse(&session, &arg, &volume.project).await?;
    }
    let plan = plan_move(&session, &volume, Some(args.to)).await?;
    let volumes = join_names(&plan.volumes);
    if plan.from_id == plan.to_id {
        if output.json {
            output.print_json("volume_move", &plan);
        }
        output.print_notice(&Text::plain(format!("Nothing to move: the current copy of {volumes} is on {}", plan.to)));
        return exit_success();
    }

    let stop_notice = match plan.services.is_empty() {
        true => String::new(),
        false => format!(" The final copy stops {}.", join_names(&plan.services)),
    };
    output.confirm(&format!("Move {volumes} from {} to {}?{stop_notice}", plan.from, plan.to))?;
    if !output.assume_yes {
        let current = plan_move(&session, &volume, Some(plan.to.clone())).await?;
        if (&current.volumes, &current.services, current.from_id) != (&plan.volumes, &plan.services, plan.from_id) {
            return Err(Failure::outdated_confirmation("the volumes or their services"));
        }
    }

    let mut limit = WaitLimit::start(global.timeout);
    execute_move(&session, &volume, &plan, &mut limit, output)
        .await?
        .map_or_else(exit_success, |result| result.report(output))
}

/// Moves a volume with its group, and waits for the services that start again, if there are any.
pub async fn execute_move(
    session: &Session,
    volume: &VolumeName,
    plan: &MovePlan,
    limit: &mut WaitLimit,
    output: &Output,
) -> Result<Option<RolloutResult>, Failure> {
    output.print_notice(&Text::plain(format!(
        "Moving {} from {} to {}",
        join_names(&plan.volumes),
        plan.from,
        plan.to
    )));
    let moved = limit.run(Box::pin(move_group(session, volume, plan, output))).await;
    let (restarted, index) = moved.map_err(|reason| {
        reason.failure("the move is cancelled unless its final copy has started").with_fix(DATA_HINT)
    })??;
    if restarted.is_empty() {
        return Ok(None);
    }

    let awaited = restarted.into_iter().map(|service| (service, AwaitedChange::Settled)).collect();
    Ok(Some(rollout::wait_with_limit(session, output, awaited, ServiceDependencies::new(), index, limit).await))
}

/// Returns the services to wait for, and an index at which the new copies are current. A new leader aborts an unfinished
/// move, so the move is then started again.
async fn move_group(
    session: &Session,
    volume: &VolumeName,
    plan: &MovePlan,
    output: &Output,
) -> Result<(Vec<ServiceName>, Generation), Failure> {
    let request = Request::Volume(VolumeRequest::Move { volume: volume.clone(), to: plan.to.clone() });
    let mut start_count = 1;
    loop {
        match follow(session, &request, output).await {
            Ok(moved) => {
                show_moved(output, volume, &moved);
                return Ok((moved.restarted.into_iter().collect(), moved.generation));
            }
            Err(failure) if start_count == ATTEMPTS_MAX => return Err(failure),
            Err(failure) => reconnect(session, output, failure).await?,
        }

        let volumes = fetch_volumes(session).await.map_err(|failure| failure.with_fix(DATA_HINT))?;
        if volumes.iter().any(|candidate| candidate.name == *volume && candidate.stored.node_id == plan.to_id) {
            // The move finished, and only its report was lost.
            if output.json {
                output.print_json("volume_move", plan);
            } else {
                output.print(&format!("Moved {} to {}.\n", join_names(&plan.volumes), plan.to));
            }
            let index = session.status(None).await?.generation;
            return Ok((plan.services.iter().cloned().collect(), index));
        }

        output.print_notice(&Text::plain(format!("The data is still on {}; starting the move again", plan.from)));
        start_count += 1;
    }
}

fn show_moved(output: &Output, volume: &VolumeName, moved: &Moved) {
    if output.json {
        return output.print_json("volume_move", moved);
    }
    let volumes = join_names(&moved.volumes);
    let sent = output.size(moved.bytes);
    let took = time::format_elapsed(Duration::from_millis(moved.stopped_ms));
    output.print(&format!(
        "Moved {volumes} to {}: {sent} sent and verified; stopping and the final copy took {took}.\n\
         The old copy stays on {} until you delete it: orca volume rm {volume} --retained\n",
        moved.to, moved.from
    ));
}

async fn follow(session: &Session, request: &Request, output: &Output) -> Result<Moved, Failure> {
    let mut stream = session.follow(request).await?;
    let mut live_block = LiveBlock::new(OutputStream::Stderr);
    let mut last_shown: Option<(u32, Instant)> = None;

    loop {
        let step = stream.next::<MoveStep>().await.map_err(|error| match error {
            ResponseStreamError::Refused(failure) => failure,
            lost @ ResponseStreamError::Lost(_) => lost.into_wait_failure(session).with_fix(DATA_HINT),
        })?;
        match step.ok_or_else(|| Failure::general("the server did not report the result").with_fix(DATA_HINT))? {
            MoveStep::Moved(moved) => return Ok(moved),
            MoveStep::Note(text) => {
                live_block = LiveBlock::new(OutputStream::Stderr);
                output.print_notice(&Text::styled(TextStyle::Dim, text));
            }
            MoveStep::Progress { pass, is_final, done, total } => {
                let line = display::render_progress(output.size_units(), pass, is_final, done, total);
                if output.can_redraw {
                    let screen = output.stderr_screen(time::now());
                    live_block.draw(&[line], screen.width, screen.colour);
                } else if done == total
                    || last_shown.is_none_or(|(last, at)| last != pass || at.elapsed() >= PROGRESS_INTERVAL)
                {
                    last_shown = Some((pass, Instant::now()));
                    output.print_notice(&line);
                }
            }
        }
    }
}
