//! Relays `orca cp` between a client and the node of a replica. It needs the permissions of `orca exec`, and is recorded
//! as an event like it.

use std::sync::Arc;

use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::client::{Refused, Response};
use orca_wire::message::copy::{CopyOperation, CopyRequest};
use orca_wire::stream::StreamError;

use super::{find_running_replica, relay, truncate};
use crate::auth::{Caller, Object, Verb};
use crate::core::Core;
use crate::host_access;
use crate::refusal::operation_failed;

pub async fn copy(core: &Arc<Core>, caller: &Caller, request: CopyRequest, client: Stream) -> Result<(), StreamError> {
    match start(core, caller, request).await {
        Ok(agent) => relay(client, agent).await,
        Err(refused) => client.respond(&Response::Refused(refused)).await,
    }
}

async fn start(core: &Arc<Core>, caller: &Caller, request: CopyRequest) -> Result<Stream, Refused> {
    let CopyRequest { service, replica, operation } = request;
    core.authorize(caller, Verb::Exec, Object::Project(&service.project))?;
    host_access::authorize_code_change(core, caller, &*core.read().await?, &service)?;

    let (replica, node) = find_running_replica(core, caller, &service, replica).await?;
    let text = match &operation {
        CopyOperation::Download { path } => format!("in {replica}: cp from {}", truncate(path)),
        CopyOperation::Upload { path, .. } => format!("in {replica}: cp to {}", truncate(path)),
    };
    let announcement = Announcement { kind: EventKind::Executed, service: Some(service), replica: Some(replica), text };
    core.propose(caller, Command::Announce(vec![announcement])).await?;

    let rpc = AgentRpc::CopyFiles { replica, operation };
    let mut agent = core.call_agent(node, &rpc).await.map_err(|error| operation_failed(error_chain(&error)))?;
    // The node may take long to flush the files to its disk.
    agent.allow_long_pauses();
    Ok(agent)
}
