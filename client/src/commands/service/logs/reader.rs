//! Reads the result of a log search, and reconnects while it follows. A server of an older release cannot search, but
//! returns the output of one service with a literal filter, so the client merges those.

use std::time::Duration;

use futures_util::future::join_all;
use orca_model::collections::{SortedMap, StableSort as _};
use orca_model::id::ServiceName;
use orca_model::time::Timestamp;
use orca_wire::message::agent::LogLine;
use orca_wire::message::client::{LogsQuery, Request};
use orca_wire::message::logs::{LogRecord, LogSearch, LogSelection, LogSource, LogTarget, RecordRole, ResumePoint};
use tokio::time::sleep;

use crate::exit::{Exit, Failure};
use crate::output::Output;
use crate::output::text::{Text, TextStyle};
use crate::session::{ResponseStream, ResponseStreamError, Session};

/// The pause between reconnection attempts.
pub const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

enum Query {
    Search(LogSearch),
    Service(LogsQuery),
}

struct Reader<'a> {
    session: &'a Session,
    output: &'a Output,
    query: Query,
    stream: Option<ResponseStream>,
    position: ResumePoint,
    has_connected: bool,
}

/// Shows each line of the result. `services` lists the services of the projects that the search names.
pub async fn read(
    session: &Session,
    output: &Output,
    search: LogSearch,
    services: &[ServiceName],
    show: &impl Fn(LogRecord),
) -> Result<(), Failure> {
    let follows = search.selection.follow;
    let queries = queries_for_older_server(&search, services);
    let mut reader = Reader::new(session, output, Query::Search(search));
    let queries = match (reader.next().await, queries) {
        (Err(failure), Some(queries)) if failure.exit == Exit::Conflict => queries,
        (first, _) => {
            let Some(record) = first? else { return Ok(()) };
            show(record);
            return reader.show_all(show).await;
        }
    };

    let readers = queries.into_iter().map(|query| Reader::new(session, output, Query::Service(query)));
    let failures = match follows {
        true => {
            join_all(readers.map(|reader| reader.show_all(show))).await.into_iter().filter_map(Result::err).collect()
        }
        false => show_in_time_order(readers.collect(), show).await,
    };
    Failure::combine(failures).map_or(Ok(()), Err)
}

/// Returns `None` if an older server would ignore a part of the search.
fn queries_for_older_server(search: &LogSearch, services: &[ServiceName]) -> Option<Vec<LogsQuery>> {
    let LogSource::Output(targets) = &search.source else { return None };
    let LogSelection { since, until: None, tail, follow, pattern, before: 0, after: 0, statuses } =
        search.selection.clone()
    else {
        return None;
    };
    if !statuses.is_empty() || pattern.as_ref().is_some_and(|pattern| pattern.is_regex || pattern.ignore_case) {
        return None;
    }

    let mut sources = Vec::new();
    for target in targets {
        match target {
            LogTarget::Project(project) => {
                sources.extend(services.iter().filter(|name| name.project == *project).map(|name| (name, None)));
            }
            LogTarget::Service(service) => sources.push((service, None)),
            LogTarget::Replica(service, replica) => sources.push((service, Some(*replica))),
        }
    }
    sources.stable_sort();
    sources.dedup();

    let grep = pattern.map(|pattern| pattern.text);
    let queries = sources.into_iter().map(|(service, replica)| LogsQuery {
        service: service.clone(),
        replica,
        since,
        tail,
        follow,
        grep: grep.clone(),
    });
    Some(queries.collect())
}

async fn show_in_time_order(mut readers: Vec<Reader<'_>>, show: &impl Fn(LogRecord)) -> Vec<Failure> {
    let mut failures = Vec::new();
    let mut heads = SortedMap::new();
    let mut without_head: Vec<usize> = (0..readers.len()).collect();
    loop {
        for index in without_head.drain(..) {
            match readers[index].next().await {
                Ok(record) => heads.extend(record.map(|record| ((record.at, index), record))),
                Err(failure) => failures.push(failure),
            }
        }

        let Some(((_, index), record)) = heads.pop_first() else { return failures };
        show(record);
        without_head.push(index);
    }
}

impl Query {
    fn follows(&self) -> bool {
        match self {
            Query::Search(search) => search.selection.follow,
            Query::Service(query) => query.follow,
        }
    }

    fn request(&self, resume_at: Option<Timestamp>) -> Request {
        match self {
            Query::Search(search) => {
                let mut search = Box::new(search.clone());
                search.selection.since = search.selection.since.max(resume_at);
                search.selection.tail = search.selection.tail.filter(|_| resume_at.is_none());
                Request::SearchLogs(search)
            }
            Query::Service(query) => {
                let tail = query.tail.filter(|_| resume_at.is_none());
                Request::Logs(LogsQuery { since: query.since.max(resume_at), tail, ..query.clone() })
            }
        }
    }
}

impl<'a> Reader<'a> {
    fn new(session: &'a Session, output: &'a Output, query: Query) -> Reader<'a> {
        Reader { session, output, query, stream: None, position: ResumePoint::default(), has_connected: false }
    }

    async fn show_all(mut self, show: &impl Fn(LogRecord)) -> Result<(), Failure> {
        while let Some(record) = self.next().await? {
            show(record);
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<LogRecord>, Failure> {
        loop {
            match self.receive().await {
                Ok(Some(record)) if self.is_repeated(&record) => {}
                Ok(record) => return Ok(record),
                Err(ResponseStreamError::Lost(error)) if self.query.follows() => {
                    let text = format!("connection lost ({error}); reconnecting");
                    self.output.print_notice(&Text::styled(TextStyle::Yellow, text));
                    self.stream = None;
                    sleep(RECONNECT_PAUSE).await;
                }
                Err(error) => return Err(error.into_failure(self.session)),
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<LogRecord>, ResponseStreamError> {
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => Box::pin(self.open()).await?,
        };
        let stream = self.stream.insert(stream);
        match &self.query {
            Query::Search(_) => stream.next().await,
            Query::Service(query) => {
                Ok(stream.next::<LogLine>().await?.map(|line| line.into_record(query.service.clone())))
            }
        }
    }

    async fn open(&mut self) -> Result<ResponseStream, ResponseStreamError> {
        match self.session.follow(&self.query.request(self.position.resume())).await {
            Ok(stream) => {
                self.has_connected = true;
                Ok(stream)
            }
            Err(failure) if failure.exit == Exit::Unreachable && self.has_connected => {
                Err(ResponseStreamError::Lost(orca_wire::stream::StreamError::Ended))
            }
            Err(failure) => Err(ResponseStreamError::Refused(failure)),
        }
    }

    /// A notice does not move the position, because it can be dated after the lines that follow it.
    fn is_repeated(&mut self, record: &LogRecord) -> bool {
        self.query.follows()
            && record.role != RecordRole::Notice
            && !self.position.accept(record.at, (record.node, record.replica, &record.text))
    }
}

#[cfg(test)]
mod tests {
    use orca_wire::message::logs::LogPattern;

    use super::*;
    use crate::output::sample::service_name;

    #[test]
    fn an_older_server_is_used_only_for_filters_that_it_applies() {
        let services = [service_name("shop/api"), service_name("shop/db")];
        let targets = vec![LogTarget::Project(services[0].project.clone()), LogTarget::Service(services[0].clone())];
        let source = LogSource::Output(targets.clone());
        let literal = LogPattern::literal("x".to_owned());
        let plain = LogSelection { tail: Some(5), pattern: Some(literal.clone()), ..LogSelection::default() };

        let search = LogSearch { source: source.clone(), selection: plain.clone() };
        let queries = queries_for_older_server(&search, &services).unwrap();
        assert_eq!(Vec::from_iter(queries.iter().map(|query| query.service.clone())), services);
        assert!(queries.iter().all(|query| query.tail == Some(5) && query.grep.as_deref() == Some("x")));

        for selection in [
            LogSelection { until: Some(Timestamp(1)), ..plain.clone() },
            LogSelection { before: 1, ..plain.clone() },
            LogSelection { after: 1, ..plain.clone() },
            LogSelection { pattern: Some(LogPattern { is_regex: true, ..literal.clone() }), ..plain.clone() },
            LogSelection { pattern: Some(LogPattern { ignore_case: true, ..literal }), ..plain.clone() },
        ] {
            let search = LogSearch { source: source.clone(), selection };
            assert!(queries_for_older_server(&search, &services).is_none(), "{search:?}");
        }
        let requests = LogSearch { source: LogSource::Requests(targets), selection: plain };
        assert!(queries_for_older_server(&requests, &services).is_none());
    }
}
