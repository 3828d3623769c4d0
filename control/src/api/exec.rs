//! Runs a command in a replica and relays its input and output. The invocation is recorded as an event; input and
//! output are not stored.

pub mod attach;
pub mod copy;

use std::sync::Arc;

use orca_cluster::host_inputs::own_host_access;
use orca_model::collections::StableSort as _;
use orca_model::command::{Announcement, Command};
use orca_model::event::EventKind;
use orca_model::id::{NodeId, ReplicaId, ServiceName};
use orca_model::report::replica::Phase;
use orca_model::state::PlacementState;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::{AgentRpc, ExecRpc};
use orca_wire::message::client::{Connect, Exec, Reason, Refused, Response};
use orca_wire::stream::{RelayError, StreamError};

use crate::auth::{Caller, Object, Verb};
use crate::core::Core;
use crate::refusal::{invalid_request, no_service, not_found, operation_failed};
use crate::{audit, host_access};

/// Maximum characters of the name of an executable or a user quoted in an event.
const QUOTED_LENGTH_MAX: usize = 200;

pub async fn exec(core: &Arc<Core>, caller: &Caller, exec: Exec, stream: Stream) -> Result<(), StreamError> {
    match start_command(core, caller, exec).await {
        Ok(rpc) => relay(stream, rpc).await,
        Err(refused) => stream.respond(&Response::Refused(refused)).await,
    }
}

/// Connects to a port of a replica.
pub async fn connect(core: &Arc<Core>, caller: &Caller, connect: Connect, stream: Stream) -> Result<(), StreamError> {
    let Connect { service, replica, port, accepts_raw } = connect;
    let opened = async {
        core.authorize(caller, Verb::Exec, Object::Project(&service.project))?;
        host_access::authorize(core, caller, own_host_access(&*core.read().await?, &service))?;

        let (replica, node) = find_running_replica(core, caller, &service, replica).await?;
        audit::record_port_forwarding(core, caller, &service, replica, port).await?;

        core.call_agent(node, &AgentRpc::Connect { replica, port, accepts_raw })
            .await
            .map_err(|error| operation_failed(error_chain(&error)))
    };
    match opened.await {
        Ok(rpc) => relay(stream, rpc).await,
        Err(refused) => stream.respond(&Response::Refused(refused)).await,
    }
}

async fn start_command(core: &Arc<Core>, caller: &Caller, exec: Exec) -> Result<Stream, Refused> {
    core.authorize(caller, Verb::Exec, Object::Project(&exec.service.project))?;

    let Exec { service, replica, command, terminal, stdin, user, environment } = exec;
    host_access::authorize_code_change(core, caller, &*core.read().await?, &service)?;

    let (id, node) = find_running_replica(core, caller, &service, replica).await?;
    if command.is_empty() {
        return Err(invalid_request("there is no command to run".to_owned(), Some("orca exec SERVICE -- COMMAND")));
    }

    // Only the executable: arguments may contain secrets, and every viewer can read events.
    let program = truncate(&command[0]);
    let text = match &user {
        Some(user) => format!("in {id} as {}: {program}", truncate(user)),
        None => format!("in {id}: {program}"),
    };
    let announcement = Announcement { kind: EventKind::Executed, service: Some(service), replica: Some(id), text };
    core.propose(caller, Command::Announce(vec![announcement])).await?;

    let rpc = AgentRpc::Exec(ExecRpc { replica: id, command, terminal, stdin, user, environment });
    core.call_agent(node, &rpc).await.map_err(|error| operation_failed(error_chain(&error)))
}

fn truncate(name: &str) -> String {
    name.chars().take(QUOTED_LENGTH_MAX).collect()
}

/// A running replica and its node: the specified replica, or a ready one.
async fn find_running_replica(
    core: &Arc<Core>,
    caller: &Caller,
    service: &ServiceName,
    replica: Option<ReplicaId>,
) -> Result<(ReplicaId, NodeId), Refused> {
    if replica.is_none() {
        Box::pin(core.wake(caller, service)).await?;
    }
    let overview = core.overview_after_reports().await?;
    let deployed = overview.state.services.get(service).ok_or_else(|| no_service(service))?;
    if deployed.spec().is_module() {
        let message = format!("{service} is a Wasm module, so it has no container to connect to");
        return Err(invalid_request(message, None));
    }

    // Prefer a ready replica that is not being removed, then any running one.
    let mut running: Vec<(bool, bool, ReplicaId, NodeId)> = overview
        .state
        .placements_of(service)
        // A PostgreSQL standby is read-only, so it is used only if it is named.
        .filter(|(id, placement)| {
            replica.map_or(placement.state != PlacementState::Standby, |requested| requested == *id)
        })
        .filter_map(|(id, placement)| {
            let report = overview.inventory.replica(placement.node, id)?;
            let is_running = matches!(report.phase, Phase::Starting | Phase::Ready | Phase::Unready);
            let is_serving = placement.state == PlacementState::Serve;
            is_running.then_some((!is_serving, report.phase != Phase::Ready, id, placement.node))
        })
        .collect();
    running.stable_sort();

    let Some(&(_, _, id, node)) = running.first() else {
        return Err(match replica {
            Some(id) => not_found(format!("{service} has no running replica {id}"), Some("`orca ps` lists them")),
            None => Refused {
                reason: Reason::Conflict,
                message: format!("{service} has no running replica"),
                hint: Some(format!("orca why {service}")),
                conflicts: Vec::new(),
            },
        });
    };
    Ok((id, node))
}

/// Relays frames in both directions, until the node has finished or the client has disconnected.
async fn relay(mut client: Stream, mut agent: Stream) -> Result<(), StreamError> {
    client.allow_long_pauses();
    let client_closed = client.closed();
    let mut has_sent = false;
    let input = async {
        match Stream::relay_frames(&mut client.receiver, &mut agent.sender, &mut false).await {
            // The node stops reading when the command has exited, and the rest of the output is still in transit.
            Ok(()) | Err(RelayError::To(_)) => std::future::pending().await,
            Err(RelayError::From(error)) => error,
        }
    };

    tokio::select! {
        error = input => Err(error),
        result = Stream::relay_frames(&mut agent.receiver, &mut client.sender, &mut has_sent) => {
            result.map_err(|(RelayError::From(error) | RelayError::To(error))| error)
        }
        () = client_closed => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use orca_wire::message::agent::ExecOutput;
    use tokio::time::timeout;

    use super::*;
    use crate::session::tests::{TEST_TIMEOUT, connections};

    #[tokio::test]
    async fn a_client_that_pauses_receives_all_output_of_a_command() {
        // In total, more than can be in flight unread.
        const CHUNK_COUNT: usize = 80;
        let (agent, server, _endpoints) = connections().await;
        let mut rpc = server.open(&()).await.unwrap();
        rpc.allow_long_pauses();
        let mut agent_stream = agent.accept().await.unwrap();
        agent_stream.next_with_timeout::<()>(TEST_TIMEOUT).await.unwrap();
        agent_stream.allow_long_pauses();

        let mut client = agent.open(&()).await.unwrap();
        let mut client_stream = server.accept().await.unwrap();
        client_stream.next_with_timeout::<()>(TEST_TIMEOUT).await.unwrap();
        client_stream.sender.set_stall_timeout(Duration::from_millis(1));

        let printing = tokio::spawn(async move {
            for _ in 0..CHUNK_COUNT {
                let chunk = ExecOutput::Stdout(orca_model::secret::OpaqueBytes(vec![b'x'; 64 << 10]));
                agent_stream.send(&chunk).await.unwrap();
            }
            agent_stream.finish().await.unwrap();
            agent_stream
        });
        let mut bridging = tokio::spawn(relay(client_stream, rpc));
        let early_result = timeout(Duration::from_millis(500), &mut bridging).await;
        assert!(early_result.is_err(), "the stream to a paused client timed out: {early_result:?}");

        let mut count = 0;
        while client.next::<ExecOutput>().await.unwrap().is_some() {
            count += 1;
        }
        assert_eq!(count, CHUNK_COUNT);
        printing.await.unwrap();
        bridging.await.unwrap().unwrap();
    }
}
