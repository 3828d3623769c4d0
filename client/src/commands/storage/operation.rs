//! `operation ls`, `operation watch` and `operation cancel`.
//!
//! An operation is a deploy, a push, a backup, a drill, a restore, a volume move, or a copy of data for a preview or a new volume.

pub mod output;

use std::process::ExitCode;
use std::time::Instant;

use clap::{Args, Subcommand};
use orca_model::id::OperationId;
use orca_model::operation::OperationStatus;
use orca_model::status::operation::OperationSummary;
use orca_wire::message::call;
use orca_wire::message::client::Request;
use serde::Serialize;

use self::output as display;
use super::volume::PROGRESS_INTERVAL;
use crate::commands::wait::{WaitLimit, reconnect};
use crate::commands::{connect_session, connect_session_for_wait, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::live_block::{LiveBlock, OutputStream};
use crate::output::text::Text;
use crate::session::Session;
use crate::time;

#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List queued, running and recently finished operations
    Ls,
    /// Show the progress of an operation until it finishes; exits with code 1 if it fails or is cancelled
    Watch(OperationArgs),
    /// Cancel an operation, and wait until its changes are undone
    Cancel(OperationArgs),
}

#[derive(Debug, Clone, Args)]
pub struct OperationArgs {
    /// ID of the operation, as shown by `orca operation ls`
    #[arg(value_parser = parse_id)]
    pub id: OperationId,
}

#[derive(Serialize)]
struct OperationList {
    operations: Vec<OperationSummary>,
}

/// Prints the progress of one operation, also across reconnections.
struct ProgressPrinter<'a> {
    output: &'a Output,
    live_block: LiveBlock,
    last_printed: Option<OperationSummary>,
    printed_at: Instant,
}

impl<'a> ProgressPrinter<'a> {
    fn new(output: &'a Output) -> ProgressPrinter<'a> {
        let live_block = LiveBlock::new(OutputStream::Stderr);
        ProgressPrinter { output, live_block, last_printed: None, printed_at: Instant::now() }
    }

    fn print(&mut self, operation: OperationSummary) {
        if self.output.can_redraw {
            let screen = self.output.stderr_screen(time::now());
            self.live_block.draw(
                &[display::render_progress(self.output.size_units(), &operation)],
                screen.width,
                screen.colour,
            );
            return;
        }

        let is_same_step = self.last_printed.as_ref().is_some_and(|last| is_same_step(last, &operation));
        if is_same_step && self.printed_at.elapsed() < PROGRESS_INTERVAL {
            return;
        }

        if self.output.json && !self.output.quiet {
            self.output.print_json("operation", &operation);
        }
        self.output.print_notice(&display::render_progress(self.output.size_units(), &operation));
        self.last_printed = Some(operation);
        self.printed_at = Instant::now();
    }

    /// Erases the progress line, so that other output can follow.
    fn clear(&mut self) {
        self.live_block.draw(&[], 0, false);
    }
}

pub async fn run(command: OperationCommand, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    match command {
        OperationCommand::Ls => list(global, output).await,
        OperationCommand::Watch(args) => watch(args.id, global, output).await,
        OperationCommand::Cancel(args) => cancel(args.id, global, output).await,
    }
}

fn parse_id(text: &str) -> Result<OperationId, Failure> {
    text.parse().map_err(|_| Failure::invalid_input("it is not the ID of an operation; `orca operation ls` lists them"))
}

async fn list(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let mut operations = connect_session(global).await?.call(call::Operations).await?;
    if let Some(project) = &global.selected_project {
        operations.retain(|operation| {
            operation.project.as_ref() == Some(project)
                || operation.push.as_ref().is_some_and(|push| push.projects.contains_key(project))
        });
    }
    if output.json {
        output.print_json("operations", &OperationList { operations });
    } else if operations.is_empty() {
        output.print_notice(&Text::plain("There are no operations"));
    } else {
        output.print_lines(&display::render_list(&output.screen(time::now()), &operations));
    }
    exit_success()
}

async fn watch(id: OperationId, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let finished = wait_until_finished(&session, id, global, output).await?;
    report_result(output, &finished, OperationStatus::Succeeded)
}

async fn cancel(id: OperationId, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;

    // The server explains why any other operation cannot be cancelled.
    let operations = session.call(call::Operations).await?;
    if let Some(operation) = operations.iter().find(|operation| operation.id == id && operation.is_cancellable) {
        output.confirm(&format!("Cancel {}, started by {}?", operation.description, operation.caller))?;
    }
    session.call(call::CancelOperation { id }).await?;

    let finished = wait_until_finished(&session, id, global, output).await?;
    report_result(output, &finished, OperationStatus::Cancelled)
}

async fn wait_until_finished(
    session: &Session,
    id: OperationId,
    global: &GlobalOptions,
    output: &Output,
) -> Result<OperationSummary, Failure> {
    let mut limit = WaitLimit::start(global.timeout);
    let finished = limit.run(Box::pin(follow_across_leaders(session, id, output))).await;
    finished.map_err(|reason| {
        reason.failure("the operation continues in the cluster").with_fix(format!("orca operation watch {id}"))
    })?
}

async fn follow_across_leaders(
    session: &Session,
    id: OperationId,
    output: &Output,
) -> Result<OperationSummary, Failure> {
    let mut printer = ProgressPrinter::new(output);
    loop {
        let result = follow(session, id, &mut printer).await;
        printer.clear();

        match result {
            Ok(finished) => return Ok(finished),
            Err(failure) => reconnect(session, output, failure).await?,
        }
    }
}

async fn follow(
    session: &Session,
    id: OperationId,
    printer: &mut ProgressPrinter<'_>,
) -> Result<OperationSummary, Failure> {
    let mut stream = session.follow(&Request::WatchOperation { id }).await?;
    loop {
        let next = stream.next::<OperationSummary>().await.map_err(|error| error.into_wait_failure(session))?;
        let operation = next.ok_or_else(|| Failure::new(Exit::Unreachable, "the server did not report the result"))?;
        if operation.status.is_finished() {
            return Ok(operation);
        }
        printer.print(operation);
    }
}

fn is_same_step(previous: &OperationSummary, current: &OperationSummary) -> bool {
    *previous == OperationSummary { progress: previous.progress, ..current.clone() }
}

/// Prints the result, and fails unless it is the one that the command has waited for.
fn report_result(output: &Output, finished: &OperationSummary, awaited: OperationStatus) -> Result<ExitCode, Failure> {
    if output.json {
        output.print_json("operation", finished);
    }
    finished.deploy.iter().flat_map(|deploy| &deploy.warnings).for_each(|warning| output.warn(warning));

    let message = check_result(finished, awaited)?;
    if !output.json {
        output.print_lines(&[Text::plain(message)]);
    }
    exit_success()
}

/// The message for a finished operation with the awaited status.
fn check_result(finished: &OperationSummary, awaited: OperationStatus) -> Result<String, Failure> {
    let outcome = match finished.status == OperationStatus::Cancelled {
        true => "was cancelled".to_owned(),
        false => format!("has {}", finished.status),
    };
    let message = format!("{} ({}) {outcome}", finished.id, finished.description);
    if finished.status == awaited {
        return Ok(message);
    }

    let exit = if finished.status == OperationStatus::Succeeded { Exit::Conflict } else { Exit::General };
    let mut failure = Failure::new(exit, message);
    if let Some(error) = &finished.error {
        failure.causes.push(error.message.clone());
        failure.fixes.extend(error.hint.clone());
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::display::tests::{failed_restore, running_move};
    use super::*;

    #[test]
    fn the_exit_code_is_zero_only_for_the_result_that_the_command_waits_for() {
        use OperationStatus::{Cancelled, Failed, Succeeded};

        for (status, awaited, expected) in [
            (Succeeded, Succeeded, None),
            (Failed, Succeeded, Some(Exit::General)),
            (Cancelled, Succeeded, Some(Exit::General)),
            (Cancelled, Cancelled, None),
            (Failed, Cancelled, Some(Exit::General)),
            (Succeeded, Cancelled, Some(Exit::Conflict)),
        ] {
            let result = check_result(&OperationSummary { status, ..running_move() }, awaited);
            assert_eq!(result.err().map(|failure| failure.exit), expected, "{status} instead of {awaited}");
        }
    }

    #[test]
    fn a_failed_operation_is_reported_with_its_cause_and_next_step() {
        let failure = check_result(&failed_restore(), OperationStatus::Succeeded).unwrap_err();
        assert_eq!(failure.message, "op6 (the restore of shop/db) has failed");
        assert_eq!(failure.causes, ["the disk is full"]);
        assert_eq!(failure.fixes, ["free some space"]);
    }

    #[test]
    fn progress_alone_is_not_a_new_step() {
        assert!(is_same_step(&running_move(), &OperationSummary { progress: None, ..running_move() }));
        assert!(!is_same_step(&running_move(), &OperationSummary { step: None, ..running_move() }));
    }
}
