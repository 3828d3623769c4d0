//! Lists past events and streams new ones.

use std::sync::Arc;

use orca_model::event::text::ChangeText;
use orca_model::event::{Event, EventKind};
use orca_model::id::Label;
use orca_model::rights::Projects;
use orca_model::secret::SecretName;
use orca_model::state::State;
use orca_wire::message::client::{EventsQuery, Refused};
use tokio::sync::mpsc;

use crate::auth::{Caller, Object, Verb};
use crate::core::{Core, ItemStream, STREAM_QUEUE_CAPACITY};

/// Returns the matching events, oldest first, and future ones when following. A caller limited to a project sees only
/// the events of its services.
pub async fn events(core: &Arc<Core>, caller: &Caller, query: EventsQuery) -> Result<ItemStream<Event>, Refused> {
    let project = query.service.as_ref().map(|service| &service.project).or(query.project.as_ref());
    core.authorize(caller, Verb::See, project.map_or(caller.scope(), Object::Project))?;
    let state = core.read().await?;

    let (sender, events) = mpsc::channel(STREAM_QUEUE_CAPACITY);
    let core = core.clone();
    let caller_projects = caller.projects.clone();
    orca_task::spawn(async move {
        let is_selected =
            |event: &&Event| is_visible_in(&core, caller_projects.as_ref(), event) && matches_query(&query, event);
        let sending = async {
            // This applies only to past events, so that a follower receives the removal of its own project.
            let is_own = |event: &&Event| caller_projects.is_none() || !state.is_of_earlier_project(event);
            let past_events: Vec<Event> =
                state.events.iter().map(|event| &**event).filter(is_selected).filter(is_own).cloned().collect();
            let limit = query.last.map_or(past_events.len(), |limit| usize::try_from(limit).unwrap_or(usize::MAX));
            let skip = past_events.len().saturating_sub(limit);
            let mut last_index = newest_event_index(&state);
            for event in past_events.into_iter().skip(skip) {
                if sender.send(Ok(event)).await.is_err() {
                    return;
                }
            }

            if !query.follow {
                return;
            }

            let mut states = core.raft.watch();
            loop {
                let state = states.borrow_and_update().clone();
                let new_events =
                    state.events.iter().map(|event| &**event).filter(|event| Some(event.index) > last_index);
                let new_events: Vec<Event> = new_events.filter(is_selected).cloned().collect();
                last_index = newest_event_index(&state).max(last_index);
                for event in new_events {
                    if sender.send(Ok(event)).await.is_err() {
                        return;
                    }
                }
                if states.changed().await.is_err() {
                    return;
                }
            }
        };

        tokio::select! {
            () = sending => {}
            () = sender.closed() => {}
        }
    });
    Ok(events)
}

/// Whether a caller who is limited to these projects, if any, may see the event.
fn is_visible_in(core: &Core, caller_projects: Option<&Projects>, event: &Event) -> bool {
    let Some(caller_projects) = caller_projects else { return true };
    let Some(service) = &event.service else { return false };

    // A preview belongs to the project that it was created from.
    let state = core.raft.state();
    caller_projects.contains(state.owner(&service.project)) && state.history_start(&service.project) <= Some(event.at)
}

fn matches_query(query: &EventsQuery, event: &Event) -> bool {
    let service = event.service.as_ref();
    let in_project = query.project.is_none() || query.project == project_of(event);
    let of_service = query.service.as_ref().is_none_or(|requested| service == Some(requested));
    in_project && of_service && query.since.is_none_or(|since| event.at >= since)
}

/// The project of the event's service or secret.
fn project_of(event: &Event) -> Option<Label> {
    match event.kind {
        EventKind::SecretSet | EventKind::SecretRemoved => {
            let secret: SecretName = ChangeText::decode(event.kind, &event.text)?.name.parse().ok()?;
            secret.project().cloned()
        }
        _ => event.service.as_ref().map(|service| service.project.clone()),
    }
}

fn newest_event_index(state: &State) -> Option<(u64, u32)> {
    state.events.back().map(|event| event.index)
}
