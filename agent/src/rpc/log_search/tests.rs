use orca_logs::Batch;
use orca_model::id::ServiceName;
use orca_wire::message::logs::LogPattern;
use orca_wire::{ExpectedPeer, Plane};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::memory::MemoryPool;
use super::*;
use crate::testing::control_and_agent_endpoints;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A running search, as the control node sees it.
struct Response {
    stream: Stream,
    task: JoinHandle<Result<(), StreamError>>,
    _connection: Box<dyn Send>,
}

fn service(name: &str) -> ServiceName {
    format!("shop/{name}").parse().unwrap()
}

fn scope(name: &str) -> ServiceScope {
    let replicas = SortedSet::new();
    let current = SortedSet::new();
    ServiceScope { service: service(name), replicas, current, includes_past: true, history_start: None }
}

fn write(logs: &Logs, name: &str, replica: u64, lines: &[(Timestamp, &str)]) {
    let mut batch = Batch::default();
    for (at, text) in lines {
        batch.push(*at, Source::Stdout, text);
    }
    logs.writer(&service(name), ReplicaId(replica)).write(&batch);
}

/// `web` has the replicas 1 and 2, and `db` has replica 3.
fn store() -> (TempDir, Logs) {
    let directory = tempfile::tempdir().unwrap();
    let logs = Logs::open(directory.path().join("logs"));
    let at = Timestamp;
    write(&logs, "web", 1, &[(at(1), "a"), (at(4), "Error 1"), (at(7), "b"), (at(8), "c"), (at(9), "ERROR 2")]);
    write(&logs, "web", 2, &[(at(3), "d"), (at(5), "e")]);
    write(&logs, "db", 3, &[(at(2), "f"), (at(6), "error 3")]);
    (directory, logs)
}

/// The ends of a stream at the control node and at the agent, and their connection.
async fn connect() -> (Stream, Stream, Box<dyn Send>) {
    let (server, mut listener, agent) = control_and_agent_endpoints();
    let dialed = agent.dial(server.local_address().unwrap(), Plane::Agent, ExpectedPeer::Control).await.unwrap();
    let stream = listener.accept().await.unwrap().open(&()).await.unwrap();
    let mut agent_stream = dialed.accept().await.unwrap();
    agent_stream.next_with_timeout::<()>(TIMEOUT).await.unwrap();
    (stream, agent_stream, Box::new((dialed, server, agent)))
}

async fn start(logs: &Logs, source: NodeLogSource, selection: LogSelection) -> Response {
    let (stream, agent_stream, _connection) = connect().await;
    let logs = logs.clone();
    let request = NodeLogSearch { source, selection };
    let task = tokio::spawn(async move { serve(&logs, async { None }, NodeId(2), &request, agent_stream).await });
    Response { stream, task, _connection }
}

impl Response {
    /// The records up to the end of the stream or of the stored lines.
    async fn stored(&mut self) -> Vec<LogRecord> {
        let mut records = Vec::new();
        loop {
            match timeout(TIMEOUT, self.stream.next()).await.unwrap().unwrap() {
                Some(NodeLogItem::Records(batch)) => records.extend(batch),
                Some(NodeLogItem::CaughtUp(_)) | None => return records,
                Some(failure) => panic!("{failure:?}"),
            }
        }
    }
}

/// Writes context lines in parentheses, and a dash before each group.
fn summary(records: &[LogRecord]) -> String {
    let lines = records.iter().map(|record| {
        let dash = if record.starts_group { "-" } else { "" };
        if record.role.is_match() { format!("{dash}{}", record.text) } else { format!("{dash}({})", record.text) }
    });
    Vec::from_iter(lines).join(", ")
}

#[tokio::test]
async fn services_are_filtered_and_merged_by_time() {
    let (_directory, logs) = store();
    let pattern = Some(LogPattern { text: r"^error \d$".to_owned(), is_regex: true, ignore_case: true });
    let all = LogSelection::default();
    let errors = LogSelection { pattern, ..all.clone() };

    for (selection, expected) in [
        (all.clone(), "a, f, d, Error 1, e, error 3, b, c, ERROR 2"),
        (LogSelection { since: Some(Timestamp(3)), until: Some(Timestamp(6)), ..all }, "d, Error 1, e"),
        (errors.clone(), "Error 1, error 3, ERROR 2"),
        (LogSelection { tail: Some(1), ..errors.clone() }, "error 3, ERROR 2"),
        (LogSelection { before: 1, ..errors }, "-(a), -(f), Error 1, error 3, -(c), ERROR 2"),
    ] {
        let source = NodeLogSource::Output(vec![scope("web"), scope("db")]);
        assert_eq!(summary(&start(&logs, source, selection).await.stored().await), expected);
    }
}

#[tokio::test]
async fn a_follower_receives_new_replicas_and_the_search_ends_when_it_leaves() {
    let (_directory, logs) = store();
    let web = ServiceScope { current: SortedSet::from([ReplicaId(2)]), includes_past: false, ..scope("web") };
    let selection = LogSelection { follow: true, tail: Some(1), ..LogSelection::default() };
    let mut response = start(&logs, NodeLogSource::Output(vec![web, scope("new")]), selection).await;
    assert_eq!(summary(&response.stored().await), "e");

    for (name, replica) in [("new", 4), ("web", 5)] {
        write(&logs, name, replica, &[(now(), "started")]);
        let item = response.stream.next_with_timeout::<NodeLogItem>(TIMEOUT).await.unwrap();
        let NodeLogItem::Records(records) = item else { panic!("{item:?}") };
        assert_eq!((summary(&records).as_str(), records[0].replica), ("started", Some(ReplicaId(replica))));
    }

    drop(response.stream);
    timeout(TIMEOUT, response.task).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn requests_are_selected_by_status_replica_and_route() {
    let (_directory, logs) = store();
    let template = Request::parse("GET shop.test / 200 5B 1.500ms 192.0.2.1 r1 id=a").unwrap();
    for (at, name, path, status, replica) in [
        (1, LogName::Requests(service("web")), "/ok", 200, Some(1)),
        (2, LogName::UnroutedRequests, "/unrouted", 404, None),
        (3, LogName::Requests(service("web")), "/first", 500, Some(1)),
        (4, LogName::Requests(service("web")), "/second", 502, Some(2)),
        (5, LogName::Requests(service("db")), "/other", 500, Some(3)),
    ] {
        let mut batch = Batch::default();
        let request = Request { path, status: Some(status), replica: replica.map(ReplicaId), ..template };
        request.push_to(&mut batch, Timestamp(at));
        logs.process_writer(name).write(&batch);
    }

    let first_replica = ServiceScope { replicas: SortedSet::from([ReplicaId(1)]), ..scope("web") };
    let new_project = ServiceScope { history_start: Some(Timestamp(4)), ..scope("web") };
    for (web, includes_unrouted, expected) in [
        (scope("web"), true, "/unrouted /first /second"),
        (scope("web"), false, "/first /second"),
        (first_replica, false, "/first"),
        (new_project, false, "/second"),
    ] {
        let source = NodeLogSource::Requests { services: vec![web], includes_unrouted };
        let selection = LogSelection { statuses: vec!["4xx-5xx".parse().unwrap()], ..LogSelection::default() };
        let records = start(&logs, source, selection).await.stored().await;
        assert_eq!(Vec::from_iter(records.into_iter().map(|record| record.request.unwrap().path)).join(" "), expected);
    }
}

#[tokio::test]
async fn a_search_stops_at_its_limits_of_time_and_memory() {
    let (_directory, logs) = store();
    let (_control_stream, mut stream, _connection) = connect().await;
    for (working_secs, used_mib, expected) in [(3600, 0, "time limit"), (0, 256, "fewer services")] {
        let pool = MemoryPool::new();
        let mut memory = pool.reservation();
        memory.resize(used_mib << 20).unwrap();
        let working_time = Duration::from_secs(working_secs);
        let mut search = Search { working_time, memory, ..Search::new(&mut stream, NodeId(2), true) };
        let mut open_logs = [OpenLog::new(&logs, LogName::Output(service("web")), Query::default())];

        let result = search.send_stored(&mut open_logs).await;
        let Err(Stop::Refused(NodeLogItem::LimitExceeded { reason })) = result else { panic!("no {expected}") };
        assert!(reason.contains(expected), "{reason}");
    }
}
