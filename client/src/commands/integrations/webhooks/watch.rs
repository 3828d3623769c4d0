//! `orca webhooks watch`: follows a push, or shows an earlier one, and exits as a deploy of its projects would.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::put::PutOutcome;
use orca_model::git::webhook::record::{FailureKind, ProjectResult};
use orca_model::id::{Generation, Label, OperationId};
use orca_model::state::Evidence;
use orca_model::status::operation::{OperationSummary, PushSummary};
use orca_model::time::Timestamp;
use orca_wire::message::call;
use orca_wire::message::client::Request;
use orca_wire::message::push::PushEntry;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::output::{describe_commit, render_entry, render_result};
use crate::commands::wait::rollout::{self, WAIT_TIMEOUT};
use crate::commands::wait::{RECONNECT_PAUSE, WaitLimit, reconnect};
use crate::commands::{connect_session_for_wait, exit_success};
use crate::exit::{Exit, Failure};
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::output::progress::ServiceDependencies;
use crate::output::text::{Text, TextStyle};
use crate::session::Session;
use crate::time;

/// The interval at which the command looks for the push of a commit.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ENTRY_QUEUE_CAPACITY: usize = 256;

#[derive(Debug, Clone, Args)]
pub struct WatchArgs {
    /// ID of a push, as listed by `orca operation ls`, or the name of a webhook [default: the latest push]
    pub push: Option<String>,
    /// Wait until a push of this commit arrives, and follow that one
    #[arg(long, value_name = "ID", value_parser = parse_commit)]
    pub commit: Option<String>,
}

/// How much of the output has been passed on, so that a reconnection repeats none of it.
#[derive(Default)]
struct Position {
    started_at: Option<Timestamp>,
    count: usize,
}

/// Prints the entries, and keeps what the final result needs of them.
struct Printer<'a> {
    output: &'a Output,
    /// The projects whose deploy was applied.
    applied: SortedSet<Label>,
    /// The projects whose result was printed.
    reported: SortedSet<Label>,
    evidence: SortedMap<Label, Vec<Evidence>>,
}

pub async fn run(args: WatchArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let session = connect_session_for_wait(global).await?;
    let mut limit = WaitLimit::start(global.timeout.or(Some(WAIT_TIMEOUT)));
    let selected = limit.run(Box::pin(select(&session, &args, output))).await;
    let push = selected.map_err(|reason| reason.failure("no push of this commit has arrived"))??;
    Box::pin(follow(&session, push.id, global, output)).await
}

fn parse_commit(text: &str) -> Result<String, Failure> {
    match text.len() >= 4 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(text.to_ascii_lowercase()),
        false => Err(Failure::invalid_input("expected at least 4 digits of a commit ID, as from `git rev-parse HEAD`")),
    }
}

async fn select(session: &Session, args: &WatchArgs, output: &Output) -> Result<OperationSummary, Failure> {
    let mut is_announced = false;
    loop {
        match session.call(call::Operations).await {
            Ok(operations) => match operations.into_iter().find(|operation| is_selected(operation, args)) {
                Some(push) => return Ok(push),
                None if args.commit.is_none() => return Err(no_push(args.push.as_deref().unwrap_or("yet"))),
                None => {}
            },
            Err(failure) => Box::pin(reconnect(session, output, failure)).await?,
        }

        if let Some(commit) = args.commit.as_ref().filter(|_| !is_announced) {
            output.print_notice(&Text::plain(format!("Waiting for a push of {commit:.7}")));
            is_announced = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_selected(operation: &OperationSummary, args: &WatchArgs) -> bool {
    let Some(push) = &operation.push else { return false };
    let has_name =
        |name: &String| push.webhook == *name || name.parse().is_ok_and(|id: OperationId| id == operation.id);
    let has_commit = |id: &String| push.commit.as_ref().is_some_and(|commit| commit.id.starts_with(id));
    args.push.as_ref().is_none_or(has_name) && args.commit.as_ref().is_none_or(has_commit)
}

pub fn no_push(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no push {name}"))
        .with_fix("list the recent pushes: orca operation ls")
}

/// Prints the output of a push until it has finished, and then its result.
pub async fn follow(
    session: &Session,
    id: OperationId,
    global: &GlobalOptions,
    output: &Output,
) -> Result<ExitCode, Failure> {
    let mut printer =
        Printer { output, applied: SortedSet::new(), reported: SortedSet::new(), evidence: SortedMap::new() };
    let (sender, entries) = mpsc::channel(ENTRY_QUEUE_CAPACITY);
    let following = async {
        let operation = Box::pin(fetch(session, id, output)).await?;
        let commit = operation.push.as_ref().and_then(|push| push.commit.as_ref()).map(describe_commit);
        let title = Text::styled(TextStyle::Bold, format!("Push {id}"));
        output
            .print_notice(&title.append(TextStyle::Plain, commit.map(|text| format!(": {text}")).unwrap_or_default()));

        let printing = Box::pin(printer.print_all(session, entries, !operation.status.is_finished()));
        tokio::join!(Box::pin(read_across_leaders(session, id, output, sender)), printing).0
    };

    let finished = WaitLimit::start(global.timeout).run(Box::pin(following)).await.map_err(|reason| {
        let failure = reason.failure("the push continues in the cluster");
        Failure::new(Exit::TimedOut, failure.message.clone()).with_fix(format!("orca webhooks watch {id}"))
    })??;
    printer.report(&finished)
}

async fn fetch(session: &Session, id: OperationId, output: &Output) -> Result<OperationSummary, Failure> {
    Box::pin(select(session, &WatchArgs { push: Some(id.to_string()), commit: None }, output)).await
}

/// Returns the finished push.
async fn read_across_leaders(
    session: &Session,
    id: OperationId,
    output: &Output,
    sender: mpsc::Sender<PushEntry>,
) -> Result<OperationSummary, Failure> {
    let mut position = Position::default();
    loop {
        if let Err(failure) = Box::pin(read(session, id, &mut position, &sender)).await {
            Box::pin(reconnect(session, output, failure)).await?;
            continue;
        }

        // A server that shuts down also ends the stream.
        let operation = Box::pin(fetch(session, id, output)).await?;
        if operation.status.is_finished() {
            return Ok(operation);
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

async fn read(
    session: &Session,
    id: OperationId,
    position: &mut Position,
    sender: &mpsc::Sender<PushEntry>,
) -> Result<(), Failure> {
    let mut stream = session.follow(&Request::PushOutput { id, follow: true }).await?;
    let mut count = 0;
    while let Some(entry) = stream.next::<PushEntry>().await.map_err(|error| error.into_wait_failure(session))? {
        if count == 0 {
            let started_at = if let PushEntry::Started { at } = entry { Some(at) } else { None };
            if started_at != position.started_at {
                *position = Position { started_at, count: 0 };
            }
        }

        count += 1;
        if count > position.count {
            position.count = count;
            // The printer runs until this sender is dropped.
            let _ = sender.send(entry).await;
        }
    }
    Ok(())
}

impl Printer<'_> {
    /// While the push is running, the progress of each rollout is printed between the entries.
    async fn print_all(&mut self, session: &Session, mut entries: mpsc::Receiver<PushEntry>, is_running: bool) {
        let mut line_output = self.output.clone();
        line_output.can_redraw = false;
        let mut rollouts = FuturesUnordered::new();
        let mut handles: SortedMap<Label, AbortHandle> = SortedMap::new();

        loop {
            let entry = tokio::select! {
                biased;
                entry = entries.recv() => entry,
                Some(_) = rollouts.next() => continue,
            };
            let Some(entry) = entry else { return };
            self.print(&entry);

            match entry {
                PushEntry::Applied { project, generation, outcome } if is_running => {
                    let (rollout, handle) =
                        abortable(Box::pin(show_rollouts(session, &line_output, generation, outcome)));
                    rollouts.push(rollout);
                    handles.insert(project, handle).inspect(AbortHandle::abort);
                }
                PushEntry::Finished { project, .. } => _ = handles.remove(&project).inspect(AbortHandle::abort),
                _ => {}
            }
        }
    }

    fn print(&mut self, entry: &PushEntry) {
        let output = self.output;
        if output.json && !output.quiet {
            output.print_json("push_output", entry);
        }
        render_entry(&output.stderr_screen(time::now()), entry).iter().for_each(|line| output.print_notice(line));

        match entry {
            PushEntry::Applied { project, .. } => _ = self.applied.insert(project.clone()),
            PushEntry::RolledOut { project, receipts } => {
                let failures = receipts.values().filter_map(|receipt| receipt.failure.as_ref());
                self.evidence.insert(project.clone(), failures.flat_map(|failure| failure.evidence.clone()).collect());
            }
            // The other projects are listed at the end, where they do not displace the ones that change.
            PushEntry::Finished { project, result } if result.failure.is_some() || self.applied.contains(project) => {
                self.print_result(project, result);
            }
            _ => {}
        }
    }

    fn print_result(&mut self, project: &Label, result: &ProjectResult) {
        if self.reported.insert(project.clone()) && !self.output.json {
            self.output.print_lines(&[Text::plain(format!("{project}: ")).concat(render_result(result))]);
        }
    }

    fn report(mut self, operation: &OperationSummary) -> Result<ExitCode, Failure> {
        let Some(push) = &operation.push else { return Err(no_push(&operation.id.to_string())) };
        if self.output.json {
            self.output.print_json("push", operation);
        }
        push.projects.iter().for_each(|(project, result)| self.print_result(project, result));

        if let Some(failure) = self.failure(operation, push) {
            return Err(failure);
        }
        if push.projects.is_empty() && !self.output.json {
            self.output.print_lines(&[Text::plain(push.summary.clone().unwrap_or_default())]);
        }
        exit_success()
    }

    fn failure(&self, operation: &OperationSummary, push: &PushSummary) -> Option<Failure> {
        let exit = exit_of(push.failure?);
        let failures = push.projects.iter().filter_map(|(project, result)| {
            let mut failure = Failure::new(exit_of(result.failure?), format!("{project}: {}", result.summary))
                .with_evidence(self.evidence.get(project).into_iter().flatten());
            failure.fixes.extend(result.hint.clone());
            Some(failure)
        });

        let mut failure = Failure::combine(failures).unwrap_or_else(|| {
            Failure::new(exit, format!("{} ({}) was not deployed", operation.id, operation.description))
                .with_cause(push.summary.clone().unwrap_or_default())
        });
        failure.exit = exit;
        Some(failure)
    }
}

/// Prints the progress as `orca deploy` does. The result comes from the push.
async fn show_rollouts(session: &Session, output: &Output, generation: Generation, outcome: Box<PutOutcome>) {
    let services = outcome.services.iter();
    let awaited = services.filter_map(|(name, change)| Some((name.clone(), rollout::awaited_condition(change)?)));
    let awaited = Vec::from_iter(awaited);
    if !awaited.is_empty() {
        let mut limit = WaitLimit::without_signals(Some(Duration::MAX));
        rollout::wait_with_limit(session, output, awaited, ServiceDependencies::new(), generation, &mut limit).await;
    }
}

fn exit_of(kind: FailureKind) -> Exit {
    match kind {
        FailureKind::Other => Exit::General,
        FailureKind::Invalid => Exit::InvalidInput,
        FailureKind::Unauthorised => Exit::Unauthorised,
        FailureKind::NotFound => Exit::NotFound,
        FailureKind::Conflict | FailureKind::Superseded => Exit::Conflict,
        FailureKind::RolledBack => Exit::RolledBack,
        FailureKind::Degraded => Exit::Degraded,
    }
}
