//! The replication status of the servers, as the leader measures it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// The leader sends four heartbeats a second, so a healthy server always responds within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A server this many entries behind does not become a voter: it would count toward the quorum without helping to reach
/// it.
pub const LAG_MAX: u64 = 100;

/// The Raft membership, and the progress of each server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationReport {
    pub leader: NodeId,
    pub term: u64,
    /// The number of votes. It includes the former vote of a rejoining server until the leader has removed it.
    pub voters: usize,
    pub servers: Vec<ServerReplication>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerReplication {
    pub node: NodeId,
    pub name: String,
    /// Whether the server is a Raft voter.
    pub votes: bool,
    /// The number of entries in the leader's log that it has not acknowledged.
    pub lag: u64,
    /// The time since its last response; `None` if it has never responded to this leader.
    #[serde(rename = "silent")]
    pub since_last_response: Option<Duration>,
    /// Its store was corrupt, missing or outdated, and the replacement has not caught up yet.
    pub is_rejoining: bool,
    /// The applied index at which its state differed from the leader's, in the last comparison.
    pub state_mismatch: Option<u64>,
}

impl ReplicationReport {
    /// How many more voters can fail before changes stop.
    pub fn voter_failures_tolerated(&self) -> usize {
        let working = self.servers.iter().filter(|server| server.votes && server.is_replicating()).count();
        working.saturating_sub(self.voters / 2 + 1)
    }
}

impl ServerReplication {
    pub fn responds(&self) -> bool {
        self.since_last_response.is_some_and(|elapsed| elapsed < RESPONSE_TIMEOUT)
    }

    pub fn is_replicating(&self) -> bool {
        !self.is_rejoining && self.responds() && self.lag <= LAG_MAX
    }
}
