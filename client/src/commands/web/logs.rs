//! Converts the log form of a page to a search, and streams the lines to the browser.

use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
use orca_model::id::ReplicaId;
use orca_model::terminal::visible_line;
use orca_model::time::Timestamp;
use orca_wire::message::client::Request;
use orca_wire::message::logs::{
    LogPattern, LogRecord, LogSearch, LogSelection, LogSource, LogStream, LogTarget, RecordRole,
};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::sync::mpsc;

use super::api::{Reply, error_json, to_json};
use super::route::LogScope;
use crate::exit::{Exit, Failure};
use crate::output::Screen;
use crate::session::{ResponseStream, ResponseStreamError, Session};
use crate::time;

/// When the queue is full, the cluster's stream waits for the browser.
const LINE_QUEUE_MAX: usize = 64;
/// A line can have 1 MiB, and a page with thousands of those would become unresponsive.
const LINE_BYTES_MAX: usize = 8 * 1024;
/// The number of stored matches of one service or node.
const TAIL: u32 = 500;
/// The number of stored matches of each service, in a search of all services.
const TAIL_PER_SERVICE: u32 = 100;

#[derive(Debug, Default)]
struct LogForm {
    selection: LogSelection,
    text: Option<String>,
    is_regex: bool,
    matches_case: bool,
    reads_requests: bool,
    replica: Option<ReplicaId>,
}

#[derive(Serialize)]
struct DisplayedLine {
    at: Timestamp,
    service: Option<String>,
    replica: Option<String>,
    stderr: bool,
    role: RecordRole,
    starts_group: bool,
    text: String,
}

/// `query` is the query string of the browser's request.
pub async fn search(session: &Session, screen: &Screen, scope: LogScope, query: &str) -> Result<Reply, Failure> {
    let search = parse_search(screen, scope, query)?;
    let stream = session.follow(&Request::SearchLogs(Box::new(search))).await?;

    let (sender, lines) = mpsc::channel(LINE_QUEUE_MAX);
    orca_task::spawn(async move {
        tokio::select! {
            () = forward_lines(stream, &sender) => {}
            () = sender.closed() => {}
        }
    });
    Ok(Reply::Lines(lines))
}

fn parse_search(screen: &Screen, scope: LogScope, query: &str) -> Result<LogSearch, Failure> {
    let LogForm { mut selection, text, is_regex, matches_case, reads_requests, replica } = parse_form(screen, query)?;
    selection.pattern = text.map(|text| LogPattern { text, is_regex, ignore_case: !matches_case });
    selection.tail = Some(if scope == LogScope::AllServices { TAIL_PER_SERVICE } else { TAIL });
    // Without a start, a search that follows omits replaced replicas, and so the finished runs of a job.
    selection.since.get_or_insert(Timestamp(0));

    let targets = match (scope, replica) {
        (LogScope::Node(node), _) => return Ok(LogSearch { source: LogSource::Node(node), selection }),
        (LogScope::AllServices, _) => Vec::new(),
        (LogScope::Service(service), None) => vec![LogTarget::Service(service)],
        (LogScope::Service(service), Some(replica)) => vec![LogTarget::Replica(service, replica)],
    };
    let source = if reads_requests { LogSource::Requests(targets) } else { LogSource::Output(targets) };
    Ok(LogSearch { source, selection })
}

/// The names are those of the controls in `logs.js`. A checkbox is sent only if it is checked.
fn parse_form(screen: &Screen, query: &str) -> Result<LogForm, Failure> {
    let mut form = LogForm::default();
    for (name, encoded) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        let value = percent_decode_str(&encoded.replace('+', " ")).decode_utf8_lossy().into_owned();
        match name {
            _ if value.is_empty() => {}
            "text" => form.text = Some(value),
            "regex" => form.is_regex = true,
            "case" => form.matches_case = true,
            "requests" => form.reads_requests = true,
            "follow" => form.selection.follow = true,
            "since" => form.selection.since = Some(parse_time(screen, &value)?),
            "until" => form.selection.until = Some(parse_time(screen, &value)?),
            "replica" => form.replica = Some(parse_field(&value, "a replica ID, such as r12")?),
            "context" => {
                form.selection.before = parse_field(&value, "a number of lines")?;
                form.selection.after = form.selection.before;
            }
            _ => return Err(Failure::invalid_input(format!("a log search has no parameter `{name}`"))),
        }
    }
    Ok(form)
}

fn parse_time(screen: &Screen, text: &str) -> Result<Timestamp, Failure> {
    time::parse_timestamp(text.trim(), screen.now, &screen.zone)
        .map_err(|error| Failure::invalid_input(error.to_string()))
}

fn parse_field<T: FromStr>(text: &str, expected: impl Display) -> Result<T, Failure> {
    text.trim().parse().map_err(|_| Failure::invalid_input(format!("`{text}` is not {expected}")))
}

async fn forward_lines(mut stream: ResponseStream, sender: &mpsc::Sender<Bytes>) {
    let failure = loop {
        match stream.next::<LogRecord>().await {
            Ok(Some(record)) => {
                if sender.send(to_json(&displayed_line(&record))).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(ResponseStreamError::Refused(failure)) => break failure,
            Err(ResponseStreamError::Lost(error)) => break Failure::from_error(Exit::Unreachable, &error),
        }
    };
    // The browser may have disconnected.
    drop(sender.send(error_json(&failure)).await);
}

fn displayed_line(record: &LogRecord) -> DisplayedLine {
    let (prefix, omitted) = record.text.split_at(record.text.floor_char_boundary(LINE_BYTES_MAX));
    let mut text = visible_line(prefix);
    if !omitted.is_empty() {
        text.push_str(&format!(" [{} more bytes]", omitted.len()));
    }

    DisplayedLine {
        at: record.at,
        service: record.service.as_ref().map(ToString::to_string),
        replica: record.replica.map(|replica| replica.to_string()),
        stderr: record.stream == LogStream::Stderr,
        role: record.role,
        starts_group: record.starts_group,
        text,
    }
}

#[cfg(test)]
mod tests {
    use orca_model::id::NodeId;
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::output::sample::{screen, seconds_ago, service_name};

    fn parse(query: &str) -> Result<LogSearch, Failure> {
        parse_search(&screen(), LogScope::Service(service_name("shop/api")), query)
    }

    fn displayed_text(text: String) -> String {
        displayed_line(&LogRecord { text, ..LogRecord::notice(Timestamp(0), NodeId(1), "") }).text
    }

    #[test]
    fn every_control_of_the_form_reaches_the_search() {
        let search = parse("text=a%2B+b&regex=on&case=on&since=1h&until=10m&context=2&replica=r7&requests=on").unwrap();

        let target = LogTarget::Replica(service_name("shop/api"), ReplicaId(7));
        assert_eq!(search.source, LogSource::Requests(vec![target]));
        let expected = LogSelection {
            since: Some(seconds_ago(3600)),
            until: Some(seconds_ago(600)),
            tail: Some(TAIL),
            pattern: Some(LogPattern { text: "a+ b".to_owned(), is_regex: true, ignore_case: false }),
            before: 2,
            after: 2,
            ..LogSelection::default()
        };
        assert_eq!(search.selection, expected);
    }

    #[test]
    fn an_empty_form_includes_replaced_replicas() {
        let selection = parse("text=&since=&context=&follow=on").unwrap().selection;
        assert!(selection.follow && selection.since.is_some() && selection.pattern.is_none(), "{selection:?}");
    }

    #[test]
    fn an_invalid_value_is_named_in_the_error() {
        for (query, value) in [("since=soon", "soon"), ("context=-1", "-1"), ("replica=web", "web"), ("x=1", "x")] {
            let failure = parse(query).unwrap_err();
            assert!(failure.message.contains(&format!("`{value}`")), "{failure:?}");
        }
    }

    #[test]
    fn a_log_line_loses_its_colours_and_is_truncated_between_characters() {
        assert_eq!(displayed_text("\x1b[31m<b>failed</b>\x1b[0m\n".to_owned()), "<b>failed</b>");
        let start = "a".repeat(LINE_BYTES_MAX - 1);
        assert_eq!(displayed_text(format!("{start}üb")), format!("{start} [3 more bytes]"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(47), ..ProptestConfig::default() })]

        #[test]
        fn any_search_text_is_decoded_unchanged(text in "[ -~ü日]{1,20}") {
            let encoded = utf8_percent_encode(&text, NON_ALPHANUMERIC).to_string().replace("%20", "+");
            let pattern = parse(&format!("text={encoded}&follow=on")).unwrap().selection.pattern;
            prop_assert_eq!(pattern.unwrap().text, text);
        }
    }
}
