//! The requests of one run of `orca update`. Servers restart during an update, so a lost connection is not an error. A
//! run holds a lease on each node, which excludes other runs.

use std::convert::Infallible;
use std::time::Duration;

use orca_cluster::update::{LEASE_DURATION, NodeView, Rank, unavailability};
use orca_model::collections::{SortedSet, StableSort as _};
use orca_model::release::installation::NodeUpdate;
use orca_model::status::Status;
use orca_wire::message::client::{Request, Response};
use orca_wire::message::update::{UpdateEvent, UpdateOperation, UpdateRequest, UpdateResponse, UpdateRpc};
use tokio::time::{Instant, sleep};

use crate::exit::{Exit, Failure};
use crate::session::{Session, decode};

pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time allowed for a request that needs an election or a reconnect.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time allowed for a node to receive the buffered rest of an archive, and to unpack it.
const UNPACK_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug)]
pub struct Nodes<'a> {
    session: &'a Session,
    /// A random number that identifies this run as the holder of the leases.
    owner: u64,
    /// The status at the start of the run.
    pub initial_status: Status,
}

#[derive(Debug)]
pub enum NodeError {
    /// This run may not continue: its token is invalid, or another run holds the lease.
    Fatal(Failure),
    Refused(String),
    /// The operation may have been performed.
    Unreachable(String),
}

impl NodeError {
    pub fn into_failure(self, node: &str) -> Failure {
        match self {
            NodeError::Fatal(failure) => failure,
            NodeError::Refused(cause) | NodeError::Unreachable(cause) => {
                Failure::general(format!("{node} cannot be updated")).with_cause(cause)
            }
        }
    }
}

impl<'a> Nodes<'a> {
    pub fn new(session: &'a Session, initial_status: Status) -> Result<Nodes<'a>, Failure> {
        let mut owner = [0; 8];
        aws_lc_rs::rand::fill(&mut owner).map_err(|_| Failure::general("cannot generate a random number"))?;
        Ok(Nodes { session, owner: u64::from_le_bytes(owner), initial_status })
    }

    /// The order is the same for every run, so that two concurrent runs conflict at the first node's lease.
    pub fn names(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self.initial_status.nodes.iter().map(|node| node.name.as_str()).collect();
        names.stable_sort();
        names
    }

    pub async fn call(&self, node: &str, operation: UpdateOperation) -> Result<NodeUpdate, NodeError> {
        self.parse_response(self.session.request(&self.request(node, operation)).await)
    }

    /// Repeats the request while the node is unreachable.
    pub async fn call_with_retry(&self, node: &str, operation: UpdateOperation) -> Result<NodeUpdate, NodeError> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.call(node, operation.clone()).await {
                Err(NodeError::Unreachable(_)) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Takes the lease of a node. A busy node responds late, because it first computes the checksum of its binary, so
    /// the request is repeated unless the node was down at the start of the run.
    pub async fn acquire(&self, node: &str) -> Result<NodeUpdate, NodeError> {
        let status = self.initial_status.nodes.iter().find(|status| status.name.as_str() == node);
        if status.and_then(unavailability).is_some() {
            self.call(node, UpdateOperation::Acquire).await
        } else {
            self.call_with_retry(node, UpdateOperation::Acquire).await
        }
    }

    pub async fn upload(
        &self,
        node: &str,
        operation: UpdateOperation,
        archive: &[u8],
    ) -> Result<NodeUpdate, NodeError> {
        let response = async {
            let mut stream = self.session.stream(&self.request(node, operation)).await?;
            // A node that rejects the release stops reading. Its response has the cause.
            if stream.send_bytes(archive).await.is_ok() {
                let _ = stream.finish().await;
            }
            match stream
                .next_with_timeout::<Response>(UNPACK_TIMEOUT)
                .await
                .map_err(|error| self.session.stream_failure(&error))?
            {
                Response::Refused(refused) => Err(Failure::from(refused)),
                response => Ok(response),
            }
        };
        self.parse_response(response.await)
    }

    /// Keeps the leases during downloads and uploads.
    pub async fn renew_leases(&self) -> Infallible {
        loop {
            sleep(LEASE_DURATION / 6).await;
            for node in self.names() {
                // The next operation on the node reports a lost lease.
                let _ = self.call(node, UpdateOperation::Status).await;
            }
        }
    }

    /// The current status of the nodes that were members at the start and still are. This run may not hold the lease
    /// of a `skipped` node, so those are not queried.
    pub async fn observe(&self, skipped: &SortedSet<String>) -> Result<Vec<NodeView>, Failure> {
        let status = match self.session.status(None).await.map_err(|failure| self.classify_failure(failure)) {
            Ok(status) => status,
            Err(NodeError::Fatal(failure)) => return Err(failure),
            Err(NodeError::Refused(cause) | NodeError::Unreachable(cause)) => return Ok(self.unknown_views(&cause)),
        };

        let mut views = Vec::new();
        for name in self.names() {
            if skipped.contains(name) {
                continue;
            }
            let Some(node) = status.nodes.iter().find(|node| node.name == name) else { continue };
            let update = match self.call(name, UpdateOperation::Status).await {
                Ok(update) => Ok(update),
                Err(NodeError::Fatal(failure)) => return Err(failure),
                Err(NodeError::Refused(cause) | NodeError::Unreachable(cause)) => Err(cause),
            };
            views.push(NodeView::new(node, update, &status, &self.initial_status));
        }
        Ok(views)
    }

    /// The view of every node when the status of the cluster is unavailable.
    fn unknown_views(&self, cause: &str) -> Vec<NodeView> {
        let views = self.names().into_iter().map(|name| NodeView {
            name: name.to_owned(),
            rank: Rank::Follower,
            problem: Some(format!("its status is unknown: {cause}")),
            update: None,
        });
        views.collect()
    }

    pub async fn record(&self, event: UpdateEvent) -> Result<(), Failure> {
        self.session.request(&Request::Update(UpdateRequest::Record(event))).await.map(drop)
    }

    fn request(&self, node: &str, operation: UpdateOperation) -> Request {
        Request::Update(UpdateRequest::Node {
            node: node.to_owned(),
            rpc: UpdateRpc { lease_owner: self.owner, operation },
        })
    }

    fn parse_response(&self, response: Result<Response, Failure>) -> Result<NodeUpdate, NodeError> {
        let response = response.map_err(|failure| self.classify_failure(failure))?;
        match decode::<UpdateResponse>(response).map_err(NodeError::Fatal)? {
            UpdateResponse::Status(status) => Ok(*status),
            UpdateResponse::Failed { reason: failed } => Err(NodeError::Refused(failed)),
            UpdateResponse::Unreachable { cause } => Err(NodeError::Unreachable(cause)),
            UpdateResponse::Locked => Err(NodeError::Fatal(
                Failure::new(Exit::Conflict, "another `orca update` is in progress").with_fix(format!(
                    "wait until it has finished; if it was interrupted, retry in {} s",
                    LEASE_DURATION.as_secs()
                )),
            )),
        }
    }

    fn classify_failure(&self, failure: Failure) -> NodeError {
        if matches!(failure.exit, Exit::Unauthorised | Exit::Conflict) {
            return NodeError::Fatal(failure);
        }
        self.session.reset_failover();
        NodeError::Unreachable(failure.message.clone())
    }
}
