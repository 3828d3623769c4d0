//! Log searches. The server checks the request, has each node search the logs that it holds, and merges the results by
//! time. A log that cannot be read is reported without affecting the others.

mod feed;
mod merge;
mod scope;
mod tail;

use std::sync::Arc;

use orca_logs::matcher::Matcher;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::time::Timestamp;
use orca_wire::message::agent::{AgentRpc, LogLine, LogRead, LogsRpc};
use orca_wire::message::client::{LogsQuery, Refused};
use orca_wire::message::logs::{
    CONTEXT_LINES_MAX, LogPattern, LogRecord, LogSearch, LogSelection, LogSource, LogTarget,
};
use tokio::sync::mpsc;

use self::feed::{QUEUE_CAPACITY, Search};
use crate::auth::Caller;
use crate::clock::now;
use crate::core::{Core, ItemStream};
use crate::refusal::{invalid_request, operation_failed};

/// The length to which [`replica_tail`] shortens a line. The message of an error is at its start.
const TAIL_LINE_BYTES_MAX: usize = 2_000;

/// Maximum lines for `tail`, which are held in memory until the last is known.
const TAIL_MAX: u32 = 100_000;

/// Reads the output of one service. Notices that concern no replica are omitted, because a [`LogLine`] cannot hold them.
pub async fn logs(core: &Arc<Core>, caller: &Caller, query: LogsQuery) -> Result<ItemStream<LogLine>, Refused> {
    let LogsQuery { service, replica, since, tail, follow, grep } = query;
    let target = match replica {
        Some(replica) => LogTarget::Replica(service, replica),
        None => LogTarget::Service(service),
    };
    let pattern = grep.map(LogPattern::literal);
    let selection = LogSelection { since, tail, follow, pattern, ..LogSelection::default() };
    let request = LogSearch { source: LogSource::Output(vec![target]), selection };
    let mut records = Box::pin(search(core, caller, request)).await?;

    let (sender, lines) = mpsc::channel(QUEUE_CAPACITY);
    orca_task::spawn(async move {
        loop {
            let record = tokio::select! {
                record = records.recv() => record,
                () = sender.closed() => None,
            };
            let Some(record) = record else { return };
            if let Some(line) = record.map(LogLine::from_record).transpose()
                && sender.send(line).await.is_err()
            {
                return;
            }
        }
    });
    Ok(lines)
}

/// Starts a search. Dropping the stream cancels it on all nodes.
pub async fn search(core: &Arc<Core>, caller: &Caller, request: LogSearch) -> Result<ItemStream<LogRecord>, Refused> {
    let LogSearch { source, mut selection } = request;
    scope::authorize(core, caller, &source)?;
    validate(&source, &selection)?;
    // The nodes apply the pattern, so an invalid one is refused before any of them is asked.
    compile(selection.clone()).await?;
    selection.follow &= selection.until.is_none_or(|until| until > now());

    let state = core.read().await?;
    let scope = Box::pin(scope::resolve(core, caller, &state, &source, &selection)).await?;
    selection.follow &= !scope.is_finished;
    let search = Search { core: core.clone(), selection, source: scope.source, started: now() };

    let (sender, records) = mpsc::channel(QUEUE_CAPACITY);
    orca_task::spawn(async move {
        tokio::select! {
            () = Box::pin(merge::run(Arc::new(search), scope.locations, &sender)) => {}
            () = sender.closed() => {}
        }
    });
    Ok(records)
}

fn validate(source: &LogSource, selection: &LogSelection) -> Result<(), Refused> {
    let (message, hint) = if selection.tail.is_some_and(|tail| tail > TAIL_MAX) {
        (format!("at most the last {TAIL_MAX} lines can be requested"), "select a period instead")
    } else if selection.before.max(selection.after) > CONTEXT_LINES_MAX {
        (format!("at most {CONTEXT_LINES_MAX} context lines can be requested"), "select a period instead")
    } else if selection.since.zip(selection.until).is_some_and(|(since, until)| since >= until) {
        ("the period is empty".to_owned(), "its start must be earlier than its end")
    } else if !selection.statuses.is_empty() && !matches!(source, LogSource::Requests(_)) {
        ("only requests have a status".to_owned(), "add --requests")
    } else {
        return Ok(());
    };
    Err(invalid_request(message, Some(hint)))
}

/// A large regular expression takes milliseconds to compile.
pub async fn compile(selection: LogSelection) -> Result<Matcher, Refused> {
    match orca_task::spawn_blocking(move || Matcher::new(&selection)).await {
        Ok(compiled) => compiled.map_err(|error| invalid_request(error.to_string(), Some(error.hint()))),
        Err(error) => Err(operation_failed(format!("cannot compile the pattern: {error}"))),
    }
}

/// The last lines of one replica, or as many of them as can be read. The caller checks permissions.
pub async fn replica_tail(
    core: &Core,
    service: &ServiceName,
    replica: ReplicaId,
    node: NodeId,
    since: Option<Timestamp>,
    lines: u32,
) -> Vec<LogLine> {
    let module = core.raft.state().services.get(service).is_some_and(|deployed| deployed.spec().is_module());
    let rpc = LogsRpc { replica, service: service.clone(), module, since, tail: Some(lines), follow: false };
    let Ok(mut stream) = core.call_agent(node, &AgentRpc::Logs(rpc)).await else { return Vec::new() };

    let mut tail = Vec::new();
    // Notices about lost lines do not count towards the node's limit.
    while tail.len() < (lines as usize).saturating_mul(2)
        && let Ok(Some(LogRead::Line(line))) = stream.next().await
    {
        let text = line.text[..line.text.floor_char_boundary(TAIL_LINE_BYTES_MAX)].to_owned();
        tail.push(LogLine { text, ..line });
    }
    tail
}
