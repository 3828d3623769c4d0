//! Relays the output of a job or a one-off command from its node to the client that started it, and a command's input
//! the other way. Nothing is buffered beyond the streams' windows, so a slow client slows the container down.

use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::{Refused, Response, Resume};
use orca_wire::stream::StreamError;

use super::relay;
use crate::auth::{Caller, Object, Verb};
use crate::core::Core;
use crate::host_access;
use crate::refusal::{no_service, not_found, operation_failed};

pub async fn attach(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    attempt: u64,
    resume: Option<Resume>,
    client: Stream,
) -> Result<(), StreamError> {
    let opened = async {
        let (replica, node) = find_container(core, caller, service, attempt, resume).await?;
        let rpc = AgentRpc::Attach { replica, resume_at: resume.map(|resume| resume.offset) };
        core.call_agent(node, &rpc).await.map_err(|error| operation_failed(error_chain(&error)))
    };
    match opened.await {
        Ok(agent) => relay(client, agent).await,
        Err(refused) => client.respond(&Response::Refused(refused)).await,
    }
}

/// The replica and node of an attempt, which is one execution of a job or command. An attached client can stall the
/// container by not reading, so it needs the same permission as for starting it.
async fn find_container(
    core: &Core,
    caller: &Caller,
    service: &ServiceName,
    number: u64,
    resume: Option<Resume>,
) -> Result<(ReplicaId, NodeId), Refused> {
    core.authorize(caller, Verb::Operate, Object::Project(&service.project))?;
    let state = core.read().await?;
    let deployed = state.services.get(service).ok_or_else(|| no_service(service))?;
    let missing = || not_found(format!("attempt {number} of {service} has no container to attach to"), None);
    let attempt = deployed.attempts.get(number).filter(|attempt| attempt.attached).ok_or_else(missing)?;

    if !attempt.is_run() {
        core.authorize(caller, Verb::Exec, Object::Project(&service.project))?;
    }
    // Input can run further commands in the container.
    if attempt.input.is_some() {
        host_access::authorize_code_change(core, caller, &state, service)?;
    }

    let replica = attempt.replica.ok_or_else(missing)?;
    let placed = state.placements.get(&replica).map(|placement| placement.node);
    Ok((replica, placed.or(resume.map(|resume| resume.node)).ok_or_else(missing)?))
}
