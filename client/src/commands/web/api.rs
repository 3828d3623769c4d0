//! Sends the dashboard's requests to the cluster, and converts the responses to the JSON that the pages read.

use bytes::Bytes;
use orca_model::event::Event;
use orca_model::id::{OperationId, Revision, ServiceName};
use orca_model::state::Role;
use orca_wire::message::call;
use orca_wire::message::client::{EventsQuery, Request};
use orca_wire::message::output::{Change, Spec, Whoami, token_projects};
use orca_wire::message::push::PushEntry;
use serde::Serialize;
use tokio::sync::mpsc;

use super::pages::{
    actions, backups, certificates, configuration, events, history, jobs, nodes, operations, overview, push, service,
    webhooks,
};
use super::rights::Rights;
use super::route::Resource;
use crate::commands::integrations::webhooks::watch::no_push;
use crate::commands::storage::volume::fetch_volumes;
use crate::exit::{Exit, Failure};
use crate::output::Screen;
use crate::session::{Session, decode};

/// The number of events that a page lists.
const EVENTS_MAX: u32 = 1000;

/// The user on whose behalf the dashboard acts.
#[derive(Debug, Serialize)]
pub struct Identity {
    pub cluster: String,
    pub name: String,
    role: Role,
    /// The names of the projects to which the token is limited, for display.
    projects: Option<String>,
    pub rights: Rights,
}

pub enum Reply {
    Json(Bytes),
    /// One JSON value on each line, for as long as the browser reads.
    Lines(mpsc::Receiver<Bytes>),
}

#[derive(Serialize)]
struct Accepted {
    message: String,
}

pub async fn fetch_identity(session: &Session) -> Result<Identity, Failure> {
    let Whoami { cluster, name, role, project, projects, .. } = session.call(call::Whoami).await?;
    let projects = token_projects(project, projects).map(|projects| projects.to_string());
    let rights = Rights::new(role, projects.is_some());
    Ok(Identity { cluster, name, role, projects, rights })
}

pub async fn read(session: &Session, screen: &Screen, rights: Rights, resource: Resource) -> Result<Bytes, Failure> {
    Ok(match resource {
        Resource::Overview => to_json(&overview::page(screen, &session.status(None).await?)),
        Resource::Nodes => to_json(&[nodes::table_section(screen, &session.nodes().await?)]),
        Resource::Node(name) => read_node(session, screen, rights, &name).await?,
        Resource::Jobs => {
            let attempts = session.call(call::Attempts { service: None }).await?;
            to_json(&jobs::page(screen, rights, &session.status(None).await?.services, &attempts))
        }
        Resource::Events(service) => to_json(&events::page(screen, &fetch_events(session, service).await?)),
        Resource::Backups => {
            let list = session.call_slow(call::Backups).await?;
            to_json(&backups::page(screen, &list, &session.status(None).await?.services))
        }
        Resource::Certificates => {
            to_json(&certificates::page(screen, &session.call(call::Certificates).await?.certificates))
        }
        Resource::Operations => to_json(&operations::page(screen, rights, &session.call(call::Operations).await?)),
        Resource::Push(id) => Box::pin(read_push(session, screen, id)).await?,
        Resource::Webhooks => {
            let operations = session.call(call::Operations).await?;
            to_json(&webhooks::page(screen, rights, &session.call(call::ListWebhooks).await?, &operations))
        }
        Resource::Metrics(subject, period) => to_json(&session.call(call::Metrics { subject, period }).await?),
        Resource::Service(name) => read_service(session, screen, rights, name).await?,
        Resource::History(service) => {
            to_json(&history::page(screen, rights, &session.call(call::History { service }).await?))
        }
        Resource::Configuration { service, revision, base } => {
            read_configuration(session, service, revision, base).await?
        }
        Resource::Rollback(service, to) => plan_rollback(session, service, to).await?,
    })
}

async fn read_node(session: &Session, screen: &Screen, rights: Rights, name: &str) -> Result<Bytes, Failure> {
    let cluster = session.status(None).await?;
    let node = cluster.nodes.iter().find(|node| node.name == name);
    let node = node.ok_or_else(|| Failure::new(Exit::NotFound, format!("there is no node named {name}")))?;
    Ok(to_json(&nodes::page(screen, rights, &cluster, node, &fetch_volumes(session).await?)))
}

async fn read_push(session: &Session, screen: &Screen, id: OperationId) -> Result<Bytes, Failure> {
    let operations = session.call(call::Operations).await?;
    let operation = operations.iter().find(|operation| operation.id == id);
    let found = operation.and_then(|operation| Some((operation, operation.push.as_deref()?)));
    let (operation, summary) = found.ok_or_else(|| no_push(&id.to_string()))?;

    let mut stream = session.follow(&Request::PushOutput { id, follow: false }).await?;
    let mut entries = Vec::new();
    while let Some(entry) = stream.next::<PushEntry>().await.map_err(|error| error.into_failure(session))? {
        entries.push(entry);
    }
    Ok(to_json(&push::page(screen, operation, summary, &entries)))
}

async fn fetch_events(session: &Session, service: Option<ServiceName>) -> Result<Vec<Event>, Failure> {
    let query = EventsQuery { service, project: None, since: None, last: Some(EVENTS_MAX), follow: false };
    let mut stream = session.follow(&Request::Events(query)).await?;

    let mut events = Vec::new();
    while let Some(event) = stream.next::<Event>().await.map_err(|error| error.into_failure(session))? {
        events.push(event);
    }
    Ok(events)
}

async fn read_service(session: &Session, screen: &Screen, rights: Rights, name: ServiceName) -> Result<Bytes, Failure> {
    let attempts = session.call(call::Attempts { service: Some(name.clone()) }).await?;
    let cluster = session.status(Some(name.clone())).await?;

    let found = cluster.services.first().zip(attempts.first());
    let (status, attempts) = found.ok_or_else(|| Failure::new(Exit::NotFound, format!("{name} is not deployed")))?;
    Ok(to_json(&service::page(screen, rights, &cluster.nodes, status, attempts)))
}

async fn read_configuration(
    session: &Session,
    service: ServiceName,
    revision: Option<Revision>,
    base: Option<Revision>,
) -> Result<Bytes, Failure> {
    let revisions = session.call(call::History { service: service.clone() }).await?.revisions;
    let shown = fetch_spec(session, service.clone(), revision).await?;
    let base = match base {
        Some(base) => Some(fetch_spec(session, service, Some(base)).await?),
        None => None,
    };
    Ok(to_json(&configuration::page(&revisions, &shown, base.as_ref())))
}

async fn fetch_spec(session: &Session, service: ServiceName, revision: Option<Revision>) -> Result<Spec, Failure> {
    match revision {
        Some(revision) => session.call(call::RevisionSpec { service, revision }).await,
        None => session.call(call::Spec { service }).await,
    }
}

async fn plan_rollback(session: &Session, service: ServiceName, to: Option<Revision>) -> Result<Bytes, Failure> {
    let preview = session.call(call::PlanRollback { service: service.clone(), to, allow_empty_volumes: false }).await?;
    match actions::planned_rollback(&preview) {
        Some(action) => Ok(to_json(&action)),
        None => Err(Failure::new(Exit::Conflict, format!("{service} already has or is returning to this revision"))),
    }
}

/// Sends a change without retrying, because only the user may repeat it.
pub async fn change(session: &Session, request: &Request) -> Result<Bytes, Failure> {
    let message = match decode::<Change>(session.request(request).await?)? {
        Change::Revised { revision, .. } => format!("Created revision {revision}."),
        Change::AttemptRequested { attempt, .. } => format!("Requested run #{attempt}."),
        Change::Done { .. } => "The cluster accepted the change.".to_owned(),
        Change::Unchanged { .. } => "Nothing to change.".to_owned(),
    };
    Ok(to_json(&Accepted { message }))
}

/// One line of JSON.
pub fn to_json(value: &impl Serialize) -> Bytes {
    let mut bytes = serde_json::to_vec(value).expect("the dashboard's types have only strings as keys");
    bytes.push(b'\n');
    bytes.into()
}

pub fn error_json(error: &Failure) -> Bytes {
    #[derive(Serialize)]
    struct ErrorBody<'a> {
        error: &'a Failure,
    }
    to_json(&ErrorBody { error })
}

#[cfg(test)]
mod tests {
    use orca_wire::message::client::Response;

    use super::*;

    #[test]
    fn a_response_that_no_page_shows_is_not_passed_to_the_browser() {
        let response = Response::BackupKey { repository: None, key: Some("hunter2".to_owned()) };
        let failure = decode::<Change>(response).unwrap_err();
        assert!(!String::from_utf8_lossy(&error_json(&failure)).contains("hunter2"));
    }
}
