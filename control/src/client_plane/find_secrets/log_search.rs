//! Searches logs as if their secrets were already hidden. If a match inside a secret had any effect on the result, such
//! as displacing an earlier line, the author of the patterns could guess the secret one character at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use futures_util::StreamExt as _;
use orca_logs::matcher::Matcher;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::hiding::hide;
use orca_model::id::ServiceName;
use orca_model::operation::deploy::DeployOrigin;
use orca_model::terminal::strip_sequences;
use orca_wire::message::client::{Refused, Request};
use orca_wire::message::logs::{LogRecord, LogSearch, LogSelection, RecordRole};

use super::{check_size, search_failure};
use crate::api::logs;
use crate::auth::Caller;
use crate::core::Core;
use crate::dispatch::dispatch;
use crate::dispatch::reply::{Item, Items, Reply};
use crate::llm::Redactor;

/// The last lines of each service that match after their secrets are hidden.
struct VisibleMatches<'a> {
    matcher: &'a Matcher,
    redactor: &'a Redactor,
    tail: usize,
    /// Each record has its position in the stream.
    records: SortedMap<Option<ServiceName>, VecDeque<(usize, LogRecord)>>,
    bytes: usize,
    has_dropped: bool,
}

pub(super) async fn search(
    core: &Arc<Core>,
    caller: &Caller,
    mut search: LogSearch,
    redactor: &Redactor,
) -> Result<Vec<LogRecord>, Refused> {
    let pattern = search.selection.pattern.clone();
    let matcher = logs::compile(LogSelection { pattern, ..LogSelection::default() }).await?;
    let tail = search.selection.tail.map_or(usize::MAX, |tail| tail as usize);

    loop {
        let request = Request::SearchLogs(Box::new(search.clone()));
        let Reply::Items(items) = Box::pin(dispatch(core, caller, DeployOrigin::Cli, request)).await? else {
            return Err(search_failure("the result is not a stream"));
        };

        let mut matches = VisibleMatches::new(&matcher, redactor, tail);
        matches.read(items).await?;
        // The nodes have counted the dropped lines towards the tail, so the search is repeated without one.
        if !matches.has_dropped || search.selection.tail.take().is_none() {
            return Ok(matches.into_records());
        }
    }
}

impl<'a> VisibleMatches<'a> {
    fn new(matcher: &'a Matcher, redactor: &'a Redactor, tail: usize) -> VisibleMatches<'a> {
        VisibleMatches { matcher, redactor, tail, records: SortedMap::new(), bytes: 0, has_dropped: false }
    }

    async fn read(&mut self, mut items: Items) -> Result<(), Refused> {
        let mut position = 0;
        while let Some(Item::LogRecord(record)) = items.next().await.transpose()? {
            if self.is_visible(&record) {
                self.add(position, record);
                check_size(self.bytes)?;
            } else {
                self.has_dropped = true;
            }
            position += 1;
        }
        Ok(())
    }

    fn is_visible(&self, record: &LogRecord) -> bool {
        let text = strip_sequences(&record.text);
        record.role == RecordRole::Notice
            || self.matcher.matches(hide(&text, &self.redactor.find_in_text(&text)).as_bytes())
    }

    fn add(&mut self, position: usize, record: LogRecord) {
        self.bytes += size(&record);
        let records = self.records.entry(record.service.clone()).or_default();
        records.push_back((position, record));
        if records.len() > self.tail
            && let Some((_, oldest)) = records.pop_front()
        {
            self.bytes -= size(&oldest);
        }
    }

    fn into_records(self) -> Vec<LogRecord> {
        let mut records: Vec<(usize, LogRecord)> = self.records.into_values().flatten().collect();
        records.stable_sort_by_key(|(position, _)| *position);
        records.into_iter().map(|(_, record)| record).collect()
    }
}

fn size(record: &LogRecord) -> usize {
    size_of::<LogRecord>() + record.text.len()
}
