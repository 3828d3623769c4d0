//! The feeds: tasks that continuously supply the dashboard with data. Streams from the cluster are followed across
//! reconnects.

use std::sync::Arc;
use std::time::Duration;

use orca_config::export::Export;
use orca_model::event::Event;
use orca_model::id::ServiceName;
use orca_model::state::Receipt;
use orca_model::time::Timestamp;
use orca_tui::{CurrentUser, Load, LogRow, LogSelector, ModelUpdate, Stream};
use orca_wire::message::agent::{LogLine, LogStream};
use orca_wire::message::call;
use orca_wire::message::client::{EventsQuery, LogsQuery, Progress, Request, RevisionInfo};
use orca_wire::message::output::Whoami;
use orca_wire::stream::StreamError;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::exit::{Exit, Failure};
use crate::session::{ResponseStream, ResponseStreamError, Session};

/// The pause between reconnection attempts.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// The free capacity of nodes is not pushed. Polling it also checks that the server is alive, because a connection to a
/// machine that lost power appears healthy for half a minute.
const NODES_POLL_INTERVAL: Duration = Duration::from_secs(4);
const NODES_TIMEOUT: Duration = Duration::from_secs(3);
/// The cluster does not push health findings, so they are polled.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(5);
const NOT_RESPONDING: &str = "the server is not responding";
const INITIAL_EVENTS: u32 = 500;
/// The number of earlier lines shown when following.
const INITIAL_LINES: u32 = 500;
/// The number of past lines, including those of removed replicas.
const PAST_LINES: u32 = 2_000;

/// A message from a feed to the dashboard.
pub enum FeedMessage {
    Update(ModelUpdate),
    History(ServiceName, Vec<RevisionInfo>, Vec<Receipt>),
    Export(ServiceName, Export),
    /// The reason why the page data is unavailable.
    PageUnavailable(String),
    /// A load has finished. This message follows its result.
    Loaded(Load),
    /// A session for the context with this name, which replaces the current one.
    Connected(String, Box<Session>),
    /// A fatal failure.
    Fatal(Failure),
}

pub type Sender = mpsc::Sender<FeedMessage>;

/// The connection that all feeds share.
pub struct FeedConnection {
    pub session: Session,
    /// The name of the context that selected the cluster, if one did.
    pub context: Option<String>,
    /// Changes when the current server stops responding, which restarts all followed streams.
    server_lost: watch::Sender<()>,
}

impl FeedConnection {
    pub fn new(session: Session, context: Option<String>) -> FeedConnection {
        FeedConnection { session, context, server_lost: watch::Sender::new(()) }
    }
}

/// The next message, as long as the server is reachable.
async fn next<T: DeserializeOwned>(
    responses: &mut ResponseStream,
    server_lost: &mut watch::Receiver<()>,
) -> Result<Option<T>, ResponseStreamError> {
    tokio::select! {
        next = responses.next() => next,
        _ = server_lost.changed() => Err(ResponseStreamError::Lost(StreamError::Ended)),
    }
}

/// Sends an update. The receiver is dropped only together with the feeds.
pub async fn send(sender: &Sender, update: ModelUpdate) {
    drop(sender.send(FeedMessage::Update(update)).await);
}

/// Formats a failure as a single line.
pub fn failure_line(failure: &Failure) -> String {
    let mut parts = vec![failure.message.clone()];
    parts.extend(failure.causes.iter().chain(&failure.fixes).cloned());
    parts.join("; ")
}

/// Streams the changes of all services.
pub async fn stream_cluster_changes(connection: Arc<FeedConnection>, sender: Sender) {
    loop {
        let Err(failure) = follow(&connection, &sender).await else { return };
        if failure.exit == Exit::Unauthorised {
            return drop(sender.send(FeedMessage::Fatal(failure)).await);
        }
        let reason = failure.causes.first().unwrap_or(&failure.message).clone();
        send(&sender, ModelUpdate::ConnectionLost(reason)).await;
        sleep(RECONNECT_PAUSE).await;
    }
}

async fn follow(connection: &FeedConnection, sender: &Sender) -> Result<(), Failure> {
    let session = &connection.session;
    let mut server_lost = connection.server_lost.subscribe();
    // Fails immediately if no server is reachable.
    session.connect().await?;
    let Whoami { name, role, .. } = session.call(call::Whoami).await?;
    send(sender, ModelUpdate::CurrentUser(CurrentUser { name, role })).await;

    // Subscribe to changes before reading the current state, so that none is missed.
    let mut responses = session.follow(&Request::Watch { services: Vec::new(), changes: true }).await?;
    send(sender, ModelUpdate::Status(Box::new(session.status(None).await?))).await;

    loop {
        match next::<Progress>(&mut responses, &mut server_lost).await {
            Ok(Some(Progress { generation, services, removed, .. })) => {
                let removed = removed.unwrap_or_default();
                send(sender, ModelUpdate::Changed { generation, services, removed }).await;
            }
            Ok(None) => return Err(Failure::new(Exit::Unreachable, "the server closed the connection")),
            Err(ResponseStreamError::Refused(failure)) => return Err(failure),
            Err(ResponseStreamError::Lost(_)) => return Err(Failure::new(Exit::Unreachable, NOT_RESPONDING)),
        }
    }
}

pub async fn stream_events(connection: Arc<FeedConnection>, sender: Sender) {
    let mut last: Option<Timestamp> = None;
    loop {
        // The last event is delivered again and recognized by its index.
        let initial_count = last.is_none().then_some(INITIAL_EVENTS);
        let query = EventsQuery { service: None, project: None, since: last, last: initial_count, follow: true };
        let mut server_lost = connection.server_lost.subscribe();
        if let Ok(mut responses) = connection.session.follow(&Request::Events(query)).await {
            while let Ok(Some(event)) = next::<Event>(&mut responses, &mut server_lost).await {
                last = Some(event.at);
                send(&sender, ModelUpdate::Events(vec![event])).await;
            }
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

pub async fn poll_nodes(connection: Arc<FeedConnection>, sender: Sender) {
    loop {
        sleep(NODES_POLL_INTERVAL).await;
        match timeout(NODES_TIMEOUT, connection.session.call(call::Nodes)).await {
            Ok(Ok(nodes)) => send(&sender, ModelUpdate::Nodes(nodes)).await,
            // The feeds that reconnect report why there is no response.
            Ok(Err(_)) => {}
            Err(_) => {
                // Also adds the servers that the cluster named, because the context may list only this one.
                connection.session.reset_failover();
                send(&sender, ModelUpdate::ConnectionLost(NOT_RESPONDING.to_owned())).await;
                connection.server_lost.send_replace(());
            }
        }
    }
}

pub async fn poll_health(connection: Arc<FeedConnection>, sender: Sender) {
    loop {
        sleep(HEALTH_POLL_INTERVAL).await;
        // The other feeds report a lost connection.
        if let Ok(Ok(status)) = timeout(HEALTH_POLL_INTERVAL, connection.session.status(None)).await {
            send(&sender, ModelUpdate::Health(status.health)).await;
        }
    }
}

/// Streams new log lines or, with `includes_past_replicas`, all existing ones.
pub async fn stream_logs(connection: Arc<FeedConnection>, sender: Sender, selector: LogSelector) {
    let mut last: Option<Timestamp> = None;
    loop {
        let tail = if selector.includes_past_replicas { PAST_LINES } else { INITIAL_LINES };
        let query = LogsQuery {
            service: selector.service.clone(),
            replica: selector.replica,
            since: last.map(|last| last + Duration::from_millis(1)),
            tail: last.is_none().then_some(tail),
            follow: !selector.includes_past_replicas,
            grep: None,
        };

        let mut server_lost = connection.server_lost.subscribe();
        let end_reason = match connection.session.follow(&Request::Logs(query)).await {
            Err(failure) if failure.exit == Exit::Unreachable => None,
            Err(failure) => Some(failure_line(&failure)),
            Ok(mut responses) => loop {
                match next::<LogLine>(&mut responses, &mut server_lost).await {
                    Ok(Some(line)) => {
                        last = Some(line.at);
                        send(&sender, ModelUpdate::LogLines(selector.clone(), vec![log_row(line)])).await;
                    }
                    Ok(None) => break Some("no more lines".to_owned()),
                    Err(ResponseStreamError::Refused(failure)) => break Some(failure_line(&failure)),
                    Err(ResponseStreamError::Lost(_)) => break None,
                }
            },
        };

        if let Some(reason) = end_reason {
            return send(&sender, ModelUpdate::LogStreamEnded(selector, reason)).await;
        }
        sleep(RECONNECT_PAUSE).await;
    }
}

fn log_row(line: LogLine) -> LogRow {
    let stream = match line.stream {
        LogStream::Stdout => Stream::Out,
        LogStream::Stderr => Stream::Err,
    };
    LogRow { at: line.at, replica: line.replica, stream, text: line.text }
}
