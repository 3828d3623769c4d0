//! The requests about builds that a server sends to a node.

use std::time::Duration;

use orca_model::id::NodeId;
use orca_model::state::State;
use orca_wire::Stream;
use orca_wire::cause::error_chain;
use orca_wire::message::agent::AgentRpc;
use orca_wire::message::build::{BuildCleanup, BuildRpc, BuildsCleaned, NodeMessage};
use orca_wire::message::image::{NodeCleanup, TRANSFER_IDLE_TIMEOUT};

use crate::session::Sessions;

/// How long a node may take to find its `docker` binary.
const READY_WAIT_MAX: Duration = Duration::from_secs(30);

impl Sessions {
    /// Sends [`BuildRpc::Check`] or [`BuildRpc::Run`]. The error is the reason that the node cannot build.
    pub async fn open_builder(&self, state: &State, node: NodeId, rpc: BuildRpc) -> Result<Stream, String> {
        let opened = self.rpc(node, &state.node_name(node), &AgentRpc::Build(rpc)).await;
        let mut stream = opened.map_err(|error| error_chain(&error))?;
        match stream.next_with_timeout::<NodeMessage>(READY_WAIT_MAX).await.map_err(|error| error_chain(&error))? {
            NodeMessage::Ready => Ok(stream),
            NodeMessage::Failed { reason } => Err(reason),
            _ => Err("the node sent an unexpected response".to_owned()),
        }
    }

    /// Removes a node's unused build cache and contexts, and adds the result to its report.
    pub async fn clean_builds(&self, node: NodeId, cleanup: BuildCleanup, report: &mut NodeCleanup) {
        let cleaned = match self.rpc(node, &report.node, &AgentRpc::Build(BuildRpc::Cleanup(cleanup))).await {
            Ok(mut stream) => stream
                .next_with_timeout::<BuildsCleaned>(TRANSFER_IDLE_TIMEOUT)
                .await
                .map_err(|error| error_chain(&error)),
            Err(error) => Err(error_chain(&error)),
        };

        match cleaned {
            Ok(BuildsCleaned { bytes, errors }) => {
                report.build_bytes = bytes;
                report.errors.extend(errors);
            }
            // An unreachable node has this error already.
            Err(error) if report.errors.contains(&error) => {}
            Err(error) => report.errors.push(error),
        }
    }
}
