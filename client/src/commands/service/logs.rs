//! `orca logs`: shows the result of a log search until its end, or until the user interrupts it.

mod args;
mod escape;
pub mod output;
pub mod reader;

use std::cell::Cell;
use std::process::ExitCode;
use std::time::Duration;

use orca_model::collections::SortedSet;
use orca_model::id::Label;
use orca_wire::message::logs::{LogRecord, LogSearch, LogSource, LogTarget, RecordRole};
use tokio::time::sleep;

pub use self::args::{LogsArgs, Tail};
use self::output::{Prefix, render_log_line, report_stream_end};
use crate::commands::{connect_session, report_interrupted};
use crate::exit::Failure;
use crate::options::GlobalOptions;
use crate::output::text::{Text, TextStyle};
use crate::output::{Output, Screen};
use crate::scope::ProjectScope;
use crate::session::{CommandTarget, Session};
use crate::time;

/// How long a follower waits for a first match before it explains what `--grep` matches.
const NO_MATCH_HINT_DELAY: Duration = Duration::from_secs(3);

struct Printer<'a> {
    output: &'a Output,
    screen: Screen,
    prefix: Prefix,
    count: Cell<u64>,
    has_matches: Cell<bool>,
}

pub async fn logs(mut args: LogsArgs, global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let now = time::now();
    let screen = output.screen(now);
    let selection = args.selection(now, &screen.zone).map_err(|error| Failure::invalid_input(error.to_string()))?;
    if args.services.is_empty() && args.node.is_none() && !args.requests {
        let scope = ProjectScope::new(args.project.take());
        // Outside the directory of one project, a search covers all projects.
        let is_search = selection.pattern.is_some() && args.replica.is_none();
        if !is_search || scope.current().names.len() == 1 {
            args.project = Some(scope.default_project("logs", "a service")?);
        }
    }
    if args.replica.is_some() && args.qualified_services().is_empty() {
        return Err(
            Failure::invalid_input("--replica needs a service").with_fix("orca logs SERVICE/REPLICA --requests")
        );
    }
    if let Some(since) = selection.since.filter(|since| *since > now && !args.follow) {
        output.warn(&format!("--since is in the future: {}", time::format_date_time(since, &screen.zone)));
    }

    let session = connect_session(global).await?;
    let targets = resolve_targets(&session, &args).await?;
    let prefix = prefix_for(&args, &targets);
    let source = match &args.node {
        Some(node) => LogSource::Node(node.clone()),
        None if args.requests => LogSource::Requests(targets),
        None => LogSource::Output(targets),
    };

    let printer = Printer { output, screen, prefix, count: Cell::new(0), has_matches: Cell::new(false) };
    let search = LogSearch { source, selection };
    // The hint names options that the tools of `orca mcp` do not have.
    let mut hint = args.no_match_hint().filter(|_| !output.is_captured());
    let delayed_hint = async {
        sleep(NO_MATCH_HINT_DELAY).await;
        printer.explain_no_match(hint.take_if(|_| args.follow));
        std::future::pending::<()>().await;
    };
    let reading = Box::pin(async { reader::read(&session, output, search, &|record| printer.print(&record)).await });
    tokio::select! {
        result = reading => result?,
        () = delayed_hint => {}
        _ = tokio::signal::ctrl_c() => return Ok(report_interrupted(output)),
    }

    printer.explain_no_match(hint);
    Ok(report_stream_end(output, printer.count.get()))
}

async fn resolve_targets(session: &Session, args: &LogsArgs) -> Result<Vec<LogTarget>, Failure> {
    let mut targets = Vec::new();
    for target in session.resolve_targets(&args.qualified_services()).await? {
        match (target, args.replica) {
            (CommandTarget::Service(service, _), Some(replica))
            | (CommandTarget::Service(service, Some(replica)), None) => {
                targets.push(LogTarget::Replica(service, replica))
            }
            (CommandTarget::Service(service, None), None) => targets.push(LogTarget::Service(service)),
            (CommandTarget::Project(_, services), Some(replica)) => {
                targets.extend(services.into_iter().map(|service| LogTarget::Replica(service, replica)));
            }
            (CommandTarget::Project(project, _), None) => targets.push(LogTarget::Project(project)),
        }
    }
    Ok(targets)
}

/// A prefix has the parts that can differ between lines.
fn prefix_for(args: &LogsArgs, targets: &[LogTarget]) -> Prefix {
    let projects: SortedSet<&Label> = targets.iter().map(LogTarget::project).collect();
    Prefix {
        // These lines have no time of their own.
        timestamp: args.timestamps || args.requests || args.node.is_some(),
        project: projects.len() != 1,
        service: !matches!(targets, [LogTarget::Service(_) | LogTarget::Replica(..)]),
        // The text of a request names its replica.
        replica: !args.requests && !matches!(targets, [LogTarget::Replica(..)]),
    }
}

impl Printer<'_> {
    fn print(&self, record: &LogRecord) {
        if record.role == RecordRole::Notice && record.replica.is_none() {
            return match self.output.json {
                true => self.output.print_json("notice", record),
                false => self.output.warn(record.text.strip_prefix("orca: ").unwrap_or(&record.text)),
            };
        }

        if self.output.json {
            self.output.print_json("log", record);
        } else {
            let separator = if record.starts_group && self.count.get() > 0 { "--\n" } else { "" };
            self.output.print(&format!("{separator}{}", render_log_line(&self.screen, record, self.prefix)));
        }
        self.count.set(self.count.get() + 1);
        self.has_matches.set(self.has_matches.get() || record.role.is_match());
    }

    fn explain_no_match(&self, hint: Option<String>) {
        if let Some(hint) = hint.filter(|_| !self.has_matches.get()) {
            self.output.print_notice(&Text::styled(TextStyle::Yellow, hint));
        }
    }
}
