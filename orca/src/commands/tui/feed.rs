//! The continuous data sources of the dashboard. Streams from the cluster are followed across reconnects.

use std::sync::Arc;
use std::time::Duration;

use orca_config::export::Export;
use orca_model::event::Event;
use orca_model::id::ServiceName;
use orca_model::state::Receipt;
use orca_model::time::Timestamp;
use orca_tui::{CurrentUser, Load, LogRow, LogSelector, ModelUpdate, Stream};
use orca_wire::message::agent::{LogLine, LogStream};
use orca_wire::message::client::{EventsQuery, LogsQuery, Progress, Request, Response, RevisionInfo};
use orca_wire::stream::StreamError;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::exit::{Exit, Failure};
use crate::session::{ResponseStream, ResponseStreamError, Session, unexpected};

/// The pause between reconnection attempts.
const PAUSE: Duration = Duration::from_secs(1);
/// The free capacity of nodes is not pushed. Polling it also checks that the server is alive, because a connection to a
/// machine that lost power appears healthy for half a minute.
const NODES_EVERY: Duration = Duration::from_secs(4);
const NODES_MAX: Duration = Duration::from_secs(3);
/// Findings are not pushed either.
const HEALTH_EVERY: Duration = Duration::from_secs(5);
const SILENT: &str = "the server is not responding";
const EVENTS_FIRST: u32 = 500;
/// The number of earlier lines shown when following.
const LINES_FIRST: u32 = 500;
/// The number of past lines, including those of removed replicas.
const LINES_PAST: u32 = 2_000;

/// A message from a feed to the dashboard.
pub enum FeedMessage {
    Fact(ModelUpdate),
    History(ServiceName, Vec<RevisionInfo>, Vec<Receipt>),
    Export(ServiceName, Export),
    /// The reason why the page data is unavailable.
    NoPage(String),
    /// Follows the result of a load.
    Loaded(Load),
    /// A session for the context with this name, which replaces the current one.
    Connected(String, Box<Session>),
    /// A fatal failure.
    Over(Failure),
}

pub type Sender = mpsc::Sender<FeedMessage>;

/// The connection that all feeds share.
pub struct FeedConnection {
    pub session: Session,
    /// The name of the context that selected the cluster, if one did.
    pub context: Option<String>,
    /// Changes when the current server stops responding, which restarts all followed streams.
    silent: watch::Sender<()>,
}

impl FeedConnection {
    pub fn new(session: Session, context: Option<String>) -> FeedConnection {
        FeedConnection { session, context, silent: watch::Sender::new(()) }
    }
}

/// The next message, as long as the server is reachable.
async fn next<T: DeserializeOwned>(
    following: &mut ResponseStream,
    silent: &mut watch::Receiver<()>,
) -> Result<Option<T>, ResponseStreamError> {
    tokio::select! {
        next = following.next() => next,
        _ = silent.changed() => Err(ResponseStreamError::Lost(StreamError::Ended)),
    }
}

/// Sends an update. The receiver is dropped only together with the feeds.
pub async fn send(news: &Sender, fact: ModelUpdate) {
    drop(news.send(FeedMessage::Fact(fact)).await);
}

/// A failure on one line.
pub fn one_line(failure: &Failure) -> String {
    let mut parts = vec![failure.message.clone()];
    parts.extend(failure.why.iter().chain(&failure.fix).cloned());
    parts.join("; ")
}

/// All services as they change.
pub async fn cluster(link: Arc<FeedConnection>, news: Sender) {
    loop {
        let Err(failure) = follow(&link, &news).await else { return };
        if failure.exit == Exit::Unauthorised {
            return drop(news.send(FeedMessage::Over(failure)).await);
        }
        let why = failure.why.first().unwrap_or(&failure.message).clone();
        send(&news, ModelUpdate::Lost(why)).await;
        sleep(PAUSE).await;
    }
}

async fn follow(link: &FeedConnection, news: &Sender) -> Result<(), Failure> {
    let (session, mut silent) = (&link.session, link.silent.subscribe());
    // Fails immediately if no server is reachable.
    session.connect().await?;
    match session.ask(&Request::Whoami).await? {
        Response::Whoami { name, role, project, .. } => {
            send(news, ModelUpdate::Me(CurrentUser { name, role, project })).await
        }
        other => return Err(unexpected(&other)),
    }
    // Subscribe to changes before reading the current state, so that none is missed.
    let mut following = session.follow(&Request::Watch { services: Vec::new(), changes: true }).await?;
    send(news, ModelUpdate::Status(Box::new(session.status(None).await?))).await;
    loop {
        match next::<Progress>(&mut following, &mut silent).await {
            Ok(Some(Progress { generation, services, gone, .. })) => {
                let gone = gone.unwrap_or_default();
                send(news, ModelUpdate::Changed { generation, services, gone }).await;
            }
            Ok(None) => return Err(Failure::new(Exit::Unreachable, "the server closed the connection")),
            Err(ResponseStreamError::Refused(failure)) => return Err(failure),
            Err(ResponseStreamError::Lost(_)) => return Err(Failure::new(Exit::Unreachable, SILENT)),
        }
    }
}

pub async fn events(link: Arc<FeedConnection>, news: Sender) {
    let mut last: Option<Timestamp> = None;
    loop {
        // The last event is delivered again and recognized by its index.
        let first = last.is_none().then_some(EVENTS_FIRST);
        let query = EventsQuery { service: None, project: None, since: last, last: first, follow: true };
        let mut silent = link.silent.subscribe();
        if let Ok(mut following) = link.session.follow(&Request::Events(query)).await {
            while let Ok(Some(event)) = next::<Event>(&mut following, &mut silent).await {
                last = Some(event.at);
                send(&news, ModelUpdate::Events(vec![event])).await;
            }
        }
        sleep(PAUSE).await;
    }
}

pub async fn nodes(link: Arc<FeedConnection>, news: Sender) {
    loop {
        sleep(NODES_EVERY).await;
        match timeout(NODES_MAX, link.session.ask(&Request::Nodes)).await {
            Ok(Ok(Response::Nodes { nodes })) => send(&news, ModelUpdate::Nodes(nodes)).await,
            // The feeds that reconnect report why there is no response.
            Ok(_) => {}
            Err(_) => {
                // Also adds the servers that the cluster named, because the context may list only this one.
                link.session.start_over();
                send(&news, ModelUpdate::Lost(SILENT.to_owned())).await;
                link.silent.send_replace(());
            }
        }
    }
}

pub async fn health(link: Arc<FeedConnection>, news: Sender) {
    loop {
        sleep(HEALTH_EVERY).await;
        // The other feeds report a lost connection.
        if let Ok(Ok(status)) = timeout(HEALTH_EVERY, link.session.status(None)).await {
            send(&news, ModelUpdate::Health(status.health)).await;
        }
    }
}

/// Streams new log lines or, with `past`, all existing ones.
pub async fn logs(link: Arc<FeedConnection>, news: Sender, of: LogSelector) {
    let mut last: Option<Timestamp> = None;
    loop {
        let tail = if of.past { LINES_PAST } else { LINES_FIRST };
        let query = LogsQuery {
            service: of.service.clone(),
            replica: of.replica,
            since: last.map(|last| last + Duration::from_millis(1)),
            tail: last.is_none().then_some(tail),
            follow: !of.past,
            grep: None,
        };
        let mut silent = link.silent.subscribe();
        let ended = match link.session.follow(&Request::Logs(query)).await {
            Err(failure) if failure.exit == Exit::Unreachable => None,
            Err(failure) => Some(one_line(&failure)),
            Ok(mut following) => loop {
                match next::<LogLine>(&mut following, &mut silent).await {
                    Ok(Some(line)) => {
                        last = Some(line.at);
                        send(&news, ModelUpdate::Lines(of.clone(), vec![row(line)])).await;
                    }
                    Ok(None) => break Some("no more lines".to_owned()),
                    Err(ResponseStreamError::Refused(failure)) => break Some(one_line(&failure)),
                    Err(ResponseStreamError::Lost(_)) => break None,
                }
            },
        };
        if let Some(why) = ended {
            return send(&news, ModelUpdate::LinesEnded(of, why)).await;
        }
        sleep(PAUSE).await;
    }
}

fn row(line: LogLine) -> LogRow {
    let stream = match line.stream {
        LogStream::Stdout => Stream::Out,
        LogStream::Stderr => Stream::Err,
    };
    LogRow { at: line.at, replica: line.replica, stream, text: line.text }
}
